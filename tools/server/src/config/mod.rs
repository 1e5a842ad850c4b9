//! Reads and validates a node's `node.toml` before anything starts.
//!
//! [`load`] reads the file, and `node` converts it into engine settings. All problems are collected with their locations, so
//! that the user can fix them in one pass. The engine's own tables are in the crate `logdrive-config`, which the benchmark shares.

mod check;
mod clients;
mod cores;
mod directories;
mod environment;
mod file;
mod listen;
mod monitoring;
mod node;
mod placement;
mod program;
mod ranges;
#[cfg(test)]
mod reference_tests;
mod security;
mod store;
pub(crate) mod values;
mod written;

use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

use logdrive::runtime::{Directories, DriveUse, NodeSettings};
use logdrive_shard::NodeId;
use miette::Report;

use crate::base::failure::{Exit, Failure};
use crate::base::logging::Format;
use crate::base::output::{count, note};
use crate::base::units::Bytes;
use crate::limits::{FrontDoorConfig, ReplicaConfig, ResourceLimits};

pub use check::Machine;
pub(crate) use cores::{BUDGET_BYTES_MAX, BUDGET_PART};
pub use logdrive_config::{DISK_STALL_MS, Invalid, Problem, SEGMENTS_MIN, Source};
pub use monitoring::Monitoring;
pub use node::GROUPS_MAX;
pub use program::{Program, StoreEngine};
pub use security::{SecuritySettings, TlsFiles};
pub use store::StoreSettings;
pub use written::Written;

/// A larger file cannot be a configuration.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The keys that place a node in its cluster, and what stands in for the required ones in [`parse_alone`].
const IDENTITY: [&str; 5] = ["cluster", "node", "nodes", "listen", "security"];
const ALONE: &str =
    "nodes=[{peers='127.0.0.1:1',clients='127.0.0.1:2',id=1}]\ncluster=1\nnode=1\ndirectory='.'";

/// A node as configured.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The program that has read the file.
    pub program: Program,
    /// For the engine.
    pub engine: NodeSettings,
    /// The number of cores follows the machine.
    pub auto_cores: bool,
    /// Why it does not now, if the data directory has kept another.
    pub cores_kept: Option<String>,
    /// The address and the limits for clients.
    pub frontend: FrontDoorConfig,
    /// The frontend's limits on memory and files.
    pub resources: ResourceLimits,
    /// Whether the frontend reads under leases.
    pub lease_reads: bool,
    /// The part of a log's time that large writes get beside small ones.
    pub large_write_percent: u8,
    pub exact_triggers: logdrive::core::ExactTriggers,
    pub compare_interval: std::time::Duration,
    pub stage_sampling: u32,
    pub auto_timing: bool,
    /// What does the disk I/O.
    pub disk_backend: logdrive_wal::DiskBackend,
    /// What runs each core's loop.
    pub executor: logdrive_config::Executor,
    /// The addresses for replica reads, if this node has one.
    pub replicas: Option<ReplicaConfig>,
    /// The HTTP port and the zones.
    pub monitoring: Monitoring,
    /// The configured log budget for the whole node. 0 selects the default, which depends on the file system.
    pub log_budget_bytes: u64,
    /// The directories on other drives.
    pub directories: Directories,
    /// The node's file systems, and each core's log budget. They are empty until the settings are completed for a machine.
    pub drives: Vec<DriveUse>,
    pub log_budgets: Vec<u64>,
    /// Whether the file sets the segment size. If not, a small file system gets smaller segments.
    pub has_segment_bytes: bool,
    /// The location of each node's entry in the file.
    pub listed: NodeEntries,
    /// The keys that the file sets, with their tables, as in `log.batch_bytes`.
    pub written: BTreeMap<String, Written>,
    /// Where the keys are kept.
    pub store: StoreSettings,
    /// When groups split, merge and move by themselves, if at all.
    pub policy: Option<logdrive_catalog::Policy>,
    /// How long a node may be down before its replicas are restored elsewhere.
    pub replace_after: Option<std::time::Duration>,
    /// TLS and accounts.
    pub security: SecuritySettings,
    /// How the node writes its log.
    pub logging: Format,
}

impl NodeConfig {
    /// Whether the data directory holds a node.
    pub fn has_data(&self) -> bool {
        check::has_data(&self.engine.dir)
    }

    /// The budgets of the logs on a file system together.
    pub fn log_budget_on(&self, drive: &DriveUse) -> u64 {
        drive.logs.iter().filter_map(|core| self.log_budgets.get(usize::from(*core))).sum()
    }

