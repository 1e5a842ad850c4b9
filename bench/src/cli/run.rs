//! The options of `run`.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::builder::ArgPredicate;
use clap::{Args, Parser, ValueEnum, value_parser};
use logdrive_config::{Executor, Preset, Setting};
use logdrive_wal::DiskBackend;

use super::database::DatabaseArgs;
use super::hosts::HostArgs;
use super::log::LogArgs;
use super::units::{self, VALUE_BYTES, count, positive_seconds, seconds, size};
use crate::latency::LatencyLimit;
use crate::load::{
    Arrivals, CLOSED_LOOP_CLIENTS, ClientKind, DATA_BYTES_MAX, KeyDistribution, OPEN_LOOP_CLIENTS, ReadMode,
    Sizes, Workload, WriteKind, Ycsb,
};
use crate::machine::{KEYS_PER_GROUP, MachineKind};
use crate::output::ReportOutputArgs;

#[derive(Parser, Clone, Debug)]
#[command(name = "run", args_override_self = true)]
pub(crate) struct RunArgs {
    /// Measure what a program with the library's defaults gets: --state 1GiB --client any --executor glommio --pin off --turns 3,
    /// unless you give other values. A last round measures the engine alone, without --set.
    #[arg(long)]
    pub(crate) library: bool,
    /// Seconds to measure (default: 10; with --limit, 3 for each rate; with --turns, at most 1800).
    #[arg(long, value_parser = positive_seconds)]
    pub(crate) seconds: Option<f64>,
    /// Minutes to measure, instead of --seconds.
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_080), conflicts_with = "seconds")]
    pub(crate) minutes: Option<u32>,
    /// End a run once every log has freed this many times its largest size, if that comes before --seconds.
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_000), default_value_if("library", "true", "3"))]
    pub(crate) turns: Option<u32>,
    /// Seconds under load before the measurement (default: 3; with --limit, 1).
    #[arg(long, value_parser = seconds)]
    pub(crate) warmup: Option<f64>,
    /// Before the warm-up, keep up the load until snapshots and reclaiming, or a database's backlog, are steady, for at most this long (default: 2m
    /// for the default load and cluster, with --hosts or with --set snapshots.KEY, unless --warmup or --limit is given).
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub(crate) settle: Option<f64>,
    /// Watch the nodes' disk use; then kill node 1 and time its restart. Implies --on processes.
    #[arg(long)]
    pub(crate) restart: bool,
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
    /// With `--on core`: simulate time, so that every run does the same work. For `study instructions`.
    #[arg(long, hide = true)]
    pub(crate) lockstep: bool,
    /// End a run after the second in which it reaches this many requests, if that comes before --seconds. Not for `--on core`.
    #[arg(long, hide = true)]
    pub(crate) requests: Option<u64>,
    #[command(flatten)]
    pub(crate) output: ReportOutputArgs,
    #[command(flatten, next_help_heading = "Load")]
    pub(crate) load: LoadArgs,
    #[command(flatten, next_help_heading = "Cluster")]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten, next_help_heading = "Your own database")]
    pub(crate) db: DatabaseArgs,
    #[command(flatten, next_help_heading = "Several machines")]
    pub(crate) hosts: HostArgs,
    /// What all this was parsed from, for child processes.
    #[arg(skip)]
    pub(crate) words: Vec<String>,
}

