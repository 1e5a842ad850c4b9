//! What keeps a replica's state from following its log: failing snapshots, a load into the store, damage or a hang there, or a
//! difference from the other members.
//!
//! The snapshots and the machine on disk report these here, so that leader placement needs to know neither.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{Difference, Moment, NodeId};

/// The problems of a core's groups, by slot. Usually there are none.
#[derive(Default)]
pub(crate) struct StateProblems {
    /// Why the last snapshot failed.
    snapshot_failures: BTreeMap<u32, Box<str>>,
    /// The store is loading a snapshot.
    restoring: BTreeSet<u32>,
    /// The state in the store needs a snapshot, and when that was found.
    damaged: BTreeMap<u32, Moment>,
    /// If a sync of the store hangs, when it began.
    pub(crate) hung_sync: Option<Moment>,
    /// The same for an operation on the disk of the snapshots.
    pub(crate) hung_snapshots: Option<Moment>,
    /// The call of a machine on disk that has not returned, in words.
    pub(crate) stuck_calls: BTreeMap<u32, String>,
    /// The same for concurrent reads, which block no group.
    pub(crate) hung_reads: Vec<String>,
    /// As in the groups' session tables.
    pub(crate) differences: BTreeMap<u32, Difference>,
}

impl StateProblems {
    /// Whether the disk of the store or of the snapshots hangs.
    #[inline]
    pub(crate) fn has_hung_disk(&self) -> bool {
        self.hung_sync.is_some() || self.hung_snapshots.is_some()
    }

    /// Starts the slot of a dynamic group.
    pub(crate) fn add_slot(&mut self, slot: u32) {
        self.snapshot_failures.remove(&slot);
        self.damaged.remove(&slot);
    }

    /// Whether a member's state differs, so that it must neither lead nor serve.
    #[inline]
    pub(crate) fn is_quarantined(&self, slot: u32, node: NodeId) -> bool {
        !self.differences.is_empty()
            && self.differences.get(&slot).is_some_and(|known| known.quarantines(node))
    }

    #[inline]
    pub(crate) fn has_stuck_call(&self, slot: u32) -> bool {
        !self.stuck_calls.is_empty() && self.stuck_calls.contains_key(&slot)
    }

    /// Why the group's last snapshot failed, if it did.
    pub(crate) fn snapshot_failure(&self, slot: u32) -> Option<&str> {
        self.snapshot_failures.get(&slot).map(|why| &**why)
    }

    #[inline]
    pub(crate) fn has_snapshot_failed(&self, slot: u32) -> bool {
        self.snapshot_failures.contains_key(&slot)
    }

    /// Returns the previous failure.
    pub(crate) fn set_snapshot_failure(&mut self, slot: u32, why: Option<Box<str>>) -> Option<Box<str>> {
        match why {
            Some(why) => self.snapshot_failures.insert(slot, why),
            None => self.snapshot_failures.remove(&slot),
        }
    }

    pub(crate) fn begin_restore(&mut self, slot: u32) {
        let is_new = self.restoring.insert(slot);
        assert!(is_new, "slot {slot}: a restore ends before the next begins");
    }

    /// Returns whether the group was being restored.
    pub(crate) fn end_restore(&mut self, slot: u32) -> bool {
        self.restoring.remove(&slot)
    }

    #[inline]
    pub(crate) fn is_restoring(&self, slot: u32) -> bool {
        self.restoring.contains(&slot)
    }

    pub(crate) fn note_damage(&mut self, slot: u32, now: Moment) {
        self.damaged.insert(slot, now);
    }

    pub(crate) fn clear_damage(&mut self, slot: u32) {
        self.damaged.remove(&slot);
    }

    #[inline]
    pub(crate) fn is_store_damaged(&self, slot: u32) -> bool {
        self.damaged.contains_key(&slot)
    }

    pub(crate) fn damaged_since(&self, slot: u32) -> Option<Moment> {
        self.damaged.get(&slot).copied()
    }

    #[inline]
    pub(crate) fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// The slots that are damaged in the store, in ascending order.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = u32> {
        self.damaged.keys().copied()
    }
}
