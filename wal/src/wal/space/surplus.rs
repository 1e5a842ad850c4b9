//! How many freed segment files to keep.
//!
//! A log frees many segments at once and then grows again, and a recycled file is faster to write than a new
//! one. So spares beyond the few that are always kept, the *surplus*, stay while they get used and nothing else
//! needs their space.

use crate::disk::Disk;

/// The prepared and spare files that are kept regardless of use and free space.
pub(super) const READY_KEPT: u32 = 8;
/// Surplus files that stay unused for a whole period are removed.
const PERIOD_NANOS: u64 = 300_000_000_000;
/// The least time between two looks at the file system.
const CHECK_NANOS: u64 = 100_000_000;
/// There is no surplus unless the file system's size divided by this is free.
const FREE_DIVISOR: u64 = 10;
/// The surplus takes at most the free space divided by this.
const SHARE_DIVISOR: u64 = 8;

/// The use of the surplus and the space for it, in files.
#[derive(Debug, Default)]
pub(super) struct Surplus {
    /// The smallest surplus in the current period.
    lowest: u64,
    period_ends: u64,
    /// The files that went unused in the last period, and are still to be removed.
    unused: u64,
    /// What the free space allowed at the last check.
    allowed: u64,
    next_check: u64,
    /// The owner needs the space.
    pub(super) is_unwanted: bool,
}

impl Surplus {
    /// Notes that the surplus is `files`. Returns whether one of them should go for lack of use.
    pub(super) fn take_unused(&mut self, files: u64, now_nanos: u64) -> bool {
        self.lowest = self.lowest.min(files);
        if now_nanos >= self.period_ends {
            (self.unused, self.lowest) = (self.lowest, files);
            self.period_ends = now_nanos.saturating_add(PERIOD_NANOS);
        }
        let unused = self.unused.min(files);
        self.unused = unused.saturating_sub(1);
        unused > 0
    }

    /// The most files of `segment_bytes` that the disk can spare.
    pub(super) fn allowed(&mut self, disk: &mut impl Disk, segment_bytes: u64, now_nanos: u64) -> u64 {
        if now_nanos >= self.next_check {
            self.next_check = now_nanos.saturating_add(CHECK_NANOS);
            let (free, total) = (disk.free_bytes(), disk.total_bytes());
            let bytes = if free < total / FREE_DIVISOR { 0 } else { free / SHARE_DIVISOR };
            self.allowed = bytes / segment_bytes;
        }
        if self.is_unwanted { 0 } else { self.allowed }
    }
}
