//! Moving a table's keys to new places in memory. Neither commands nor views can tell.

use super::{Chunk, Table, chunk_mut, insert_into};

/// One step copies about this much.
const STEP_BYTES: usize = 128 << 10;

/// How far that has come. The table changes between steps, so a few keys may be moved twice, or not at all.
#[derive(Default)]
pub(crate) struct Relocation {
    place: usize,
    record: usize,
    part: usize,
}

impl Table {
    /// Takes one step. Returns true if none was left.
    pub(crate) fn relocate(&mut self, at: &mut Relocation) -> bool {
        if at.place >= self.chunks() {
            return true;
        }
        let (chunk, mut bytes_left) = (chunk_mut(&mut self.first, &mut self.rest, at.place), STEP_BYTES);
        for record in chunk.iter_mut().skip(at.record) {
            if bytes_left == 0 || !record.relocate(&mut at.part, &mut bytes_left) {
                return false;
            }
            (at.record, at.part) = (at.record + 1, 0);
        }
        let records = std::mem::replace(chunk, Chunk::with_capacity(chunk.len()));
        records.into_iter().for_each(|record| insert_into(chunk, record));
        *at = Relocation { place: at.place + 1, ..Relocation::default() };
        false
    }
}
