//! Fits each log's budget, and the size of a segment, to the file system that the log is on.

use std::path::Path;

use logdrive::runtime::{DriveUse, Engine};
use logdrive_wal::Options;

use crate::config::{BUDGET_BYTES_MAX, BUDGET_PART, NodeConfig, SEGMENTS_MIN};

/// With this many segments the reserved ones are a small share, and space is reclaimed in small steps. With eight, clients that
/// overwrite at full speed are occasionally refused. The minimum is five.
const SEGMENTS_WANTED: u64 = 32;
/// On a small file system, the segment size is a multiple of this.
const SEGMENT_STEP: u64 = 1 << 20;

/// Finds the node's drives, and sets the budget of each core. The engine's settings get the smallest.
pub(super) fn set_budget(config: &mut NodeConfig) {
    config.drives = Engine::drives(&config.engine, &config.directories);
    let (dir, cores) = (&config.engine.dir, config.engine.cores);
    let (written, wal) = (config.log_budget_bytes / u64::from(cores), &mut config.engine.core.wal);
    let mut budgets = vec![written; cores.into()];
    for DriveUse { path, total_bytes, logs, .. } in config.drives.iter().filter(|it| !it.logs.is_empty()) {
        let count = logs.len() as u64;
        let Some(budget) = adjusted_budget(written * count, *total_bytes, count, wal) else { continue };
        if written != 0 {
            tracing::warn!(
                dir = %path.display(),
                file_system_bytes = total_bytes,
                budget_bytes = budget,
                "log.budget_bytes leaves no room for snapshots on this file system; using a smaller budget"
            );
        }
        logs.iter().for_each(|core| budgets[usize::from(*core)] = budget / count);
    }
    let smallest = |budgets: &[u64]| budgets.iter().copied().min().unwrap_or(0);
    wal.budget_bytes = smallest(&budgets);
    // The live data of an existing segment must fit into a new one. Another number of cores begins new logs.
    let has = |core: u16| dir.join(format!("core-{core}")).exists();
    let kept = if has(cores - 1) && !has(cores) { largest_segment(dir) } else { 0 };
    let known = kept.max(largest_segment(&dir.join(format!("resize-{cores}")))).min(wal.segment_bytes);
    if written == 0 && !config.has_segment_bytes {
        wal.segment_bytes = fitting_segment(wal).max(known);
    }
    // A log that has come from a larger file system keeps its segments, and needs room for them.
    for core in config.drives.iter().skip(usize::from(known == 0)).flat_map(|drive| &drive.logs) {
        let budget = &mut budgets[usize::from(*core)];
        *budget = (SEGMENTS_MIN * wal.segment_bytes).max(*budget);
    }
    wal.budget_bytes = smallest(&budgets);
    config.log_budgets = budgets;
}

/// The budget of `logs` on a file system of `total` bytes, if it differs from the configured one. With too large a budget, they
/// would fill the file system before they trigger snapshots, leaving no room for those.
fn adjusted_budget(written: u64, total: u64, logs: u64, wal: &Options) -> Option<u64> {
    if written == 0 {
        return Some((total / BUDGET_PART).min(BUDGET_BYTES_MAX));
    }
    let least = SEGMENTS_MIN * wal.segment_bytes * logs;
    (total > 0 && written > total / 10 * 9).then(|| (total / 2).max(least))
}

/// The size of the largest segment in a data directory; 0 if there is none.
fn largest_segment(dir: &Path) -> u64 {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let segments = entries(dir).flat_map(|core| entries(&core.path()).collect::<Vec<_>>());
    let segments = segments.filter(|file| file.path().extension().is_some_and(|end| end == "seg"));
    segments.filter_map(|file| file.metadata().ok()).map(|file| file.len()).max().unwrap_or(0)
}

/// The default segment size, or a smaller one if a small file system or many cores leave each core a small budget.
fn fitting_segment(wal: &Options) -> u64 {
    let least = 2 * u64::from(wal.payload_bytes_max.max(wal.batch_bytes_max));
    let fitting = (wal.budget_bytes / SEGMENTS_WANTED).max(least);
    wal.segment_bytes.min(fitting.next_multiple_of(SEGMENT_STEP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_that_the_file_system_cannot_hold_is_lowered() {
        let budget =
            |written: u64, total: u64| adjusted_budget(written << 20, total << 20, 1, &Options::default());
        assert_eq!(budget(65_536, 20_000), Some(10_000 << 20));
        assert_eq!(budget(65_536, 500), Some(320 << 20), "not below what a log needs");
        assert_eq!([budget(15_000, 20_000), budget(15_000, 0)], [None, None]);
    }

    #[test]
    fn a_small_file_system_and_many_cores_get_segments_that_fit() {
        let segment = |budget_bytes| fitting_segment(&Options { budget_bytes, ..Options::default() }) >> 20;
        assert_eq!([64 << 30, 512 << 20, 204 << 20, 1 << 20].map(segment), [64, 16, 7, 2]);
    }

    #[test]
    fn existing_segments_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(largest_segment(&dir.path().join("new")), 0);
        std::fs::create_dir(dir.path().join("core-0")).unwrap();
        for (name, bytes) in [("wal-01.seg", 4096), ("wal-02.seg", 8192), ("other", 20_000)] {
            std::fs::write(dir.path().join("core-0").join(name), vec![0; bytes]).unwrap();
        }
        std::fs::write(dir.path().join("identity"), "").unwrap();
        assert_eq!(largest_segment(dir.path()), 8192);
    }
}
