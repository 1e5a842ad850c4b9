//! The groups that this node was removed from, until their data can be discarded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logdrive_shard::{GroupId, LogIndex, Moment};

use super::proofs::{HeirWait, OwnerSearch};
use crate::base::replica::CommittedMembership;
use crate::base::slot::SlotFlags;
use crate::owners::groups::Groups;
use crate::wire::maintenance::common::Span;

/// The most removed groups whose keys a core remembers.
const REMEMBERED_MAX: usize = 16_384;

/// What is known of the need for a removed replica's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// A recovery has counted on it.
    Until(Moment),
    /// The group has a later copy.
    Ended,
}

/// Groups to check for retirement.
#[derive(Debug, Default)]
pub(crate) struct Retirements {
    /// When to check each group, in ascending order. A group is here at most once; see [`SlotFlags::RETIRING`].
    queue: VecDeque<(Moment, u32)>,
    /// Removals that a peer reported: the committed configuration that removes this node's replica.
    reported: BTreeMap<u32, CommittedMembership>,
    /// Only for replicas whose removal is final.
    needs: BTreeMap<u32, Need>,
    /// The keys with which groups were removed since the start.
    last_keys: BTreeMap<GroupId, Span>,
    pub(crate) searches: BTreeMap<u32, OwnerSearch>,
    pub(crate) heir_waits: BTreeMap<u32, HeirWait>,
    /// The replicas that a recovery has let go, or that have made way for the next. They need no further proof.
    pub(crate) released: BTreeSet<u32>,
    /// Since when each removed replica has stayed because it may be a last copy.
    pub(crate) kept: BTreeMap<u32, Moment>,
    /// For a state that a recovery wants set aside: its index at the first question, and when the next counts as another recovery's.
    pub(crate) asked: BTreeMap<u32, (LogIndex, Moment)>,
}

impl Retirements {
    /// Checks a group at `at`, unless it is queued already.
    pub(crate) fn queue(&mut self, groups: &mut Groups, at: Moment, slot: u32) {
        if groups[slot].flags.set(SlotFlags::RETIRING) {
            self.queue.push_back((at, slot));
        }
    }

    /// Checks a group again at `at`. It goes behind those that are due by then, which may be what it waits for. It must not be in
    /// the queue.
    pub(crate) fn postpone(&mut self, groups: &mut Groups, at: Moment, slot: u32) {
        groups[slot].flags.set(SlotFlags::RETIRING);
        self.queue.insert(self.queue.partition_point(|queued| queued.0 <= at), (at, slot));
    }

    /// Checks a group now, whether or not it is queued for later.
    pub(crate) fn expedite(&mut self, groups: &mut Groups, slot: u32) {
        self.queue.retain(|(_, queued)| *queued != slot);
        groups[slot].flags.set(SlotFlags::RETIRING);
        self.queue.push_front((Moment(0), slot));
    }

    #[inline]
    pub(crate) fn pop_due(&mut self, groups: &mut Groups, now: Moment) -> Option<u32> {
        let &(_, slot) = self.queue.front().filter(|first| first.0 <= now)?;
        self.queue.pop_front();
        groups[slot].flags.clear(SlotFlags::RETIRING);
        Some(slot)
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Moment {
        self.queue.front().map_or(Moment::NEVER, |first| first.0)
    }

    /// Records a removal that a peer reported. Returns whether it is the first report.
    pub(crate) fn report_removal(&mut self, slot: u32, committed: CommittedMembership) -> bool {
        // The latest successors decide whether the copy is kept, and the group's own removal ends that.
        let replaces = |known: &CommittedMembership| match (known.1.is_removal(), committed.1.is_removal()) {
            (false, false) => known.0 <= committed.0,
            (true, true) => true,
            // Only a recovery continues a group after its merge. A tombstone with that removal would keep it off this node for ever.
            (true, false) => known.1.merged_into().is_some() && known.0 < committed.0,
            (false, true) => committed.1.merged_into().is_none() || known.0 <= committed.0,
        };
        self.reported.get(&slot).is_none_or(replaces) && self.reported.insert(slot, committed).is_none()
    }

    pub(crate) fn reported_removal(&self, slot: u32) -> Option<&CommittedMembership> {
        self.reported.get(&slot)
    }

    /// The removal of a whole group, if its replica stays only for lack of a proof, or for a recovery.
    pub(crate) fn outlived_removal(&self, slot: u32) -> Option<&CommittedMembership> {
        let is_kept = || self.kept.contains_key(&slot) || matches!(self.need(slot), Some(Need::Until(_)));
        self.reported_removal(slot).filter(|(_, members)| members.is_removal() && is_kept())
    }

    pub(crate) fn note_last_keys(&mut self, group: GroupId, keys: Span) {
        if self.last_keys.len() == REMEMBERED_MAX {
            self.last_keys.pop_first();
        }
        self.last_keys.insert(group, keys);
    }

    pub(crate) fn last_keys(&self, group: GroupId) -> Option<&Span> {
        self.last_keys.get(&group)
    }

    pub(crate) fn had_all_keys(&self, group: GroupId) -> bool {
        let is_lowest = |keys: &Span| keys.start.is_empty() || (keys.are_slots && keys.start == [0, 0]);
        self.last_keys(group).is_some_and(|keys| is_lowest(keys) && keys.end.is_none())
    }

    pub(crate) fn need(&self, slot: u32) -> Option<Need> {
        self.needs.get(&slot).copied()
    }

    /// [`Need::Ended`] is final.
    pub(crate) fn set_need(&mut self, slot: u32, need: Need) {
        if self.need(slot) != Some(Need::Ended) {
            self.needs.insert(slot, need);
        }
    }

    /// The replica has retired, or a recovery has made it a member again.
    pub(crate) fn forget(&mut self, slot: u32) {
        self.reported.remove(&slot);
        self.needs.remove(&slot);
        self.searches.remove(&slot);
        self.heir_waits.remove(&slot);
        self.released.remove(&slot);
        self.asked.remove(&slot);
        self.kept.remove(&slot);
    }
}
