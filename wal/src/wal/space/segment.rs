//! One segment: its place in the log, its live bytes and its capacity.

use crate::disk::FileId;
use crate::format::{BATCH_HEADER_BYTES, BLOCK, Lsn, RECORD_OVERHEAD_MAX, SegmentHeader, SegmentId};

/// Whether a segment ends with a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wal) enum Seal {
    /// Nobody has looked: an earlier process wrote the segment.
    Unknown,
    /// There is one.
    Written,
    /// There is none: the process that wrote it ended before the segment was full.
    Missing,
}

/// A segment with batches.
#[derive(Debug)]
pub(in crate::wal) struct Segment {
    pub(in crate::wal) segment_id: SegmentId,
    pub(in crate::wal) file: FileId,
    pub(in crate::wal) bytes: u64,
    /// As it is, or was meant to be, in the first block; `None` if opening could only tell where the segment starts.
    pub(in crate::wal) header: Option<SegmentHeader>,
    pub(in crate::wal) seal: Seal,
    pub(in crate::wal) start: Lsn,
    /// Where its batches end so far.
    pub(in crate::wal) end: Lsn,
    /// Reads under way: the file is not given away before they end.
    pub(in crate::wal) readers: u32,
    /// Entries and copies in its batches, and how many of them do not count any more.
    pub(in crate::wal) entries: u32,
    pub(in crate::wal) dead: u32,
    /// Bytes of those that count. One that does not any more is taken for as large as its stream's entries are on average: a size per
    /// entry would cost more memory than it is worth.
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

    /// About how many bytes of its entries count.
    pub(super) fn live(&self) -> u64 {
        if self.dead < self.entries { self.live_bytes } else { 0 }
    }

    /// About how many bytes of its batches no stream's entries need. Padding counts: what is rewritten is packed.
    pub(in crate::wal) fn dead_bytes(&self) -> u64 {
        self.end.since(self.start).saturating_sub(self.live())
    }
}

/// Bytes of a directory at most, in segments of this size.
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
