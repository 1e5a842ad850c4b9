//! Reading all keys of a group as they were at one moment.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use logdrive_api::DiskResult;

use super::layout::{HEADS, Head, PAGES, PARTS, Summary, suffix};
use super::{FrozenRows, RowIter, Rows};
use crate::object::Value;
use crate::pack::{Walk, page_key, reading_from};
use crate::record::Record;

/// A larger collection in trees is never held in memory.
pub(super) const WHOLE_BYTES_MAX: usize = 8 << 20;

/// A frozen group. Heads, parts and pages are all sorted by name, so one pass over each joins them.
pub(super) struct Records {
    summary: Summary,
    heads: Peekable<RowIter>,
    parts: Peekable<RowIter>,
    pages: Peekable<RowIter>,
    all_pages: FrozenRows,
    /// Where `pages` goes on after a large collection.
    resume_at: Option<Vec<u8>>,
    /// The records that are left of one order, last first. There is rarely more than one.
    same_order: Vec<Record>,
}

impl Records {
    pub(super) fn new(rows: &dyn Rows, summary: Summary) -> DiskResult<Records> {
        let section = |section| rows.range(summary.section(section, &[])).map(Iterator::peekable);
        let (heads, parts, all_pages) =
            (section(HEADS)?, section(PARTS)?, rows.freeze(summary.section(PAGES, &[]))?);
        let pages = all_pages(summary.section(PAGES, &[])).peekable();
        Ok(Records { summary, heads, parts, pages, all_pages, resume_at: None, same_order: Vec::new() })
    }

    /// The next unexpired record, in the order of a snapshot. A large collection comes paged: use [`Records::next_piece`].
    pub(super) fn next_record(&mut self) -> DiskResult<Option<Record>> {
        while self.same_order.is_empty() && self.read_order()? {}
        Ok(self.same_order.pop())
    }

    /// The next piece of a large collection. Its pages are in the order of their ids, which a walk follows only in part.
    pub(super) fn next_piece(&mut self, walk: &mut Walk) -> DiskResult<Option<Arc<Vec<u8>>>> {
        let this = RefCell::new(self);
        let read = |key: &[u8]| {
            let is_wanted = |row: &DiskResult<(Vec<u8>, _)>| row.as_ref().map_or(true, |row| row.0 == key);
            let mut this = this.borrow_mut();
            if !this.pages.peek().is_some_and(is_wanted) {
                this.seek(key);
            }
            Ok(this.pages.next_if(is_wanted).transpose()?.map(|(_, page)| page))
        };
        reading_from(&read, || walk.next())
    }

    pub(super) fn pages_in(&self, keys: Range<Vec<u8>>) -> RowIter {
        (self.all_pages)(keys)
    }

    fn seek(&mut self, key: &[u8]) {
        self.pages = self.pages_in(self.summary.section(PAGES, suffix(key))).peekable();
    }

    /// Reads the records of the next order. Returns false at the end.
    fn read_order(&mut self) -> DiskResult<bool> {
        if let Some(key) = self.resume_at.take() {
            self.seek(&key);
        }
        let mut order = Vec::new();
        while let Some((key, row)) = next_with_prefix(&mut self.heads, &order)? {
            let name = suffix(&key);
            order = name.iter().copied().take(size_of::<u32>()).collect();
            let parts = std::iter::from_fn(|| next_with_prefix(&mut self.parts, name).transpose());
            let mut parts = parts.collect::<DiskResult<BTreeMap<_, _>>>()?;
            let head = Head::decode(name, &row)?;
            if head.end > self.summary.clock {
                let read = |part| Ok(parts.remove(&self.summary.part_key(name, part)));
                let mut record = head.record(&self.summary, name, read)?.0;
                self.load_pages(name, &head, &mut record)?;
                self.same_order.push(record);
            }
        }
        self.same_order.sort_unstable_by(|a, b| b.key().cmp(a.key()));
        Ok(!order.is_empty())
    }

    /// Reads all items of a collection in trees, unless it is large. The pages before them are of other trees, or of dropped ones.
    fn load_pages(&mut self, name: &[u8], head: &Head<'_>, record: &mut Record) -> DiskResult<()> {
        let (Some(root), Some(object)) = (head.trees.first(), record.object_mut()) else { return Ok(()) };
        if root.bytes > WHOLE_BYTES_MAX as u64 {
            self.resume_at = Some(self.summary.pages_prefix(&[name, &[u8::MAX]].concat()));
            return Ok(());
        }
        let prefix = self.summary.pages_prefix(&[name, &[0]].concat());
        let (start, end) = (page_key(&prefix, root.ids.start), page_key(&prefix, root.ids.end));
        let rows =
            std::iter::from_fn(|| self.pages.next_if(|row| row.as_ref().map_or(true, |row| row.0 < end)));
        let pages = rows.filter(|row| row.as_ref().map_or(true, |row| row.0 >= start));
        let pages = RefCell::new(pages.collect::<DiskResult<BTreeMap<_, _>>>()?);
        let pack = reading_from(&|key| Ok(pages.borrow_mut().remove(key)), || object.value.pack().loaded())?;
        object.value = Value::from_pack(object.value.kind(), pack);
        Ok(())
    }
}

/// The next row, if its name starts with `prefix`.
fn next_with_prefix(rows: &mut Peekable<RowIter>, prefix: &[u8]) -> DiskResult<Option<(Vec<u8>, Vec<u8>)>> {
    rows.next_if(|row| row.as_ref().map_or(true, |(key, _)| suffix(key).starts_with(prefix))).transpose()
}
