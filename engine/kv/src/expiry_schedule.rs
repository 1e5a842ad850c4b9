//! Tracks the next expiry in each group of a core, and the groups with expired keys to free.

use std::collections::BTreeSet;

use super::expiry::NEVER;
use super::table::Table;

/// How many expired keys one sweep frees.
const KEYS_PER_SWEEP: usize = 128;

/// The pending expiry work for all groups.
#[derive(Default)]
pub(super) struct ExpirySchedule {
    /// Each slot's next expiry time, as recorded in `ends`.
    next: Vec<u64>,
    ends: BTreeSet<(u64, u32)>,
    /// The slots with expired keys that have not been freed yet.
    ended: BTreeSet<u32>,
    /// The feature level, which says whether the marks of watched keys come due too.
    pub(super) level: u16,
}

impl ExpirySchedule {
    pub(super) fn new(slots: usize, level: u16) -> ExpirySchedule {
        ExpirySchedule { next: vec![NEVER; slots], level, ..ExpirySchedule::default() }
    }

    pub(super) fn grow(&mut self, slots: usize) {
        self.next.resize(slots, NEVER);
    }

    /// Updates the schedule after a group has changed.
    #[inline]
    pub(super) fn note(&mut self, slot: u32, table: &Table) {
        let next = table.next_end().min(table.watches.due(self.level, table.group_clock()));
        if next != self.next[slot as usize] {
            self.move_end(slot, next);
        }
        if table.has_expired() {
            self.ended.insert(slot);
        }
    }

    fn move_end(&mut self, slot: u32, next: u64) {
        let before = std::mem::replace(&mut self.next[slot as usize], next);
        self.ends.remove(&(before, slot));
        if next != NEVER {
            self.ends.insert((next, slot));
        }
    }

    /// The earliest `(time, slot)`, or the first one after the given pair.
    pub(super) fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        let from = behind.map_or((0, 0), |(end, slot)| (end, slot.saturating_add(1)));
        self.ends.range(from..).next().copied()
    }

    /// Frees some expired keys. Returns true if more remain.
    pub(super) fn sweep(&mut self, groups: &mut [Table]) -> bool {
        if let Some(&slot) = self.ended.first() {
            let table = &mut groups[slot as usize];
            table.sweep(KEYS_PER_SWEEP);
            if !table.has_expired() {
                self.ended.remove(&slot);
            }
        }
        !self.ended.is_empty()
    }
}
