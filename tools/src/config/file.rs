//! The schema of `node.toml`. Every table rejects unknown keys, and validated values keep their source location.

use std::path::PathBuf;

use logdrive::api::TimingPreset;
use serde::Deserialize;
use toml::Spanned;

use crate::base::units::Bytes;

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
    /// Snapshots.
    #[serde(default)]
    pub(crate) snapshots: super::snapshots::Snapshots,
    /// Engine limits.
    #[serde(default)]
    pub(crate) limits: Limits,
    /// Limits of the Redis frontend.
    #[serde(default)]
    pub(crate) clients: super::clients::Limits,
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
    /// Its leader priority.
    pub(crate) priority: Option<Spanned<u64>>,
}

/// `[timing]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Timing {
    pub(crate) preset: Option<TimingPreset>,
    pub(crate) election_base_ms: Option<Spanned<u64>>,
    pub(crate) election_spread_ms: Option<Spanned<u64>>,
    pub(crate) heartbeat_ms: Option<Spanned<u64>>,
    pub(crate) clock_drift_permille: Option<Spanned<u64>>,
    pub(crate) disk_stall_ms: Option<Spanned<u64>>,
}

/// `[log]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Log {
    pub(crate) budget_bytes: Option<Spanned<Bytes>>,
    pub(crate) segment_bytes: Option<Spanned<Bytes>>,
    pub(crate) segments_ahead: Option<Spanned<u32>>,
    pub(crate) writes_in_flight: Option<Spanned<u32>>,
    pub(crate) scrub_bytes_per_s: Option<Spanned<Bytes>>,
    pub(crate) scrub_interval_s: Option<Spanned<u32>>,
    pub(crate) reclaim_bytes_per_s: Option<Spanned<Bytes>>,
    pub(crate) reclaim_patience_ms: Option<Spanned<u64>>,
    pub(crate) rewrite_bytes: Option<Spanned<Bytes>>,
    pub(crate) batch_bytes: Option<Spanned<Bytes>>,
    pub(crate) batch_bytes_min: Option<Spanned<Bytes>>,
    pub(crate) durable_writes: Option<DurableWrites>,
}

/// How the log makes its writes durable.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DurableWrites {
    /// Whichever method a startup probe finds faster.
    Auto,
    /// RWF_DSYNC.
    Dsync,
    /// A linked fdatasync.
    Fsync,
}

impl From<DurableWrites> for logdrive_wal::DurableWrites {
    fn from(written: DurableWrites) -> logdrive_wal::DurableWrites {
        match written {
            DurableWrites::Auto => logdrive_wal::DurableWrites::Auto,
            DurableWrites::Dsync => logdrive_wal::DurableWrites::Dsync,
            DurableWrites::Fsync => logdrive_wal::DurableWrites::Fsync,
        }
    }
}

/// `[limits]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Limits {
    pub(crate) payload_bytes: Option<Spanned<Bytes>>,
    pub(crate) core_requests: Option<Spanned<u32>>,
    pub(crate) core_request_bytes: Option<Spanned<Bytes>>,
    pub(crate) group_reads: Option<Spanned<u32>>,
    pub(crate) session_expiry_s: Option<Spanned<u64>>,
    pub(crate) group_uncommitted_entries: Option<Spanned<u32>>,
    pub(crate) group_uncommitted_bytes: Option<Spanned<Bytes>>,
    pub(crate) cache_bytes: Option<Spanned<Bytes>>,
    pub(crate) peer_inflight_bytes: Option<Spanned<Bytes>>,
    pub(crate) append_bytes: Option<Spanned<Bytes>>,
}
