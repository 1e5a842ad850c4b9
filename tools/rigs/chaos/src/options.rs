//! The command line.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};

/// Runs logdrive nodes in network namespaces of their own, and checks what clients see. Needs root.
///
/// Exits with 1 on a violation, with 2 for an invalid command line, and with 3 if the test could not run.
#[derive(Clone, Debug, Parser)]
#[command(name = "logdrive-chaos")]
pub(crate) struct Options {
    pub(crate) mode: Mode,
    /// The `logdrive` binary to test.
    #[arg(long, value_name = "PATH", value_parser = existing_file)]
    pub(crate) binary: PathBuf,
    /// The binary to upgrade from: release da519fc or later.
    #[arg(long, value_name = "PATH", value_parser = existing_file, required_if_eq_any([("mode", "upgrade"), ("mode", "life")]))]
    pub(crate) old: Option<PathBuf>,
    /// Test rows: the nodes run this build of `depot`, and --binary only gives the admin commands.
    #[arg(long, value_name = "PATH", value_parser = existing_file, conflicts_with = "store")]
    pub(crate) rows: Option<PathBuf>,
    /// Test transactions: --rows names a build of `bank`.
    #[arg(long, requires = "rows", conflicts_with = "old")]
    pub(crate) transactions: bool,
    /// The build of `depot` that belongs to --old.
    #[arg(long, value_name = "PATH", value_parser = existing_file, requires = "rows")]
    pub(crate) old_rows: Option<PathBuf>,
    /// Fixes the random choices, but not how they interleave.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// How long to go on. Each chosen fault, or planned operation, happens at least once even if that takes longer.
    #[arg(long, default_value_t = 240)]
    pub(crate) seconds: u64,
    /// How much data the mode `life` loads. Its caches, ranges and waits grow with that.
    #[arg(long, requires = "rows", conflicts_with_all = ["nodes", "operations", "ram"], required_if_eq("mode", "life"))]
    #[arg(value_parser = clap::value_parser!(u64).range(10..=20_000))]
    pub(crate) megabytes: Option<u64>,
    /// The faults of the mode `faults`. By default all that suit the nodes, except those that fill the memory.
    #[arg(long, value_delimiter = ',')]
    pub(crate) faults: Vec<Fault>,
    /// Go on beyond --seconds until the faults have led to this many recoveries.
    #[arg(long, default_value_t = 0)]
    pub(crate) recoveries: u64,
    /// What the operator does. By default everything.
    #[arg(long, value_delimiter = ',')]
    pub(crate) operations: Vec<Operation>,
    /// Let the cluster split, merge and move its groups by itself too.
    #[arg(long)]
    pub(crate) automatic: bool,
    /// Where the nodes keep their keys.
    #[arg(long, default_value = "mixed")]
    pub(crate) store: Store,
    /// The number of nodes.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(3..=9))]
    pub(crate) nodes: u32,
    /// The voters of each group.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=9))]
    pub(crate) replicas: u32,
    /// With rules, deal the nodes out to this many regions. By default, each has its own.
    #[arg(long)]
    pub(crate) regions: Option<u32>,
    /// The number of configured groups, or of ranges at the start.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=64))]
    pub(crate) groups: u64,
    /// The cores of each node.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=8))]
    pub(crate) cores: u64,
    /// The mean rest of the busiest clients between two steps. The others rest in proportion.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) rest_ms: u64,
    /// For a loaded machine or an unoptimised server: the nodes get long timeouts, and minutes instead of seconds to recover.
    #[arg(long)]
    pub(crate) slow: bool,
    /// Keep the nodes' disks in memory, away from a busy disk. They still lose power.
    #[arg(long)]
    pub(crate) ram: bool,
    /// Give each start of a node a monotonic clock that begins elsewhere.
    #[arg(long)]
    pub(crate) shift_clocks: bool,
    /// Go on after the first violation.
    #[arg(long)]
    pub(crate) keep_going: bool,
    /// Each run gets a directory in here. That of a failed run stays, with the nodes' logs and the history.
    #[arg(long, default_value = "target/chaos")]
    pub(crate) dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// Inject faults while the operator works.
    Faults,
    /// Inject no failure. Every request must succeed through the planned operations.
    Planned,
    /// Mix --old with --binary, roll back, upgrade, and compare the replicas at each stage.
    Upgrade,
    /// Rows: begin on --old, upgrade, grow, lose a node, delete most data, shrink, and compare with a new cluster.
    Life,
    /// Cause violations on purpose. Passes only if each check finds its own.
    Control,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Store {
    Memory,
    Disk,
    /// Even nodes keep their keys on disk.
    Mixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL or SIGTERM for up to a majority.
    Kill,
    /// SIGKILL for all nodes at once.
    KillAll,
    /// SIGSTOP for up to 8 seconds.
    Stop,
    /// A minority is cut off. Clients mostly still reach it, and ask it for stale reads.
    Partition,
    /// A node hears nobody, or is heard by nobody.
    OneWay,
    /// Each node reaches only its neighbours.
    Ring,
    /// Up to 35 % of the packets between nodes are lost.
    Loss,
    /// One-way cuts that keep changing.
    Flap,
    /// A drained node is cut off, and must have fresh data soon afterwards.
    Rejoin,
    /// Another file fills the disks, sometimes with a restart meanwhile.
    FullDisk,
    /// Nodes lose what was not durable.
    Power,
    /// Disks fail under running nodes.
    DeadDisk,
    /// All nodes are cut off with uncommitted writes, and then stop, lose their disks or hand over.
    Limbo,
    /// A node falls far behind, and loses power while it installs snapshots.
    Lag,
    /// Files of a running or stopped node are deleted.
    Files,
    /// Leaders are drained and transferred while a node is cut off.
    Drain,
    /// A node is replaced while it, or another one, is cut off or dead.
    Replace,
    /// The files of running nodes get other settings, sometimes after a mistake.
    Settings,
    /// Strings fill the memory, a node restarts, and deletes must make room again.
    FullMemory,
    /// The same with copies of a collection.
    Copies,
    /// Rows: a node restarts with another number of cores, and may be killed meanwhile.
    Cores,
    /// Rows: the same with other drives for its logs, snapshots and store.
    Drives,
    /// Rows: a copy of a node's folder is started and deleted. The original may then be renamed.
    Folder,
    /// Rows: a bit flips in a store's journal before a split or merge, mostly of a range's only replica.
    Journal,
    /// Rows: most voters of a range are lost for good, and `recover` continues without them.
    Majority,
    /// Rows: the same, and the survivor has missed a split and a move.
    StaleSurvivor,
    /// Rows: the same while merges are pending.
    PendingMerges,
    /// Rows: a command stops a range on all replicas, and `recover` gives it up.
    GiveUp,
}

impl Fault {
    fn needs_recovery(self) -> bool {
        matches!(self, Fault::Majority | Fault::StaleSurvivor | Fault::PendingMerges | Fault::GiveUp)
    }

