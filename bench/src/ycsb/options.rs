//! The options of `ycsb`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use crate::cli::RunArgs;
use crate::cli::units::{count, positive_seconds, seconds, size};
use crate::load::Ycsb;
use crate::output::OutputArgs;

#[derive(Args, Clone, Debug)]
pub(crate) struct YcsbArgs {
    /// The workloads, in this order. The default is the order that YCSB recommends.
    #[arg(long, value_delimiter = ',', default_value = "a,b,c,f,d,e", value_parser = letter)]
    pub(super) workloads: Vec<Ycsb>,
    /// Records to load.
    #[arg(long, default_value_t = 100_000, value_parser = count::<u64>(1..=100_000_000))]
    pub(super) records: u64,
    /// Size of a record's value.
    #[arg(long, default_value_t = 1000, value_parser = size(8..=64 << 10))]
    pub(super) value: u32,
    /// Clients, each with one operation in flight.
    #[arg(long, default_value_t = 1024, value_parser = count::<u32>(1..=16_384))]
    pub(super) clients: u32,
    /// Processes that share the clients. Each has its own connections.
    #[arg(long, default_value_t = 1, value_parser = count::<u32>(1..=256))]
    pub(super) generators: u32,
    /// Seconds to measure each workload.
    #[arg(long, default_value_t = 10.0, value_parser = positive_seconds)]
    pub(super) seconds: f64,
    /// Seconds under load before each measurement.
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    pub(super) warmup: f64,
    /// Ranges that the keys are split into before the load.
    #[arg(long, default_value_t = 6, value_parser = count::<u64>(1..=4096))]
    pub(super) ranges: u64,
    /// Cores of each node.
    #[arg(long, default_value_t = 2, value_parser = count::<u16>(1..=256), conflicts_with = "addr")]
    pub(super) cores_per_node: u16,
    /// Use a running database with the tutorial's machine. The records are deleted at the end. The login comes from
    /// LOGDRIVE_CA, LOGDRIVE_USER and LOGDRIVE_PASSWORD_FILE, and needs the admin right.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub(super) addr: Vec<String>,
    /// The etcd program (default: the one on PATH, unless --addr is given).
    #[arg(long, value_name = "FILE")]
    pub(super) etcd: Option<PathBuf>,
    /// Skip etcd.
    #[arg(long, conflicts_with = "etcd")]
    pub(super) no_etcd: bool,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

impl YcsbArgs {
    /// The options of `run` for one workload, on our database or on `etcd`.
    pub(super) fn for_run(&self, mix: Ycsb, etcd: Option<&PathBuf>, prefix: &str) -> Result<RunArgs> {
        let YcsbArgs { records, value, clients, seconds, warmup, ranges, cores_per_node, seed, .. } = self;
        let line = format!(
            "--workload {mix:?} --preload --key-count {records} --value {value} --clients {clients} --seconds {seconds} \
             --warmup {warmup} --ranges {ranges} --seed {seed}"
        );
        let mut options = Vec::from_iter(line.split(' ').map(str::to_owned));
        options.push(match etcd {
            Some(_) => "--on=etcd".to_owned(),
            None if self.addr.is_empty() => format!("--cores-per-node={cores_per_node}"),
            None => format!("--on={}", self.addr.join(",")),
        });
        let mut run = RunArgs::from_options(&options)?;
        (run.load.generators, run.db.program) = (Some(self.generators), etcd.cloned());
        run.db.script.iter_mut().for_each(|script| script.prefix = prefix.to_owned());
        Ok(run)
    }
}

fn letter(text: &str) -> Result<Ycsb, &'static str> {
    let all = [Ycsb::A, Ycsb::B, Ycsb::C, Ycsb::D, Ycsb::E, Ycsb::F];
    all.into_iter()
        .find(|mix| format!("{mix:?}").eq_ignore_ascii_case(text))
        .ok_or("expected a letter from a to f")
}
