//! The result: one line of JSON, with the field names of `logdrive-bench run --json`.

use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use serde_json::json;

use crate::clients::Clients;
use crate::load::Load;

/// The clients of all nodes after their last answer.
#[derive(Default)]
pub struct Outcome {
    latencies: Option<Histogram<u64>>,
    completed: u64,
    acknowledged: u64,
}

impl Outcome {
    /// Adds one node's clients.
    pub fn add(&mut self, clients: &Clients) {
        *self.latencies.get_or_insert_with(|| Histogram::new_from(&clients.latencies)) += &clients.latencies;
        self.completed += clients.completed;
        self.acknowledged += clients.acknowledged;
    }

    /// Writes that were acknowledged in the whole run.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }
}

/// Prints the result and ends the process, with code 2 if the data check failed. `cpu` is `None` if the nodes run elsewhere.
pub fn finish(load: &Load, outcome: &Outcome, cpu: Option<Duration>, check: Result<()>) -> ! {
    let micros =
        |quantile| outcome.latencies.as_ref().map(|all| all.value_at_quantile(quantile) as f64 / 1e3);
    let result = json!({
        "committed_per_s": outcome.completed as f64 / load.seconds.as_secs_f64(),
        "latency_us": { "p50": micros(0.5), "p99": micros(0.99), "p999": micros(0.999) },
        "cpu_seconds_per_million": cpu.map(|cpu| cpu.as_secs_f64() * 1e6 / outcome.completed as f64),
        "check": {
            "ok": check.is_ok(),
            "message": check.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default(),
            "acknowledged": outcome.acknowledged,
        },
    });
    exit_on_error(writeln!(std::io::stdout(), "{result}").map_err(Into::into));
    std::process::exit(if check.is_ok() { 0 } else { 2 })
}

/// For threads and tasks: the run is worthless once one of them has failed.
pub fn exit_on_error<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| {
        let _ = writeln!(std::io::stderr(), "Error: {error:#}");
        std::process::exit(1)
    })
}
