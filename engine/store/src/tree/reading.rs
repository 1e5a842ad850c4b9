//! Reading rows: first in memory, then in the tables.
//!
//! fjall locks its list of tables while it syncs a new one, so reads use a copy of that list.

use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use logdrive::api::DiskResult;
use logdrive::kv::stored::RowIter;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder as Bloom;
use lsm_tree::{AbstractTree, BoxedIterator, InternalValue, SeqNo, Slice, Table};

use super::views::{HeldTables, Origin};
use super::{Shared, Tree};
use crate::StoreError;
use crate::batch::HashedKey;
use crate::error::{READ, failed};
use crate::runs::{Merged, Run};
use crate::shards;

/// The tables at one moment. It keeps their files.
pub(super) struct Tables {
    /// The number of fjall's list.
    number: u64,
    /// Newest first. The tables of each are sorted and disjoint.
    runs: Vec<Vec<Table>>,
    pub(super) first_level_runs: usize,
    pub(super) bytes: u64,
    /// Until the first flush, fjall may hold the rows of earlier journals in memory. All reads then go through its tree.
    replayed: Option<lsm_tree::Tree>,
}

impl Tables {
    pub(super) fn of(lsm: &lsm_tree::Tree) -> Tables {
        let replayed = (lsm.sealed_memtable_count() > 0).then(|| lsm.clone());
        let version = lsm.current_version();
        Tables {
            number: version.id(),
            runs: version.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect(),
            first_level_runs: version.l0().run_count(),
            bytes: version.iter_tables().map(|table| table.metadata.file_size).sum(),
            replayed,
        }
    }

    fn get(&self, key: &[u8]) -> lsm_tree::Result<Option<Slice>> {
        if let Some(lsm) = &self.replayed {
            return lsm.get(key, SeqNo::MAX);
        }
        let hash = Bloom::get_hash(key);
        for run in &self.runs {
            if let Some(table) = tables_from(run, key).first()
                && **table.metadata.key_range.min() <= *key
                && let Some(row) = table.get(key, SeqNo::MAX, hash)?
            {
                return Ok((!row.is_tombstone()).then_some(row.value));
            }
        }
        Ok(None)
    }
}

impl HeldTables {
    /// Reads the newest row of each key. Deletions are included, or finding the next row might mean passing many of them although
    /// memory has an earlier one.
    fn freeze(self: Arc<HeldTables>) -> impl Fn(&Range<Vec<u8>>) -> BoxedIterator<'static> + Send {
        let replayed = self.0.replayed.as_ref().map(|lsm| lsm.get_version_history_lock().latest_version());
        move |keys| {
            if let Some(version) = replayed.clone() {
                return Box::new(lsm_tree::Tree::create_internal_range(version, keys, SeqNo::MAX, None));
            }
            let (keys, mut readers) = (Slice::from(&keys.start[..])..Slice::from(&keys.end[..]), Vec::new());
            for (number, run) in self.0.runs.iter().enumerate() {
                let first = run.len() - tables_from(run, &keys.start).len();
                let end = run.partition_point(|table| *table.metadata.key_range.min() < keys.end);
                if first < end && keys.start < keys.end {
                    let (tables, keys) = (Arc::clone(&self), keys.clone());
                    let rows = (first..end).flat_map(move |at| tables.0.runs[number][at].range(keys.clone()));
                    readers.push(Box::new(rows) as BoxedIterator<'static>);
                }
            }
            Box::new(MvccStream::new(Merger::new(readers)))
        }
    }
}

/// The tables of a run that reach up to `key` or beyond.
fn tables_from<'a>(run: &'a [Table], key: &[u8]) -> &'a [Table] {
    &run[run.partition_point(|table| **table.metadata.key_range.max() < *key)..]
}

impl Tree {
    /// The value of a row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.get_hashed(HashedKey::new(key))
    }

    pub(crate) fn get_hashed(&self, key: HashedKey<'_>) -> Result<Option<Vec<u8>>, StoreError> {
        if let Some(value) = self.shared.memtables.get(key) {
            return Ok(value);
        }
        let value = self.shared.views.own().with_files(|tables| tables.get(key.bytes));
        let value = value.map_err(|error| self.shared.read_failed(error, key.bytes, key.bytes))?;
        Ok(value.map(|value| value.to_vec()))
    }

    /// The rows in a range, as they are now for each group.
    pub(crate) fn range(&self, keys: Range<Vec<u8>>) -> RowIter {
        self.freeze(&keys, Vec::new())(keys)
    }

    /// Reads any part of a range as it is now, with `newer` runs on top.
    pub(crate) fn freeze(
        &self,
        keys: &Range<Vec<u8>>,
        newer: Vec<Run>,
    ) -> impl Fn(Range<Vec<u8>>) -> RowIter + Send + use<> {
        // Rows move from memory to the tables, so this order misses none.
        let mut runs = Vec::new();
        shards::of_range(keys).for_each(|shard| self.shared.memtables.collect(shard, &mut runs));
        runs.extend(newer);
        let (tables, origin) = self.shared.views.own().for_iterator(&self.shared);
        let stored = tables.freeze();
        move |keys| {
            let (memory, stored) = (Merged::new(&runs, &keys.start), stored(&keys).peekable());
            Box::new(RangeRows { memory, stored, keys, last: None, origin: Arc::clone(&origin) })
        }
    }
}

impl Shared {
    pub(super) fn tables(&self) -> Arc<Tables> {
        Arc::clone(&self.views.own().tables().0)
    }

    /// Call it after a flush or a compaction, with `flushing` or `compacting` still locked.
    pub(super) fn publish_tables(&self, lsm: &lsm_tree::Tree) {
        let tables = Arc::new(Tables::of(lsm));
        let published = self.views.lock();
        if tables.number >= published.tables().number {
            published.publish(&tables);
        }
    }
}

struct RangeRows {
    memory: Merged,
    stored: Peekable<BoxedIterator<'static>>,
    keys: Range<Vec<u8>>,
    /// The last key that was read from a table.
    last: Option<Slice>,
    origin: Arc<Origin>,
}

impl RangeRows {
    #[cold]
    fn failed(&self, error: lsm_tree::Error) -> StoreError {
        match self.origin.shared.upgrade() {
            Some(shared) => {
                shared.read_failed(error, self.last.as_deref().unwrap_or(&self.keys.start), &self.keys.end)
            }
            None => failed(READ, &self.origin.dir)(error),
        }
    }
}

impl Iterator for RangeRows {
    type Item = DiskResult<(Vec<u8>, Vec<u8>)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let newer = self.memory.peek().filter(|(key, _)| **key < *self.keys.end);
            let is_due = |row: &InternalValue| newer.is_none_or(|(key, _)| *row.key.user_key <= *key);
            let row = match self.stored.next_if(|row| row.as_ref().map_or(true, is_due)) {
                Some(Err(error)) => return Some(Err(self.failed(error).into())),
                Some(Ok(row)) => {
                    let is_live =
                        !row.is_tombstone() && newer.is_none_or(|(key, _)| *row.key.user_key != *key);
                    let key = self.last.insert(row.key.user_key);
                    is_live.then(|| (key.to_vec(), row.value.to_vec()))
                }
                None => {
                    let (key, value) = newer?;
                    let row = value.map(|value| (key.to_vec(), value.to_vec()));
                    self.memory.advance();
                    row
                }
            };
            if let Some(row) = row {
                return Some(Ok(row));
            }
        }
    }
}
