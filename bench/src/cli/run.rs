//! The options of `run`.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::{Args, Parser, ValueEnum, value_parser};
use logdrive::api::TimingPreset;

use super::LogArgs;
use super::units::{self, VALUE_BYTES, count, positive_seconds, seconds, size};
use crate::latency::LatencyLimit;
use crate::load::{
    Arrivals, CLOSED_LOOP_CLIENTS, DATA_BYTES_MAX, KeyDistribution, OPEN_LOOP_CLIENTS, ReadMode, Sizes,
    Workload,
};
use crate::machine::{KEYS_PER_GROUP, MachineKind};
use crate::output::ReportOutputArgs;

#[derive(Parser, Clone, Debug)]
#[command(name = "run", args_override_self = true)]
pub(crate) struct RunArgs {
    /// Seconds to measure (default: 10; with --limit, 3 for each rate).
    #[arg(long, value_parser = positive_seconds)]
    pub(crate) seconds: Option<f64>,
    /// Minutes to measure, instead of --seconds.
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_080), conflicts_with = "seconds")]
    pub(crate) minutes: Option<u32>,
    /// Seconds under load before the measurement (default: 3; with --limit, 1).
    #[arg(long, value_parser = seconds)]
    pub(crate) warmup: Option<f64>,
    /// Runs per point; the report shows medians and spread.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=1000))]
    pub(crate) repeat: u32,
    /// Print a line per minute with throughput, latency, disk use, memory and file descriptors.
    #[arg(long)]
    pub(crate) soak: bool,
    /// Add two short rounds, during snapshots and through the Redis frontend (auto: with the default load and cluster).
    #[arg(long, value_enum, default_value_t = Switch::Auto)]
    pub(crate) extras: Switch,
    /// Skip the raw disk measurement.
    #[arg(long)]
    pub(crate) no_probe: bool,
    /// Start the load at this Unix time, in step with generators on other machines.
    #[arg(long, value_name = "SECONDS")]
    pub(crate) start_at: Option<u64>,
    /// The binary for `--on dev` and the frontend round (default: `logdrive` next to this program, then on PATH).
    #[arg(long, value_name = "FILE")]
    pub(crate) logdrive: Option<PathBuf>,
    /// Under `cargo run`, do not build `logdrive` for the frontend round.
    #[arg(long)]
    pub(crate) no_build: bool,
    /// Random seed of the clients.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) output: ReportOutputArgs,
    #[command(flatten, next_help_heading = "Load")]
    pub(crate) load: LoadArgs,
    #[command(flatten, next_help_heading = "Cluster")]
    pub(crate) cluster: ClusterArgs,
}

#[derive(Args, Clone, Debug, PartialEq)]
pub(crate) struct LoadArgs {
    #[arg(long, default_value = "process", value_name = "TARGET", help = ON_HELP)]
    pub(crate) on: String,
    /// Open loop: requests per second, sent on schedule whether or not earlier ones were answered.
    #[arg(long, value_parser = count::<u64>(1..=100_000_000))]
    pub(crate) rate: Option<u64>,
    /// Spacing of the open loop's requests.
    #[arg(long, value_enum, default_value_t = Arrivals::Fixed)]
    pub(crate) arrivals: Arrivals,
    /// Clients, each with one request in flight (default: 1024; in the open loop, up to 65536).
    #[arg(long, value_parser = count::<u32>(1..=1_000_000))]
    pub(crate) clients: Option<u32>,
    /// Search for the highest rate that meets a latency limit such as p99=5ms, starting at --rate if given.
    #[arg(long, value_parser = units::limit)]
    pub(crate) limit: Option<LatencyLimit>,
    /// Maximum number of runs in a search.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u32).range(1..=100), requires = "limit")]
    pub(crate) steps: u32,
    /// Percentage of requests that are reads.
    #[arg(long, default_value = "0%", value_parser = units::share)]
    pub(crate) reads: f64,
    /// How reads are answered.
    #[arg(long, value_enum, default_value_t = ReadMode::Linearizable)]
    pub(crate) read_policy: ReadMode,
    /// Distribution of the keys.
    #[arg(long, value_enum, default_value_t = KeyDistribution::Uniform)]
    pub(crate) keys: KeyDistribution,
    /// Distinct keys (default: 64 per group; fewer if their values would exceed 256 MiB).
    #[arg(long, value_parser = count::<u64>(1..=1_000_000_000))]
    pub(crate) key_count: Option<u64>,
    /// Size of a value, or a range such as 100..4k to draw from uniformly.
    #[arg(long, value_parser = units::sizes, conflicts_with = "payload")]
    pub(crate) value: Option<Sizes>,
    /// The same as --value with one size.
    #[arg(long, default_value_t = 128, value_parser = size(VALUE_BYTES))]
    pub(crate) payload: u32,
    /// Generator processes that share the load; their results are merged (default: 1; a closed loop in this process needs none).
    #[arg(long, value_parser = value_parser!(u32).range(1..=64))]
    pub(crate) generators: Option<u32>,
    /// First CPU to pin the generators to (default: the one after the pinned nodes, if there are enough).
    #[arg(long, value_name = "CPU", value_parser = value_parser!(u16).range(0..=959))]
    pub(crate) generator_cpu: Option<u16>,
    /// Pipelined connections from each generator to each node.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=1024))]
    pub(crate) connections: u32,
}