#[derive(Args, Clone, Debug, PartialEq)]
pub(crate) struct LoadArgs {
    #[arg(long, default_value = "process", value_name = "TARGET", help = ON_HELP)]
    pub(crate) on: String,
    /// Use TLS, and trust the authorities in this PEM file (with rediss://, by default those of the system).
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// A workload of YCSB. It sets the defaults of --reads, --keys, --writes and the value's size.
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) ycsb: Option<Ycsb>,
    /// Open loop: requests per second, sent on schedule whether or not earlier ones were answered.
    #[arg(long, value_parser = count::<u64>(1..=100_000_000))]
    pub(crate) rate: Option<u64>,
    /// Spacing of the open loop's requests.
    #[arg(long, value_enum, default_value_t = Arrivals::Fixed)]
    pub(crate) arrivals: Arrivals,
    /// Clients, each with one request in flight (default: 1024; in the open loop, up to 65536).
    #[arg(long, value_parser = count::<u32>(1..=1_000_000))]
    pub(crate) clients: Option<u32>,
    /// How the clients of a closed loop call the nodes in this process.
    #[arg(long, value_enum, default_value_t = ClientKind::Port, default_value_if("library", "true", "any"))]
    pub(crate) client: ClientKind,
    /// Worker threads of the clients' tokio runtime (default: one for each CPU).
    #[arg(long, value_name = "THREADS", value_parser = value_parser!(u16).range(1..=1024))]
    pub(crate) client_threads: Option<u16>,
    /// Search for the highest rate that meets a latency limit such as p99=5ms, starting at --rate if given.
    #[arg(long, value_parser = units::limit)]
    pub(crate) limit: Option<LatencyLimit>,
    /// Maximum number of runs in a search.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u32).range(1..=100), requires = "limit")]
    pub(crate) steps: u32,
    /// Percentage of requests that are reads (default: 0%).
    #[arg(long, value_parser = units::share)]
    pub(crate) reads: Option<f64>,
    /// What the other requests do (default: update).
    #[arg(long, value_enum)]
    pub(crate) writes: Option<WriteKind>,
    /// Write every key before the run, as a load with reads does anyway. With --workload: load a running cluster first.
    #[arg(long)]
    pub(crate) preload: bool,
    /// How reads are answered.
    #[arg(long, value_enum, default_value_t = ReadMode::Linearizable)]
    pub(crate) read_policy: ReadMode,
    /// Distribution of the keys (default: uniform).
    #[arg(long, value_enum)]
    pub(crate) keys: Option<KeyDistribution>,
    /// Distinct keys (default: 64 per group; fewer if their values would exceed 256 MiB).
    #[arg(long, value_parser = count::<u64>(1..=1_000_000_000))]
    pub(crate) key_count: Option<u64>,
    /// Instead of --key-count: as many keys as make their values this large, such as 1GiB. Implies --machine kv and --preload.
    #[arg(long, value_name = "SIZE", value_parser = units::large_size, conflicts_with = "key_count")]
    #[arg(default_value_if("library", "true", "1GiB"))]
    pub(crate) state: Option<u64>,
    /// Size of a value, or a range such as 100..4k to draw from uniformly.
    #[arg(long, value_parser = units::sizes, conflicts_with = "payload")]
    pub(crate) value: Option<Sizes>,
    /// The same as --value with one size.
    #[arg(long, default_value_t = 128, value_parser = size(VALUE_BYTES))]
    #[arg(default_value_if("ycsb", ArgPredicate::IsPresent, "1000"))]
    pub(crate) payload: u32,
    /// Generator processes that share the load; their results are merged (default: 1, or on other hosts one for each core of a node;
    /// a closed loop of uniform keys in this process needs none).
    #[arg(long, value_parser = value_parser!(u32).range(1..=i64::from(GENERATORS_MAX)))]
    pub(crate) generators: Option<u32>,
    /// First CPU to pin the generators to (default: the one after the pinned nodes, if there are enough).
    #[arg(long, value_name = "CPU", value_parser = value_parser!(u16).range(0..=959))]
    pub(crate) generator_cpu: Option<u16>,
    /// Pipelined connections from each generator to each node. With as many as clients, each request gets an idle one.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=1024))]
    pub(crate) connections: u32,
}

const ON_HELP: &str = "What to load: `process` (nodes in this process), `processes` (one for each node), `core` (their \
    cores in one thread, without executors or sockets), `dev` (a `logdrive dev` started for the run), HOST:PORT (a running \
    cluster) or redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB]. With --workload: `db` (nodes of --program; the default), `etcd` or HOST:PORT";
const GENERATORS_MAX: u32 = 64;
/// The default of `--settle`, where it applies.
pub(crate) const SETTLE_SECONDS: f64 = 120.0;
const TURNS_SECONDS_MAX: f64 = 1800.0;

