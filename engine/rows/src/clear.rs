//! Deleting a span of a range's rows.
//!
//! A few rows get tombstones. Otherwise the span moves to an empty space, and the old one is dropped in the background. Replicas may differ
//! in that choice, since nothing replicated shows it.

use logdrive_api::DiskResult;

use crate::bounds::Bounds;
use crate::layout::Lane;
use crate::range::{RangeHandle, staged_bytes};
use crate::rows::vacate;
use crate::store::Store;
use crate::view::Row;

/// A span with more rows, or more KiB, moves to a new space.
pub(crate) const TOMBSTONES_MAX: usize = 1_024;
/// Each move adds up to two extents. Above this many, it also joins the smallest neighbours.
const EXTENTS_MAX: usize = 64;
/// Larger neighbours stay apart. The size of the range bounds their number.
const JOINED_BYTES_MAX: usize = 4 << 20;

impl RangeHandle {
    /// Stages the deletion. `bounds` has some keys, all in the range.
    pub(crate) fn delete_span(
        &mut self,
        store: &dyn Store,
        bounds: Bounds<'_>,
        tombstones_max: usize,
    ) -> DiskResult<()> {
        if let Some(rows) =
            self.few_rows(store, bounds, tombstones_max, tombstones_max.saturating_mul(1 << 10))?
        {
            return rows
                .iter()
                .try_for_each(|(key, _)| self.stage(store, self.view(store).stored_key(key), None));
        }
        self.subtract(store, bounds);
        vacate(store, &mut self.extents, &mut self.staged, bounds)?;
        self.unsaved.extents = true;
        (EXTENTS_MAX..self.extents.live.len()).take(2).try_for_each(|_| self.join_smallest(store))
    }

    fn join_smallest(&mut self, store: &dyn Store) -> DiskResult<()> {
        let live = &self.extents.live;
        let bytes = Vec::from_iter(live.iter().map(|it| store.span_bytes(&it.span(Lane::Rows)).unwrap_or(0)));
        let Some(at) = (1..live.len()).min_by_key(|at| bytes[at - 1] + bytes[*at]) else { return Ok(()) };
        let (lower, upper) = (live[at - 1].clone(), live[at].clone());
        let bounds = Bounds { end: upper.bounds().end, ..lower.bounds() };
        let bytes_max = store.headroom_bytes().min(JOINED_BYTES_MAX as u64) as usize;
        let Some(rows) = self.few_rows(store, bounds, usize::MAX, bytes_max)? else { return Ok(()) };
        vacate(store, &mut self.extents, &mut self.staged, bounds)?;
        for (key, value) in rows {
            self.staged_bytes += staged_bytes(&key, Some(&value[..]));
            self.staged.insert(self.view(store).stored_key(&key), Some(value));
        }
        Ok(())
    }

    /// The rows within `bounds`, unless they exceed a limit.
    fn few_rows(
        &self,
        store: &dyn Store,
        bounds: Bounds<'_>,
        rows_max: usize,
        bytes_max: usize,
    ) -> DiskResult<Option<Vec<Row>>> {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for row in self.view(store).rows(bounds) {
            let (key, value) = row?;
            bytes += key.len() + value.len();
            if rows.len() >= rows_max || bytes > bytes_max {
                return Ok(None);
            }
            rows.push((key, value));
        }
        Ok(Some(rows))
    }
}
