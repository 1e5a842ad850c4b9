//! Passes over a whole group: digests, snapshots, splits and merges.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter::Peekable;

use logdrive_api::{BadSnapshot, DiskResult, SnapshotStream};
use logdrive_shard::GroupId;

use super::layout::{HEADS, Head, PAGES, PARTS, Summary, name_of, suffix};
use super::staging::Original;
use super::tidy::delete_range;
use super::{RowIter, Rows, StoredGroup};
use crate::expiry::NEVER;
use crate::load::KvLoading;
use crate::merge::Merge;
use crate::object::Value;
use crate::pack::{page_key, reading_from};
use crate::record::Record;
use crate::slots::Split;
use crate::view::{
    END_OF_RECORDS, MAGIC, VERSION, VERSION_SPLIT, VERSION_TIMED, VERSION_UNTIMED, put_clock_offset,
    put_head, put_watches,
};

/// Snapshots and copies proceed in pieces of about this size.
const PIECE_BYTES: usize = 128 << 10;

impl StoredGroup {
    /// The digest that a [`KvMachine`](crate::KvMachine) has in the same state. Reads the whole group.
    pub fn digest(&self, rows: &dyn Rows) -> DiskResult<u64> {
        let (mut records, mut digest) = (Records::new(rows, self.summary)?, self.digest_without_keys());
        while let Some(same_order) = records.next_order()? {
            digest = same_order.iter().map(Record::digest).fold(digest, u64::wrapping_add);
        }
        Ok(digest)
    }

    fn digest_without_keys(&self) -> u64 {
        self.summary.empty_table().digest().wrapping_add(self.watches.digest())
    }

    /// The group as it is now, in the snapshot format of a [`KvMachine`](crate::KvMachine).
    pub fn snapshot(&self, rows: &dyn Rows) -> DiskResult<SnapshotStream> {
        let summary = self.summary;
        let version = match (summary.is_typed, summary.clock > 0 || summary.next_expiry != NEVER) {
            (true, _) => VERSION,
            (false, true) => VERSION_TIMED,
            (false, false) => VERSION_UNTIMED,
        };
        let (mut header, is_timed) = (Vec::new(), version != VERSION_UNTIMED);
        put_clock_offset(summary.group_clock(), &mut header);
        if let Some(ownership) = summary.ownership {
            header.extend([&MAGIC[..], &VERSION_SPLIT.to_le_bytes(), &ownership.encode()].concat());
        }
        put_watches(&self.watches, &mut header);
        header.extend([&MAGIC[..], &version.to_le_bytes(), &summary.keys.to_le_bytes()].concat());
        if is_timed {
            header.extend(summary.clock.to_le_bytes());
        }
        let records = Some(Records::new(rows, summary)?);
        let mut body = SnapshotBody { records, is_timed, digest: self.digest_without_keys() };
        Ok(Box::new(
            std::iter::once(Ok(header)).chain(std::iter::from_fn(move || body.next_piece().transpose())),
        ))
    }

    /// Stages the next bytes of a snapshot, in a group that began empty.
    pub fn load(&mut self, rows: &dyn Rows, bytes: &[u8]) -> DiskResult<()> {
        let loading = self.loading.get_or_insert_with(|| Box::new(KvLoading::new()));
        loading.push(bytes)?;
        self.summary.update_from(loading.table_mut());
        let loaded = std::mem::replace(loading.table_mut(), self.summary.empty_table());
        loaded.iter().try_for_each(|record| self.stage_new(rows, record))
    }

    /// Whether a load has begun, and is not finished.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Checks that the snapshot was complete.
    pub fn finish_load(&mut self) -> DiskResult<()> {
        let table = self.loading.take().ok_or(BadSnapshot::Truncated { bytes: 0 })?.finish()?;
        table.watches.iter().for_each(|mark| self.watches.insert(mark));
        Ok(())
    }

    /// Copies the upper half of a split into the empty `child`. It writes the keys and stages the rest.
    pub fn fork(&self, rows: &dyn Rows, child: &mut StoredGroup, split: Split) -> DiskResult<()> {
        child.summary.ownership = Some(split.halves(self.ownership(), child.summary.group).1);
        child.watches.adopt(&self.watches, |slot| split.takes_slot(slot), self.summary.clock);
        child.copy_from(rows, self.summary, |key| split.takes(key))
    }

    /// Keeps only the lower half of a split. It copies those keys into a new generation, and stages the switch to it.
    pub fn split(&mut self, rows: &dyn Rows, child: GroupId, split: Split) -> DiskResult<()> {
        let whole = self.summary;
        self.begin_generation();
        self.summary.ownership = Some(split.halves(whole.ownership, child).0);
        self.watches.retain(|slot| !split.takes_slot(slot));
        // An earlier attempt may have been interrupted.
        delete_range(rows, whole.generations(self.summary.generation..u64::MAX))?;
        self.copy_from(rows, whole, |key| !split.takes(key))
    }

