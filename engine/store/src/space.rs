//! The reserve of free space, and what may use it.
//!
//! Tables and memtables are sized in **units** that follow the file system, so that the reserve always holds a compaction.
//!
//! | free space | what happens |
//! |---|---|
//! | near the reserve | compactions run one step at a time, and only if they fit; dead rows are reclaimed |
//! | below the reserve | the store reports a shortage, and leaders refuse entries that may add data |
//! | below the floor | the store applies no such entry either, and other writes slow down so that reclaiming keeps up with deletes |
//! | well below the floor | no further memtable is begun, so that there is always room to reclaim |

use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use crate::Options;
use crate::lock::lock;

/// The default reserve is a fraction of the file system, with a cap.
const RESERVE_DIVISOR: u64 = 10;
const RESERVE_BYTES_MAX: u64 = 2 << 30;
const UNIT_BYTES_MIN: u64 = 256 << 10;
/// Near the reserve, shortages come and go. The log reports them as one, until there has been none for this long.
const CALM: Duration = Duration::from_secs(60);

// The following sizes are in units.
const RESERVE: u64 = 32;
/// The part of the reserve that a compaction may use. One table of each of its layers and two new ones take about 12.
const COMPACTION: u64 = 20;
const FLOOR: u64 = 6;
/// What a received snapshot leaves, so that the deletes of the old rows fit.
const DELETING: u64 = 5;
const EXHAUSTED: u64 = 4;
/// What a compaction leaves free for the journal and for flushes.
const FLUSHES: u64 = 3;
/// A shortage ends this far above the reserve, and reclaiming goes on until twice as far.
const MARGIN: u64 = 2;
/// More than all running compactions take.
const COMPACTIONS_MAX: u64 = 128;

/// The free space of the store's file system.
pub(crate) struct Space {
    dir: PathBuf,
    pub(crate) unit_bytes: u64,
    reserve_bytes: u64,
    floor_bytes: u64,
    /// The floor for loading a snapshot, which may use the room for snapshots: its file goes afterwards.
    load_floor_bytes: u64,
    free_bytes: AtomicU64,
    /// What compactions hold between their steps, and will give back.
    held_bytes: AtomicU64,
    is_short: AtomicBool,
    /// When it was last short, unless the log has reported the end of that.
    short_at: Mutex<Option<Instant>>,
    loan: Mutex<Option<Loan>>,
}

/// Space that background work uses and will give back.
#[derive(Clone, Copy)]
struct Loan {
    bytes: u64,
    /// The free space when it began, less what was written since.
    free_without: u64,
}

/// Ends a loan when dropped.
pub(crate) struct Lent<'a>(&'a Space);

impl Space {
    /// The store's directory must exist.
    pub(crate) fn new(options: &Options) -> io::Result<Space> {
        let system = rustix::fs::statvfs(&options.dir)?;
        let space = Space::of_size(options, system.f_blocks.saturating_mul(system.f_frsize));
        space.measure();
        Ok(space)
    }

