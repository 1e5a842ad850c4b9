//! The ordered map below all ranges of a node.

use std::ops::Range;
use std::sync::Arc;

use logdrive_api::{DiskResult, DiskSettings, RecordWrite, Shortage};
use logdrive_shard::GroupId;

/// Keys and values, in ascending order of the keys.
pub type RowIter = Box<dyn Iterator<Item = DiskResult<(Vec<u8>, Vec<u8>)>> + Send>;

/// Lends the rows of a span, one at a time.
pub trait Cursor: Send {
    /// Goes to the first row, or to the next. Returns false at the end.
    fn advance(&mut self) -> DiskResult<bool>;
    /// The key and value that it has advanced to.
    fn row(&self) -> (&[u8], &[u8]);
}

/// A span as it was at one moment.
pub trait Frozen: Send + Sync {
    /// See [`Store::get`].
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>>;
    /// See [`Store::lend`].
    fn lend(&self, key: &[u8], take: &mut dyn FnMut(Option<&[u8]>)) -> DiskResult<()> {
        self.get(key).map(|value| take(value.as_deref()))
    }
    /// See [`Store::cursor`].
    fn cursor(&self, keys: Range<Vec<u8>>, is_descending: bool) -> Box<dyn Cursor>;
}

/// Writes that take effect together. Of two with the same key, the later one counts.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Commit<'a> {
    pub rows: &'a [RecordWrite],
    /// The engine's records, which are apart from the rows.
    pub records: &'a [RecordWrite],
    /// The rows come from a snapshot, whose file is deleted afterwards.
    pub is_loading: bool,
    /// Rows change their owner among these groups. The commit must fail if one of them has lost any.
    pub handover: &'a [GroupId],
}

/// An ordered map of byte strings. Its keys start with 1, 2 or 5, and are shorter than 9 KiB.
///
/// Methods without a description stand for those of [`DiskMachine`](logdrive_api::DiskMachine), whose guarantees about crashes apply.
#[doc(hidden)]
pub trait Store: Send + Sync + 'static {
    /// The value of a row.
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>>;
    /// The rows in a range as they are now. Later writes must not affect the iterator.
    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter>;
    /// Writes atomically, without a sync. After an error, nothing was written.
    fn write(&self, commit: Commit<'_>) -> DiskResult<()>;
    /// A number that no row's key has had as its space.
    fn new_space(&self) -> DiskResult<u64>;
    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>>;
    fn sync(&self) -> DiskResult<()>;

    /// Like `get`, without a copy.
    fn lend(&self, key: &[u8], take: &mut dyn FnMut(Option<&[u8]>)) -> DiskResult<()> {
        self.get(key).map(|value| take(value.as_deref()))
    }
    /// Like `range`, in either order and without copies.
    fn cursor(&self, keys: Range<Vec<u8>>, is_descending: bool) -> DiskResult<Box<dyn Cursor>> {
        let mut rows = self.range(keys)?;
        if is_descending {
            rows = Box::new(rows.collect::<DiskResult<Vec<_>>>()?.into_iter().rev().map(Ok));
        }
        Ok(lent(rows))
    }
    /// Like `range`, in descending order.
    fn range_rev(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        self.cursor(keys, true).map(owned)
    }
    /// Like `write`, for a commit with `loaded_bytes` of new rows in ascending order.
    fn write_loaded(&self, commit: Commit<'_>, _loaded_bytes: usize) -> DiskResult<()> {
        self.write(commit)
    }
    /// One write that frees a span of any size in one space. Nothing may read or write there afterwards.
    fn drop_row(&self, _keys: &Range<Vec<u8>>) -> Option<RecordWrite> {
        None
    }
    /// The rows of a span as they are now, at a cost that does not follow their number. No commit to it runs meanwhile.
    fn freeze(&self, _keys: Range<Vec<u8>>) -> DiskResult<Arc<dyn Frozen>> {
        Err("this store has no frozen views".into())
    }
    /// Roughly what a span takes, found without reading its rows. Dead ones may count.
    fn span_bytes(&self, _keys: &Range<Vec<u8>>) -> Option<u64> {
        None
    }
    /// A key that divides those bytes about evenly.
    fn span_middle(&self, _keys: &Range<Vec<u8>>) -> Option<Vec<u8>> {
        None
    }

    /// Fails if damage has cost the group rows. Earlier reads of its rows are valid only if this succeeds.
    fn check(&self, _group: GroupId) -> DiskResult<()> {
        Ok(())
    }
    /// Whether some rows of the group are known to be unreadable.
    fn is_damaged(&self, _group: GroupId) -> bool {
        false
    }
    /// Reports that the group was opened, or that it was destroyed.
    fn set_present(&self, _group: GroupId, _is_present: bool) {}
    /// Puts earlier splits and merges beyond the reach of a repair, if it can.
    fn save_handovers(&self) {}
    fn verify(&self, _has_run: bool) -> DiskResult<()> {
        Ok(())
    }
    fn recover(&self) -> DiskResult<()> {
        Ok(())
    }
    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        Ok(Vec::new())
    }
    fn discard_damage(&self, _group: GroupId, _is_replaced: bool) -> DiskResult<()> {
        Ok(())
    }
    fn headroom_bytes(&self) -> u64 {
        u64::MAX
    }
    fn shortage(&self) -> Option<Shortage> {
        None
    }
    fn settings(&self) -> DiskSettings {
        DiskSettings::default()
    }
}

/// Copies a cursor's rows.
pub(crate) fn owned(mut cursor: Box<dyn Cursor>) -> RowIter {
    let copy = |(key, value): (&[u8], &[u8])| (key.to_vec(), value.to_vec());
    Box::new(std::iter::from_fn(move || {
        cursor.advance().map(|has_row| has_row.then(|| copy(cursor.row()))).transpose()
    }))
}

/// Lends an iterator's rows.
pub(crate) fn lent(rows: RowIter) -> Box<dyn Cursor> {
    Box::new(Lent { rows, row: Default::default() })
}

struct Lent {
    rows: RowIter,
    row: (Vec<u8>, Vec<u8>),
}

impl Cursor for Lent {
    fn advance(&mut self) -> DiskResult<bool> {
        Ok(self.rows.next().transpose()?.map(|row| self.row = row).is_some())
    }

    fn row(&self) -> (&[u8], &[u8]) {
        (&self.row.0, &self.row.1)
    }
}
