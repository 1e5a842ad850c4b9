//! The unit in which rewrites and relocations copy entries.

use crate::format::RECORD_OVERHEAD_MAX;
use crate::wal::EntryHeader;

/// Payload bytes copied at a time: small enough not to delay the owner's batches.
pub(super) const PIECE_BYTES: u32 = 64 << 10;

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
