//! Reading rows: first in memory, then in the tables.

use std::cmp::Ordering;
use std::sync::Arc;

use logdrive::kv::stored::RowIter;

use super::layers::{self, Cursors, Layer, Tables};
use super::lsm::Bounds;
use super::purge::Passed;
use super::views::Origin;
use super::{Shared, Tree};
use crate::StoreError;
use crate::batch::{HashedKey, Row};
use crate::error::{READ, failed};
use crate::keys::{Span, compare};
use crate::runs::{self, Merged, Run};
use crate::shards;

impl Tree {
    /// The value of a row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.get_hashed(HashedKey::new(key))
    }

    pub(crate) fn get_hashed(&self, key: HashedKey<'_>) -> Result<Option<Vec<u8>>, StoreError> {
        if let Some(value) = self.shared.memtables.get(key) {
            return Ok(value);
        }
        let entry = layers::get(&self.shared.views.own().tables().0.layers, key.bytes);
        let entry = entry.map_err(|error| self.shared.read_failed(error, key.bytes, key.bytes))?;
        Ok(entry.and_then(|entry| entry.value().map(Vec::from)))
    }

    /// The rows in a range, as they are now for each group.
    pub(crate) fn range(&self, keys: Span) -> RowIter {
        self.shared.range(keys).boxed()
    }

    /// Reads any part of a range as it is now, with `newer` runs on top.
    ///
    /// This view reads no file until it is used, hinders no other work, and keeps only the tables that overlap `keys`. If it keeps
    /// a replaced one for too long while room is scarce, its reads fail as on a full disk. An iterator ends after an error.
    pub(crate) fn freeze(&self, keys: &Span, newer: Vec<Run>) -> FrozenTree {
        // Rows move from memory to the tables, so this order misses none.
        let (mut runs, view) = (self.shared.runs_in(keys), self.shared.views.own());
        runs.extend(newer);
        let part = |layer: &Layer| Layer { id: layer.id, tables: layer.overlapping(keys).to_vec() };
        let layers = view.tables().0.layers.iter().map(part).filter(|it| !it.tables.is_empty()).collect();
        FrozenTree { runs, layers, origin: view.origin(&self.shared) }
    }
}

/// See [`Tree::freeze`]. Reads must stay within its keys.
pub(crate) struct FrozenTree {
    pub(super) runs: Vec<Run>,
    pub(super) layers: Vec<Layer>,
    pub(super) origin: Arc<Origin>,
}

impl FrozenTree {
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.lend(key, |value| value.map(Vec::from))
    }

    pub(crate) fn lend<T>(&self, key: &[u8], take: impl FnOnce(Option<&[u8]>) -> T) -> Result<T, StoreError> {
        if let Some(value) = runs::get(self.runs.iter(), HashedKey::new(key)) {
            return Ok(take(value));
        }
        let entry = layers::get(&self.layers, key).map_err(|error| self.origin.failed(error, key, key))?;
        Ok(take(entry.as_ref().and_then(|entry| entry.value())))
    }

    pub(crate) fn cursor(&self, keys: Span, is_descending: bool) -> RangeRows {
        RangeRows::new(&self.runs, &self.layers, keys, is_descending, Arc::clone(&self.origin))
    }

    pub(crate) fn range(&self, keys: Span) -> RowIter {
        self.cursor(keys, false).boxed()
    }
}

impl Origin {
    #[cold]
    pub(super) fn failed(&self, error: lsm_tree::Error, first: &[u8], last: &[u8]) -> StoreError {
        match self.shared.upgrade() {
            Some(shared) => shared.read_failed(error, first, last),
            None => failed(READ, &self.dir)(error),
        }
    }
}

impl Shared {
    pub(super) fn tables(&self) -> Arc<Tables> {
        Arc::clone(&self.views.own().tables().0)
    }

    /// The runs in memory that may have these keys, oldest first.
    pub(super) fn runs_in(&self, keys: &Span) -> Vec<Run> {
        let mut runs = Vec::new();
        shards::of_range(keys).for_each(|shard| self.memtables.collect(shard, &mut runs));
        runs
    }

    pub(super) fn is_only_in_tables(&self, key: &[u8]) -> bool {
        self.memtables.get(HashedKey::new(key)).is_none()
    }

    pub(super) fn range(self: &Arc<Shared>, keys: Span) -> RangeRows {
        self.cursor(keys, false)
    }