    fn suits(self, has_rows: bool) -> bool {
        match self {
            Fault::Rejoin | Fault::FullMemory | Fault::Copies => !has_rows,
            Fault::Cores | Fault::Drives | Fault::Folder | Fault::Journal => has_rows,
            _ => has_rows || !self.needs_recovery(),
        }
    }

    pub(crate) fn fills_memory(self) -> bool {
        matches!(self, Fault::FullMemory | Fault::Copies)
    }

    pub(crate) fn needs_own_disk(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::Power | Fault::DeadDisk | Fault::Limbo | Fault::Lag)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Operation {
    Split,
    Merge,
    /// Move a group, mostly off its leader.
    Move,
    /// Transfer a group's leadership.
    Transfer,
    Snapshot,
    Rebalance,
    /// Take a backup. Two of them are restored at the end.
    Backup,
    /// Rows: give the upper keys a home and copies, or clear their rule.
    Rule,
    /// Drain a node and restart it, on rows with other cores and drives. Only the mode `planned` does this.
    Restart,
    /// As the fault of this name. Only the mode `planned` does this.
    Settings,
}

impl Options {
    /// Parses the command line, or exits with 2.
    pub(crate) fn read() -> Options {
        let mut options = Options::parse();
        let refuse = |text: &str| Options::command().error(ErrorKind::ArgumentConflict, text).exit();
        if options.mode != Mode::Faults && !options.faults.is_empty() {
            refuse("only the mode `faults` takes --faults");
        }
        if options.mode == Mode::Life {
            (options.nodes, options.automatic, options.operations) = (3, true, vec![Operation::Backup]);
        } else if options.megabytes.is_some() {
            refuse("only the mode `life` takes --megabytes");
        }
        if options.replicas > options.nodes {
            refuse("--replicas must not exceed --nodes");
        }
        if !(options.replicas..=options.nodes).contains(&options.regions()) {
            refuse("--regions must be between --replicas and --nodes");
        }
        let has_rows = options.has_rows();
        if has_rows && options.old.is_some() != options.old_rows.is_some() {
            refuse("with --rows, pass both --old and --old-rows, or neither");
        }
        if let Some(fault) = options.faults.iter().find(|fault| !fault.suits(has_rows)) {
            let needed = if has_rows { "without" } else { "with" };
            refuse(&format!("the fault `{}` runs only {needed} --rows", name(*fault)));
        }
        if !has_rows && options.operations.contains(&Operation::Rule) {
            refuse("the operation `rule` runs only with --rows");
        }
        if options.mode == Mode::Faults && options.faults.is_empty() {
            let all =
                Fault::value_variants().iter().filter(|fault| fault.suits(has_rows) && !fault.fills_memory());
            // Recoveries have the most variants, so they get two turns.
            options.faults.extend(all.clone().chain(all.filter(|fault| fault.needs_recovery())));
        }
        if options.recoveries > 0 && !options.faults.iter().any(|fault| fault.needs_recovery()) {
            refuse("--recoveries needs --rows and a fault that ends in a recovery");
        }
        if options.operations.is_empty() {
            options.operations = Operation::value_variants().to_vec();
            options.operations.retain(|operation| has_rows || *operation != Operation::Rule);
        }
        if options.mode != Mode::Planned {
            options
                .operations
                .retain(|operation| !matches!(operation, Operation::Restart | Operation::Settings));
        }
        options
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.rows.is_some()
    }

