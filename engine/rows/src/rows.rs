//! The rows that a command or query may reach.

use std::cell::{Cell, OnceCell};
use std::fmt;
use std::ops::{Bound, Deref, RangeBounds};

use logdrive_api::stopwatch::Work;
use logdrive_api::views::LargeReads;
use logdrive_api::{DiskResult, KeyRange};

use crate::bounds::{Bounds, end_of};
use crate::layout::{Extents, Lane};
use crate::numbers::{Numbers, SLOTS};
use crate::store::Store;
use crate::view::{Staged, View};
use crate::wire::spans::PART_ROWS_MAX;
use crate::wire::{KEY_BYTES_MAX, VALUE_BYTES_MAX, WRITTEN_BYTES_MAX};
use crate::{Error, ErrorKind};

/// The length of the prefix that a machine's `partition` returns.
#[derive(Clone, Copy)]
pub(crate) struct Partitions<'a>(pub(crate) &'a dyn Fn(&[u8]) -> usize);

impl Partitions<'_> {
    pub(crate) fn of(self, key: &[u8]) -> &[u8] {
        &key[..self.0(key).min(key.len())]
    }

    /// Whether the keys that start with `prefix` stay together. Requests and splits both go by this, so no request reaches across a
    /// split, whatever the machine returns.
    fn is_shared(self, prefix: &[u8]) -> bool {
        [0, u8::MAX].into_iter().all(|next| self.0(&[prefix, &[next]].concat()) <= prefix.len())
    }

    /// The prefix of the partition, unless the key is alone in it.
    pub(crate) fn shared(self, key: &[u8]) -> Option<&[u8]> {
        Some(self.of(key)).filter(|prefix| self.is_shared(prefix))
    }

    /// Whether a range may begin at `key`.
    pub(crate) fn is_bound(self, key: &[u8]) -> bool {
        (0..key.len()).all(|len| !self.is_shared(&key[..len]))
    }
}

/// Reads the rows of the request's [partition](crate::Machine::partition), or within its wider [bounds](Rows::bounds). Any other key is an [`Invalid`](ErrorKind::Invalid) error.
///
/// If the disk fails, the node discards the request's result and sees to the repair, whatever the machine makes of the error.
pub struct Rows<'a> {
    view: View<'a>,
    keys: &'a KeyRange,
    partitions: Partitions<'a>,
    key: &'a [u8],
    /// The prefix of the partition, unless the key is alone in it. Most requests never need it.
    prefix: OnceCell<Option<&'a [u8]>>,
    partition_end: OnceCell<Option<Vec<u8>>>,
    /// What the request reaches instead of its partition.
    pub(crate) wide: Option<Bounds<'a>>,
    /// `None` unless the machine reaches its whole range.
    pub(crate) numbers: Option<&'a Numbers>,
    pub(crate) new_numbers: Option<Box<Numbers>>,
    pub(crate) deleted: Option<Box<Deleted>>,
    time: u64,
    pub(crate) has_read_time: Cell<bool>,
    /// Whether the request has reached a row or a number.
    pub(crate) has_reached_rows: Cell<bool>,
    failure: OnceCell<Box<dyn std::error::Error + Send + Sync>>,
    /// The command's own writes.
    written: Staged,
    written_bytes: usize,
}

/// The spans that a command has deleted.
pub(crate) struct Deleted {
    pub(crate) spans: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// Those of the range, but with empty spaces for the spans. Only the command uses them.
    extents: Extents,
}

/// Reads and writes the rows of a command's partition. It dereferences to [`Rows`], whose reads see the command's own writes.
#[derive(Debug)]
pub struct RowsMut<'a>(pub(crate) Rows<'a>);

/// Never fails in a command. After a failure, the node discards the query's result, and its client tries again.
#[inline]
pub(crate) fn count_read(bytes: usize) -> Result<(), Error> {
    let refusal = || Error::new(ErrorKind::Unavailable, "too many large reads are running; try again");
    LargeReads::count(bytes).then_some(()).ok_or_else(refusal)
}

