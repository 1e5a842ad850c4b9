//! A range at one moment between two of its commits, for queries that run beside later ones.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use logdrive_api::views::ReadView;
use logdrive_api::{DiskFault, DiskResult};
use logdrive_shard::GroupId;

use crate::layout::{Lane, Span};
use crate::range::RangeHandle;
use crate::store::{Commit, Cursor, Frozen, RowIter, Store, owned};
use crate::wire::Query;

const READ_ONLY: &str = "a frozen range has only its own rows, and takes no writes";

/// The rows, bounds and time of a range after a whole number of commands. Any number of threads may query it.
pub(crate) struct FrozenRange {
    pub(crate) range: RangeHandle,
    pub(crate) rows: FrozenRows,
}

/// `None` once it is revoked. The lock is never held during a read.
pub(crate) struct FrozenRows(Mutex<Option<Held>>);

struct Held {
    /// Ascending by the range's keys.
    extents: Vec<(Span, Arc<dyn Frozen>)>,
    /// A user's code may keep one for ever, and its files with it.
    iterators: Vec<Weak<Mutex<Option<RowIter>>>>,
}

impl FrozenRange {
    pub(crate) fn of(store: &dyn Store, range: &RangeHandle) -> DiskResult<FrozenRange> {
        if range.unsaved.header || range.loader.is_some() {
            return Err("a range is frozen only after its commit".into());
        }
        let spans = range.extents.live.iter().map(|extent| extent.span(Lane::Rows));
        let extents = spans.map(|span| Ok((span.clone(), store.freeze(span)?))).collect::<DiskResult<_>>()?;
        // Damage or a merge may have taken the rows meanwhile, so these come last.
        store.check(range.id)?;
        let rows = FrozenRows(Mutex::new(Some(Held { extents, iterators: Vec::new() })));
        Ok(FrozenRange { range: range.detached(), rows })
    }
}

impl ReadView for FrozenRange {
    fn moved(&self, request: &[u8]) -> Option<GroupId> {
        self.range.moved(Query::decode(request)?.0)
    }

    fn revoke(&self) {
        let held = lock(&self.rows.0).take();
        let iterators = held.iter().flat_map(|held| &held.iterators).filter_map(Weak::upgrade);
        // One that is locked is being read, so it will end by itself.
        iterators.for_each(|rows| drop(rows.try_lock().map(|mut rows| rows.take())));
    }
}

impl FrozenRows {
    fn extent_of(&self, key: &[u8]) -> DiskResult<Arc<dyn Frozen>> {
        let held = lock(&self.0);
        let mut extents = held.as_ref().ok_or_else(revoked)?.extents.iter();
        Ok(extents.find(|(span, _)| *span.start <= *key && *key < *span.end).ok_or(READ_ONLY)?.1.clone())
    }

    fn revocable(&self, cursor: Box<dyn Cursor>) -> DiskResult<RowIter> {
        let (rows, mut held) = (Arc::new(Mutex::new(Some(owned(cursor)))), lock(&self.0));
        let iterators = &mut held.as_mut().ok_or_else(revoked)?.iterators;
        if iterators.len() == iterators.capacity() {
            iterators.retain(|rows| rows.strong_count() > 0);
        }
        iterators.push(Arc::downgrade(&rows));
        Ok(Box::new(std::iter::from_fn(move || {
            lock(&rows).as_mut().map_or_else(|| Some(Err(revoked())), Iterator::next)
        })))
    }
}

impl Store for FrozenRows {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        self.extent_of(key)?.get(key)
    }

    fn lend(&self, key: &[u8], take: &mut dyn FnMut(Option<&[u8]>)) -> DiskResult<()> {
        self.extent_of(key)?.lend(key, take)
    }

    fn range(&self, keys: Span) -> DiskResult<RowIter> {
        self.revocable(self.cursor(keys, false)?)
    }

    fn range_rev(&self, keys: Span) -> DiskResult<RowIter> {
        self.revocable(self.cursor(keys, true)?)
    }

    fn cursor(&self, keys: Span, is_descending: bool) -> DiskResult<Box<dyn Cursor>> {
        Ok(self.extent_of(&keys.start)?.cursor(keys, is_descending))
    }

    fn write(&self, _: Commit<'_>) -> DiskResult<()> {
        Err(READ_ONLY.into())
    }

    fn new_space(&self) -> DiskResult<u64> {
        Err(READ_ONLY.into())
    }

    fn records(&self, _: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Err(READ_ONLY.into())
    }

    fn sync(&self) -> DiskResult<()> {
        Err(READ_ONLY.into())
    }
}

fn revoked() -> Box<dyn std::error::Error + Send + Sync> {
    DiskFault::Full.because("a query has held its view of the rows for too long; make it shorter")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
