//! `overload`: how many calls a database answers in time when more arrive than it can serve.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use logdrive_db::{Client, Error, Machine, Rows, RowsMut, Server};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::benchmark::{Benchmark, Report};
use crate::cli::RunArgs;
use crate::cli::units::{count, positive_seconds};
use crate::load::database::Connection;
use crate::output::OutputArgs;
use crate::run::database::Database;
use crate::{clock, format, signals};

/// How often the calls that are due are sent.
const TICK: Duration = Duration::from_millis(1);

#[derive(Args, Clone, Debug, Serialize)]
pub(crate) struct OverloadArgs {
    /// Milliseconds that the machine sleeps in each call.
    #[arg(long, default_value_t = 20, value_parser = count::<u64>(0..=1_000))]
    work_ms: u64,
    /// Send commands instead of queries.
    #[arg(long)]
    writes: bool,
    /// The load, as a multiple of the peak rate.
    #[arg(long, default_value_t = 3, value_parser = count::<u32>(1..=100))]
    times: u32,
    /// Seconds after which a call is late.
    #[arg(long, default_value_t = 1.0, value_parser = positive_seconds)]
    timeout: f64,
    /// Seconds to measure each rate, after twice the timeout under its load.
    #[arg(long, default_value_t = 10.0, value_parser = positive_seconds)]
    seconds: f64,
    /// Calls in flight while the peak rate is measured.
    #[arg(long, default_value_t = 64, value_parser = count::<u32>(1..=16_384))]
    clients: u32,
    #[command(flatten)]
    #[serde(skip)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct OverloadReport<'a> {
    options: &'a OverloadArgs,
    peak_per_s: f64,
    offered_per_s: f64,
    in_time_per_s: f64,
    share_of_peak: f64,
}

/// A request has one byte for each millisecond that it takes.
struct Sleeper;

impl Machine for Sleeper {
    const NAME: &str = "sleeper";

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        self.query(key, command, rows)
    }

    fn query(&self, _key: &[u8], query: &[u8], _rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        std::thread::sleep(Duration::from_millis(query.len() as u64));
        Ok(Vec::new())
    }
}

pub(crate) fn run_node() -> ExitCode {
    Server::new(Sleeper).into_lower().run_from(std::env::args_os().skip(1).collect())
}

pub(crate) fn run(options: &OverloadArgs) -> Result<()> {
    let benchmark = Benchmark::start("overload", &options.output, |_| Ok(()))?;
    let mut plan = RunArgs::from_options(&["--workload=c", "--key-count=1"].map(str::to_owned))?;
    plan.db.sleeps = true;
    let database = Database::open(&plan, benchmark.directory.path(), false)?;
    let report = database.with_connection(async |connection| {
        let Connection::Rows(client) = connection else { bail!("the nodes have no rows") };
        client.write("key", "").await?;
        let [_, peak_per_s] = measure(client, options, None).await?;
        ensure!(peak_per_s > 0.0, "no call was answered: raise --seconds, or lower --clients");
        // It waits for the commands that are appended already.
        client.with_timeout(Duration::MAX).write("key", "").await?;
        let rate = peak_per_s * f64::from(options.times);
        let [offered_per_s, in_time_per_s] = measure(client, options, Some(rate)).await?;
        Ok(OverloadReport {
            options,
            peak_per_s,
            offered_per_s,
            in_time_per_s,
            share_of_peak: in_time_per_s / peak_per_s,
        })
    })?;
    drop(database);
    benchmark.deliver(&report)
}

/// Returns the rates of calls and of answers in time. Without a `rate`, the loop is closed and no answer is late.
async fn measure(client: &Client, options: &OverloadArgs, rate: Option<f64>) -> Result<[f64; 2]> {
    let timeout = rate.map_or(Duration::MAX, |_| Duration::from_secs_f64(options.timeout));
    let shared =
        Arc::new((client.with_timeout(timeout), vec![0; options.work_ms as usize], AtomicU64::new(0)));
    let (start, writes, mut calls, mut sent, mut first) =
        (clock::now_nanos(), options.writes, JoinSet::new(), 0, None);
    loop {
        let (now, answered) = (clock::since(start).as_secs_f64(), shared.2.load(Ordering::Relaxed));
        let due = rate.map_or(options.clients.into(), |rate| (rate * now) as u64);
        if now >= 2.0 * options.timeout {
            let (since, due_before, answered_before) = *first.get_or_insert((now, due, answered));
            if now - since >= options.seconds {
                return Ok([due - due_before, answered - answered_before].map(|it| it as f64 / (now - since)));
            }
        }
        while sent < due {
            let (shared, began) = (shared.clone(), clock::now_nanos());
            calls.spawn(async move {
                let (client, work, answered) = &*shared;
                loop {
                    let result =
                        if writes { client.write("key", work).await } else { client.read("key", work).await };
                    answered.fetch_add(
                        (result.is_ok() && clock::since(began) <= timeout).into(),
                        Ordering::Relaxed,
                    );
                    if rate.is_some() || result.is_err() {
                        return;
                    }
                }
            });
            sent += 1;
        }
        while calls.try_join_next().is_some() {
            ensure!(
                rate.is_some(),
                "a call has failed while the peak rate was measured: see the nodes' logs"
            );
        }
        signals::check()?;
        tokio::time::sleep(TICK).await;
    }
}

impl Report for OverloadReport<'_> {
    fn title(&self) -> String {
        let OverloadArgs { work_ms, timeout, writes, .. } = self.options;
        let calls = if *writes { "commands" } else { "queries" };
        format!(
            "logdrive-bench overload: {calls} of {work_ms} ms on one range, with a timeout of {timeout} s"
        )
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let rate = |rate| format!("{}/s", format::count(rate));
        let in_time = format!("{}, {:.2} of the peak", rate(self.in_time_per_s), self.share_of_peak);
        vec![("peak", rate(self.peak_per_s)), ("offered", rate(self.offered_per_s)), ("in time", in_time)]
    }

    fn notes(&self) -> Vec<String> {
        vec!["the client shares this machine's processors with the three nodes".to_owned()]
    }
}