const ON_HELP: &str = "What to load: `process` (nodes in this process), `core` (their cores in one thread, without \
    executors or sockets), `dev` (a `logdrive dev` started for the run), HOST:PORT (a running cluster) \
    or redis://[USER:PASSWORD@]HOST[:PORT][/DB]";

#[derive(Args, Clone, Debug, PartialEq)]
pub(crate) struct ClusterArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=7))]
    pub(crate) nodes: u32,
    /// Executor threads per node.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=256))]
    pub(crate) cores_per_node: u16,
    /// Raft groups, each replicated on every node.
    #[arg(long, default_value_t = 1024, value_parser = count::<u64>(1..=1_000_000))]
    pub(crate) groups: u64,
    /// State machine of the groups (default: digest; with reads, kv).
    #[arg(long, value_enum)]
    pub(crate) machine: Option<MachineKind>,
    /// Entries between snapshots of a group; 0 disables both the entry and the byte trigger.
    #[arg(long, default_value_t = 10_000, value_name = "ENTRIES", value_parser = count::<u64>(0..=1 << 40))]
    pub(crate) snapshot_every: u64,
    /// Pin each executor to a CPU (auto: if there are enough).
    #[arg(long, value_enum, default_value_t = Switch::Auto)]
    pub(crate) pin: Switch,
    /// Microseconds that a pinned executor polls before it sleeps.
    #[arg(long, default_value_t = 0, value_parser = count::<u64>(0..=1_000_000))]
    pub(crate) spin_us: u64,
    /// Raft timing: default, lan, cross-zone or wan.
    #[arg(long, default_value = "default", value_parser = timing)]
    pub(crate) timing: TimingPreset,
    /// Round-trip time added between the nodes, such as 200ms.
    #[arg(long, default_value = "0", value_parser = units::delay)]
    pub(crate) rtt: f64,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switch {
    Auto,
    On,
    Off,
}

pub(super) fn timing(name: &str) -> Result<TimingPreset, String> {
    serde_json::from_value(name.into()).map_err(|_| "expected default, lan, cross-zone or wan".to_owned())
}

impl RunArgs {
    /// Parses options that another command passes on to `run`.
    pub(crate) fn from_options(options: &[String]) -> Result<RunArgs> {
        let line = std::iter::once("run").chain(options.iter().map(String::as_str));
        let arguments = RunArgs::try_parse_from(line).map_err(|error| {
            let text = error.to_string();
            let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            anyhow!("{reason} (see `logdrive-bench run --help`; only `run` itself takes lists)")
        })?;
        arguments.cluster.log.check()?;
        Ok(arguments)
    }

    pub(crate) fn seconds(&self) -> f64 {
        let given = self.minutes.map(|minutes| f64::from(minutes) * 60.0).or(self.seconds);
        given.unwrap_or(if self.load.limit.is_some() { 3.0 } else { 10.0 })
    }

    pub(crate) fn warmup(&self) -> f64 {
        self.warmup.unwrap_or(if self.load.limit.is_some() { 1.0 } else { 3.0 })
    }

    pub(crate) fn generators(&self) -> u32 {
        self.load.generators.unwrap_or(1)
    }

    pub(crate) fn value(&self) -> Sizes {
        self.load.value.unwrap_or(Sizes { min: self.load.payload, max: self.load.payload })
    }

    pub(crate) fn machine(&self) -> MachineKind {
        self.cluster.machine.unwrap_or(if self.load.reads > 0.0 {
            MachineKind::Kv
        } else {
            MachineKind::Digest
        })
    }

    /// The load that these arguments ask for.
    pub(crate) fn workload(&self) -> Workload {
        let (load, value, groups) = (&self.load, self.value(), self.cluster.groups);
        let fitting = DATA_BYTES_MAX / u64::from(value.max);
        let is_open = load.rate.is_some() || load.limit.is_some();
        let clients = if is_open { OPEN_LOOP_CLIENTS.min(fitting as u32) } else { CLOSED_LOOP_CLIENTS };
        // In this process every group gets a key, even if that exceeds the size bound.
        let least = if load.on == "process" { groups } else { 1 };
        Workload {
            rate: load.rate.map(|rate| rate as f64),
            arrivals: load.arrivals,
            clients: load.clients.unwrap_or(clients),
            reads: load.reads,
            read_policy: load.read_policy,
            keys: load.keys,
            key_count: load.key_count.unwrap_or((groups * KEYS_PER_GROUP).min(fitting).max(least)),
            value,
            seed: self.seed,
            warmup: self.warmup(),
            seconds: self.seconds(),
        }
    }
}

impl ClusterArgs {
    /// The total number of executors.
    pub(crate) fn cores(&self) -> u32 {
        self.nodes * u32::from(self.cores_per_node)
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.pin != Switch::Off && self.cores() as usize <= crate::environment::cores()
    }
}
