//! Deleting expired keys, earlier generations and whole groups.

use std::ops::Range;

use logdrive_shard::GroupId;

use super::layout::{Damaged, EXPIRIES, Summary, suffix, take_number};
use super::working_set::Original;
use super::{Rows, StoredGroup};
use crate::api::DiskResult;
use crate::kv::expiry::NEVER;

/// One step deletes about this many rows, or this many bytes.
const STEP_ROWS: usize = 1024;
const STEP_BYTES: u64 = 2 << 20;
/// Roughly what the rows of a key add to its size.
const KEY_OVERHEAD_BYTES: u64 = 48;

impl StoredGroup {
    /// Whether [`StoredGroup::tidy`] has work.
    pub fn needs_tidying(&self) -> bool {
        self.summary.has_garbage || self.summary.expired_from != NEVER
    }

    /// Stages the deletion of some rows that no request can see any more.
    pub fn tidy(&mut self, rows: &dyn Rows) -> DiskResult<()> {
        if self.summary.expired_from != NEVER {
            self.delete_expired(rows)?;
        }
        if self.summary.has_garbage {
            let all = self.summary.generations(0..self.summary.generation);
            let mut bytes = 0;
            for (count, row) in rows.range(all.start.max(self.garbage_cursor.clone())..all.end)?.enumerate() {
                let (key, value) = row?;
                if count == STEP_ROWS || bytes >= STEP_BYTES {
                    self.garbage_cursor = key;
                    return Ok(());
                }
                bytes += value.len() as u64;
                self.staged.insert(key, None);
            }
            self.summary.has_garbage = false;
        }
        Ok(())
    }

    /// Deletes all rows of a group that is not open. Repeat it if it is interrupted.
    pub fn destroy(rows: &dyn Rows, group: GroupId) -> DiskResult<()> {
        delete_range(rows, Summary::new(group).generations(0..u64::MAX))?;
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
        let later = summary.section(EXPIRIES, &summary.clock.saturating_add(1).to_be_bytes());
        let stored = rows.range(later.clone())?.next().transpose()?.map(|(key, _)| key);
        let staged = self.staged.range(later).find_map(|(key, row)| row.as_ref().map(|_| key));
        let first = stored.iter().chain(staged).min();
        summary.next_expiry = first.map_or(Ok(NEVER), |key| take_number(&mut suffix(key)))?;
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
            let head = rows.get(&before.head_key(name))?.ok_or(Damaged("an expiring key is missing"))?;
            self.stage_key(
                rows,
                Original { name: name.to_vec(), head: Some(head), ..Original::default() },
                None,
            )?;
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
