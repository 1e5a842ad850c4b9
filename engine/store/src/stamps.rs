//! Tells without a lock that a row is not in the write buffer.
//!
//! Ranges that were split from one have their rows in one shard, so all their reads would take its lock. Instead, a commit stamps a
//! place that the key's hash chooses with the number of the open batch. At most two batches are not in the tree, so any other stamp
//! is no news, and none is ever cleared. The numbers wrap, which only sends a read to the buffer in vain.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::batch::HashedKey;

/// Far more than the rows of two batches.
const PLACES: usize = 1 << 20;

pub(crate) struct Stamps {
    places: Box<[AtomicU8]>,
    /// Changes only while no commit runs.
    open: AtomicU8,
    /// The last batch in the tree. Invariant: `open` is one or two more.
    written: AtomicU8,
}

impl Stamps {
    pub(crate) fn new() -> Stamps {
        Stamps { places: (0..PLACES).map(|_| AtomicU8::new(0)).collect(), open: 1.into(), written: 0.into() }
    }

    /// The open batch has this row.
    pub(crate) fn on_put(&self, key: HashedKey<'_>) {
        self.place(key).store(self.open.load(Relaxed), Release);
    }

    pub(crate) fn on_sealed(&self) {
        self.open.fetch_add(1, Relaxed);
    }

    /// Reads find the sealed batch in the tree.
    pub(crate) fn on_written(&self) {
        self.written.store(self.open.load(Relaxed).wrapping_sub(1), Release);
    }

    /// False if the tree has the newest version of a row whose commit has returned.
    #[inline]
    pub(crate) fn may_be_buffered(&self, key: HashedKey<'_>) -> bool {
        // In the other order, another row could stamp the place with a third batch in between.
        let stamp = self.place(key).load(Acquire);
        matches!(stamp.wrapping_sub(self.written.load(Acquire)), 1 | 2)
    }

    fn place(&self, key: HashedKey<'_>) -> &AtomicU8 {
        &self.places[key.hash as usize % PLACES]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_counts_as_buffered_until_its_batch_is_written() {
        let (stamps, key) = (Stamps::new(), HashedKey::new(b"row"));
        for _ in 0..600 {
            stamps.on_put(key);
            assert!(stamps.may_be_buffered(key));
            stamps.on_sealed();
            assert!(stamps.may_be_buffered(key));
            stamps.on_put(key);
            stamps.on_written();
            assert!(stamps.may_be_buffered(key), "the next batch has it too");
            stamps.on_sealed();
            stamps.on_written();
            assert!(!stamps.may_be_buffered(key));
        }
    }
}
