//! One segment: its place in the log, its live bytes and its capacity.

use crate::disk::FileId;
use crate::format::{BATCH_HEADER_BYTES, BLOCK, Lsn, RECORD_OVERHEAD_MAX, SegmentHeader, SegmentId};

/// Whether a segment ends with a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wal) enum Seal {
    /// An earlier process wrote the segment, and it has not been checked.
    Unknown,
    /// There is one.
    Written,
    /// There is none, because its process stopped before the segment was full.
    Missing,
}

/// A segment with batches.
#[derive(Debug)]
pub(in crate::wal) struct Segment {
    pub(in crate::wal) segment_id: SegmentId,
    pub(in crate::wal) file: FileId,
    pub(in crate::wal) bytes: u64,
    /// The intended contents of the first block; `None` if recovery could only infer the segment's start.
    pub(in crate::wal) header: Option<SegmentHeader>,
    pub(in crate::wal) seal: Seal,
    pub(in crate::wal) start: Lsn,
    /// Where its batches end so far.
    pub(in crate::wal) end: Lsn,
    /// Reads in flight. The file is not recycled until they finish.
    pub(in crate::wal) readers: u32,
    /// The number of entries and copies, and how many of them are dead.
    pub(in crate::wal) entries: u32,
    pub(in crate::wal) dead: u32,
    /// Estimated bytes of the live ones. A dead entry subtracts its stream's mean entry size, because storing
    /// each size would cost too much memory.
    pub(in crate::wal) live_bytes: u64,
}

impl Segment {
    /// A segment without batches.
    pub(in crate::wal) fn empty(segment_id: SegmentId, file: FileId, bytes: u64, start: Lsn) -> Segment {
        Segment {
            segment_id,
            file,
            bytes,
            header: None,
            seal: Seal::Unknown,
            start,
            end: start,
            readers: 0,
            entries: 0,
            dead: 0,
            live_bytes: 0,
        }
    }

    pub(in crate::wal) fn offset(&self, lsn: Lsn) -> u64 {
        BLOCK + lsn.since(self.start)
    }

    /// The estimated bytes of live entries.
    pub(super) fn live(&self) -> u64 {
        if self.dead < self.entries { self.live_bytes } else { 0 }
    }

    /// The estimated dead bytes. Padding counts as dead, because rewritten data is packed.
    pub(in crate::wal) fn dead_bytes(&self) -> u64 {
        self.end.since(self.start).saturating_sub(self.live())
    }
}

/// The maximum size of a directory in segments of this size.
pub(in crate::wal) fn directory_bytes_max(segment_bytes: u64) -> u64 {
    (segment_bytes / 64).clamp(256, 32 << 10)
}

/// Bytes that are kept for the seal at the end of a segment of this size.
pub(in crate::wal) fn seal_bytes(segment_bytes: u64) -> u64 {
    let head = (BATCH_HEADER_BYTES + RECORD_OVERHEAD_MAX) as u64;
    (head + directory_bytes_max(segment_bytes)).next_multiple_of(BLOCK)
}

/// Bytes for batches in a segment of this size.
pub(in crate::wal) fn capacity(segment_bytes: u64) -> u64 {
    segment_bytes - BLOCK - seal_bytes(segment_bytes)
}
