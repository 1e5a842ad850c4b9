//! `store`: ordered rows without Raft, and RocksDB on the same rows, each in a process with capped memory.

mod alone;
mod phases;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use rustix::process::Signal;
use serde::Serialize;
use serde_json::Value;

use crate::benchmark::{Benchmark, Report};
use crate::cli::units;
use crate::format::{bytes, count, micros, plural};
use crate::memory_cap::MemoryCap;
use crate::output::OutputArgs;
use crate::process::Process;
use crate::report::table_rows;
use crate::{child, programs, signals, space, terminal};

#[derive(Args, Clone, Debug)]
pub(crate) struct StoreArgs {
    /// Rows to load.
    #[arg(long, default_value = "2m", value_parser = units::count::<u64>(1..=1_000_000_000))]
    key_count: u64,
    /// Size of a value.
    #[arg(long, default_value_t = 1000, value_parser = units::size(8..=8 << 10))]
    value: u32,
    /// Cap on the memory, including the page cache; 0 for none.
    #[arg(long, default_value = "768MiB", value_name = "SIZE", value_parser = units::memory_cap)]
    memory: u64,
    /// The control group in which the cap is made, as for `run`.
    #[arg(long, value_name = "DIR")]
    cgroup: Option<PathBuf>,
    /// Memory for the store's own caches and buffers.
    #[arg(long, default_value = "256MiB", value_name = "SIZE", value_parser = units::large_size)]
    store_memory: u64,
    /// Seconds to measure each of overwrites, reads and scans.
    #[arg(long, default_value_t = 60.0, value_parser = units::positive_seconds)]
    seconds: f64,
    /// Seconds under load before each measurement.
    #[arg(long, default_value_t = 30.0, value_parser = units::seconds)]
    warmup: f64,
    /// Also measure RocksDB, with `peer-rocksdb-rows` of bench/peers.
    #[arg(long, value_name = "FILE")]
    rocksdb: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct StoreReport {
    key_count: u64,
    value_bytes: u32,
    memory_cap_bytes: Option<u64>,
    systems: BTreeMap<&'static str, Value>,
}

/// `logdrive-bench store-alone`.
pub(crate) fn run_alone(words: &[String]) -> Result<()> {
    terminal::print(&(phases::run::<alone::Alone>(words).map_err(|error| anyhow!(error))? + "\n"))
}

/// `logdrive-bench store`.
pub(crate) fn run(arguments: &StoreArgs) -> Result<()> {
    let StoreArgs { key_count, value, memory, store_memory, seconds, warmup, .. } = *arguments;
    let mut commands = vec![("logdrive", Command::new(child::this_program()))];
    commands[0].1.arg("store-alone");
    if let Some(path) = &arguments.rocksdb {
        ensure!(programs::is_executable(path), "--rocksdb {}: there is no such program", path.display());
        commands.push(("rocksdb", Command::new(path.canonicalize()?)));
    }
    let size = key_count * u64::from(value);
    let mut benchmark =
        Benchmark::start("store", &arguments.output, |path| space::check(path, 3 * size, "--key-count"))?;
    signals::keep_results();
    let cap = (memory > 0).then(|| MemoryCap::new(arguments.cgroup.as_deref(), memory));
    let cap = cap.and_then(|cap| cap.map_err(|warning| benchmark.warnings.push(warning)).ok());
    let mut systems = BTreeMap::new();
    for (name, mut command) in commands {
        terminal::note(&format!("measuring {name}"));
        let numbers = [key_count, value.into(), store_memory, (warmup * 1e3) as u64, (seconds * 1e3) as u64];
        command.args(numbers.map(|number| number.to_string()));
        cap.iter().try_for_each(|cap| cap.apply(&mut command).map(drop))?;
        let process = Process::start(name, &mut command, benchmark.directory.path(), Signal::KILL)?;
        // The load may be as slow as 1 MB/s.
        systems.insert(name, process.result(None, 3.0 * (warmup + seconds) + size as f64 / 1e6, &mut [])?);
        benchmark.directory.clear()?;
    }
    benchmark.deliver(&StoreReport {
        key_count,
        value_bytes: value,
        memory_cap_bytes: cap.map(|_| memory),
        systems,
    })
}

impl Report for StoreReport {
    fn title(&self) -> String {
        let cap = self
            .memory_cap_bytes
            .map_or("no memory cap".to_owned(), |cap| format!("{} of memory", bytes(cap as f64)));
        format!(
            "logdrive-bench store: {} of {}, {cap}",
            plural(self.key_count, "row"),
            bytes(self.value_bytes.into())
        )
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut cells = vec![Vec::from(["", "per second", "CPU", "read", "written"].map(str::to_owned))];
        for phase in ["load", "overwrites", "reads", "scans"] {
            for (name, result) in &self.systems {
                let [rate, cpu, read, written] = ["per_s", "cpu_us", "read_bytes", "written_bytes"]
                    .map(|field| result[phase][field].as_f64().unwrap_or(0.0));
                cells.push(vec![
                    format!("{phase}, {name}"),
                    count(rate),
                    micros(cpu),
                    bytes(read),
                    bytes(written),
                ]);
            }
        }
        table_rows(&cells)
    }

    fn notes(&self) -> Vec<String> {
        let notes = [
            "one thread writes batches of 256 rows with a sync each second, or reads; a scan has 1 to 100 rows; all that is read is checked",
            "costs are per operation, and include background threads; logdrive also runs the tutorial's commands",
        ];
        notes.map(str::to_owned).into()
    }
}