impl<'a> Rows<'a> {
    /// `written` is empty.
    pub(crate) fn new(
        (view, keys): (View<'a>, &'a KeyRange),
        partitions: Partitions<'a>,
        key: &'a [u8],
        time: u64,
        written: Staged,
    ) -> Rows<'a> {
        let (prefix, partition_end, wide, numbers, new_numbers, deleted, failure, has_read_time) =
            Default::default();
        Rows {
            view,
            keys,
            partitions,
            key,
            prefix,
            partition_end,
            wide,
            numbers,
            new_numbers,
            deleted,
            time,
            has_read_time,
            has_reached_rows: Cell::new(false),
            failure,
            written,
            written_bytes: 0,
        }
    }

    /// The value of a row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let key = self.reach(key)?;
        let value = self
            .written
            .get(&key)
            .map_or_else(|| self.note(self.view.get(&key)), |value| Ok(value.clone()))?;
        count_read(value.as_ref().map_or(0, Vec::len)).map(|()| value)
    }

    /// The keys and values between two bounds, in ascending order, as in `rows.range(from..to)`. An open end stands for the end of the
    /// partition. A bound beyond the partition is an error, and so is any range if the key is alone in its partition.
    pub fn range<'k>(
        &self,
        keys: impl RangeBounds<&'k [u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        self.scan(keys, false)
    }

    /// Like [`Rows::range`], in descending order.
    pub fn range_rev<'k>(
        &self,
        keys: impl RangeBounds<&'k [u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        self.scan(keys, true)
    }

    /// The first key that the request reaches, and the first above it that it does not. They are those of its partition, of its
    /// [part of a span](crate::Machine::apply_span), or of its [whole range](crate::Machine::WHOLE_RANGE).
    pub fn bounds(&self) -> (&[u8], Option<&[u8]>) {
        if let Some(Bounds { from, end }) = self.wide {
            return (from, end);
        }
        let end = || self.prefix().map_or_else(|| Some([self.key, &[0]].concat()), end_of);
        (self.prefix().unwrap_or(self.key), self.partition_end.get_or_init(end).as_deref())
    }

    /// One of the 32 numbers that a range has for a machine with [`WHOLE_RANGE`](crate::Machine::WHOLE_RANGE). They begin at 0, and only
    /// [rise](RowsMut::raise). A split copies them, and a merge takes the higher.
    pub fn number(&self, slot: usize) -> Result<u64, Error> {
        Ok(self.numbers_with(slot)?.values[slot])
    }

    /// Whether the range may have lost writes since this slot was [cleared](RowsMut::clear_doubt). A recovery or restore puts all 32 slots in
    /// doubt, also in a range that it has emptied. Splits and merges pass that on.
    ///
    /// The result is the doubt's id in this range. It changes with each recovery, with the first write after that, and in a merge with another doubt.
    pub fn doubt(&self, slot: usize) -> Result<Option<u64>, Error> {
        Ok(self.numbers_with(slot)?.doubt(slot))
    }

    fn numbers_with(&self, slot: usize) -> Result<&Numbers, Error> {
        self.has_reached_rows.set(true);
        self.new_numbers.as_deref().or(self.numbers).filter(|_| slot < SLOTS).ok_or_else(|| {
            Error::invalid(format_args!(
                "there is no slot {slot}; set `Machine::WHOLE_RANGE`, and use those below {SLOTS}"
            ))
        })
    }

    fn view(&self) -> View<'_> {
        self.has_reached_rows.set(true);
        View { extents: self.deleted.as_ref().map_or(self.view.extents, |it| &it.extents), ..self.view }
    }

    fn scan<'k>(
        &self,
        keys: impl RangeBounds<&'k [u8]>,
        is_descending: bool,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let (rows, error) = match self.span(keys.start_bound().cloned(), keys.end_bound().cloned()) {
            Ok((from, end)) => (Some(self.view().scan(from, end, is_descending, Some(&self.written))), None),
            Err(error) => (None, Some(Err(error))),
        };
        let mut rows = rows.into_iter().flatten();
        let rows = std::iter::from_fn(move || Work::Reading.time(|| rows.next()));
        // A machine that skips errors must not read a damaged block for ever.
        error.into_iter().chain(rows.scan(false, |has_failed, row| {
            let row = self.note(row).and_then(|row| count_read(row.0.len() + row.1.len()).map(|()| row));
            (!std::mem::replace(has_failed, row.is_err())).then_some(row)
        }))
    }

    /// The time in milliseconds since 1970. It is the same on every replica, and goes back for no key unless an operator corrects it.
    ///
    /// In a query, this costs a write: the range commits the time before it answers.
    pub fn time(&self) -> u64 {
        self.has_read_time.set(true);
        self.time
    }

    /// The writes, unless the disk has failed.
    pub(crate) fn finish(self) -> DiskResult<Staged> {
        self.failure.into_inner().map_or(Ok(self.written), Err)
    }

    fn note<T>(&self, read: DiskResult<T>) -> Result<T, Error> {
        read.map_err(|failure| Error::new(ErrorKind::Failed, self.failure.get_or_init(|| failure)))
    }

    fn prefix(&self) -> Option<&'a [u8]> {
        *self.prefix.get_or_init(|| self.partitions.shared(self.key))
    }

    /// The key in the store, if the request may touch it.
    fn reach(&self, key: &[u8]) -> Result<Vec<u8>, Error> {
        Error::check_size("a key", key.len(), KEY_BYTES_MAX)?;
        let is_near = || self.prefix().is_some_and(|it| key.starts_with(it)) && self.keys.contains(key);
        let is_inside = self.wide.map_or_else(|| key == self.key || is_near(), |wide| wide.contains(key));
        if is_inside { Ok(self.view().stored_key(key)) } else { Err(self.outside("a key")) }
    }

    fn span(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Result<(Vec<u8>, Option<Vec<u8>>), Error> {
        for bound in [from, to] {
            if let Bound::Included(key) | Bound::Excluded(key) = bound {
                check_bound(key)?;
            }
        }
        if self.wide.is_none() && self.prefix().is_none() {
            return Err(self.outside("a range"));
        }
        let (after, (first, last)) = (|key: &[u8]| [key, &[0]].concat(), self.bounds());
        let from = match from {
            Bound::Included(key) => key.to_vec(),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => first.to_vec(),
        };
        let end = match to {
            Bound::Included(key) => Some(after(key)),
            Bound::Excluded(key) => Some(key.to_vec()),
            Bound::Unbounded => last.map(<[u8]>::to_vec),
        };
        let is_below = |key: Option<&[u8]>, end: Option<&[u8]>| end.is_none() || key.is_some() && key <= end;
        // The range's own bounds matter only if the machine has changed its partitions.
        let is_inside = *from >= *first.max(self.keys.start())
            && is_below(Some(&from), last)
            && [last, self.keys.end()].into_iter().all(|limit| is_below(end.as_deref(), limit));
        if is_inside { Ok((from, end)) } else { Err(self.outside("a range")) }
    }

    fn outside(&self, what: &str) -> Error {
        if self.wide.is_some() {
            return Error::invalid(format_args!(
                "the request for \"{}\" reaches {what} outside its bounds; keep within `Rows::bounds`",
                self.key.escape_ascii()
            ));
        }
        Error::invalid(format_args!(
            "the request for \"{}\" reaches {what} outside its partition; have `Machine::partition` return a common prefix, with its \
             delimiter, or scan from the client",
            self.key.escape_ascii()
        ))
    }
}

