//! Long batches, which large records share while the disk is behind. An ordinary batch holds so few of them that each would pay for
//! most of a write.

use super::Wal;
use super::batch::Batch;
use crate::disk::Disk;

/// A record is large from this size on, if an ordinary batch holds at most this many of it.
const LARGE_BYTES_MIN: usize = 2 << 10;
const RECORDS_MAX: usize = 16;
/// A long batch is this many ordinary ones, but no larger than a spare buffer, or than this part of a segment.
const FACTOR: usize = 4;
const BYTES_MAX: usize = 1 << 20;
const SEGMENT_DIVISOR: usize = 8;
/// The least bytes in flight. A log that is set up for fewer wants short writes.
const LOADED_BYTES_MIN: u64 = 384 << 10;
/// Longer writes take longer. On a disk that is this slow already, they could pass for a stall.
const WRITE_NANOS_MAX: u64 = 20_000_000;

impl<D: Disk> Wal<D> {
    /// Whether large records may share batches beyond [`Options::batch_bytes_max`](super::Options::batch_bytes_max), as they may at
    /// first. That saves CPU, but whatever comes after them waits longer.
    pub fn allow_long_batches(&mut self, is_allowed: bool) {
        self.allows_long_batches = is_allowed;
    }

    /// The size of a long batch that begins with this payload; 0 if it gets an ordinary one.
    pub(super) fn long_batch_bytes(&self, payload_bytes: usize) -> usize {
        let usual = self.options.batch_bytes_max as usize;
        let long = (FACTOR * usual).min(BYTES_MAX).min(self.segments.batch_bytes_max() / SEGMENT_DIVISOR);
        let is_wanted = self.allows_long_batches
            && payload_bytes >= LARGE_BYTES_MIN.max(usual / RECORDS_MAX)
            && self.is_loaded()
            && self.pace.is_busy()
            && self.mean_write_nanos < WRITE_NANOS_MAX;
        // A batch that does not fit wastes the rest of its segment, and the reserve allows only for an ordinary one.
        let has_room = self.entry_room >= self.segments.segment_bytes;
        if is_wanted && has_room && long > usual { long } else { 0 }
    }

    /// Whether the open batch is a long one with room, and the disk will still have work after its next completion.
    #[inline]
    pub(super) fn is_filling(&self, open: &Batch) -> bool {
        open.len <= open.wanted_len && self.batches_in_flight >= 2 && self.is_loaded()
    }

    fn is_loaded(&self) -> bool {
        self.bytes_in_flight >= LOADED_BYTES_MIN.max(u64::from(self.options.batch_bytes_max) * 3 / 2)
    }
}
