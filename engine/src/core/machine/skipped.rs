//! Remembers which applied entries never reached the state machine, so that change feeds can leave them out.
//!
//! The log cannot say: that depends on the sessions and splits at the time. Entries that do execute cost nothing here.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The most bitmap words of a core: a few megabytes.
const WORDS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(crate) struct SkippedEntries {
    /// A sparse bitmap, by slot and index divided by 64.
    words: BTreeMap<(u32, u64), u64>,
    /// By slot: the bitmap is complete after this index.
    known_after: Vec<u64>,
}

impl SkippedEntries {
    #[cold]
    pub(crate) fn insert(&mut self, slot: u32, index: u64) {
        *self.words.entry((slot, index / 64)).or_default() |= 1 << (index % 64);
        if self.words.len() > WORDS_MAX
            && let Some((&(_, oldest), _)) = self.words.range(of_slot(slot)).next()
        {
            self.forget_until(slot, oldest * 64 + 63);
        }
    }

    /// Whether an applied entry was skipped; `None` if that is unknown.
    pub(crate) fn get(&self, slot: u32, index: u64) -> Option<bool> {
        let is_set = self.words.get(&(slot, index / 64)).is_some_and(|word| (word >> (index % 64)) & 1 == 1);
        (is_set || index > self.known_after.get(slot as usize).copied().unwrap_or(0)).then_some(is_set)
    }

    /// The entries up to `index` were compacted, or their effect was loaded instead of applied.
    pub(crate) fn forget_until(&mut self, slot: u32, index: u64) {
        self.words.extract_if((slot, 0)..(slot, (index + 1) / 64), |_, _| true).for_each(drop);
        let at = slot as usize;
        self.known_after.resize(self.known_after.len().max(at + 1), 0);
        self.known_after[at] = self.known_after[at].max(index);
    }

    /// The slot starts over with an empty log.
    pub(crate) fn reset(&mut self, slot: u32) {
        self.words.extract_if(of_slot(slot), |_, _| true).for_each(drop);
        if let Some(known_after) = self.known_after.get_mut(slot as usize) {
            *known_after = 0;
        }
    }
}

fn of_slot(slot: u32) -> RangeInclusive<(u32, u64)> {
    (slot, 0)..=(slot, u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_entry_is_unknown_rather_than_executed() {
        let mut skipped = SkippedEntries::default();
        skipped.insert(0, 5);
        (0..WORDS_MAX as u64).for_each(|word| skipped.insert(1, word * 64 + 5));
        assert_eq!(skipped.words.len(), WORDS_MAX);
        assert_eq!([5, 63, 64, 69].map(|index| skipped.get(1, index)), [None, None, Some(false), Some(true)]);
        skipped.forget_until(1, 130);
        assert_eq!([69, 131, 133].map(|index| skipped.get(1, index)), [None, Some(false), Some(true)]);
        skipped.reset(1);
        assert_eq!(
            [skipped.get(0, 5), skipped.get(1, 5), skipped.get(1, 133)],
            [Some(true), Some(false), Some(false)]
        );
    }
}
