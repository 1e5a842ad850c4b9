//! How much disk space the state in memory will need.
//!
//! A delete frees nothing until its group has written a new snapshot beside the old one. So a core **claims** free space: what its groups
//! have grown by since their snapshots, a second copy of the largest, and a segment for the log. The cores of a node share one file system,
//! and add up their claims. What is free beyond them and the reserve is the **slack**.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logdrive_shard::Moment;

use super::group::GroupSnapshots;
use crate::snapshot::HEADER_BYTES;

/// What a file takes beyond its content: the header, and the padding of the last chunk.
const FILE_OVERHEAD_BYTES: u64 = 2 * HEADER_BYTES as u64;
/// Applying a byte is taken to add at most this many to the state. Tiny members of a set come closest.
pub(crate) const GROWTH_MAX: u64 = 16;
/// An early snapshot must free at least its own size divided by this.
const GAIN_DIVISOR: u64 = 8;

/// A core's claim, and what tells it when to measure again.
#[derive(Debug, Default)]
pub(crate) struct DiskPlan {
    pub(crate) next_check: Moment,
    /// The slack is used up.
    pub(crate) is_short: bool,
    /// The cost of the entries applied since the claim was measured.
    pub(crate) applied_bytes: u64,
    /// The available space at that time.
    available_bytes: u64,
    claim_bytes: u64,
    /// The sum over the node's cores.
    node_claims: Arc<AtomicU64>,
}

impl DiskPlan {
    pub(crate) fn share(&mut self, node_claims: Arc<AtomicU64>) {
        node_claims.fetch_add(self.claim_bytes, Ordering::Relaxed);
        self.node_claims = node_claims;
    }

    pub(crate) fn node_claims(&self) -> u64 {
        self.node_claims.load(Ordering::Relaxed)
    }

    /// Whether enough has changed to matter. Measuring visits every group, so a core on a roomy disk does it rarely.
    pub(crate) fn is_outdated(&self, available_bytes: u64, slack: u64) -> bool {
        let grown = self.applied_bytes.saturating_mul(GROWTH_MAX);
        grown.saturating_add(available_bytes.abs_diff(self.available_bytes)) >= slack
    }

    pub(crate) fn set_claim(&mut self, claim_bytes: u64, available_bytes: u64) {
        // The difference wraps around if the claim shrinks, and so does the addition.
        self.node_claims.fetch_add(claim_bytes.wrapping_sub(self.claim_bytes), Ordering::Relaxed);
        (self.claim_bytes, self.available_bytes, self.applied_bytes) = (claim_bytes, available_bytes, 0);
    }
}

impl GroupSnapshots {
    /// The state's size when the newest file was written, if this process has seen it.
    fn state_bytes_then(&self) -> Option<u64> {
        self.measured.filter(|(index, _)| *index == self.index).map(|(_, bytes)| bytes)
    }

    /// Estimates the next file. The state's size in memory is an upper bound, but may be far too high: files lack the tables' overhead, and
    /// may be compressed. So only its change since the last file counts.
    pub(crate) fn next_file_bytes(&self, state_bytes: u64) -> u64 {
        let whole = state_bytes.saturating_add(FILE_OVERHEAD_BYTES);
        let scaled = match self.state_bytes_then() {
            None => return whole,
            Some(then) if state_bytes >= then => self.file_bytes.saturating_add(state_bytes - then),
            Some(then) => (u128::from(self.file_bytes) * u128::from(state_bytes) / u128::from(then)) as u64,
        };
        // Overwritten values may compress less well than the old ones.
        scaled.saturating_add(self.log_bytes).min(whole.max(scaled))
    }

    /// Whether a snapshot of `next_bytes` is worth writing early: it frees space, or may show that the claim is too high.
    pub(crate) fn gains_by_snapshot(&self, next_bytes: u64) -> bool {
        let least = (next_bytes / GAIN_DIVISOR).max(FILE_OVERHEAD_BYTES);
        let now = self.file_bytes + self.log_bytes;
        match self.state_bytes_then() {
            Some(_) => now.saturating_sub(next_bytes) > least,
            None => now.abs_diff(next_bytes) > least,
        }
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;

    use super::*;

    const MB: u64 = 1_000_000;

    fn group(file_bytes: u64, state_bytes_then: u64, log_bytes: u64) -> GroupSnapshots {
        let (index, measured) = (LogIndex(7), Some((LogIndex(7), state_bytes_then)));
        GroupSnapshots { index, measured, file_bytes, log_bytes, ..GroupSnapshots::default() }
    }

    #[test]
    fn estimate_tracks_state_change_since_compressed_snapshot() {
        let next = |state| group(10 * MB, 100 * MB, 0).next_file_bytes(state * MB) / MB;
        assert_eq!([0, 50, 100, 130].map(next), [0, 5, 10, 40]);
        assert_eq!(group(10 * MB, 100 * MB, 20 * MB).next_file_bytes(100 * MB), 30 * MB);
    }

    #[test]
    fn machine_that_reports_no_size_is_not_snapshotted_over_and_over() {
        let group = group(10 * MB, 0, 1_000);
        assert!(!group.gains_by_snapshot(group.next_file_bytes(0)));
    }

    #[test]
    fn space_claims_are_summed_across_cores() {
        let (mut one, mut other, node) = (DiskPlan::default(), DiskPlan::default(), Arc::default());
        one.set_claim(5, 0);
        one.share(Arc::clone(&node));
        other.share(node);
        other.set_claim(30, 0);
        other.set_claim(20, 0);
        assert_eq!(one.node_claims(), 25);
    }
}
