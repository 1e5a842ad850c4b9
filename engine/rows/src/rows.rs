//! The rows that a command or query may reach.

use std::cell::{Cell, OnceCell};
use std::fmt;
use std::ops::{Bound, Deref, RangeBounds};

use logdrive_api::stopwatch::Work;
use logdrive_api::{DiskResult, KeyRange};

use crate::layout::Lane;
use crate::view::{Staged, View};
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

    /// Whether a range may begin at `key`.
    pub(crate) fn is_bound(self, key: &[u8]) -> bool {
        (0..key.len()).all(|len| !self.is_shared(&key[..len]))
    }
}

/// Reads the rows of the request's [partition](crate::Machine::partition). Any other key is an [`Invalid`](ErrorKind::Invalid) error.
///
/// If the disk fails, the node discards the request's result and sees to the repair, whatever the machine makes of the error.
pub struct Rows<'a> {
    view: View<'a>,
    keys: &'a KeyRange,
    partitions: Partitions<'a>,
    key: &'a [u8],
    /// The prefix of the partition, unless the key is alone in it. Most requests never need it.
    prefix: OnceCell<Option<&'a [u8]>>,
    time: u64,
    pub(crate) has_read_time: Cell<bool>,
    failure: OnceCell<Box<dyn std::error::Error + Send + Sync>>,
    /// The command's own writes.
    written: Staged,
    written_bytes: usize,
}

/// Reads and writes the rows of a command's partition. It dereferences to [`Rows`], whose reads see the command's own writes.
#[derive(Debug)]
pub struct RowsMut<'a>(pub(crate) Rows<'a>);

impl<'a> Rows<'a> {
    /// `written` is empty.
    pub(crate) fn new(
        (view, keys): (View<'a>, &'a KeyRange),
        partitions: Partitions<'a>,
        key: &'a [u8],
        time: u64,
        written: Staged,
    ) -> Rows<'a> {
        let (prefix, failure, has_read_time) = Default::default();
        Rows { view, keys, partitions, key, prefix, time, has_read_time, failure, written, written_bytes: 0 }
    }

    /// The value of a row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let key = self.reach(key)?;
        self.written.get(&key).map_or_else(|| self.note(self.view.get(&key)), |value| Ok(value.clone()))
    }

    /// The keys and values between two bounds, in ascending order, as in `rows.range(from..to)`. An open end stands for the end of the
    /// partition. A bound beyond the partition is an error, and so is any range if the key is alone in its partition.
    pub fn range<'k>(
        &self,
        keys: impl RangeBounds<&'k [u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let (rows, error) = match self.span(keys.start_bound().cloned(), keys.end_bound().cloned()) {
            Ok((from, end)) => (Some(self.view.scan(Lane::Rows, from, end, Some(&self.written))), None),
            Err(error) => (None, Some(Err(error))),
        };
        let mut rows = rows.into_iter().flatten();
        let rows = std::iter::from_fn(move || Work::Reading.time(|| rows.next()));
        // A machine that skips errors must not read a damaged block for ever.
        error.into_iter().chain(rows.scan(false, |has_failed, row| {
            (!std::mem::replace(has_failed, row.is_err())).then(|| self.note(row))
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
        let shared = || Some(self.partitions.of(self.key)).filter(|it| self.partitions.is_shared(it));
        *self.prefix.get_or_init(shared)
    }

    /// The key in the store, if the request may touch it.
    fn reach(&self, key: &[u8]) -> Result<Vec<u8>, Error> {
        Error::check_size("a key", key.len(), KEY_BYTES_MAX)?;
        let is_near = || self.prefix().is_some_and(|it| key.starts_with(it)) && self.keys.contains(key);
        if key == self.key || is_near() { Ok(self.view.stored_key(key)) } else { Err(self.outside("a key")) }
    }

    fn span(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Result<(Vec<u8>, Option<Vec<u8>>), Error> {
        for bound in [from, to] {
            if let Bound::Included(key) | Bound::Excluded(key) = bound {
                check_bound(key)?;
            }
        }
        let prefix = self.prefix().ok_or_else(|| self.outside("a range"))?;
        let (after, last) = (|key: &[u8]| [key, &[0]].concat(), end_of(prefix));
        let from = match from {
            Bound::Included(key) => key.to_vec(),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => prefix.to_vec(),
        };
        let end = match to {
            Bound::Included(key) => Some(after(key)),
            Bound::Excluded(key) => Some(key.to_vec()),
            Bound::Unbounded => last.clone(),
        };
        let is_below = |key: Option<&[u8]>, end: Option<&[u8]>| end.is_none() || key.is_some() && key <= end;
        // The range's own bounds matter only if the machine has changed its partitions.
        let is_inside = *from >= *prefix.max(self.keys.start())
            && is_below(Some(&from), last.as_deref())
            && [last.as_deref(), self.keys.end()].into_iter().all(|limit| is_below(end.as_deref(), limit));
        if is_inside { Ok((from, end)) } else { Err(self.outside("a range")) }
    }

    fn outside(&self, what: &str) -> Error {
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

/// The lowest key above all that start with `prefix`.
fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}