    /// Whether `right`, whose snapshot is `state`, is the upper neighbour.
    pub fn accepts_merge(&self, right: GroupId, state: &[u8]) -> bool {
        self.ownership().and_then(|own| own.next()) == Some(right)
            && Merge::new(self.ownership(), self.summary.group_clock(), state).is_ok()
    }

    /// Stages the keys and slots of such a group.
    pub fn merge(&mut self, rows: &dyn Rows, state: &[u8]) -> DiskResult<()> {
        let merge = Merge::new(self.ownership(), self.summary.group_clock(), state)?;
        (self.summary.clock, self.summary.clock_offset) = (merge.clock.now(), merge.clock.offset());
        self.summary.ownership = Some(merge.ownership);
        self.summary.is_typed |= merge.is_typed();
        merge.merge_watches(&mut self.watches);
        for record in merge.records() {
            let name = name_of(rows, record.key());
            let head = self.row(rows, &self.summary.head_key(&name))?;
            self.stage_key(rows, Original { name, head, ..Original::default() }, Some(&record))?;
        }
        self.update_next_expiry(rows)
    }

    fn copy_from(
        &mut self,
        rows: &dyn Rows,
        source: Summary,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> DiskResult<()> {
        (self.summary.clock, self.summary.is_typed) = (source.clock, source.is_typed);
        self.summary.clock_offset = source.clock_offset;
        let (mut records, mut written) = (Records::new(rows, source)?, 0);
        while let Some(same_order) = records.next_order()? {
            for record in same_order.iter().filter(|record| wanted(record.key())) {
                self.stage_new(rows, record)?;
            }
            if self.summary.bytes - written >= PIECE_BYTES as u64 {
                written = self.summary.bytes;
                rows.write(std::mem::take(&mut self.staged).into_iter().collect())?;
            }
        }
        Ok(())
    }

    fn stage_new(&mut self, rows: &dyn Rows, record: &Record) -> DiskResult<()> {
        let original = Original { name: name_of(rows, record.key()), ..Original::default() };
        self.stage_key(rows, original, Some(record)).map(drop)
    }
}

/// The records and the trailer of a snapshot.
struct SnapshotBody {
    /// `None` after the trailer or an error.
    records: Option<Records>,
    is_timed: bool,
    digest: u64,
}

impl SnapshotBody {
    fn next_piece(&mut self) -> DiskResult<Option<Vec<u8>>> {
        let Some(mut records) = self.records.take() else { return Ok(None) };
        let mut out = Vec::new();
        while let Some(same_order) = records.next_order()? {
            for record in same_order {
                put_head(&record, &mut out);
                if let Some(object) = record.object() {
                    object.value.pack().pieces().for_each(|piece| out.extend_from_slice(piece));
                }
                self.digest = self.digest.wrapping_add(record.digest());
            }
            if out.len() >= PIECE_BYTES {
                self.records = Some(records);
                return Ok(Some(out));
            }
        }
        if self.is_timed {
            out.extend(END_OF_RECORDS);
        }
        out.extend(self.digest.to_le_bytes());
        Ok(Some(out))
    }
}

/// A frozen group. Heads, parts and pages are all sorted by name, so one pass over each joins them.
struct Records {
    summary: Summary,
    heads: Peekable<RowIter>,
    parts: Peekable<RowIter>,
    pages: Peekable<RowIter>,
}

impl Records {
    fn new(rows: &dyn Rows, summary: Summary) -> DiskResult<Records> {
        let section = |section| rows.range(summary.section(section, &[])).map(Iterator::peekable);
        Ok(Records { summary, heads: section(HEADS)?, parts: section(PARTS)?, pages: section(PAGES)? })
    }

    /// The unexpired records of the next order, sorted by key. There is rarely more than one.
    fn next_order(&mut self) -> DiskResult<Option<Vec<Record>>> {
        let (mut records, mut order) = (Vec::new(), Vec::new());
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
                records.push(record);
            }
        }
        records.sort_unstable_by(|a, b| a.key().cmp(b.key()));
        Ok((!order.is_empty()).then_some(records))
    }

    /// Reads all items of a collection in trees. The pages before them are of other trees, or of dropped ones.
    fn load_pages(&mut self, name: &[u8], head: &Head<'_>, record: &mut Record) -> DiskResult<()> {
        let (Some(root), Some(object)) = (head.trees.first(), record.object_mut()) else { return Ok(()) };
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
