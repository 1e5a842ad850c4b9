//! The options of the commands that build on `run`: `compare`, `tune`, `failover` and `report`.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};
use logdrive_config::Preset;

use super::units::{self, count, positive_seconds};
use crate::latency::LatencyLimit;
use crate::output::ReportOutputArgs;
use crate::results::Figure;

#[derive(Args, Clone, Debug)]
pub(crate) struct CompareArgs {
    /// A result of `run --json`, a `logdrive-bench` or `logdrive` binary, or with --workload a logdrive-db program.
    pub(crate) old: PathBuf,
    /// The result or binary to compare with OLD.
    pub(crate) new: PathBuf,
    /// The figure that decides: throughput, p50, p90, p99, p99.9 or max (default: throughput; at a fixed --rate, p99).
    #[arg(long)]
    pub(crate) figure: Option<Figure>,
    /// Length of a round.
    #[arg(long, default_value = "3s", value_parser = positive_seconds)]
    pub(crate) round: f64,
    /// Give up after this many pairs of rounds: 10, 20 or 40.
    #[arg(long, default_value_t = 40, value_parser = pairs)]
    pub(crate) pairs: usize,
    /// Options of `run` for OLD only, in one string.
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true)]
    pub(crate) old_options: Option<String>,
    /// Options of `run` for NEW only.
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true)]
    pub(crate) new_options: Option<String>,
    /// Exit with 3 if NEW is worse.
    #[arg(long)]
    pub(crate) fail_if_worse: bool,
    #[command(flatten)]
    pub(crate) output: ReportOutputArgs,
    /// Options of `run` for both binaries.
    #[arg(last = true, value_name = "RUN OPTIONS")]
    pub(crate) options: Vec<String>,
}

fn pairs(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|pairs| crate::stats::LOOKS.contains(pairs)).ok_or("expected 10, 20 or 40")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TuningGoal {
    /// The lowest p99, with 16 clients unless the load is given.
    Latency,
    /// The most requests per second.
    Throughput,
    /// The snapshot settings with the most requests per second (at a fixed --rate, the lowest p99) within --restart and --disk.
    Snapshots,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct TuneArgs {
    /// What to improve.
    #[arg(long = "for", value_enum)]
    pub(crate) goal: TuningGoal,
    /// A latency limit that the settings must meet, such as p99=5ms.
    #[arg(long, value_parser = units::limit)]
    pub(crate) limit: Option<LatencyLimit>,
    /// With --for snapshots: the size of all values on one node (default: as --key-count and --value give it).
    #[arg(long, value_name = "SIZE", value_parser = units::large_size)]
    pub(crate) state: Option<u64>,
    /// With --for snapshots: the longest that a node may take to restart after a crash.
    #[arg(long, value_name = "TIME", value_parser = positive_seconds)]
    pub(crate) restart: Option<f64>,
    /// With --for snapshots: the most disk space that a node may use.
    #[arg(long, value_name = "SIZE", value_parser = units::large_size)]
    pub(crate) disk: Option<u64>,
    /// With --for snapshots: try these values of a key of node.toml, as in snapshots.at_once=1,2,8, instead of the tuner's own
    /// candidates. May be repeated; all combinations are tried.
    #[arg(long, value_name = "KEY=VALUE,...")]
    pub(crate) set: Vec<logdrive_config::Setting>,
    /// Start from the settings in this node.toml, and put the result into it with the evidence as comments; the rest of the file is kept.
    #[arg(long, value_name = "FILE")]
    pub(crate) write: Option<PathBuf>,
    /// Time limit for tuning.
    #[arg(long, default_value = "15m", value_parser = positive_seconds)]
    pub(crate) budget: f64,
    /// Length of a round (default: what fits the budget, at most 3s); with --for snapshots, its least length.
    #[arg(long, value_parser = positive_seconds)]
    pub(crate) round: Option<f64>,
    /// Maximum number of candidates.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u8).range(1..=32))]
    pub(crate) candidates: u8,
    #[command(flatten)]
    pub(crate) output: ReportOutputArgs,
    /// Options of `run` that describe your load and cluster, and any settings to start from.
    #[arg(last = true, value_name = "RUN OPTIONS")]
    pub(crate) options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FailoverFault {
    /// SIGKILL: the node's connections close.
    Kill,
    /// SIGSTOP: its connections stay open and silent.
    Pause,
    /// It keeps running, but nothing passes between it and the other nodes.
    Partition,
    /// It hands its groups over, as with `logdrive node drain`.
    Drain,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct FailoverArgs {
    /// What happens to the node; each fault gets a new cluster.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,pause,partition,drain")]
    pub(crate) fault: Vec<FailoverFault>,
    /// Raft timing: auto, default, lan, cross-zone or wan.
    #[arg(long, default_value = "default")]
    pub(crate) timing: Preset,
    /// Raft groups; a --workload has --ranges instead.
    #[arg(long, default_value_t = 1024, value_parser = count::<u64>(1..=100_000))]
    pub(crate) groups: u64,
    /// Requests per second, open loop.
    #[arg(long, default_value = "2k", value_parser = count::<u64>(1..=100_000_000))]
    pub(crate) rate: u64,
    /// Seconds under load before the fault, and again after the recovery.
    #[arg(long, default_value_t = 2.0, value_parser = positive_seconds)]
    pub(crate) seconds: f64,
    /// Number of times to inject each fault.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    pub(crate) repeat: u32,
    #[command(flatten)]
    pub(crate) output: ReportOutputArgs,
    /// Further options of `run`, such as --nodes 5 or --rtt 200ms.
    #[arg(last = true, value_name = "RUN OPTIONS")]
    pub(crate) options: Vec<String>,
}

/// The options of `run` that a child process was started with.
#[derive(Args, Clone, Debug)]
pub(crate) struct ChildArgs {
    #[arg(long)]
    pub(crate) dir: PathBuf,
    #[arg(last = true)]
    pub(crate) options: Vec<String>,
}
