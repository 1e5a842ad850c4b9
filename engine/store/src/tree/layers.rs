//! The tables as a stack of layers, and reading several layers as one. A key's entry in the newest layer counts.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use lsm_tree::Result;

use super::list::TableId;
use super::lsm::{Entries, Entry, Table, hash_of};
use crate::keys::Span;

/// Names a layer while the tree is open.
pub(super) type LayerId = u64;

#[derive(Clone)]
pub(super) struct Layer {
    pub(super) id: LayerId,
    /// Ascending and disjoint.
    pub(super) tables: Vec<Table>,
}

impl Layer {
    /// The tables that reach up to `key` or beyond.
    pub(super) fn starting_at(&self, key: &[u8]) -> &[Table] {
        &self.tables[self.tables.partition_point(|table| table.last() < key)..]
    }

    pub(super) fn covering(&self, key: &[u8]) -> Option<&Table> {
        self.starting_at(key).first().filter(|table| table.first() <= key)
    }

    pub(super) fn overlapping(&self, span: &Span) -> &[Table] {
        let tables = if span.is_empty() { &[] } else { self.starting_at(&span.start) };
        &tables[..tables.partition_point(|table| *table.first() < *span.end)]
    }

    pub(super) fn sum(&self, measure: fn(&Table) -> u64) -> u64 {
        self.tables.iter().map(measure).sum()
    }
}

/// The newest entry of a key.
pub(super) fn get(layers: &[Layer], key: &[u8]) -> Result<Option<Entry>> {
    let hash = hash_of(key);
    layers.iter().find_map(|layer| layer.covering(key)?.get(key, hash).transpose()).transpose()
}

/// False if there is certainly no entry of a key. It reads no file.
pub(super) fn may_have(layers: &[Layer], key: &[u8]) -> bool {
    layers.iter().any(|layer| layer.covering(key).is_some())
}

/// The tables at one moment. It keeps their files.
pub(super) struct Tables {
    /// The number of their list.
    pub(super) number: u64,
    /// Newest first.
    pub(super) layers: Vec<Layer>,
    pub(super) bytes: u64,
}

impl Tables {
    pub(super) fn new(number: u64, mut layers: Vec<Layer>) -> Tables {
        layers.retain(|layer| !layer.tables.is_empty());
        Tables { number, bytes: layers.iter().map(|layer| layer.sum(Table::bytes)).sum(), layers }
    }

    /// Newest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Table> {
        self.layers.iter().flat_map(|layer| &layer.tables)
    }

    /// Newest first.
    pub(super) fn overlapping(&self, span: &Span) -> impl Iterator<Item = &Table> {
        self.layers.iter().flat_map(|layer| layer.overlapping(span))
    }

    /// A table, and the number of layers above it.
    pub(super) fn find(&self, id: TableId) -> Option<(&Table, usize)> {
        let mut layers = self.layers.iter().zip(0..);
        layers.find_map(|(layer, depth)| Some((layer.tables.iter().find(|table| table.id() == id)?, depth)))
    }
}

/// The newest entry of each key in several layers, in ascending order. It holds only the tables that it has not passed, and opens each
/// when it gets there. It ends after an error.
pub(super) struct Cursors {
    heap: BinaryHeap<Box<Cursor>>,
    from: Vec<u8>,
    end: Option<Vec<u8>>,
    /// How many entries were passed because a newer one has their key.
    pub(super) hidden: u64,
    /// The table that could not be read.
    pub(super) failed: Option<Table>,
}

/// The greatest has the lowest key, and is the newest with that key.
struct Cursor {
    depth: usize,
    table: Table,
    /// The next entry of `table` and its further ones, once it is open.
    open: Option<(Entry, Entries)>,
    further: std::vec::IntoIter<Table>,
}

impl Cursors {
    /// With an `end`, it reads through the cache. Without one, it scans the files.
    pub(super) fn new<'a>(
        layers: impl IntoIterator<Item = &'a [Table]>,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> Cursors {
        let cursor = |(depth, tables): (usize, &[Table])| {
            let (table, further) = tables.split_first()?;
            Some(Box::new(Cursor {
                depth,
                table: table.clone(),
                open: None,
                further: Vec::from(further).into_iter(),
            }))
        };
        let heap = layers.into_iter().enumerate().filter_map(cursor).collect();
        Cursors { heap, from: from.to_vec(), end: end.map(Vec::from), hidden: 0, failed: None }
    }

    /// The key of the next entry.
    pub(super) fn peek(&mut self) -> Result<Option<&[u8]>> {
        while self.heap.peek().is_some_and(|cursor| cursor.open.is_none() && *cursor.key() < *self.from) {
            self.step()?;
        }
        Ok(self.heap.peek().map(|cursor| cursor.key()))
    }

    /// Passes a whole table without reading it, if it comes next, no other layer has a key within it, and it `is_wanted`. Call
    /// [`Cursors::peek`] first.
    pub(super) fn take_table(&mut self, is_wanted: impl Fn(&Table) -> bool) -> Option<Table> {
        let next = self.heap.peek().filter(|next| next.open.is_none() && is_wanted(&next.table))?;
        let is_alone =
            self.heap.iter().all(|other| other.depth == next.depth || other.key() > next.table.last());
        let table = is_alone.then(|| next.table.clone())?;
        Cursor::leave_table(self.heap.peek_mut()?);
        Some(table)
    }

    fn take_entry(&mut self) -> Result<Option<Entry>> {
        while !self.heap.is_empty() {
            let Some(entry) = self.step()? else { continue };
            while self.heap.peek().is_some_and(|cursor| cursor.key() == entry.key()) {
                self.hidden += u64::from(self.step()?.is_some());
            }
            return Ok(Some(entry));
        }
        Ok(None)
    }

    /// Opens the first cursor's table, or else takes its entry.
    fn step(&mut self) -> Result<Option<Entry>> {
        let Some(mut cursor) = self.heap.peek_mut() else { return Ok(None) };
        let (taken, rest) = match (cursor.open.take(), &self.end) {
            (Some((entry, rest)), _) => (Some(entry), Ok(rest)),
            (None, Some(end)) => (None, Ok(Box::new(cursor.table.range(&self.from, Some(end))) as Entries)),
            (None, None) => (None, cursor.table.scan(&self.from)),
        };
        match rest.and_then(|mut rest| Ok(rest.next().transpose()?.map(|next| (next, rest)))) {
            Ok(None) => Cursor::leave_table(cursor),
            Ok(open) => cursor.open = open,
            Err(error) => {
                self.failed = Some(PeekMut::pop(cursor).table);
                return Err(error);
            }
        }
        Ok(taken)
    }
}

impl Iterator for Cursors {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        if self.failed.is_some() { None } else { self.take_entry().transpose() }
    }
}

impl Cursor {
    fn key(&self) -> &[u8] {
        self.open.as_ref().map_or_else(|| self.table.first(), |(next, _)| next.key())
    }

    fn leave_table(mut cursor: PeekMut<'_, Box<Cursor>>) {
        match cursor.further.next() {
            Some(table) => cursor.table = table,
            None => drop(PeekMut::pop(cursor)),
        }
    }
}

impl Ord for Cursor {
    fn cmp(&self, other: &Cursor) -> Ordering {
        (other.key(), other.depth).cmp(&(self.key(), self.depth))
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