    pub(super) fn cursor(self: &Arc<Shared>, keys: Span, is_descending: bool) -> RangeRows {
        let (runs, view) = (self.runs_in(&keys), self.views.own());
        RangeRows::new(&runs, &view.tables().0.layers, keys, is_descending, view.origin(self))
    }
}

/// The rows of a span, in either order. It lends them, or copies them as an iterator.
pub(crate) struct RangeRows {
    memory: Merged,
    stored: Cursors,
    /// Whether the current row is the first of `memory`, or else the entry of `stored`.
    is_in_memory: bool,
    keys: Span,
    passed: Passed,
    origin: Arc<Origin>,
}

impl RangeRows {
    fn new(
        runs: &[Run],
        layers: &[Layer],
        keys: Span,
        is_descending: bool,
        origin: Arc<Origin>,
    ) -> RangeRows {
        let bounds = Bounds { start: keys.start.clone(), end: Some(keys.end.clone()), is_descending };
        RangeRows {
            memory: Merged::directed(
                runs,
                if is_descending { &keys.end } else { &keys.start },
                is_descending,
            ),
            stored: Cursors::new(layers.iter().map(|layer| layer.overlapping(&keys)), bounds),
            is_in_memory: false,
            keys,
            passed: Passed::default(),
            origin,
        }
    }

    /// Goes to the first row, or to the next. Returns false at the end, and after an error.
    pub(crate) fn advance(&mut self) -> Result<bool, StoreError> {
        self.find_row().map_err(|error| self.failed(error))
    }

    /// The key and value that it has advanced to.
    pub(crate) fn row(&self) -> (&[u8], &[u8]) {
        let (key, value) = current(&self.memory, &self.stored, self.is_in_memory);
        (key, value.unwrap_or_default())
    }

    pub(crate) fn boxed(self) -> RowIter {
        Box::new(self.map(|row| Ok(row?)))
    }

    /// What a read passes before its first row. This adds no debt.
    pub(super) fn passed_to_first(mut self) -> Passed {
        self.next();
        std::mem::take(&mut self.passed)
    }

    fn find_row(&mut self) -> lsm_tree::Result<bool> {
        let is_descending = self.stored.bounds.is_descending;
        while self.stored.failed.is_none() {
            if std::mem::take(&mut self.is_in_memory) {
                self.memory.advance();
            }
            let hidden = self.stored.hidden;
            let order = match (self.stored.peek()?, self.memory.peek()) {
                (Some(stored), Some((newer, _))) => compare(stored, newer, is_descending),
                (Some(_), None) => Ordering::Less,
                (None, Some((newer, _))) if *self.keys.start <= *newer && *newer < *self.keys.end => {
                    Ordering::Greater
                }
                (None, _) => break,
            };
            if order.is_le() && !self.stored.advance()? {
                continue;
            }
            self.is_in_memory = order.is_ge();
            let (key, value) = current(&self.memory, &self.stored, self.is_in_memory);
            if value.is_some() {
                self.passed.live += 1;
                return Ok(true);
            }
            self.passed.add_dead(key, 1 + self.stored.hidden - hidden, is_descending);
        }
        Ok(false)
    }

    #[cold]
    fn failed(&self, error: lsm_tree::Error) -> StoreError {
        match self.stored.entry.key() {
            [] => self.origin.failed(error, &self.keys.start, &self.keys.end),
            last if self.stored.bounds.is_descending => self.origin.failed(error, &self.keys.start, last),
            last => self.origin.failed(error, last, &self.keys.end),
        }
    }
}

fn current<'a>(memory: &'a Merged, stored: &'a Cursors, is_in_memory: bool) -> Row<'a> {
    is_in_memory
        .then(|| memory.peek())
        .flatten()
        .unwrap_or_else(|| (stored.entry.key(), stored.entry.value()))
}

impl Iterator for RangeRows {
    type Item = Result<(Vec<u8>, Vec<u8>), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let copy = |(key, value): (&[u8], &[u8])| (key.to_vec(), value.to_vec());
        self.advance().map(|has_row| has_row.then(|| copy(self.row()))).transpose()
    }
}

impl Drop for RangeRows {
    fn drop(&mut self) {
        if self.passed.is_wasteful()
            && let Some(shared) = self.origin.shared.upgrade()
        {
            let (passed, keys) = (std::mem::take(&mut self.passed), std::mem::take(&mut self.keys));
            shared.note_passed(passed, keys, self.stored.bounds.is_descending);
        }
    }
}
