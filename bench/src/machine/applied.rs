//! The benchmark's own count of what a node applies, so that the data check does not rely on the node's counters.

use std::sync::atomic::{AtomicU64, Ordering};

use logdrive::api::ApplyEntry;

#[derive(Debug, Default)]
pub(crate) struct Applied {
    entries: AtomicU64,
    payload_bytes: AtomicU64,
}

impl Applied {
    pub(super) fn add(&self, entries: &[ApplyEntry<'_>]) {
        let bytes = entries.iter().map(|entry| entry.payload.len() as u64).sum();
        self.payload_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.entries.fetch_add(entries.len() as u64, Ordering::Release);
    }

    pub(crate) fn entries(&self) -> u64 {
        self.entries.load(Ordering::Acquire)
    }

    pub(crate) fn payload_bytes(&self) -> u64 {
        self.payload_bytes.load(Ordering::Relaxed)
    }
}
