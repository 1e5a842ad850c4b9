//! The groups that have stopped before an entry that the state machine cannot apply.

use std::collections::BTreeMap;

use crate::api::ApplyFailure;
use crate::base::slot::SlotFlags;
use crate::owners::groups::Groups;

/// The stopped groups of a core.
#[derive(Default)]
pub(crate) struct Stops {
    stopped: BTreeMap<u32, Stopped>,
    /// By slot: the reason for the latest stop.
    reasons: BTreeMap<u32, &'static ApplyFailure>,
}

/// A group that a panic has stopped.
#[derive(Debug)]
struct Stopped {
    failure: &'static ApplyFailure,
    /// Bytes appended to its log since it stopped.
    log_bytes: u64,
}

impl Stops {
    /// Stops a group before the entry that failed.
    pub(crate) fn stop(&mut self, groups: &mut Groups, slot: u32, failure: ApplyFailure) {
        // Errors are copied by the thousand, so the reason is leaked, once for each entry that a group stops at.
        let known = self.reasons.get(&slot).copied().filter(|known| **known == failure);
        let failure = known.unwrap_or_else(|| Box::leak(Box::new(failure)));
        self.reasons.insert(slot, failure);
        self.stopped.insert(slot, Stopped { failure, log_bytes: 0 });
        groups[slot].flags.set(SlotFlags::STOPPED);
    }

    /// Lets a stopped group try its entry again.
    pub(crate) fn lift_stop(&mut self, groups: &mut Groups, slot: u32) {
        if self.stopped.remove(&slot).is_some() {
            groups[slot].flags.clear(SlotFlags::STOPPED);
        }
    }

    /// The last index that may be applied. For a stopped group it precedes the failed entry.
    #[inline]
    pub(crate) fn limit(&self, slot: u32, applicable: u64) -> u64 {
        let stopped = self.stopped.get(&slot);
        stopped.map_or(applicable, |stopped| applicable.min(stopped.failure.index.0 - 1))
    }

    /// Why a group has stopped.
    pub(crate) fn failure(&self, slot: u32) -> Option<&'static ApplyFailure> {
        self.stopped.get(&slot).map(|stopped| stopped.failure)
    }

    pub(crate) fn failures(&self) -> impl Iterator<Item = &'static ApplyFailure> {
        self.stopped.values().map(|stopped| stopped.failure)
    }

    pub(crate) fn count(&self) -> u32 {
        self.stopped.len() as u32
    }

    /// Whether a stopped member, which stores entries for the others, has room for more.
    pub(crate) fn takes_entries(&self, slot: u32, bytes_max: u64) -> bool {
        self.stopped.get(&slot).is_none_or(|stopped| stopped.log_bytes < bytes_max)
    }

    /// Counts bytes that a stopped member has accepted.
    pub(crate) fn on_taken(&mut self, slot: u32, bytes: u64) {
        if let Some(stopped) = self.stopped.get_mut(&slot) {
            stopped.log_bytes += bytes;
        }
    }
}