    /// What the node has on a file system, in words.
    pub fn contents_of(&self, drive: &DriveUse) -> String {
        let logs = count(drive.logs.len() as u64, "log");
        let parts = [
            (self.drives.first().is_some_and(|first| first.path == drive.path), "the data directory"),
            (!drive.logs.is_empty(), &logs),
            (drive.has_snapshots, "the snapshots"),
            (drive.has_store && self.store.engine == StoreEngine::Disk, "the store"),
        ];
        Vec::from_iter(parts.into_iter().filter_map(|(has, part)| has.then_some(part))).join(", ")
    }
}

/// The `[[nodes]]` entries, with their source locations.
#[derive(Clone, Debug)]
pub struct NodeEntries {
    source: Source,
    nodes: Vec<(NodeId, Range<usize>)>,
}

impl NodeEntries {
    /// Warnings for entries whose nodes have been removed from the cluster.
    pub fn warnings(&self, removed: &[NodeId]) -> Vec<Problem> {
        let gone = self.nodes.iter().filter(|(node, _)| removed.contains(node));
        let warning = |(node, place): &(NodeId, Range<usize>)| {
            let reason =
                format!("node {node} was removed from the cluster: this entry of [[nodes]] has no effect");
            let mut problem = Problem::warning(&self.source, place.clone(), reason);
            problem.set_help("delete the entry from the configuration of every node");
            problem
        };
        gone.map(warning).collect()
    }
}

/// Why the configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file could not be read.
    #[error("{name}: {error}")]
    Unreadable {
        /// The path as the user typed it.
        name: String,
        /// The cause.
        error: std::io::Error,
    },
    /// The file has errors.
    #[error(transparent)]
    Invalid(Invalid),
}

/// Validates the result of [`read`]. Also returns the warnings, for the caller to print.
pub fn load_from(
    program: &Program,
    path: &Path,
    bytes: std::io::Result<Vec<u8>>,
    machine: Machine,
) -> Result<(NodeConfig, Vec<Problem>), LoadError> {
    let name = path.display().to_string();
    let bytes = bytes.map_err(|error| LoadError::Unreadable { name: name.clone(), error })?;
    let text =
        logdrive_config::decode(&name, &bytes).map_err(|problem| LoadError::Invalid(problem.into()))?;
    let base = path.parent().unwrap_or(Path::new(""));
    parse(program, &name, text, base, machine).map_err(LoadError::Invalid)
}

/// The bytes of a configuration file.
pub fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    // Enough for most files in one read.
    let mut bytes = Vec::with_capacity(4 << 10);
    if std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(std::io::Error::other(format!(
            "over {}, too large for a configuration",
            Bytes(FILE_BYTES_MAX)
        )));
    }
    Ok(bytes)
}

/// Validates a file's text. A relative data directory is resolved against `base`.
pub fn parse(
    program: &Program,
    name: &str,
    text: String,
    base: &Path,
    machine: Machine,
) -> Result<(NodeConfig, Vec<Problem>), Invalid> {
    parse_source(program, &Source::new(name, text), base, machine, false)
}

/// For a tool that measures a node outside its cluster: like [`parse`], but ignores the node's identity, addresses and `[security]`.
/// So it needs none of their variables, and takes a part of a file too.
pub fn parse_alone(
    program: &Program,
    path: &Path,
    text: String,
) -> Result<(NodeConfig, Vec<Problem>), Invalid> {
    let source = Source::new(&path.display().to_string(), text);
    parse_source(program, &source, path.parent().unwrap_or(Path::new("")), Machine::Any, true)
}

fn parse_source(
    program: &Program,
    source: &Source,
    base: &Path,
    machine: Machine,
    is_alone: bool,
) -> Result<(NodeConfig, Vec<Problem>), Invalid> {
    let (mut foreign_keys, mut auto_cores, mut found) = (Vec::new(), false, BTreeMap::new());
    let file: file::File = logdrive_config::deserialize_with(source, |file| {
        foreign_keys = program.foreign_keys(file);
        IDENTITY.into_iter().filter(|_| is_alone).for_each(|key| _ = file.remove(key));
        environment::apply(source, file, &|name| std::env::var(name))?;
        written::find("", file, &mut found);
        auto_cores = cores::take_auto(file);
        if is_alone {
            for (key, value) in toml::de::DeTable::parse(ALONE).expect("it is TOML").into_inner() {
                file.entry(key).or_insert(value);
            }
        }
        Ok(())
    })?;
    let (mut config, warnings) =
        node::check(program, source, (&file, foreign_keys, auto_cores), base, machine)?;
    config.written = written::describe(found, source, &warnings);
    Ok((config, warnings))
}

