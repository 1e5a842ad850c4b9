//! Bounding the first level while its compaction lacks room, or would have to read a damaged table.
//!
//! Each flush adds a run to that level. Reads look at every run, and the tree's list of files counts them in one byte: it cannot be
//! opened with more than 255. So the runs are merged within the level. If even that is impossible, the store stops taking writes.

use std::io;
use std::sync::atomic::Ordering;

use lsm_tree::{AbstractTree, Table};

use super::{Shared, Tree};
use crate::StoreError;
use crate::error::failed;

/// From this many runs on, the level is too long.
const RUNS_WANTED_MAX: usize = 16;
/// No memtable is begun from this many runs on. The flushes that repairs need may go on for a while.
const RUNS_FOR_WRITES_MAX: usize = 200;
const RUNS_MAX: usize = 250;
/// From this many runs on, reclaiming adds no more.
const RUNS_FOR_RECLAIMING_MAX: usize = 100;

impl Tree {
    /// Lets `repair` write although the level is full, because it removes the obstacle. Calls must not overlap.
    pub(crate) fn repairing<R>(&self, repair: impl FnOnce() -> R) -> R {
        self.shared.is_repairing.store(true, Ordering::Relaxed);
        let result = repair();
        self.shared.is_repairing.store(false, Ordering::Relaxed);
        result
    }
}

impl Shared {
    /// The tables of the first level, if it is too long.
    pub(super) fn long_first_level(&self) -> Option<Vec<Table>> {
        let version = self.lsm().current_version();
        let level = version.iter_levels().next().filter(|level| level.len() >= RUNS_WANTED_MAX)?;
        Some(level.iter().flat_map(|run| run.iter().cloned()).collect())
    }

    pub(super) fn check_room_for_memtable(&self) -> Result<(), StoreError> {
        let runs_max = if self.is_repairing.load(Ordering::Relaxed) { RUNS_MAX } else { RUNS_FOR_WRITES_MAX };
        self.check_runs(runs_max).map_err(failed("write to", &self.dir))
    }

    pub(super) fn may_flush_to_reclaim(&self) -> bool {
        self.lsm().l0_run_count() < RUNS_FOR_RECLAIMING_MAX
    }

    pub(super) fn check_room_for_run(&self) -> io::Result<()> {
        self.check_runs(RUNS_MAX)
    }

    fn check_runs(&self, runs_max: usize) -> io::Result<()> {
        let why = "too many files wait for a compaction that lacks room or meets damage";
        match self.lsm().l0_run_count() < runs_max {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::StorageFull, why)),
        }
    }
}
