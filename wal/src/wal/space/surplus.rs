//! How many freed segment files to keep.
//!
//! A log frees many segments at once and then grows again, and a recycled file is faster to write than a new
//! one. So spares beyond the few that are always kept, the *surplus*, stay while they get used and nothing else
//! needs their space.

use crate::disk::Disk;
use crate::wal::Wal;

/// The prepared and spare files that are kept regardless of use and free space.
const READY_KEPT: u32 = 8;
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
    is_unwanted: bool,
}

impl Surplus {
    /// Notes that the surplus is `files`. Returns whether one of them should go for lack of use.
    fn take_unused(&mut self, files: u64, now_nanos: u64) -> bool {
        self.lowest = self.lowest.min(files);
        if now_nanos >= self.period_ends {
            (self.unused, self.lowest) = (self.lowest, files);
            self.period_ends = now_nanos.saturating_add(PERIOD_NANOS);
        }
        let unused = self.unused.min(files);
        self.unused = unused.saturating_sub(1);
        unused > 0
    }
}

impl<D: Disk> Wal<D> {
    /// Tells the log whether the owner is short of space on the same file system. While it is, the log keeps only
    /// a few freed segments for reuse.
    pub fn set_disk_short(&mut self, is_short: bool) {
        self.segments.surplus.is_unwanted = is_short;
    }

    /// Whether to remove a spare now.
    pub(super) fn has_too_many_spares(&mut self, now_nanos: u64) -> bool {
        let (options, segments) = (&self.options, &mut self.segments);
        let beyond = |ready: u32| {
            let spares = ready.saturating_sub(options.segments_ahead);
            (segments.spares.len() as u64).saturating_sub(spares.into())
        };
        let (files, is_over_limit) = (beyond(READY_KEPT), beyond(options.segments_ready_max) > 0);
        if segments.surplus.take_unused(files, now_nanos) || is_over_limit {
            return true;
        }
        if files == 0 {
            return false;
        }
        let surplus = &mut segments.surplus;
        if now_nanos >= surplus.next_check {
            surplus.next_check = now_nanos.saturating_add(CHECK_NANOS);
            let (free, total) = (self.disk.free_bytes(), self.disk.total_bytes());
            let bytes = if free < total / FREE_DIVISOR { 0 } else { free / SHARE_DIVISOR };
            surplus.allowed = bytes / segments.segment_bytes;
        }
        surplus.is_unwanted || files > surplus.allowed || segments.files_bytes() > segments.budget_bytes
    }
}