impl RowsMut<'_> {
    /// Writes a row. A key has at most 4 KiB and a value 8 MiB, and one command writes at most 16 MiB.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        Error::check_size("a value", value.len(), VALUE_BYTES_MAX)?;
        self.write(key, Some(value))
    }

    /// Deletes a row, if it exists.
    pub fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        self.write(key, None)
    }

    /// Deletes the rows that [`Rows::range`] would return. From feature level 8 on, the cost does not grow with their number. One command
    /// deletes at most 4,096 spans.
    pub fn delete_range<'k>(&mut self, keys: impl RangeBounds<&'k [u8]>) -> Result<(), Error> {
        let rows = &mut self.0;
        let (from, end) = rows.span(keys.start_bound().cloned(), keys.end_bound().cloned())?;
        let bounds = Bounds { from: &from, end: end.as_deref() };
        if bounds.is_empty() {
            return Ok(());
        }
        let deleted = rows.deleted.get_or_insert_with(|| {
            Box::new(Deleted { spans: Vec::new(), extents: rows.view.extents.clone() })
        });
        if deleted.spans.len() >= PART_ROWS_MAX as usize {
            return Err(Error::invalid(format_args!(
                "a command deletes at most {PART_ROWS_MAX} spans; divide it"
            )));
        }
        let vacated = vacate(rows.view.store, &mut deleted.extents, &mut rows.written, bounds);
        deleted.extents.dead.clear();
        deleted.spans.push((from, end));
        rows.note(vacated)
    }

    /// Raises a [number](Rows::number), unless it is higher already.
    pub fn raise(&mut self, slot: usize, to: u64) -> Result<(), Error> {
        if to > self.number(slot)? {
            self.numbers_mut().values[slot] = to;
        }
        Ok(())
    }

    /// Ends a slot's [doubt](Rows::doubt), if that still has this id. Returns whether the slot is free of doubt now.
    pub fn clear_doubt(&mut self, slot: usize, id: u64) -> Result<bool, Error> {
        if self.doubt(slot)? == Some(id) {
            self.numbers_mut().in_doubt &= !(1 << slot);
        }
        Ok(self.doubt(slot)?.is_none())
    }

    fn numbers_mut(&mut self) -> &mut Numbers {
        self.0.new_numbers.get_or_insert_with(|| Box::new(self.0.numbers.cloned().unwrap_or_default()))
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
        let rows = &mut self.0;
        let (stored_key, bytes) =
            (rows.reach(key)?, rows.written_bytes + key.len() + value.map_or(0, <[u8]>::len));
        Error::check_size("a command's output", bytes, WRITTEN_BYTES_MAX)?;
        rows.written_bytes = bytes;
        rows.written.insert(stored_key, value.map(<[u8]>::to_vec));
        Ok(())
    }
}

impl<'a> Deref for RowsMut<'a> {
    type Target = Rows<'a>;

    fn deref(&self) -> &Rows<'a> {
        &self.0
    }
}

impl fmt::Debug for Rows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").field("key", &self.key).finish_non_exhaustive()
    }
}

/// A bound may be one byte longer than a key, to name the place right after it.
pub(crate) fn check_bound(bound: &[u8]) -> Result<(), Error> {
    Error::check_size("a bound", bound.len(), KEY_BYTES_MAX + 1)
}

/// Moves some keys to an empty space, and forgets the changes that are staged for them.
pub(crate) fn vacate(
    store: &dyn Store,
    extents: &mut Extents,
    staged: &mut Staged,
    bounds: Bounds<'_>,
) -> DiskResult<()> {
    for old in extents.vacate(bounds, store.new_space()?) {
        staged.extract_if(old.span(Lane::Rows), |_, _| true).for_each(drop);
    }
    Ok(())
}
