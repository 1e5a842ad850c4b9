//! The schema of `[timing]`, `[log]` and `[limits]`.

use std::path::PathBuf;

use serde::Deserialize;
use toml::Spanned;

use crate::preset::Preset;
use crate::units::Bytes;

/// `[timing]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timing {
    #[serde(default)]
    pub(crate) preset: Preset,
    pub(crate) election_base_ms: Option<Spanned<u64>>,
    pub(crate) election_spread_ms: Option<Spanned<u64>>,
    pub(crate) heartbeat_ms: Option<Spanned<u64>>,
    pub(crate) clock_drift_permille: Option<Spanned<u64>>,
    pub(crate) disk_stall_ms: Option<Spanned<u64>>,
    pub(crate) balance_leaders: Option<bool>,
}

impl Timing {
    /// Whether the node derives its timeouts from what it measures.
    pub fn is_auto(&self) -> bool {
        self.preset == Preset::Auto
    }
}

/// `[log]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Log {
    /// The drives that the logs are spread over.
    pub directories: Option<Spanned<Vec<Spanned<PathBuf>>>>,
    /// The node takes no more cores by itself than this holds.
    pub budget_bytes: Option<Spanned<Bytes>>,
    /// The size of a segment file.
    pub segment_bytes: Option<Spanned<Bytes>>,
    pub(crate) segments_ahead: Option<Spanned<u32>>,
    pub(crate) writes_in_flight: Option<Spanned<u32>>,
    pub(crate) scrub_bytes_per_s: Option<Spanned<Bytes>>,
    pub(crate) scrub_interval_s: Option<Spanned<u32>>,
    pub(crate) reclaim_bytes_per_s: Option<Spanned<Bytes>>,
    pub(crate) reclaim_patience_ms: Option<Spanned<u64>>,
    pub(crate) rewrite_bytes: Option<Spanned<Bytes>>,
    pub(crate) batch_bytes: Option<Spanned<Bytes>>,
    pub(crate) batch_bytes_min: Option<Spanned<Bytes>>,
    /// How writes are made durable.
    pub durable_writes: Option<DurableWrites>,
}

/// How the log makes its writes durable.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DurableWrites {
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
pub struct Limits {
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
