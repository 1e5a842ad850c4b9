//! What a node counts.

use std::sync::atomic::{AtomicU64, Ordering};

/// In the order of [`SERIES`].
#[derive(Clone, Copy)]
pub(crate) enum Event {
    Commit,
    Abort,
    Conflict,
    Lock,
    Unlock,
    LockWait,
    VersionKept,
    VersionRemoved,
    TooOld,
    InDoubt,
    Sweep,
    SweepFailure,
}

pub(crate) const SERIES: [(&str, &str); 12] = [
    ("logdrive_txn_commits_total", "Transactions committed."),
    ("logdrive_txn_aborts_total", "Transactions aborted by others, or by settling."),
    ("logdrive_txn_conflicts_total", "Keys refused for a newer version or an earlier claim."),
    ("logdrive_txn_locks_total", "Locks taken."),
    ("logdrive_txn_unlocks_total", "Locks ended."),
    ("logdrive_txn_lock_waits_total", "Operations that met another transaction's lock."),
    ("logdrive_txn_old_versions_total", "Versions replaced and kept."),
    ("logdrive_txn_old_versions_removed_total", "Old versions removed."),
    ("logdrive_txn_too_old_total", "Operations refused because their versions are gone."),
    ("logdrive_txn_in_doubt_total", "Operations refused until their domain is reopened."),
    ("logdrive_txn_sweeps_total", "Sweeps that this node has completed."),
    ("logdrive_txn_sweep_failures_total", "Sweeps that this node could not complete."),
];

#[derive(Debug, Default)]
pub(crate) struct Metrics([AtomicU64; SERIES.len()]);

impl Metrics {
    pub(crate) fn add(&self, series: usize, count: u64) {
        if count > 0 {
            self.0[series].fetch_add(count, Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self, series: usize) -> u64 {
        self.0[series].load(Ordering::Relaxed)
    }
}
