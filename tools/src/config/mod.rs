//! `node.toml`: one node of a cluster, read and checked before anything is started.
//!
//! [`load`] reads the file, [`check`] turns what is written into what the engine takes, and collects every problem with its
//! place: a file is put right in one go, not one error at a time. Whatever is refused here was never started.

mod check;
mod file;
mod internal;
mod monitoring;
mod numbers;
mod problem;
#[cfg(test)]
mod reference_tests;
mod security;
mod settings;
mod snapshots;
mod text;
mod units;

pub(crate) use settings::SEGMENTS_MIN;

use std::io::Read;
use std::ops::Range;
use std::path::Path;

use logdrive::runtime::NodeSettings;
use logdrive_shard::NodeId;
use logdrive_tools::redis::{FrontDoorConfig, ReplicaConfig};

pub(crate) use check::GROUPS_MAX;
pub(crate) use monitoring::Monitoring;
pub(crate) use problem::{Invalid, Problem, Source};
pub(crate) use security::{SecuritySettings, TlsFiles};
pub(crate) use units::{Bytes, split_address};

/// Anything larger is some other file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A node as configured.
#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    /// For the engine.
    pub(crate) engine: NodeSettings,
    /// For the Redis front door.
    pub(crate) front_door: FrontDoorConfig,
    /// Where this node is a replica, if it has an address for that.
    pub(crate) replicas: Option<ReplicaConfig>,
    /// The HTTP port and the zones.
    pub(crate) monitoring: Monitoring,
    /// The log's budget as written, for the whole node; 0: the default, which depends on the file system.
    pub(crate) log_budget_bytes: u64,
    /// The size of segments stands in the file: otherwise a small file system has smaller ones.
    pub(crate) has_segment_bytes: bool,
    /// Where the file lists which node.
    pub(crate) listed: Listed,
    /// TLS and accounts.
    pub(crate) security: SecuritySettings,
}

/// The nodes of a file, with their places.
#[derive(Clone, Debug)]
pub(crate) struct Listed {
    source: Source,
    nodes: Vec<(NodeId, Range<usize>)>,
}

impl Listed {
    /// What to say of entries whose nodes were removed from the cluster since they were written.
    pub(crate) fn warnings(&self, removed: &[NodeId]) -> Vec<Problem> {
        let gone = self.nodes.iter().filter(|(node, _)| removed.contains(node));
        let warning = |(node, place): &(NodeId, Range<usize>)| {
            let reason =
                format!("node {node} was removed from the cluster: this entry of [[nodes]] has no effect");
            let mut problem = Problem::warning(&self.source, place.clone(), reason);
            problem.set_help("delete the entry, in the files of the other nodes as well");
            problem
        };
        gone.map(warning).collect()
    }
}

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The file could not be read.
    #[error("{name}: {error}")]
    Unreadable {
        /// As the user gave it.
        name: String,
        /// Why.
        error: std::io::Error,
    },
    /// Something in it was refused.
    #[error(transparent)]
    Invalid(Invalid),
}

/// Reads and checks a file. The warnings come with it; they are for whoever starts the node.
pub(crate) fn load(path: &Path) -> Result<(NodeConfig, Vec<Problem>), LoadError> {
    let name = path.display().to_string();
    let bytes = read(path).map_err(|error| LoadError::Unreadable { name: name.clone(), error })?;
    let text = text::decode(&name, &bytes).map_err(|problem| LoadError::Invalid(problem.into()))?;
    let base = path.parent().unwrap_or(Path::new(""));
    parse(&name, text, base).map_err(LoadError::Invalid)
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(std::io::Error::other(format!(
            "over {}, too large for a configuration",
            Bytes(FILE_BYTES_MAX)
        )));
    }
    Ok(bytes)
}

/// Checks the text of a file. `base` is what a relative data directory is relative to.
pub(crate) fn parse(name: &str, text: String, base: &Path) -> Result<(NodeConfig, Vec<Problem>), Invalid> {
    let source = Source::new(name, text);
    let file: file::File = numbers::deserialize(&source)?;
    check::check(&source, &file, base)
}
