//! What a node has written to its disks, and for how much payload. Like the memory in use, payload and store are facts about the whole process.

use std::sync::atomic::{AtomicU64, Ordering};

use logdrive::api::ApplyEntry;
use logdrive::runtime::Reading;

static PAYLOAD_BYTES: AtomicU64 = AtomicU64::new(0);
static STORE_BYTES: AtomicU64 = AtomicU64::new(0);

/// Bytes since the process started.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct WrittenBytes {
    /// Of the entries that were applied, also during the start.
    pub payload: u64,
    /// Entries that the logs have moved. They are part of what the logs have written.
    pub reclaim: u64,
    /// Snapshot files.
    pub snapshots: u64,
    /// The store on disk, as of its last sync.
    pub store: u64,
}

impl WrittenBytes {
    /// Adds the counts of this process to those of its cores.
    pub fn of(reading: &Reading) -> WrittenBytes {
        WrittenBytes {
            payload: PAYLOAD_BYTES.load(Ordering::Relaxed),
            reclaim: reading.cores.iter().map(|core| core.reclaim_written_bytes).sum(),
            snapshots: reading.cores.iter().map(|core| core.snapshot_written_bytes).sum(),
            store: STORE_BYTES.load(Ordering::Relaxed),
        }
    }
}

#[inline]
pub fn count_payloads(entries: &[ApplyEntry<'_>]) {
    PAYLOAD_BYTES.fetch_add(entries.iter().map(|entry| entry.payload.len() as u64).sum(), Ordering::Relaxed);
}

pub fn set_store_bytes(bytes: u64) {
    STORE_BYTES.fetch_max(bytes, Ordering::Relaxed);
}