    /// See `DiskSettings::deleting_bytes`. It lies between the floor and exhaustion. The store's directory need not exist.
    pub(crate) fn deleting_bytes(options: &Options) -> u64 {
        let dir = std::path::absolute(&options.dir).unwrap_or_default();
        dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok()).map_or(0, |system| {
            Space::of_size(options, system.f_blocks.saturating_mul(system.f_frsize)).of_floor(DELETING)
        })
    }

    fn of_size(options: &Options, total_bytes: u64) -> Space {
        // Some file systems report no size.
        let own = if total_bytes == 0 { RESERVE_BYTES_MAX } else { total_bytes / RESERVE_DIVISOR };
        let unit_bytes = (own.min(RESERVE_BYTES_MAX) / RESERVE).max(UNIT_BYTES_MIN);
        let with_shared = |units: u64, quarters: u64| {
            (units * unit_bytes).saturating_add(options.shared_bytes / 4 * quarters)
        };
        // The log's growth into the shared room must not take a store from its reserve to its floor. But a follower at the floor
        // needs room for the snapshot that shrinks it.
        let floor_bytes =
            with_shared(FLOOR, 3).min(options.reserve_bytes.map_or(u64::MAX, |bytes| bytes / 2));
        Space {
            dir: options.dir.clone(),
            unit_bytes,
            reserve_bytes: options.reserve_bytes.unwrap_or(with_shared(RESERVE, 4)),
            floor_bytes,
            load_floor_bytes: floor_bytes.min(with_shared(FLOOR, 2)),
            free_bytes: AtomicU64::new(u64::MAX),
            held_bytes: AtomicU64::new(0),
            is_short: AtomicBool::new(false),
            short_at: Mutex::default(),
            loan: Mutex::default(),
        }
    }

    /// Asks the file system, and returns the free space.
    pub(crate) fn measure(&self) -> u64 {
        if let Ok(system) = rustix::fs::statvfs(&self.dir)
            && system.f_blocks > 0
        {
            self.set_free(system.f_bavail.saturating_mul(system.f_frsize));
        }
        self.free_bytes.load(Relaxed)
    }

    fn set_free(&self, free: u64) {
        let loan = lock(&self.loan);
        self.free_bytes.store(free, Relaxed);
        let lasting =
            loan.map_or(free, |loan| free.saturating_add(loan.bytes).min(loan.free_without.max(free)));
        // The work may still write all of its loan.
        let worst = lasting.saturating_sub(loan.map_or(0, |loan| loan.bytes));
        let lasting = lasting.saturating_add(self.held_bytes.load(Relaxed));
        let was_short = self.is_short();
        let is_short = lasting < self.above_reserve(if was_short { MARGIN } else { 0 })
            || worst < self.floor_bytes + (self.reserve_bytes - self.floor_bytes) / 8;
        self.is_short.store(is_short, Relaxed);
        let (dir, reserve_bytes) = (self.dir.display(), self.reserve_bytes);
        #[allow(clippy::disallowed_methods, reason = "only the log depends on it")]
        match self.change_to_report(is_short, Instant::now()) {
            Some(true) => tracing::warn!(
                %dir,
                reserve_bytes,
                "the store has less than `store.reserve_bytes` free; refusing writes that add data"
            ),
            Some(false) => tracing::info!(%dir, "the store has free space again"),
            _ => {}
        }
    }

    fn change_to_report(&self, is_short: bool, now: Instant) -> Option<bool> {
        let mut short_at = lock(&self.short_at);
        match is_short {
            true => short_at.replace(now).is_none().then_some(true),
            false => short_at.take_if(|at| now >= *at + CALM).map(|_| false),
        }
    }

    /// Call it after `bytes` were added to the journal.
    pub(crate) fn on_written(&self, bytes: u64) {
        if let Some(loan) = &mut *lock(&self.loan) {
            loan.free_without = loan.free_without.saturating_sub(bytes);
        }
        self.measure();
    }

    /// Keeps up to `bytes` of temporary files from counting as a shortage. There is one loan at a time.
    pub(crate) fn lend(&self, bytes: u64) -> Lent<'_> {
        *lock(&self.loan) = Some(Loan { bytes, free_without: self.free_bytes.load(Relaxed) });
        Lent(self)
    }

    /// Keeps the copies of unfinished compactions from counting as a shortage.
    pub(crate) fn hold(&self, bytes: u64) {
        self.held_bytes.store(bytes, Relaxed);
    }

    pub(crate) fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    /// The free space above the reserve.
    pub(crate) fn room(&self) -> u64 {
        if self.is_short() { 0 } else { self.free_bytes.load(Relaxed).saturating_sub(self.reserve_bytes) }
    }

    /// The free space above the floor.
    pub(crate) fn headroom(&self) -> u64 {
        self.free_bytes.load(Relaxed).saturating_sub(self.floor_bytes)
    }

    pub(crate) fn has_room_to_load(&self) -> bool {
        self.free_bytes.load(Relaxed) > self.load_floor_bytes
    }

    /// Whether more writes of any kind would take the room that reclaiming needs.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.measure() < self.of_floor(EXHAUSTED)
    }

    /// So many units, which shrink with a floor that is set lower.
    fn of_floor(&self, units: u64) -> u64 {
        self.unit_bytes.min(self.floor_bytes / FLOOR) * units
    }

    /// Whether dead rows are worth reclaiming even at a high cost.
    pub(crate) fn is_pressed(&self) -> bool {
        self.free_bytes.load(Relaxed) < self.above_reserve(2 * MARGIN).max(COMPACTION * self.unit_bytes)
    }

    /// Whether all compactions of a tree of `tree_bytes` fit above the reserve, and so do the dead rows that it gathers between them.
    pub(crate) fn is_roomy(&self, tree_bytes: u64) -> bool {
        let needed = tree_bytes.min(COMPACTIONS_MAX * self.unit_bytes) + tree_bytes / 2;
        self.free_bytes.load(Relaxed) >= self.above_reserve(RESERVE).saturating_add(needed)
    }

    /// The most that one step of background work may write. Half of the space above the reserve is left to the data that arrives meanwhile.
    pub(crate) fn step_bytes_max(&self) -> u64 {
        let free = self.measure();
        let of_reserve = (COMPACTION * self.unit_bytes).min((self.reserve_bytes - self.floor_bytes) / 5 * 4);
        let for_flushes = (FLUSHES * self.unit_bytes).min(free / 2);
        (of_reserve + free.saturating_sub(self.reserve_bytes) / 2).min(free - for_flushes)
    }

    fn above_reserve(&self, units: u64) -> u64 {
        if self.reserve_bytes == 0 { 0 } else { self.reserve_bytes.saturating_add(units * self.unit_bytes) }
    }
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        *lock(&self.0.loan) = None;
        self.0.measure();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A unit is 1 MiB. The directory does not exist, so only the test sets the free space.
    fn space(reserve_bytes: Option<u64>) -> Space {
        Space::of_size(&Options { reserve_bytes, ..Options::new("/nonexistent/store") }, 320 * MIB)
    }

    #[test]
    fn compaction_step_plus_writes_stay_above_space_floor() {
        for (reserve, free) in [None, Some(8 * MIB)].into_iter().flat_map(|r| (32..320).map(move |f| (r, f)))
        {
            let space = space(reserve);
            space.set_free(free * MIB);
            let (step, mut left) = (space.step_bytes_max(), free * MIB);
            let _lent = space.lend(step);
            while !space.is_short() {
                left -= MIB / 4;
                space.on_written(MIB / 4);
                // The step has written all that it may.
                space.set_free(left.checked_sub(step).expect("the disk is overrun"));
            }
            assert!(space.headroom() > 0, "{free} MiB free with a reserve of {reserve:?}");
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    fn shortages_in_quick_succession_are_reported_once() {
        let (space, origin) = (space(None), Instant::now());
        let reports = [(0, true), (1, false), (50, true), (70, false), (110, false), (111, true)].map(
            |(seconds, is_short)| space.change_to_report(is_short, origin + Duration::from_secs(seconds)),
        );
        assert_eq!(reports, [Some(true), None, None, None, Some(false), Some(true)]);
    }

    #[test]
    fn a_compaction_within_the_reserve_is_no_shortage() {
        let space = space(None);
        space.set_free(33 * MIB);
        let lent = space.lend(20 * MIB);
        space.set_free(13 * MIB);
        assert!(!space.is_short());
        space.hold(20 * MIB);
        drop(lent);
        space.set_free(13 * MIB);
        assert!(!space.is_short(), "between two steps");
        space.hold(0);
        for (free, is_short) in [(31, true), (33, true), (34, false)] {
            space.set_free(free * MIB);
            assert_eq!(space.is_short(), is_short, "{free} MiB");
        }
    }
}
