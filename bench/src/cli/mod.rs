//! The command line.

mod analysis;
mod database;
mod hosts;
mod log;
mod run;
mod settings;
pub(crate) mod sweep;
pub(crate) mod units;

use std::ffi::OsString;

use clap::{Args, Parser, Subcommand, ValueEnum, value_parser};

use self::units::{count, positive_seconds, seconds, size};
use crate::output::OutputArgs;
use crate::results::ReportArgs;

pub(crate) use self::analysis::{ChildArgs, CompareArgs, FailoverArgs, FailoverFault, TuneArgs, TuningGoal};
pub(crate) use self::hosts::{HostArgs, HostName};
pub(crate) use self::log::LogArgs;
pub(crate) use self::run::{ClusterArgs, LoadArgs, RunArgs, SETTLE_SECONDS, Switch};

/// Benchmarks for logdrive: a whole cluster, or the log, snapshots and disk in isolation.
///
/// By default, data goes to a temporary directory on a real disk and is removed at the end. A directory named with --dir is
/// kept. It must be new, empty, or left by an earlier benchmark, in which case it is emptied first.
///
/// `core` is short for `run --on core --seconds 5 --warmup 1 --no-probe`, and `wal-alone` for `wal --alone`.
///
/// Exit codes: 1 error, 2 malformed option or failed data check, 3 `compare --fail-if-worse`, 130 Ctrl-C.
#[derive(Debug, Parser)]
#[command(name = "logdrive-bench", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Put a cluster under load: in this process, on your servers, your own database, a running one, or Redis.
    ///
    /// By default three nodes run in this process, with real TCP on loopback and durable logs, and each client waits for its
    /// answer (a closed loop). --rate sends on a schedule instead, and --limit searches for the highest rate under a latency
    /// limit. Every option except the paths takes a list, as in --rate 10k,20k,50k; all combinations are measured. The data
    /// is checked at the end.
    #[command(alias = "core")]
    Run(Box<RunArgs>),
    /// Load the keys of a --workload once, into --data or a running cluster. It takes the options of `run`.
    Load(Box<RunArgs>),
    /// Compare two binaries or results. Verdicts: better, worse, equal within 5 %, cannot tell.
    ///
    /// Two binaries stay up and take turns in random order until there is a verdict at 99 % confidence. Two results need at
    /// least five runs each (`run --repeat 5`).
    Compare(CompareArgs),
    /// Find settings that beat yours, or the defaults, on this machine and disk.
    Tune(TuneArgs),
    /// Turn results into one offline HTML file, CSV or an HdrHistogram log.
    Report(ReportArgs),
    /// Kill, pause, partition or drain a node under load, and time the recovery of each group that it led.
    Failover(FailoverArgs),
    /// Build and run raft-rs, openraft, etcd and Redis in turn with logdrive, and draw throughput against p99.
    Versus(crate::versus::VersusArgs),
    /// Measure `logdrive` processes: idle, with many cores, restarting, on a busy disk, beside large values.
    Study(crate::study::StudyArgs),
    /// Run YCSB A to F against the tutorial's database through its remote client, and against etcd.
    ///
    /// Each system runs as three processes on this machine, with durable writes and linearizable reads. etcd takes part if it
    /// is installed. Every record that is read is checked, and the records are counted at the end.
    Ycsb(crate::ycsb::YcsbArgs),
    /// Offer a database three times its peak rate, and count the answers that come in time.
    Overload(crate::overload::OverloadArgs),
    /// Measure ordered rows without Raft, beyond memory, and RocksDB on the same rows.
    Store(crate::store::StoreArgs),
    /// Compare the log with the raw disk (the same writes without a log) and with raft-engine.
    ///
    /// The three take turns for several rounds under each load shape, and the report shows medians. An append has one entry and
    /// counts once it is durable. raft-engine is built separately; see bench/peers.
    #[command(alias = "wal-alone")]
    Wal(WalArgs),
    /// Find the best batch size and number of writes in flight for the log on this disk.
    WalSweep(WalSweepArgs),
    /// Measure the cost of reclaiming log space while cold streams pin the oldest segments.
    WalSoak(WalSoakArgs),
    /// Measure how long a log takes to open.
    WalRecovery(WalRecoveryArgs),
    /// Measure snapshots: freezing, writing, loading, transfer, and the effect on write latency.
    Snapshot(SnapshotArgs),
    /// Measure the raw disk: durable writes at several sizes and queue depths.
    Disk(DiskArgs),
    /// A load generator, started by `run`.
    #[command(hide = true)]
    Generator,
    /// One side of a comparison, started by `compare` and `tune`.
    #[command(hide = true)]
    Worker(ChildArgs),
    /// The store's side of `store`.
    #[command(hide = true)]
    StoreAlone { words: Vec<String> },
    /// Looks after one node of a database.
    #[command(hide = true)]
    Keeper,
    /// A node in a process of its own.
    #[command(hide = true)]
    Node(ChildArgs),
    /// Starts nodes and generators on a host of `--hosts` or `--load-hosts`.
    #[command(hide = true)]
    Agent {
        #[arg(long)]
        remove_program: bool,
    },
}

