//! The tables as a stack of layers, and reading several layers as one. A key's entry in the newest layer counts.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use lsm_tree::Result;

use super::list::TableId;
use super::lsm::{Bounds, Entry, EntryBuffer, Reader, Table, hash_of};
use crate::keys::{Span, compare};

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
    /// Without compression.
    pub(super) largest_layer_bytes: u64,
}

impl Tables {
    pub(super) fn new(number: u64, mut layers: Vec<Layer>) -> Tables {
        layers.retain(|layer| !layer.tables.is_empty());
        let bytes = layers.iter().map(|layer| layer.sum(Table::bytes)).sum();
        let largest_layer_bytes = layers.iter().map(|layer| layer.sum(Table::plain_bytes)).max().unwrap_or(0);
        Tables { number, layers, bytes, largest_layer_bytes }
    }

    pub(super) fn count(&self) -> u64 {
        self.layers.iter().map(|layer| layer.tables.len() as u64).sum()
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

/// The newest entry of each key in several layers, in either order. It holds only the tables that it has not passed, and opens each
/// when it gets there. It ends after an error.
pub(super) struct Cursors {
    heap: BinaryHeap<Box<Cursor>>,
    pub(super) bounds: Bounds,
    /// The one that it has advanced to.
    pub(super) entry: EntryBuffer,
    /// How many entries were passed because a newer one has their key.
    pub(super) hidden: u64,
    /// The table that could not be read.
    pub(super) failed: Option<Table>,
}

/// The greatest has the next key, and is the newest with that key.
struct Cursor {
    depth: usize,
    is_descending: bool,
    table: Table,
    /// At the next entry of `table`, once that is open.
    open: Option<Reader>,
    further: std::vec::IntoIter<Table>,
}

impl Cursors {
    /// Reads the files from a key on, past the cache.
    pub(super) fn scan<'a>(layers: impl IntoIterator<Item = &'a [Table]>, from: &[u8]) -> Cursors {
        Cursors::new(layers, Bounds { start: from.to_vec(), end: None, is_descending: false })
    }

    /// Each table must overlap the bounds.
    pub(super) fn new<'a>(layers: impl IntoIterator<Item = &'a [Table]>, bounds: Bounds) -> Cursors {
        let is_descending = bounds.is_descending;
        let cursor = |(depth, tables): (usize, &[Table])| {
            let (table, further) = if is_descending { tables.split_last() } else { tables.split_first() }?;
            let (table, further) = (table.clone(), Vec::from(further).into_iter());
            Some(Box::new(Cursor { depth, is_descending, table, open: None, further }))
        };
        let heap = layers.into_iter().enumerate().filter_map(cursor).collect();
        Cursors { heap, bounds, entry: EntryBuffer::empty(), hidden: 0, failed: None }
    }

    /// The key of the next entry.
    pub(super) fn peek(&mut self) -> Result<Option<&[u8]>> {
        while self.heap.peek().is_some_and(|next| next.open.is_none() && !self.bounds.contains(next.key())) {
            self.step(false)?;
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

    /// Returns false at the end.
    pub(super) fn advance(&mut self) -> Result<bool> {
        while let Some(depth) = self.heap.peek().map(|next| next.depth).filter(|_| self.failed.is_none()) {
            if !self.step(true)? {
                continue;
            }
            while let Some(next) = self.heap.peek().filter(|next| next.key() == self.entry.key()) {
                let is_newer = next.is_descending && next.depth == depth;
                self.hidden += u64::from(self.step(is_newer)?);
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Opens the first cursor's table, or else passes its entry and returns true.
    fn step(&mut self, keeps_entry: bool) -> Result<bool> {
        let Some(mut cursor) = self.heap.peek_mut() else { return Ok(false) };
        let (Cursor { table, open, .. }, bounds) = (&mut **cursor, &self.bounds);
        let was_open = open.is_some();
        open.iter().filter(|_| keeps_entry).for_each(|reader| reader.copy_to(table, &mut self.entry));
        let advanced = match open {
            Some(reader) => reader.advance(table, bounds),
            None => Reader::new(table, bounds).and_then(|reader| open.insert(reader).advance(table, bounds)),
        };
        match advanced {
            Ok(true) => {}
            Ok(false) => Cursor::leave_table(cursor),
            Err(error) => {
                self.failed = Some(PeekMut::pop(cursor).table);
                return Err(error);
            }
        }
        Ok(was_open)
    }
}

impl Iterator for Cursors {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        self.advance().map(|has_entry| has_entry.then(|| self.entry.to_entry()).flatten()).transpose()
    }
}

impl Cursor {
    fn key(&self) -> &[u8] {
        match &self.open {
            Some(reader) => reader.key(),
            None if self.is_descending => self.table.last(),
            None => self.table.first(),
        }
    }

    fn leave_table(mut cursor: PeekMut<'_, Box<Cursor>>) {
        match if cursor.is_descending { cursor.further.next_back() } else { cursor.further.next() } {
            Some(table) => (cursor.table, cursor.open) = (table, None),
            None => drop(PeekMut::pop(cursor)),
        }
    }
}

impl Ord for Cursor {
    fn cmp(&self, other: &Cursor) -> Ordering {
        compare(other.key(), self.key(), self.is_descending).then(other.depth.cmp(&self.depth))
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
