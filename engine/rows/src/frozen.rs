//! A range at one moment between two of its commits, for queries that run beside later ones.

use std::fmt;

use logdrive_api::DiskResult;

use crate::layout::{Lane, Span};
use crate::range::RangeHandle;
use crate::store::{Commit, Frozen, RowIter, Store};

const READ_ONLY: &str = "a frozen range has only its own rows, and takes no writes";

/// The rows, bounds and time of a range after a whole number of commands. Any number of threads may query it.
pub struct FrozenRange {
    pub(crate) range: RangeHandle,
    pub(crate) rows: FrozenRows,
}

/// By extent.
pub(crate) struct FrozenRows(Vec<(Span, Frozen)>);

impl FrozenRange {
    pub(crate) fn of(store: &dyn Store, range: &RangeHandle) -> DiskResult<FrozenRange> {
        if range.unsaved.header || range.loader.is_some() {
            return Err("a range is frozen only after its commit".into());
        }
        let spans = range.extents.live.iter().map(|extent| extent.span(Lane::Rows));
        let rows = spans.map(|span| Ok((span.clone(), store.freeze(span)?))).collect::<DiskResult<_>>()?;
        // Damage or a merge may have taken the rows meanwhile, so these come last.
        store.check(range.id)?;
        Ok(FrozenRange { range: range.detached(), rows: FrozenRows(rows) })
    }
}

impl fmt::Debug for FrozenRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenRange").field("id", &self.range.id).finish_non_exhaustive()
    }
}

impl Store for FrozenRows {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        Ok(self.range(key.to_vec()..[key, &[0]].concat())?.next().transpose()?.map(|(_, value)| value))
    }

    fn range(&self, keys: Span) -> DiskResult<RowIter> {
        let (_, read) = self.0.iter().find(|(span, _)| span.contains(&keys.start)).ok_or(READ_ONLY)?;
        Ok(read(keys))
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
