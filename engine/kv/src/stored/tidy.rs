//! Deleting expired keys, earlier generations and whole groups.

use std::ops::Range;

use logdrive_api::DiskResult;
use logdrive_shard::GroupId;

use super::layout::{Summary, suffix, take_number};
use super::{Rows, StoredGroup};
use crate::expiry::NEVER;
use crate::pack::Damaged;

/// One step deletes about this many rows, or this many bytes.
const STEP_ROWS: usize = 1024;
const STEP_BYTES: u64 = 2 << 20;
/// Roughly what the rows of a key add to its size.
const KEY_OVERHEAD_BYTES: u64 = 48;

impl StoredGroup {
    /// Whether [`StoredGroup::tidy`] has work.
    pub fn needs_tidying(&self) -> bool {
        self.summary.has_garbage || self.summary.expired_from != NEVER || !self.unconverted.is_empty()
    }

    /// Stages the deletion of some rows that no request can see any more, or turns one chain into trees.
    pub fn tidy(&mut self, rows: &dyn Rows) -> DiskResult<()> {
        if let Some(name) = self.unconverted.pop_first() {
            return self.convert(rows, name);
        }
        if self.summary.expired_from != NEVER {
            self.delete_expired(rows)?;
        }
        if self.summary.has_garbage {
            let all = self.summary.generations(0..self.summary.generation);
            let left = all.start.max(self.garbage_cursor.clone())..all.end.clone();
            let next = if left.is_empty() { None } else { self.delete_some(rows, left)? };
            self.summary.has_garbage = next.is_some() || self.delete_dead_pages(rows)?;
            self.garbage_cursor = next.unwrap_or(all.end);
        }
        Ok(())
    }

    /// Stages the deletion of one step's worth of rows. Returns the key of the first that is left.
    pub(super) fn delete_some(
        &mut self,
        rows: &dyn Rows,
        keys: Range<Vec<u8>>,
    ) -> DiskResult<Option<Vec<u8>>> {
        let mut bytes = 0;
        for (count, row) in rows.range(keys)?.enumerate() {
            let (key, value) = row?;
            if count == STEP_ROWS || bytes >= STEP_BYTES {
                return Ok(Some(key));
            }
            bytes += value.len() as u64;
            self.staged.insert(key, None);
        }
        Ok(None)
    }

    /// Deletes all rows of a group that is not open. Repeat it if it is interrupted.
    pub fn destroy(rows: &dyn Rows, group: GroupId) -> DiskResult<()> {
        delete_range(rows, Summary::new(group).generations(0..u64::MAX))?;
        delete_range(rows, Summary::new(group).marks_from(0))?;
        rows.write(vec![(Summary::key(group), None)])
    }

    /// Roughly the size of the rows of all groups. `None` while the rows of earlier generations, which are not counted, await deletion.
    pub fn total_bytes(rows: &dyn Rows) -> DiskResult<Option<u64>> {
        let bytes = |summary: Summary| {
            (!summary.has_garbage).then_some(summary.bytes + summary.keys * KEY_OVERHEAD_BYTES)
        };
        Summary::all(rows)?.map(|summary| summary.map(bytes)).sum()
    }

    /// Looks up the next expiry once the clock has passed the known one.
    pub(super) fn update_next_expiry(&mut self, rows: &dyn Rows) -> DiskResult<()> {
        let summary = &mut self.summary;
        if summary.next_expiry > summary.clock {
            return Ok(());
        }
        summary.expired_from = summary.expired_from.min(summary.next_expiry);
        summary.next_expiry = self.vacancies.first_from(summary.clock.saturating_add(1), |times| {
            let keys = summary.expiry_key(times.start, &[])..summary.expiry_key(times.end, &[]);
            let stored = rows.range(keys.clone())?.next().transpose()?.map(|(key, _)| key);
            let staged = self.staged.range(keys).find_map(|(key, row)| row.as_ref().map(|_| key));
            Ok(stored.iter().chain(staged).min().map(|key| take_number(&mut suffix(key))).transpose()?)
        })?;
        Ok(())
    }

    fn delete_expired(&mut self, rows: &dyn Rows) -> DiskResult<()> {
        let before = self.summary;
        let (rows_max, bytes_max) = (STEP_ROWS + self.last_batch.0, STEP_BYTES + self.last_batch.1);
        // New keys expire after the clock, so none can appear before the cursor.
        let start = before.expiry_key(before.expired_from, &[]).max(std::mem::take(&mut self.expired_cursor));
        for row in rows.range(start..before.expiry_key(before.clock.saturating_add(1), &[]))? {
            let (key, _) = row?;
            let mut name = suffix(&key);
            self.summary.expired_from = take_number(&mut name)?;
            if self.staged.len() >= rows_max || before.bytes - self.summary.bytes >= bytes_max {
                self.expired_cursor = key;
                return Ok(());
            }
            let original = self.original(rows, before.head_key(name), false)?;
            original.head.as_ref().ok_or(Damaged("an expiring key is missing"))?;
            self.stage_key(rows, original, None)?;
        }
        self.summary.expired_from = NEVER;
        Ok(())
    }
}

/// Deletes rows in several writes.
pub(super) fn delete_range(rows: &dyn Rows, keys: Range<Vec<u8>>) -> DiskResult<()> {
    let mut deletions = rows.range(keys)?.map(|row| Ok((row?.0, None))).peekable();
    while deletions.peek().is_some() {
        rows.write(deletions.by_ref().take(STEP_ROWS).collect::<DiskResult<_>>()?)?;
    }
    Ok(())
}