#[derive(Args, Clone, Debug, PartialEq)]
pub(crate) struct ClusterArgs {
    /// Number of nodes; with --hosts, by default all of them.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=9))]
    pub(crate) nodes: u32,
    /// Replicas of each group (default: one on every node).
    #[arg(long, value_parser = value_parser!(u32).range(1..=9))]
    pub(crate) replicas: Option<u32>,
    /// Executor threads per node. `auto` divides this machine's CPUs among the nodes.
    #[arg(long, default_value_t = 1, value_parser = logdrive_config::parse_cores::<256>)]
    pub(crate) cores_per_node: u16,
    /// Raft groups.
    #[arg(long, default_value_t = 1024, value_parser = count::<u64>(1..=1_000_000))]
    pub(crate) groups: u64,
    /// State machine of the groups (default: digest; kv with reads, --state, --client key or a store on disk).
    #[arg(long, value_enum)]
    pub(crate) machine: Option<MachineKind>,
    /// Entries between snapshots of a group; with 0, snapshots are taken only on request, so the logs fill up.
    #[arg(long, default_value_t = 10_000, value_name = "ENTRIES", value_parser = count::<u64>(0..=1 << 40))]
    pub(crate) snapshot_every: u64,
    /// Pin each executor to a CPU (auto: if there are enough).
    #[arg(long, value_enum, default_value_t = Switch::Auto, default_value_if("library", "true", "off"))]
    pub(crate) pin: Switch,
    /// What runs each core's loop: epoll, as in the server, or glommio, as in the library.
    #[arg(
        long,
        default_value = "epoll",
        value_name = "NAME",
        default_value_if("library", "true", "glommio")
    )]
    pub(crate) executor: Executor,
    /// Microseconds that a pinned executor polls before it sleeps.
    #[arg(long, default_value_t = 0, value_parser = count::<u64>(0..=1_000_000))]
    pub(crate) spin_us: u64,
    /// What does the disk I/O: io_uring, threads, or auto (io_uring unless it is refused).
    #[arg(long, default_value = "auto", value_name = "NAME", value_parser = disk_backend)]
    pub(crate) disk_backend: DiskBackend,
    /// Raft timing: auto, default, lan, cross-zone or wan.
    #[arg(long, default_value = "default")]
    pub(crate) timing: Preset,
    /// Round-trip time added between the nodes, such as 200ms.
    #[arg(long, default_value = "0", value_parser = units::delay)]
    pub(crate) rtt: f64,
    /// Time added to each durable write of every log, such as 5ms.
    #[arg(long, default_value = "0", value_name = "TIME", value_parser = units::delay)]
    pub(crate) slow_disk: f64,
    /// Time added to each durable write of the last node, which then leads no group.
    #[arg(long, default_value = "0", value_name = "TIME", value_parser = units::delay)]
    pub(crate) slow_follower: f64,
    /// Set a key of node.toml, as in --set snapshots.at_once=1,2,8. May be repeated, and overrides the other options.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<Setting>,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// The first CPU of the first pinned node.
    #[arg(skip)]
    pub(crate) pin_from: usize,
    /// Each node has a host of its own.
    #[arg(skip)]
    pub(crate) has_hosts: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switch {
    Auto,
    On,
    Off,
}