    /// Set for all clusters of the mode `life`, also the restored ones.
    pub(crate) fn bulk_bytes(&self) -> Option<u64> {
        self.megabytes.map(|megabytes| megabytes * 1_000_000)
    }

    /// What the size of the data adds to a wait.
    pub(crate) fn bulk_patience(&self) -> Duration {
        Duration::from_secs(self.megabytes.map_or(0, |megabytes| megabytes / 3 + self.seconds / 30))
    }

    pub(crate) fn has_rules(&self) -> bool {
        self.operations.contains(&Operation::Rule)
    }

    pub(crate) fn regions(&self) -> u32 {
        self.regions.unwrap_or(self.nodes)
    }

    /// What the nodes run in the release of this `logdrive` binary.
    pub(crate) fn program<'a>(&'a self, binary: &'a Path) -> &'a Path {
        let rows = if binary == self.binary { &self.rows } else { &self.old_rows };
        rows.as_deref().unwrap_or(binary)
    }

    /// The groups up to this id never end.
    pub(crate) fn configured_groups(&self) -> u64 {
        if self.has_rows() { 1 } else { self.groups }
    }

    /// The most cores that a node gets during the run.
    pub(crate) fn cores_max(&self) -> u64 {
        self.cores + u64::from(self.has_rows())
    }

    /// How soon the cluster must serve again after a fault has ended.
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_secs(if self.slow { 120 } else { 10 })
    }

    /// How long anything may take that copies data or waits for the catalog.
    pub(crate) fn long_patience(&self) -> Duration {
        Duration::from_secs(if self.slow { 240 } else { 90 }) + self.bulk_patience()
    }

    /// The budget of a node's log. A full log refuses writes, which only a run with faults is there to see.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.cores_max()
            * if self.mode == Mode::Faults && !self.fills_memory() { 16 << 20 } else { 128 << 20 }
    }

    pub(crate) fn fills_memory(&self) -> bool {
        self.faults.iter().any(|fault| fault.fills_memory())
    }
}

/// The name of a value on the command line.
pub(crate) fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is hidden").get_name().to_owned()
}

fn existing_file(path: &str) -> Result<PathBuf, String> {
    std::fs::canonicalize(path).map_err(|error| format!("{error}; build it first"))
}
