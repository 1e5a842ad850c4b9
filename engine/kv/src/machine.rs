//! The keys of all groups of one core.

use std::cell::Cell;
use std::rc::Rc;

use logdrive_api::{ApplyEntry, BadSnapshot, Plan, Replies, StateMachine, levels};
use logdrive_shard::GroupId;

use super::answer::answer;
use super::aside::{Rehearsals, plan_query};
use super::codec::{AnyCommandView, CORRECTION_ENTRY, aging, allowance, is_costly, time_at, time_entry};
use super::compression::expanded;
use super::draft::Draft;
use super::entry;
use super::expiry_schedule::ExpirySchedule;
use super::garbage::Garbage;
use super::keyspace::Size;
use super::load::KvLoading;
use super::merge::Merge;
use super::prefetch::{PREFETCH_BATCH, Prefetcher};
use super::read_context::ReadContext;
use super::reply::{Failure, Reply};
use super::slots::{Ownership, Split};
use super::table::{Relocation, Table};
use super::view::KvView;

/// A key-value [`StateMachine`]. See [`Command`](super::Command) and [`Query`](super::Query) for its
/// requests. An unknown payload changes nothing and gets [`Failure::Malformed`].
///
/// Freezing a group takes constant time. While a view is live, the first change to a key that it has not yet
/// written saves the old value, and the view drops saved values as it writes them. Abandoned views, replaced
/// states and forgotten groups are freed incrementally during later calls.
#[derive(Default)]
pub struct KvMachine {
    /// By slot.
    groups: Vec<Table>,
    schedule: ExpirySchedule,
    garbage: Garbage,
    rehearsals: Rehearsals,
    /// A read counter that seeds random choices.
    reads: Cell<u64>,
    /// Some group here has been part of a split.
    has_split: bool,
    /// The slot that a [compaction](KvMachine::compact) has reached, and the place in it.
    compaction: Option<(usize, Relocation)>,
}

impl KvMachine {
    /// Creates a machine with no groups.
    pub fn new() -> KvMachine {
        KvMachine::default()
    }

    /// A key's value, for tests and embedding programs that look inside.
    pub fn get(&self, slot: u32, key: &[u8]) -> Option<&[u8]> {
        self.groups.get(slot as usize)?.get(key)
    }