pub(super) fn disk_backend(name: &str) -> Result<DiskBackend, String> {
    let all = [DiskBackend::Auto, DiskBackend::IoUring, DiskBackend::Threads];
    let found = all.into_iter().find(|backend| backend.to_string() == name);
    found.ok_or_else(|| "expected auto, io_uring or threads".to_owned())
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
        arguments.resolve(options.to_vec())
    }

    /// Whether the benchmark's own nodes get the load, with executors and sockets.
    pub(crate) fn has_own_nodes(&self) -> bool {
        matches!(self.load.on.as_str(), "process" | "processes")
    }

    /// Whether a workload file gives the load.
    pub(crate) fn is_database(&self) -> bool {
        self.db.workload.is_some()
    }

    /// Whether the target is running already.
    pub(crate) fn is_remote(&self) -> bool {
        !matches!(self.load.on.as_str(), "process" | "processes" | "core" | "dev" | "db" | "etcd")
    }

    /// Whether neither the load nor the cluster was changed.
    pub(crate) fn is_default(&self) -> bool {
        RunArgs::from_options(&[]).is_ok_and(|defaults| {
            self.load == defaults.load && self.cluster == defaults.cluster && self.turns.is_none()
        })
    }

    pub(crate) fn settle_seconds(&self) -> f64 {
        if self.snapshots_are_manual() {
            return 0.0;
        }
        let sets_snapshots = self.cluster.set.iter().any(|key| key.table.as_deref() == Some("snapshots"));
        let is_timed = self.warmup.is_some() || self.start_at.is_some() || self.load.limit.is_some();
        let is_automatic =
            (self.is_default() || self.cluster.has_hosts || sets_snapshots) && !is_timed && !self.soak;
        self.settle.unwrap_or(if is_automatic { SETTLE_SECONDS } else { 0.0 })
    }

    /// The hosts of the generators; none stands for this machine.
    pub(crate) fn load_hosts(&self) -> &[super::hosts::HostName] {
        if self.hosts.load_hosts.is_empty() { self.node_hosts() } else { &self.hosts.load_hosts }
    }

    pub(crate) fn node_hosts(&self) -> &[super::hosts::HostName] {
        self.hosts.hosts.get(..self.cluster.nodes as usize).unwrap_or_default()
    }

    pub(crate) fn reads(&self) -> f64 {
        let of_script = self.db.script.as_ref().map(|script| script.reads());
        of_script.or(self.load.reads).or(self.load.ycsb.map(Ycsb::reads)).unwrap_or(0.0)
    }

    pub(crate) fn seconds(&self) -> f64 {
        let given = self.minutes.map(|minutes| f64::from(minutes) * 60.0).or(self.seconds);
        let given = given.or(self.turns.map(|_| TURNS_SECONDS_MAX));
        given.unwrap_or(if self.load.limit.is_some() { 3.0 } else { 10.0 })
    }

    pub(crate) fn warmup(&self) -> f64 {
        self.warmup.unwrap_or(if self.load.limit.is_some() { 1.0 } else { 3.0 })
    }

    pub(crate) fn generators(&self) -> u32 {
        let hosts = self.load_hosts().len() as u32;
        self.load
            .generators
            .unwrap_or((hosts * u32::from(self.cluster.cores_per_node)).clamp(1, GENERATORS_MAX))
    }

    pub(crate) fn value(&self) -> Sizes {
        self.load.value.unwrap_or(Sizes { min: self.load.payload, max: self.load.payload })
    }

    pub(crate) fn machine(&self) -> MachineKind {
        let wants_keys = self.reads() > 0.0 || self.needs_keys();
        self.cluster.machine.unwrap_or(if wants_keys { MachineKind::Kv } else { MachineKind::Digest })
    }

    /// Whether an option works only with the key-value machine.
    pub(crate) fn needs_keys(&self) -> bool {
        self.load.state.is_some() || self.load.client == ClientKind::Key || self.is_on_disk()
    }

    /// Whether every key is written before the run.
    pub(crate) fn preloads(&self) -> bool {
        let workload = self.workload();
        let reads = workload.reads > 0.0 || workload.writes == WriteKind::ReadModifyWrite;
        reads || self.load.preload || self.load.state.is_some()
    }

    /// The load that these arguments ask for.
    pub(crate) fn workload(&self) -> Workload {
        let (load, value, groups) = (&self.load, self.value(), self.cluster.groups);
        let fitting = DATA_BYTES_MAX / u64::from(value.max);
        let is_open = load.rate.is_some() || load.limit.is_some();
        let clients = if is_open { OPEN_LOOP_CLIENTS.min(fitting as u32) } else { CLOSED_LOOP_CLIENTS };
        // In this process every group gets a key, even if that exceeds the size bound.
        let least = if self.has_own_nodes() { groups } else { 1 };
        let of_state = load.state.map(|bytes| bytes.div_ceil(value.min.midpoint(value.max).into()));
        Workload {
            rate: load.rate.map(|rate| rate as f64),
            arrivals: load.arrivals,
            clients: load.clients.unwrap_or(clients),
            reads: self.reads(),
            writes: load.writes.or(load.ycsb.map(Ycsb::writes)).unwrap_or_default(),
            read_policy: load.read_policy,
            keys: load.keys.or(load.ycsb.map(Ycsb::keys)).unwrap_or(KeyDistribution::Uniform),
            key_count: load
                .key_count
                .or(of_state)
                .unwrap_or((groups * KEYS_PER_GROUP).min(fitting).max(least)),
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

    /// The executors that share a machine.
    pub(crate) fn cores_per_machine(&self) -> u32 {
        if self.has_hosts { self.cores_per_node.into() } else { self.cores() }
    }

    /// Call it on a node's machine.
    pub(crate) fn is_pinned(&self) -> bool {
        self.pin != Switch::Off
            && self.pin_from + self.cores_per_machine() as usize <= crate::environment::cores()
    }
}
