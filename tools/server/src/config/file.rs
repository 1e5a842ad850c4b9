//! The schema of `node.toml`. Every table rejects unknown keys, and validated values keep their source location.

use std::path::PathBuf;

use logdrive_config::{Limits, Log, Snapshots, Timing};
use serde::Deserialize;
use toml::Spanned;

use crate::base::logging::Format;

/// The whole file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct File {
    /// The cluster id.
    pub(crate) cluster: Spanned<u64>,
    /// This node's id.
    pub(crate) node: Spanned<u32>,
    /// The data directory; relative to the file's own directory.
    pub(crate) directory: Spanned<PathBuf>,
    /// The number of groups in the cluster.
    pub(crate) groups: Option<Spanned<u64>>,
    /// The number of executor threads.
    pub(crate) cores: Option<Spanned<u16>>,
    /// First CPU to pin to.
    pub(crate) pin_from: Option<Spanned<u16>>,
    /// Microseconds of spinning before an idle core parks.
    pub(crate) spin_us: Option<Spanned<u64>>,
    /// Seconds between two comparisons of a group's replicas.
    pub(crate) compare_interval_s: Option<Spanned<u64>>,
    pub(crate) stage_sampling: Option<Spanned<u64>>,
    /// What does the disk I/O.
    #[serde(default)]
    pub(crate) disk_backend: DiskBackend,
    /// What runs each core's loop.
    #[serde(default)]
    pub(crate) executor: logdrive_config::Executor,
    /// Where this node listens.
    #[serde(default)]
    pub(crate) listen: Listen,
    /// All nodes, this one included.
    pub(crate) nodes: Spanned<Vec<Node>>,
    /// TLS and accounts.
    #[serde(default)]
    pub(crate) security: super::security::SecurityTable,
    /// Raft timing.
    #[serde(default)]
    pub(crate) timing: Timing,
    /// The log.
    #[serde(default)]
    pub(crate) log: Log,
    /// Where the keys are kept.
    #[serde(default)]
    pub(crate) store: super::store::StoreTable,
    /// What happens to the replicas of a dead node.
    #[serde(default)]
    pub(crate) placement: super::placement::PlacementTable,
    /// Automatic splits, merges and moves.
    #[serde(default)]
    pub(crate) ranges: super::ranges::RangesTable,
    /// Snapshots.
    #[serde(default)]
    pub(crate) snapshots: Snapshots,
    /// Engine limits.
    #[serde(default)]
    pub(crate) limits: Limits,
    /// Limits of the Redis frontend.
    #[serde(default)]
    pub(crate) clients: super::clients::Limits,
    /// What the process prints.
    #[serde(default)]
    pub(crate) logging: Logging,
}

/// `[logging]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Logging {
    /// Text or JSON.
    #[serde(default)]
    pub(crate) format: Format,
}

/// `disk_backend`
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DiskBackend {
    #[default]
    Auto,
    IoUring,
    Threads,
}

impl From<DiskBackend> for logdrive_wal::DiskBackend {
    fn from(written: DiskBackend) -> logdrive_wal::DiskBackend {
        match written {
            DiskBackend::Auto => logdrive_wal::DiskBackend::Auto,
            DiskBackend::IoUring => logdrive_wal::DiskBackend::IoUring,
            DiskBackend::Threads => logdrive_wal::DiskBackend::Threads,
        }
    }
}

/// `[listen]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Listen {
    /// For the cores of other nodes.
    pub(crate) peers: Option<Spanned<String>>,
    /// For clients.
    pub(crate) clients: Option<Spanned<String>>,
    /// For clients that read from replicas.
    pub(crate) replicas: Option<Spanned<String>>,
    /// For HTTP: metrics, probes and the status page.
    pub(crate) metrics: Option<Spanned<String>>,
}

/// `[[nodes]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Node {
    /// The node id.
    pub(crate) id: Spanned<u32>,
    /// Where its peers reach it.
    pub(crate) peers: Spanned<String>,
    /// Where its clients reach it.
    pub(crate) clients: Spanned<String>,
    /// Where clients read from it as a replica.
    pub(crate) replicas: Option<Spanned<String>>,
    /// Where its HTTP port is reached.
    pub(crate) metrics: Option<Spanned<String>>,
    /// Its failure domain: a rack or an availability zone.
    pub(crate) zone: Option<Spanned<String>>,
    /// The region that its zone is in.
    pub(crate) region: Option<Spanned<String>>,
    /// Its leader priority.
    pub(crate) priority: Option<Spanned<u64>>,
}
