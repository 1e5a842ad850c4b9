//! Bloom filters for the memtables, which fjall has only for tables.
//!
//! Every write first reads its key, which is rarely in a memtable. Finding that out in a skip list costs dozens of cache misses, and
//! here it costs one.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A word of a filter serves this much of a memtable: about four rows with values of 128 bytes, for 1 % of false positives.
const BYTES_PER_WORD: u64 = 1024;

type Filter = Box<[AtomicU64]>;

/// The hashes of the keys that may be in a memtable. Only one thread at a time may change it.
pub(crate) struct MemtableFilters {
    words: usize,
    /// Newest first. Each covers one or more consecutive memtables, and the first covers the active one.
    filters: RwLock<VecDeque<Filter>>,
}

impl MemtableFilters {
    /// `None` stands for memtables whose keys are unknown.
    pub(crate) fn new(memtable_bytes: u64, hashes: Option<impl Iterator<Item = u64>>) -> MemtableFilters {
        let words = memtable_bytes.div_ceil(BYTES_PER_WORD) as usize;
        let first = filter(words, if hashes.is_some() { 0 } else { u64::MAX });
        let filters = MemtableFilters { words, filters: RwLock::new([first].into()) };
        filters.insert(hashes.into_iter().flatten());
        filters
    }

    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        let (word, bits) = self.place(hash);
        self.read().iter().any(|filter| filter[word].load(Relaxed) & bits == bits)
    }

    /// Call it before the keys enter the active memtable.
    pub(crate) fn insert(&self, hashes: impl Iterator<Item = u64>) {
        let filters = self.read();
        for (word, bits) in hashes.map(|hash| self.place(hash)) {
            filters[0][word].fetch_or(bits, Relaxed);
        }
    }

    /// Call it after a memtable was sealed. Leaving a call out only costs false positives.
    pub(crate) fn on_sealed(&self) {
        let next = filter(self.words, 0);
        self.write().push_front(next);
    }

    /// Forgets the memtables that were flushed, which happens oldest first. `sealed` of them are still waiting.
    pub(crate) fn retain(&self, sealed: usize) {
        if self.read().len() > 1 + sealed {
            self.write().truncate(1 + sealed);
        }
    }

    fn place(&self, hash: u64) -> (usize, u64) {
        let word = ((hash >> 32) * self.words as u64) >> 32;
        (word as usize, (1 << (hash & 63)) | (1 << ((hash >> 6) & 63)) | (1 << ((hash >> 12) & 63)))
    }

    fn read(&self) -> RwLockReadGuard<'_, VecDeque<Filter>> {
        self.filters.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, VecDeque<Filter>> {
        self.filters.write().unwrap_or_else(PoisonError::into_inner)
    }
}

fn filter(words: usize, bits: u64) -> Filter {
    (0..words).map(|_| AtomicU64::new(bits)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_known_until_its_memtable_is_flushed() {
        let filters = MemtableFilters::new(1 << 20, Some([1 << 60].into_iter()));
        for hash in [2 << 60, 3 << 60] {
            filters.on_sealed();
            filters.insert([hash].into_iter());
        }
        let known = |sealed| {
            filters.retain(sealed);
            [1, 2, 3, 4].map(|n| filters.may_contain(n << 60))
        };
        assert_eq!(known(2), [true, true, true, false]);
        assert_eq!(known(1), [false, true, true, false]);
        assert_eq!(known(0), [false, false, true, false]);
        assert!(MemtableFilters::new(1 << 20, None::<std::iter::Empty<u64>>).may_contain(7));
    }
}
