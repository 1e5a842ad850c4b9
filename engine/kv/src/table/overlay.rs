//! What a table keeps for one view.

use std::rc::Rc;

use logdrive_api::GroupClock;

use super::{Chunk, Table};
use crate::record::Record;
use crate::saved::SavedRecords;
use crate::slots::Ownership;
use crate::undo::Undo;
use crate::watches::Watches;

/// The maximum number of passes over one chunk.
const PARTS_PER_CHUNK_MAX: u64 = 16;

/// How many records ahead to prefetch while writing.
pub(crate) const AHEAD: usize = 6;

/// How many records to prefetch before sorting.
const PREFETCHED_MAX: usize = 16;

/// State shared by a table and one view: the view's progress, and the old records that it still needs.
///
/// A view sees the table's records from before its epoch, plus the records saved here, which have since been
/// changed or removed. Saved records are dropped as they are written. A view therefore retains at most the
/// table's size at the freeze, and only if every key changes before any is written.
pub(crate) struct Overlay {
    /// Records from this epoch or later are invisible to the view.
    epoch: u32,
    /// The number of keys at the freeze.
    pub(crate) keys: u64,
    /// The clock at the freeze. Keys expired by then are invisible. Version 1 does not store it.
    pub(crate) clock: GroupClock,
    /// What the table had held by the freeze. It decides the version of the snapshot.
    pub(crate) is_typed: bool,
    pub(crate) is_timed: bool,
    pub(crate) ownership: Option<Ownership>,
    /// The marks at the freeze, until they are written.
    pub(crate) watches: Watches,
    /// All keys of a lower order are written.
    pub(crate) next: u64,
    saved: SavedRecords,
    /// Small changes to long strings, which were made in place.
    pub(crate) undo: Undo,
    /// The frozen table, if the group has since replaced it.
    pub(crate) detached: Option<Rc<Table>>,
}

impl Overlay {
    /// Creates the overlay for a table that has just started a new epoch.
    pub(crate) fn new(table: &Table) -> Overlay {
        let keys = table.len() as u64;
        Overlay {
            epoch: table.epoch(),
            keys,
            clock: table.group_clock(),
            is_typed: table.is_typed(),
            is_timed: table.is_typed() || table.is_timed(),
            ownership: table.ownership,
            watches: table.watches.frozen(),
            next: 0,
            saved: SavedRecords::new(keys),
            undo: Undo::default(),
            detached: None,
        }
    }

    /// Whether it sees the record, written or not.
    fn sees(&self, record: &Record) -> bool {
        record.epoch() < self.epoch && record.is_live(self.clock.now())
    }

    /// Whether it sees the record and has not written it yet.
    pub(crate) fn awaits(&self, record: &Record) -> bool {
        u64::from(record.order()) >= self.next && self.sees(record)
    }

    pub(crate) fn save(&mut self, record: Record) {
        self.saved.push(record);
    }

    pub(crate) fn saved_bytes(&self) -> u64 {
        self.saved.bytes() + self.undo.bytes()
    }

    pub(crate) fn detach(&mut self, table: Rc<Table>) {
        self.detached = Some(table);
    }

    /// A chunk's visible, unwritten records below `end`, sorted.
    pub(crate) fn unwritten<'a>(&'a self, chunk: &'a Chunk, end: u64) -> Vec<&'a Record> {
        let is_next =
            |record: &&Record| (self.next..end).contains(&u64::from(record.order())) && self.sees(record);
        let mut records: Vec<&Record> = Vec::with_capacity(2 * PREFETCHED_MAX);
        // The filter's branches are unpredictable, so it would wait for one cache miss at a time.
        chunk.iter().for_each(logdrive_api::prefetch::prefetch);
        records.extend(chunk.iter().filter(is_next));
        records.extend(self.saved.range(self.next, end));
        // The records are scattered in memory, so prefetch the first ones during the sort.
        records.iter().take(PREFETCHED_MAX).for_each(|record| record.prefetch());
        records.sort_unstable_by(|a, b| a.order().cmp(&b.order()).then_with(|| a.key().cmp(b.key())));
        records.iter().take(AHEAD + 1).for_each(|record| record.prefetch());
        records
    }

    /// The order at which to stop to get about `bytes` from a chunk of `chunk_bytes` that spans `range`. This
    /// avoids sorting records that will not be written yet.
    pub(crate) fn end_for(&self, bytes: usize, chunk_bytes: u64, range: u64) -> u64 {
        // Take at least a few records, however large they are.
        let bytes = u128::from((bytes as u64).max(chunk_bytes / PARTS_PER_CHUNK_MAX).max(1));
        let part = u128::from(range) * bytes / u128::from(chunk_bytes.max(1));
        self.next + part.clamp(1, u128::from(range)) as u64
    }

    /// Records that all keys below `next` are written.
    pub(crate) fn advance(&mut self, next: u64) {
        self.next = next;
        self.saved.drop_below(next);
        self.undo.drop_below(next);
    }

    /// Takes the overlay apart for incremental freeing.
    pub(crate) fn into_parts(self) -> (SavedRecords, Option<Rc<Table>>) {
        (self.saved, self.detached)
    }
}
