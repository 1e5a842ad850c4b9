//! The unit in which rewrites and relocations copy entries.

use crate::disk::Disk;
use crate::format::{Lsn, RECORD_OVERHEAD_MAX, RecordHeader};
use crate::wal::{EntryHeader, Wal};

/// Payload bytes copied at a time: small enough not to delay the owner's batches.
pub(super) const PIECE_BYTES: u32 = 64 << 10;
/// The least size of a batch of copies. Padding can double what smaller ones take, so that a round uses as much room as it frees.
const COPY_BATCH_BYTES: u32 = 32 << 10;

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
        // Like any valid payload, this fits into a segment.
        let least = COPY_BATCH_BYTES.min(self.options.payload_bytes_max);
        let fits = self.open.as_ref().is_some_and(|batch| batch.fits(payload.len()));
        if !fits && self.options.batch_bytes_max < least {
            self.next_batch(payload.len().max(least as usize));
        }
        self.put(record, payload).0
    }
}
