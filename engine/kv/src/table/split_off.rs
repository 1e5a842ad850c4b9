//! Dividing a table by hash slot.

use logdrive_shard::GroupId;

use super::{Table, chunk_mut};
use crate::order::hash_of;
use crate::slots::Split;

impl Table {
    /// Moves the child's keys into a new table. Live views keep them.
    pub(crate) fn split_off(&mut self, split: Split, child: GroupId) -> Table {
        let (lower, upper) = split.halves(self.ownership, child);
        (self.ownership, self.fullest) = (Some(lower), Default::default());
        let mut half = Table {
            clock: self.clock,
            clock_offset: self.clock_offset,
            is_typed: self.is_typed,
            ownership: Some(upper),
            ..Table::with_keys(self.len as u64 / 2)
        };
        for place in 0..self.chunks() {
            let chunk = chunk_mut(&mut self.first, &mut self.rest, place);
            for record in chunk.extract_if(|record| split.takes(record.key())).collect::<Vec<_>>() {
                if record.is_live(self.clock) {
                    half.insert_copy(&record);
                }
                self.on_removed(hash_of(record.key()), record);
            }
        }
        half.watches.adopt(&self.watches, |slot| split.takes_slot(slot), self.clock);
        self.watches.retain(|slot| !split.takes_slot(slot));
        half
    }
}
