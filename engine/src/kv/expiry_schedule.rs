//! When keys of the groups of a core end, and which groups have memory of such keys to free.

use std::collections::BTreeSet;

use super::expiry::NEVER;
use super::table::Table;

/// Keys whose memory is freed in one go.
const KEYS_PER_SWEEP: usize = 128;

/// What is to be done for groups when time passes.
#[derive(Default)]
pub(super) struct ExpirySchedule {
    /// By slot: when the next key ends, as it is in `ends`.
    next: Vec<u64>,
    ends: BTreeSet<(u64, u32)>,
    /// Slots in which keys have ended whose memory is not free yet.
    ended: BTreeSet<u32>,
}

impl ExpirySchedule {
    pub(super) fn new(slots: usize) -> ExpirySchedule {
        ExpirySchedule { next: vec![NEVER; slots], ..ExpirySchedule::default() }
    }

    /// The state of a group has changed.
    #[inline]
    pub(super) fn note(&mut self, slot: u32, table: &Table) {
        let next = table.next_end();
        if next != self.next[slot as usize] {
            self.move_end(slot, next);
        }
        if table.has_ended() {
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

    /// The group whose next key ends first, and when; behind another one in this order.
    pub(super) fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        let from = behind.map_or((0, 0), |(end, slot)| (end, slot.saturating_add(1)));
        self.ends.range(from..).next().copied()
    }

    /// Frees the memory of some keys that have ended. Whether there is more.
    pub(super) fn sweep(&mut self, groups: &mut [Table]) -> bool {
        if let Some(&slot) = self.ended.first() {
            let table = &mut groups[slot as usize];
            table.sweep(KEYS_PER_SWEEP);
            if !table.has_ended() {
                self.ended.remove(&slot);
            }
        }
        !self.ended.is_empty()
    }
}