    /// Starts a draft of a group at `time`, which may be ahead of the group's clock. Pass 0 if the time is
    /// unknown.
    pub fn draft(&self, slot: u32, time: u64) -> Draft<'_> {
        self.reads.set(self.reads.get().wrapping_add(1));
        Draft::new(&self.groups[slot as usize], time, self.reads.get())
    }

    /// The number of keys, including expired keys that have not been freed yet.
    pub fn len(&self, slot: u32) -> usize {
        self.groups.get(slot as usize).map_or(0, Table::len)
    }

    /// Whether a group has no keys.
    pub fn is_empty(&self, slot: u32) -> bool {
        self.len(slot) == 0
    }

    /// A group's hash slots, if it was part of a [split](super::slots::Split).
    #[inline]
    pub fn ownership(&self, slot: u32) -> Option<Ownership> {
        if self.has_split { self.groups.get(slot as usize)?.ownership } else { None }
    }

    /// Begins to move all keys to new places in memory, bit by bit in [`StateMachine::tidy`]. They then fill the holes that scattered
    /// deletes have left, and the allocator gets whole pages back. Returns false if the last compaction is still running.
    #[doc(hidden)]
    pub fn compact(&mut self) -> bool {
        let is_idle = self.compaction.is_none();
        // An entry below that level can depend on how a sorted set is laid out.
        if is_idle && self.schedule.level >= levels::LIMITED_ENTRIES {
            self.compaction = Some(Default::default());
        }
        is_idle
    }

    fn continue_compaction(&mut self) {
        let Some((slot, at)) = &mut self.compaction else { return };
        match self.groups.get_mut(*slot).map(|group| group.relocate(at)) {
            None => self.compaction = None,
            Some(true) => (*slot, *at) = (*slot + 1, Relocation::default()),
            Some(false) => {}
        }
    }

    /// Whether anything waits to be freed.
    #[cfg(test)]
    pub(super) fn has_garbage(&self) -> bool {
        !self.garbage.is_empty()
    }

    /// Whether a group has reported an ambiguous entry.
    #[cfg(test)]
    pub(super) fn is_ambiguous(&self, slot: u32) -> bool {
        self.groups[slot as usize].is_ambiguous
    }

    fn execute(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let ApplyEntry { slot, index, payload, .. } = *entry;
        let payload = &*expanded(payload);
        let Ok((time, command)) = AnyCommandView::decode_timed(payload) else {
            return Reply::Failed(Failure::Malformed).encode(reply);
        };
        let allowance = allowance(payload);
        self.groups[slot as usize].begin_entry(index.0, time, payload);
        if command == AnyCommandView::Clear {
            let mut empty = Table::default();
            empty.set_clock(self.groups[slot as usize].group_clock());
            empty.ownership = self.ownership(slot);
            empty.watches = std::mem::take(&mut self.groups[slot as usize].watches);
            self.replace(slot, empty);
        }
        let group = &mut self.groups[slot as usize];
        if command == AnyCommandView::Time {
            let freed = group.watches.age(aging(payload), group.clock());
            group.add_copied(freed);
        }
        group.discarded = Some(Vec::new());
        let was_ambiguous = group.is_ambiguous;
        match command {
            _ if self.rehearsals.finish(slot, group, reply) => {}
            AnyCommandView::Basic(_) => group.execute(command, reply),
            _ => {
                let Ok(()) = entry::execute(group, command, allowance, reply);
            }
        }
        if let Some(key) = group.fullest.key() {
            group.fullest.review(Size::of(group.record(key)).collection, group.size_limit);
        }
        if group.is_ambiguous && !was_ambiguous {
            entry::warn_of_ambiguity(entry.group, index);
        }
        self.garbage.add_records(group.discarded.take());
        self.schedule.note(slot, group);
    }

    /// Replaces a group's state. Existing views keep the old one.
    fn replace(&mut self, slot: u32, table: Table) {
        self.rehearsals.forget(slot);
        self.has_split |= table.ownership.is_some();
        let before = std::mem::replace(&mut self.groups[slot as usize], table);
        self.schedule.note(slot, &self.groups[slot as usize]);
        if let Some(table) = before.retire() {
            self.garbage.add_table(table);
        }
    }
}

impl StateMachine for KvMachine {
    type View = KvView;
    type Loading = KvLoading;

    fn open(&mut self, groups: &[GroupId]) {
        self.groups.clear();
        self.rehearsals = Rehearsals::default();
        self.groups.resize_with(groups.len(), Table::default);
        self.schedule = ExpirySchedule::new(groups.len(), self.schedule.level);
    }

    fn supports_dynamic_groups(&self) -> bool {
        true
    }

    fn add_group(&mut self, slot: u32, _group: GroupId) {
        let slots = self.groups.len().max(slot as usize + 1);
        self.groups.resize_with(slots, Table::default);
        self.schedule.grow(slots);
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn has_split(&self) -> bool {
        self.has_split
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        Split::decode(argument).is_some_and(|split| split.fits(self.ownership(slot)))
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        let mut half = self.split_in_memory(slot, child, argument)?.finish().ok()?;
        let (mut view, mut state) = (KvView::new(slot, half.freeze()), Vec::new());
        while !view.write(&half, 1 << 20, &mut state) {}
        self.garbage.add_table(half);
        Some(state)
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<KvLoading> {
        let parent = &mut self.groups[slot as usize];
        let half = parent.split_off(Split::decode(argument)?, child);
        self.schedule.note(slot, parent);
        self.has_split = true;
        Some(KvLoading::complete(half))
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.ownership(slot)?.entry_moved(payload)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.ownership(slot)?.query_moved(request)
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, slot: u32, right: GroupId, state: &[u8]) -> bool {
        let group = &self.groups[slot as usize];
        group.ownership.and_then(Ownership::next) == Some(right)
            && Merge::new(group.ownership, group.group_clock(), state).is_ok()
    }

    fn merge(&mut self, slot: u32, _right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        let group = &mut self.groups[slot as usize];
        Merge::new(group.ownership, group.group_clock(), state)?.apply_to(group);
        self.schedule.note(slot, group);
        Ok(())
    }

    fn forget(&mut self, slot: u32) {
        self.replace(slot, Table::default());
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        if !self.garbage.is_empty() {
            self.garbage.sweep();
        }
        let mut prefetcher = Prefetcher::default();
        for (n, batch) in entries.chunks(PREFETCH_BATCH).enumerate() {
            prefetcher.before_batch(n, &self.groups, entries);
            for entry in batch {
                replies.push_with(|reply| self.execute(entry, reply));
                replies.charge(self.groups[entry.slot as usize].take_copied());
            }
        }
    }

    fn built_bytes_max(&self, payload: &[u8], state_bytes: u64) -> u64 {
        super::growth::built_bytes_max(payload, state_bytes)
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        super::growth::may_grow(payload)
    }

    fn set_level(&mut self, level: u16) {
        if std::mem::replace(&mut self.schedule.level, level) != level {
            (0..).zip(&self.groups).for_each(|(slot, group)| self.schedule.note(slot, group));
        }
    }

    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        Some(is_costly)
    }

    fn query_cost(&self, request: &[u8]) -> u64 {
        super::query::cost(request)
    }

    fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        self.rehearsals.plan(&self.groups[entry.slot as usize], entry, can_wait)
    }