/// Reads and validates a file. Also returns the warnings, for the caller to print.
pub fn load(program: &Program, path: &Path, machine: Machine) -> Result<(NodeConfig, Vec<Problem>), Failure> {
    load_from(program, path, read(path), machine).map_err(|error| match error {
        LoadError::Invalid(invalid) => Failure::new(Exit::Refused, invalid),
        error @ LoadError::Unreadable { .. } => {
            let help = "pass an existing file with --config; README.md has an example";
            Failure::with_help(Exit::Refused, error.to_string(), help)
        }
    })
}

/// Loads a configuration and prints its warnings.
pub fn load_for_command(program: &Program, path: &Path, machine: Machine) -> Result<NodeConfig, Failure> {
    let (config, warnings) = load(program, path, machine)?;
    warn(warnings);
    Ok(config)
}

pub fn warn(warnings: Vec<Problem>) {
    for warning in warnings {
        note(format_args!("{:?}", Report::new(warning)));
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::{Machine, Program, StoreEngine};
    use crate::base::product::{Keyspace, Product};

    #[test]
    fn other_programs_have_their_own_defaults_and_refuse_keys_of_redis() {
        let parse = |keyspace, lines: &str| {
            let product = Product { program: "shelf".to_owned(), keyspace };
            let program =
                Program { product, groups: 1, store: Some(StoreEngine::Disk), ..Program::redis("") };
            let node = "nodes = [{ id = 1, peers = 'localhost:1', clients = 'localhost:2' }]";
            let text = format!("cluster = 1\nnode = 1\ndirectory = 'data'\n{node}\n{lines}");
            let parsed = super::parse(&program, "node.toml", text, Path::new(""), Machine::Any);
            parsed.map_err(|invalid| Vec::from_iter(invalid.problems.iter().map(ToString::to_string)))
        };
        let (config, warnings) =
            parse(Keyspace::Ranges, "ranges.load_max = 5\nstore.memory_bytes = '8MiB'").unwrap();
        assert_eq!((config.engine.groups, config.store.engine, warnings.len()), (1, StoreEngine::Disk, 0));
        assert_eq!(config.policy.unwrap().range_load_max, 5);
        assert_eq!(parse(Keyspace::Ranges, "ranges.automatic = false").unwrap().0.policy, None);
        let plain = parse(Keyspace::Plain, "groups = 8").unwrap().0;
        assert_eq!((plain.engine.groups, plain.policy), (8, None));

        let lines =
            "groups = 8\nstore.engine = 'disk'\n[clients]\nconnections_max = 9\nscript_work_max = 20000";
        let problems = parse(Keyspace::Ranges, lines).unwrap_err();
        let expected = [
            "node.toml:6:7: `store.engine` is a key of the Redis server, and shelf does not have it",
            "node.toml:9:1: `clients.script_work_max` is a key of the Redis server, and shelf does not have it",
            "node.toml:5:10: `groups` is 8, but key ranges begin as one group",
        ];
        assert_eq!(problems, expected);
    }

    #[test]
    fn quoted_numbers_and_units_are_parsed() {
        let text = r#"
            cluster = "7"
            node = "1"
            directory = "1"
            nodes = [{ id = "1", peers = "localhost:1", clients = "localhost:2", zone = "2" }]
            timing = { heartbeat_ms = "30ms", election_base_ms = "1.5 s" }
            log = { budget_bytes = "1.5 GiB", scrub_interval_s = "2h" }
            snapshots = { slice_interval_us = "0.1ms" }
            clients = { output_bytes_max = "2 mib", park_ms = "1 min", connections_max = " 12 " }
        "#;
        let (config, _) =
            super::parse(&Program::redis(""), "node.toml", text.to_owned(), Path::new(""), Machine::Any)
                .unwrap();
        let (core, clients) = (&config.engine.core, &config.frontend.limits);
        assert_eq!((config.engine.cluster, config.engine.dir.as_path()), (7, Path::new("1")));
        assert_eq!(
            [core.shard.heartbeat_interval, core.shard.election_base],
            [30, 1_500].map(Duration::from_millis)
        );
        assert_eq!((config.log_budget_bytes, core.wal.scrub_interval_s), (3 << 29, 7_200));
        assert_eq!(core.snapshots.slice_interval, Duration::from_micros(100));
        assert_eq!(
            (clients.output_bytes_max, clients.park_ms, clients.connections_max),
            (2 << 20, 60_000, 12)
        );
    }
}
