//! The entries that a core must apply with care, because an earlier run died at them or may have.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Moment};

use super::crash_marker::{Care, CrashMarker, Entries, Suspect};

#[derive(Debug, Default)]
pub(crate) struct Suspects {
    pub(crate) marker: CrashMarker,
    /// By group and last entry. Those of one group do not overlap.
    known: BTreeMap<(GroupId, u64), Suspect>,
    /// Groups that get calls of their own, up to the last entry that the previous run may have died at.
    alone_until: BTreeMap<GroupId, u64>,
    /// When stopped groups try their entries again, with their slots.
    retries: BTreeSet<(Moment, u32)>,
}

impl Suspects {
    pub(crate) fn new(marker: CrashMarker) -> Suspects {
        let keyed = |suspect: &Suspect| ((suspect.entries.group, suspect.entries.last), *suspect);
        Suspects { known: marker.suspects().iter().map(keyed).collect(), marker, ..Suspects::default() }
    }

    /// Whether all entries may share calls.
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty() && self.alone_until.is_empty()
    }

    fn ending_from(&self, group: GroupId, index: u64) -> impl Iterator<Item = &Suspect> {
        self.known.range((group, index)..=(group, u64::MAX)).map(|(_, suspect)| suspect)
    }

    /// How to apply a group's entries from `first` on, and the last one that the call may include.
    #[inline]
    pub(crate) fn care(&self, group: GroupId, first: u64) -> (Care, u64) {
        if self.is_empty() {
            return (Care::Shared, u64::MAX);
        }
        let next = self.ending_from(group, first).next().map_or(u64::MAX, |suspect| suspect.entries.first);
        match self.alone_until.get(&group) {
            _ if next <= first => (Care::Suspect, first),
            Some(last) if first <= *last => (Care::Alone, next - 1),
            _ => (Care::Shared, next - 1),
        }
    }

    /// The suspect after `applied` at which a group stops in this run.
    #[inline]
    pub(crate) fn stopping(&self, group: GroupId, applied: u64) -> Option<Suspect> {
        if self.known.is_empty() {
            return None;
        }
        self.ending_from(group, applied)
            .find(|suspect| suspect.is_stopping && suspect.index > applied)
            .copied()
    }

    /// The process has survived a group's entries up to `last`, or will never apply them.
    #[inline]
    pub(crate) fn on_passed(&mut self, group: GroupId, last: u64) {
        if self.is_empty() {
            return;
        }
        let passed = self.known.extract_if((group, 0)..=(group, last), |_, _| true);
        passed.for_each(|(_, suspect)| self.marker.clear(&suspect));
        if self.alone_until.get(&group).is_some_and(|until| *until <= last) {
            self.alone_until.remove(&group);
        }
    }

    /// Notes the entries that a group has not applied when its core has opened.
    pub(crate) fn on_opened(&mut self, waiting: Entries) {
        self.on_passed(waiting.group, waiting.first - 1);
        if self.marker.has_died() && waiting.first <= waiting.last {
            self.alone_until.insert(waiting.group, waiting.last);
        }
    }

    /// Leaves the suspects of other groups to their cores.
    pub(crate) fn retain(&mut self, is_here: impl Fn(GroupId) -> bool) {
        self.known.retain(|(group, _), _| is_here(*group));
    }

    pub(crate) fn retry_at(&mut self, at: Moment, slot: u32) {
        self.retries.insert((at, slot));
    }

    #[inline]
    pub(crate) fn next_retry(&self) -> Moment {
        self.retries.first().map_or(Moment::NEVER, |(at, _)| *at)
    }

    /// Takes the slot of a group whose retry is due.
    #[inline]
    pub(crate) fn take_retry(&mut self, now: Moment) -> Option<u32> {
        if self.next_retry() > now { None } else { self.retries.pop_first().map(|(_, slot)| slot) }
    }
}