    fn plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> Plan {
        let Some(group) = self.groups.get(slot as usize) else { return Plan::Now(0) };
        self.reads.set(self.reads.get().wrapping_add(1));
        plan_query(group, (time, self.reads.get()), request, can_wait)
    }

    fn prefetch_queries(&self, reads: &mut [(u32, &[u8])]) {
        Prefetcher::default().all(&self.groups, reads);
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        self.query_at(0, slot, request, reply);
    }

    /// A sum over all keys and values, so that the order of the table does not matter. Costs a pass over the group.
    fn digest(&self, slot: u32) -> u64 {
        self.groups.get(slot as usize).map_or(0, Table::digest)
    }

    fn digest_scheme(&self, _slot: u32) -> logdrive_api::DigestScheme {
        crate::DIGEST_SCHEME
    }

    fn freeze(&mut self, slot: u32) -> KvView {
        self.garbage.sweep();
        KvView::new(slot, self.groups[slot as usize].freeze())
    }

    fn write_view(&self, view: &mut KvView, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        view.write(&self.groups[view.slot as usize], bytes_max, out)
    }

    fn release(&mut self, view: KvView) {
        self.groups[view.slot as usize].release(&view.overlay);
        if let Some(overlay) = Rc::into_inner(view.overlay) {
            self.garbage.add_view(overlay.into_inner());
        }
    }

    fn begin_load(&mut self, _slot: u32) -> KvLoading {
        KvLoading::new()
    }

    fn load_part(&mut self, loading: &mut KvLoading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.garbage.sweep();
        loading.push(bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: KvLoading) -> Result<(), BadSnapshot> {
        self.replace(slot, loading.finish()?);
        Ok(())
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        self.groups.get(slot as usize).map_or(0, Table::state_bytes)
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        time_at(payload)
    }

    fn time_entry(&self) -> &[u8] {
        time_entry(self.schedule.level)
    }

    fn correction_entry(&self) -> &[u8] {
        CORRECTION_ENTRY
    }

    fn holdings(&self, slot: u32) -> logdrive_api::Holdings {
        Ownership::holdings(self.ownership(slot))
    }

    fn applied_time(&self, slot: u32) -> u64 {
        self.groups.get(slot as usize).map_or(0, |group| group.group_clock().time_of_day())
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        let none = Table::default();
        let group = self.groups.get(slot as usize).unwrap_or(&none);
        self.reads.set(self.reads.get().wrapping_add(1));
        let context = ReadContext::plain(group, time, self.reads.get());
        answer(&context, request, reply);
        context.saw_expired()
    }

    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        self.schedule.next_end(behind)
    }

    fn tidy(&mut self) -> bool {
        if !self.garbage.is_empty() {
            self.garbage.sweep();
        }
        self.continue_compaction();
        self.schedule.sweep(&mut self.groups) || !self.garbage.is_empty() || self.compaction.is_some()
    }
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
