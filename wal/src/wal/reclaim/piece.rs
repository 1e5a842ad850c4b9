//! The unit in which rewrites and relocations copy entries.

use crate::disk::Disk;
use crate::format::{BLOCK, Lsn, RECORD_OVERHEAD_MAX, RecordHeader};
use crate::wal::{EntryHeader, Wal};

/// Payload bytes copied at a time: small enough not to delay the owner's batches.
pub(super) const PIECE_BYTES: u32 = 64 << 10;
/// The least size of a batch of copies. Padding can double what smaller ones take, so that a round uses as much room as it frees.
const COPY_BATCH_BYTES: u64 = 32 << 10;

/// Entries as read.
pub(super) type Piece = Vec<(EntryHeader, Vec<u8>)>;

pub(super) enum CopyProgress {
    /// More work is ready.
    Continue,
    /// Waits for a read, for the rate or for room.
    Wait,
    /// Finished or abandoned.
    Done,
}

/// About how many bytes the records of these entries take.
pub(super) fn piece_bytes(piece: &Piece) -> u64 {
    piece.iter().map(|(_, payload)| (payload.len() + RECORD_OVERHEAD_MAX) as u64).sum()
}

impl<D: Disk> Wal<D> {
    /// Puts an entry's copy into the open batch, or into a new one that has room for more of them.
    pub(super) fn put_copy(&mut self, record: &RecordHeader, payload: &[u8]) -> Lsn {
        if !self.open.as_ref().is_some_and(|batch| batch.fits(payload.len())) {
            // A batch that does not fit wastes the rest of its segment, and reclaim's room allows for a quarter of one.
            let quarter = self.segments.batch_bytes_max() as u64 / 4;
            self.next_batch(payload.len(), COPY_BATCH_BYTES.min(quarter / BLOCK * BLOCK) as usize);
        }
        self.put(record, payload).0
    }
}