/// The set of load shapes to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ShapeSet {
    /// 11 shapes: 256 appends in flight, 128 bytes and 1,024 streams, varying one of the three at a time.
    Default,
    /// 80 shapes: every combination of 1 to 1,024 in flight, 16 to 16,384 bytes and 1 to 10,000 streams.
    All,
    /// The shape given by --in-flight, --payload and --groups.
    One,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct WalArgs {
    /// Measure only the log, with one load shape in detail, then read it back to verify it.
    #[arg(long, conflicts_with_all = ["shapes", "rounds"])]
    pub(crate) alone: bool,
    /// Load shapes to measure.
    #[arg(long, value_enum, default_value_t = ShapeSet::Default)]
    pub(crate) shapes: ShapeSet,
    /// Streams that share the log (with --shapes one or --alone).
    #[arg(long, default_value_t = 1024, value_parser = count::<u64>(1..=1_000_000))]
    pub(crate) groups: u64,
    /// Entry size in bytes (with --shapes one or --alone).
    #[arg(long, default_value_t = 128, value_parser = size(8..=1 << 20))]
    pub(crate) payload: u32,
    /// Appends in flight, each to a random stream (with --shapes one or --alone).
    #[arg(long, default_value_t = 256, value_parser = count::<u32>(1..=1_000_000))]
    pub(crate) in_flight: u32,
    /// Seconds per measurement, after a warm-up a quarter as long (with --alone: 5, after --warmup).
    #[arg(long, default_value_t = 0.5, default_value_if("alone", "true", "5"), value_parser = positive_seconds)]
    pub(crate) seconds: f64,
    /// Seconds under load before the measurement (with --alone).
    #[arg(long, default_value_t = 1.0, value_parser = seconds, requires = "alone")]
    pub(crate) warmup: f64,
    /// Skip the raw disk measurement (with --alone).
    #[arg(long, requires = "alone")]
    pub(crate) no_probe: bool,
    /// Number of rounds; the report shows medians.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=99))]
    pub(crate) rounds: u32,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Skip raft-engine.
    #[arg(long)]
    pub(crate) no_peers: bool,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct WalSweepArgs {
    /// Seconds per measurement.
    #[arg(long, default_value_t = 1.0, value_parser = positive_seconds)]
    pub(crate) seconds: f64,
    /// Number of rounds, each in random order; the report shows medians and spread.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=99))]
    pub(crate) rounds: u32,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct WalSoakArgs {
    /// Amount to write, as a multiple of the budget.
    #[arg(long, default_value_t = 20.0, value_parser = multiple)]
    pub(crate) budgets: f64,
    /// Disk budget of the log, in MiB.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u64).range(16..=65_536))]
    pub(crate) budget_mib: u64,
    /// Size of a segment file, in MiB.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u64).range(2..=1024))]
    pub(crate) segment_mib: u64,
    /// Streams that are continuously written and compacted.
    #[arg(long, default_value_t = 10, value_parser = count::<u64>(1..=100_000))]
    pub(crate) hot: u64,
    /// Streams that are written once at the start and never compacted.
    #[arg(long, default_value_t = 1000, value_parser = count::<u64>(0..=1_000_000))]
    pub(crate) cold: u64,
    /// Entries per cold stream.
    #[arg(long, default_value_t = 16, value_parser = count::<u64>(1..=100_000))]
    pub(crate) cold_entries: u64,
    /// Entry size in bytes.
    #[arg(long, default_value_t = 1024, value_parser = size(8..=1 << 20))]
    pub(crate) payload: u32,
    /// Appends in flight.
    #[arg(long, default_value_t = 64, value_parser = count::<u32>(1..=1_000_000))]
    pub(crate) in_flight: u32,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct WalRecoveryArgs {
    /// Size of the log, in GiB.
    #[arg(long, default_value_t = 4.0, value_parser = gibibytes)]
    pub(crate) gib: f64,
    /// Streams that share the log.
    #[arg(long, default_value_t = 1024, value_parser = count::<u64>(1..=1_000_000))]
    pub(crate) groups: u64,
    /// Entry size in bytes.
    #[arg(long, default_value_t = 128, value_parser = size(8..=1 << 20))]
    pub(crate) payload: u32,
    /// Number of times to open the log; the report shows the median.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=99))]
    pub(crate) rounds: u32,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotArgs {
    /// Number of keys in the group, or a comma-separated list; limited by memory.
    #[arg(long, value_delimiter = ',', default_value = "10000,100000,1000000", value_parser = count::<u64>(1..=1_000_000_000))]
    pub(crate) keys: Vec<u64>,
    /// Value size in bytes.
    #[arg(long, default_value_t = 128, value_parser = size(8..=1 << 20))]
    pub(crate) value: u32,
    /// Foreground writes per second.
    #[arg(long, default_value_t = 100_000, value_parser = count::<u64>(1..=100_000_000))]
    pub(crate) rate: u64,
    /// Seconds of foreground writes per round: once without snapshots and once with.
    #[arg(long, default_value_t = 2.0, value_parser = positive_seconds)]
    pub(crate) seconds: f64,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = count::<u32>(1..=1_000))]
    pub(crate) rounds: u32,
    /// Time foreground writes and snapshot slices in thread CPU time, which excludes other processes. Use this only on a shared
    /// machine.
    #[arg(long)]
    pub(crate) own_time: bool,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Skip the raw disk measurement.
    #[arg(long)]
    pub(crate) no_probe: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DiskArgs {
    /// Seconds for each combination of size and writes in flight.
    #[arg(long, default_value_t = 0.5, value_parser = positive_seconds)]
    pub(crate) seconds: f64,
    /// Size of the test file, in MiB.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u64).range(16..=65_536))]
    pub(crate) file_mib: u64,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Replaces `core` and `wal-alone` with the commands that they stand for.
pub(crate) fn resolve_alias(mut line: Vec<OsString>) -> Vec<OsString> {
    let command = match line.get(1).and_then(|command| command.to_str()) {
        Some("core") => "run --on=core --seconds=5 --warmup=1 --no-probe",
        Some("wal-alone") => "wal --alone",
        _ => return line,
    };
    line.splice(1..2, command.split(' ').map(OsString::from));
    line
}

pub(crate) fn words(options: &str) -> Vec<String> {
    options.split_whitespace().map(str::to_owned).collect()
}

fn gibibytes(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| format!("`{text}` is not a number of GiB"))?;
    if (0.05..=1024.0).contains(&value) { Ok(value) } else { Err("must be from 0.05 to 1024".to_owned()) }
}

fn multiple(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    if (0.5..=10_000.0).contains(&value) { Ok(value) } else { Err("must be from 0.5 to 10000".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::MachineKind;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn defaults_are_the_documented_ones() {
        let Command::Run(run) = Cli::parse_from(["logdrive-bench", "run"]).command else { panic!("not run") };
        assert_eq!((run.cluster.nodes, run.cluster.cores_per_node, run.cluster.groups), (3, 1, 1024));
        assert_eq!((run.load.payload, run.workload().clients), (128, 1024));
        assert_eq!((run.seconds(), run.warmup()), (10.0, 3.0));
        assert_eq!(
            (run.machine(), run.cluster.snapshot_every, run.soak),
            (MachineKind::Digest, 10_000, false)
        );
        let line = ["logdrive-bench", "run", "--soak", "--minutes", "20", "--snapshot-every", "500"];
        let Command::Run(run) = Cli::parse_from(line).command else { panic!("not run") };
        assert_eq!((run.seconds(), run.cluster.snapshot_every, run.soak), (1200.0, 500, true));
        let line = resolve_alias(vec!["logdrive-bench".into(), "wal-alone".into()]);
        let Command::Wal(wal) = Cli::parse_from(line).command else { panic!("not wal") };
        assert!(wal.alone);
        assert_eq!((wal.groups, wal.payload, wal.in_flight, wal.seconds), (1024, 128, 256, 5.0));
        let Command::Wal(wal) = Cli::parse_from(["logdrive-bench", "wal"]).command else { panic!("not wal") };
        assert_eq!((wal.shapes, wal.rounds, wal.seconds), (ShapeSet::Default, 3, 0.5));
    }

    #[test]
    fn impossible_values_are_refused() {
        for bad in [["--seconds", "0"], ["--seconds", "nan"], ["--warmup", "-1"], ["--groups", "0"]] {
            let arguments = ["logdrive-bench", "run", bad[0], bad[1]];
            assert!(Cli::try_parse_from(arguments).is_err(), "{bad:?} was accepted");
        }
    }
}
