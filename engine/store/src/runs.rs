//! Batches that no longer change, as *runs*. A reader takes references to them, and needs no lock afterwards.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::{Batch, HashedKey, Row};
use crate::keys::compare;

pub(crate) type Run = Arc<Batch>;

/// Runs, oldest first. Each is more than twice as large as the next, so there are few, and a row is copied a few times at most.
#[derive(Clone, Default)]
pub(crate) struct Runs(Vec<Run>);

impl Runs {
    pub(crate) fn as_slice(&self) -> &[Run] {
        &self.0
    }

    /// Adds the newest run, and merges it with those that are not much larger.
    pub(crate) fn push(&mut self, run: Run) {
        let (mut first, mut bytes) = (self.0.len(), run.memory_bytes());
        while first > 0 && self.0[first - 1].memory_bytes() <= 2 * bytes {
            first -= 1;
            bytes += self.0[first].memory_bytes();
        }
        self.0.push(run);
        let merged = merge(&self.0[first..]);
        self.0.splice(first.., merged);
    }
}

/// The newest version of a row in runs that are given oldest first. `Some(None)` if that is a deletion.
pub(crate) fn get<'a>(
    runs: impl DoubleEndedIterator<Item = &'a Run>,
    key: HashedKey<'_>,
) -> Option<Option<&'a [u8]>> {
    runs.rev().find_map(|run| run.get(key))
}

/// One run with the newest rows of these, which are given oldest first.
pub(crate) fn merge(runs: &[Run]) -> Option<Run> {
    if runs.len() < 2 { runs.first().cloned() } else { Some(Arc::new(Batch::merge(runs))) }
}

/// The newest version of each row in several runs, in the order of the keys. It includes deletions.
pub(crate) struct Merged {
    cursors: BinaryHeap<Cursor>,
    passed: Vec<u8>,
}

impl Merged {
    /// Begins at the key `from`. The runs are given oldest first.
    pub(crate) fn new(runs: &[Run], from: &[u8]) -> Merged {
        Merged::directed(runs, from, false)
    }

    /// If it `is_descending`, it begins below `from`.
    pub(crate) fn directed(runs: &[Run], from: &[u8], is_descending: bool) -> Merged {
        let cursor = |(recency, run): (usize, &Run)| {
            let rank = run.rank_of(from).checked_sub(is_descending.into())?;
            Some(Cursor { key: run.key_place(rank)?, run: Arc::clone(run), rank, recency, is_descending })
        };
        Merged { cursors: runs.iter().enumerate().filter_map(cursor).collect(), passed: Vec::new() }
    }

    pub(crate) fn peek(&self) -> Option<Row<'_>> {
        self.cursors.peek().map(|cursor| cursor.run.row_at(&cursor.key))
    }

    pub(crate) fn advance(&mut self) {
        self.passed.clear();
        self.passed.extend_from_slice(self.cursors.peek().map_or(&[], Cursor::key));
        while let Some(mut cursor) = self.cursors.peek_mut().filter(|cursor| cursor.key() == self.passed) {
            let rank = if cursor.is_descending { cursor.rank.wrapping_sub(1) } else { cursor.rank + 1 };
            match cursor.run.key_place(rank) {
                Some(key) => (cursor.key, cursor.rank) = (key, rank),
                None => drop(PeekMut::pop(cursor)),
            }
        }
    }
}

/// A row of a run. The greatest has the next key, and is the newest with that key.
struct Cursor {
    run: Run,
    rank: usize,
    key: Range<usize>,
    recency: usize,
    is_descending: bool,
}

impl Cursor {
    fn key(&self) -> &[u8] {
        self.run.key(&self.key)
    }
}

impl Ord for Cursor {
    fn cmp(&self, other: &Cursor) -> Ordering {
        compare(other.key(), self.key(), self.is_descending).then(self.recency.cmp(&other.recency))
    }
}

impl PartialOrd for Cursor {
    fn partial_cmp(&self, other: &Cursor) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor {
    fn eq(&self, other: &Cursor) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Cursor {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn many_small_runs_stay_few_and_match_a_model() {
        let (mut runs, mut model) = (Runs::default(), BTreeMap::new());
        for step in 0..600_usize {
            let mut batch = Batch::default();
            for row in 0..1 + step % 5 {
                let key = ((step * 31 + row * 7) % 401).to_be_bytes();
                let value = ((step + row) % 4 > 0).then(|| vec![step as u8; step % 9]);
                batch.put(&key, value.as_deref());
                model.insert(key, value);
            }
            runs.push(Arc::new(batch));
            assert!(runs.as_slice().len() <= 9);
            let from = (step % 420).to_be_bytes();
            let mut rows = Merged::new(runs.as_slice(), &from);
            for (key, value) in model.range(from..) {
                assert_eq!(rows.peek(), Some((&key[..], value.as_deref())));
                rows.advance();
            }
            assert_eq!(rows.peek(), None);
            assert_eq!(
                get(runs.as_slice().iter(), HashedKey::new(&from)),
                model.get(&from).map(Option::as_deref)
            );
        }
    }
}
