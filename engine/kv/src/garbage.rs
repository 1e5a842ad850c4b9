//! Incremental freeing of discarded records.

use std::rc::Rc;

use super::pack::Sweeper;
use super::record::Record;
use super::saved::SavedRecords;
use super::table::{Chunk, Expiries, Overlay, Table};

/// Roughly how many records one call frees.
const RECORDS_PER_SWEEP: usize = 256;

/// A table larger than this is freed incrementally, however few keys it has.
const BYTES_AT_ONCE_MAX: u64 = 16 << 20;

/// Each this many bytes count as one more record, because large values have many parts.
const BYTES_PER_RECORD: usize = 64 << 10;

/// Discarded tables and view data, freed a few hundred records at a time. Freeing a million at once would
/// stall the core for hundreds of milliseconds.
#[derive(Default)]
pub(super) struct Garbage {
    chunks: Vec<Chunk>,
    ends: Vec<Expiries>,
    saved: Vec<SavedRecords>,
    /// Large collections that were deleted.
    records: Vec<Record>,
    blocks: Sweeper,
}

impl Garbage {
    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
            && self.ends.is_empty()
            && self.saved.is_empty()
            && self.records.is_empty()
            && self.blocks.is_idle()
    }

    #[inline]
    pub(super) fn add_records(&mut self, records: Option<Vec<Record>>) {
        if let Some(records) = records.filter(|records| !records.is_empty()) {
            self.records.extend(records);
        }
    }

    pub(super) fn add_table(&mut self, table: Table) {
        if table.len() > RECORDS_PER_SWEEP || table.state_bytes() > BYTES_AT_ONCE_MAX {
            let (chunks, ends) = table.into_parts();
            self.chunks.extend(chunks);
            self.ends.push(ends);
        }
    }

    /// Queues a released view's data for freeing.
    pub(super) fn add_view(&mut self, view: Overlay) {
        let (saved, table) = view.into_parts();
        if saved.len() > RECORDS_PER_SWEEP {
            self.saved.push(saved);
        }
        // Other views may still need the table. The last one queues it.
        if let Some(Ok(table)) = table.map(Rc::try_unwrap) {
            self.add_table(table);
        }
    }

    /// Frees a batch of records.
    pub(super) fn sweep(&mut self) {
        let mut freed = if self.blocks.sweep() { RECORDS_PER_SWEEP - 1 } else { 0 };
        while freed < RECORDS_PER_SWEEP {
            if let Some(record) = self.records.pop() {
                freed += 1 + record.len() / BYTES_PER_RECORD;
            } else if let Some(chunk) = self.chunks.pop() {
                let large: usize = chunk.iter().map(|record| record.len() / BYTES_PER_RECORD).sum();
                freed += chunk.len() + large + 1;
            } else if let Some(ends) = self.ends.last_mut() {
                freed += std::iter::from_fn(|| ends.pop_first()).take(RECORDS_PER_SWEEP).count();
                if ends.is_empty() {
                    self.ends.pop();
                }
            } else if let Some(saved) = self.saved.last_mut() {
                let dropped = saved.drop_some(RECORDS_PER_SWEEP);
                freed += dropped;
                if dropped == 0 {
                    self.saved.pop();
                }
            } else {
                // Finally, free the lists themselves.
                *self = Garbage::default();
                return;
            }
        }
    }
}
