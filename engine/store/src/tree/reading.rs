//! Reading rows: first in memory, then in the tables.

use std::sync::Arc;

use logdrive::kv::stored::RowIter;

use super::layers::{self, Cursors, Layer, Tables};
use super::lsm::Entry;
use super::purge::Passed;
use super::views::Origin;
use super::{Shared, Tree};
use crate::StoreError;
use crate::batch::HashedKey;
use crate::error::{READ, failed};
use crate::keys::Span;
use crate::runs::{Merged, Run};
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
    /// a replaced one for too long, its reads fail as on a full disk. An iterator ends after an error.
    pub(crate) fn freeze(
        &self,
        keys: &Span,
        newer: Vec<Run>,
    ) -> impl Fn(Span) -> RowIter + Send + Sync + use<> {
        // Rows move from memory to the tables, so this order misses none.
        let (mut runs, view) = (self.shared.runs_in(keys), self.shared.views.own());
        runs.extend(newer);
        let part = |layer: &Layer| Layer { id: layer.id, tables: layer.overlapping(keys).to_vec() };
        let (layers, origin) =
            (Vec::from_iter(view.tables().0.layers.iter().map(part)), view.origin(&self.shared));
        move |keys| RangeRows::new(&runs, &layers, keys, Arc::clone(&origin)).boxed()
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
        let (runs, view) = (self.runs_in(&keys), self.views.own());
        RangeRows::new(&runs, &view.tables().0.layers, keys, view.origin(self))
    }
}

pub(super) struct RangeRows {
    memory: Merged,
    stored: Cursors,
    keys: Span,
    /// The last entry that was read from a table.
    last: Option<Entry>,
    passed: Passed,
    origin: Arc<Origin>,
}

impl RangeRows {
    fn new(runs: &[Run], layers: &[Layer], keys: Span, origin: Arc<Origin>) -> RangeRows {
        let stored =
            Cursors::new(layers.iter().map(|layer| layer.overlapping(&keys)), &keys.start, Some(&keys.end));
        RangeRows {
            memory: Merged::new(runs, &keys.start),
            stored,
            keys,
            last: None,
            passed: Passed::default(),
            origin,
        }
    }

    fn boxed(self) -> RowIter {
        Box::new(self.map(|row| Ok(row?)))
    }

    /// What a read passes before its first row. This adds no debt.
    pub(super) fn passed_to_first(mut self) -> Passed {
        self.next();
        std::mem::take(&mut self.passed)
    }

    fn take_row(&mut self) -> lsm_tree::Result<Option<(Vec<u8>, Vec<u8>)>> {
        while self.stored.failed.is_none() {
            let (mut newer, hidden) =
                (self.memory.peek().filter(|(key, _)| **key < *self.keys.end), self.stored.hidden);
            let mut stored = None;
            if self.stored.peek()?.is_some_and(|next| newer.is_none_or(|(key, _)| next <= key)) {
                self.last = self.stored.next().transpose()?;
                stored = self.last.as_ref().map(|entry| (entry.key(), entry.value()));
                newer = newer.filter(|(key, _)| stored.is_none_or(|(stored, _)| stored == *key));
            }
            let Some((key, value)) = newer.or(stored) else { break };
            let row = value.map(|value| (key.to_vec(), value.to_vec()));
            match row {
                Some(_) => self.passed.live += 1,
                None => self.passed.add_dead(key, 1 + self.stored.hidden - hidden),
            }
            if newer.is_some() {
                self.memory.advance();
            }
            if row.is_some() {
                return Ok(row);
            }
        }
        Ok(None)
    }

    #[cold]
    fn failed(&self, error: lsm_tree::Error) -> StoreError {
        let from = self.last.as_ref().map_or(&self.keys.start[..], Entry::key);
        match self.origin.shared.upgrade() {
            Some(shared) => shared.read_failed(error, from, &self.keys.end),
            None => failed(READ, &self.origin.dir)(error),
        }
    }
}

impl Iterator for RangeRows {
    type Item = Result<(Vec<u8>, Vec<u8>), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.take_row().map_err(|error| self.failed(error)).transpose()
    }
}

impl Drop for RangeRows {
    fn drop(&mut self) {
        if self.passed.is_wasteful()
            && let Some(shared) = self.origin.shared.upgrade()
        {
            shared.note_passed(std::mem::take(&mut self.passed), std::mem::take(&mut self.keys.end));
        }
    }
}
