//! Joining neighbouring small tables while the store is quiet.
//!
//! A rewrite shrinks a table, and a flush after a load cuts many. Each takes a descriptor and a place in every list, until a compaction
//! happens to reach it.

use std::sync::atomic::Ordering::Relaxed;

use super::layers::{Cursors, Layer};
use super::lsm::Table;
use super::rewrite::Rewritten;
use super::{Shared, Tree};
use crate::StoreError;
use crate::error::failed;
use crate::keys::SPACES;

/// A round writes at most this many memtables, and ends by replacing the tables that it has joined.
const ROUND_MEMTABLES_MAX: u64 = 4;
/// One table less is worth writing a memtable divided by this. A sorted load makes larger ones, unless it fills many ranges at once.
const WORTH_DIVISOR: u64 = 8;
/// The same right after a reclaim, which leaves a part of each table.
const RECLAIMED_WORTH_DIVISOR: u64 = 2;

impl Tree {
    /// Uses at most `bytes_max` of temporary files, and stops at the next flush or compaction.
    pub(crate) fn join_small_tables(&self, bytes_max: u64, has_reclaimed: bool) -> Result<(), StoreError> {
        let (shared, next_layer) = (&*self.shared, self.shared.next_layer.load(Relaxed));
        let divisor = if has_reclaimed { RECLAIMED_WORTH_DIVISOR } else { WORTH_DIVISOR };
        while shared.next_layer.load(Relaxed) == next_layer
            && shared.is_roomy()
            && shared.join_round(shared.memtable_bytes_max / divisor, bytes_max)?
        {}
        Ok(())
    }
}

impl Shared {
    /// Returns whether there are fewer tables now.
    fn join_round(&self, worth_bytes: u64, bytes_max: u64) -> Result<bool, StoreError> {
        // Waiting to be alone would hold up compactions.
        if self.tables().layers.iter().all(|layer| self.runs(layer, worth_bytes).is_empty()) {
            return Ok(false);
        }
        let _alone = self.alone();
        let mut room =
            self.space.step_bytes_max().min(bytes_max).min(ROUND_MEMTABLES_MAX * self.memtable_bytes_max);
        let (_lent, tables, mut joined) = (self.space.lend(room), self.tables(), Rewritten::new());
        for run in tables.layers.iter().flat_map(|layer| self.runs(layer, worth_bytes)) {
            let Some(rest) = room.checked_sub(run.iter().map(Table::plain_bytes).sum()) else { continue };
            room = rest;
            self.mend_tables(run).map_err(failed("compact", &self.dir))?;
            let mut entries = Cursors::scan([run], &[]);
            let model = run.iter().find(|table| table.is_compressed()).unwrap_or(&run[0]);
            let new = self.rewrite(model, &mut entries, None);
            self.suspect(entries.failed.iter());
            let mut new = new?;
            if new.len() < run.len() {
                joined.extend(run.iter().map(|table| (table.id(), std::mem::take(&mut new))));
            }
        }
        if joined.is_empty() { Ok(false) } else { self.replace(joined).map(|()| true) }
    }

    /// The neighbours in a layer that are worth joining. Together they are no larger than a memtable.
    fn runs<'a>(&self, layer: &'a Layer, worth_bytes: u64) -> Vec<&'a [Table]> {
        // Ordered rows share no table with other keys.
        let side = |key: &[u8]| key.first().map(|byte| byte.cmp(&SPACES));
        let is_free = !self.is_in_compaction(layer) && self.are_readable(&layer.tables);
        let (mut runs, mut rest) = (Vec::new(), if is_free { &layer.tables[..] } else { &[] });
        while let Some(first) = rest.first() {
            let (mut bytes, mut count) = (0, 1);
            for (removed, table) in (0..).zip(rest) {
                bytes += table.plain_bytes();
                // A purge has cut its tables small on purpose.
                if bytes > self.memtable_bytes_max
                    || side(table.last()) != side(first.first())
                    || self.has_debt(table)
                {
                    break;
                } else if bytes <= removed * worth_bytes {
                    count = removed as usize + 1;
                }
            }
            runs.extend((count > 1).then(|| &rest[..count]));
            rest = &rest[count..];
        }
        runs
    }
}
