//! `cores = "auto"`.

use std::path::Path;

use logdrive::runtime::available_cores;
use logdrive_config::{Log, SEGMENTS_MIN};
use toml::de::DeTable;

use super::check::Machine;
use super::file::File;
use crate::memory;

/// The default budget of the logs on a file system is a fraction of it, with a cap.
pub(crate) const BUDGET_PART: u64 = 10;
pub(crate) const BUDGET_BYTES_MAX: u64 = 64 << 30;

/// A container may see many CPUs and have little memory. Each core needs its caches, and room for its clients.
const MEMORY_PER_CORE: u64 = 256 << 20;
/// Eight of the smallest segments that a default budget gets.
const BUDGET_PER_CORE: u64 = 16 << 20;

/// Removes `cores` from a parsed file if it is `auto`, and returns whether it was.
pub(super) fn take_auto(file: &mut DeTable<'_>) -> bool {
    let is_auto =
        file.get("cores").and_then(|cores| cores.get_ref().as_str()).is_some_and(logdrive_config::is_auto);
    is_auto && file.remove("cores").is_some()
}

/// The number of cores for a node whose data directory is `dir`. Other directories are relative to `base`.
pub(super) fn count(file: &File, (base, dir): (&Path, &Path), machine: Machine) -> u16 {
    match machine {
        Machine::Any => 1,
        Machine::Keeping { cores } => cores,
        Machine::This => {
            let listed = file.log.directories.iter().flat_map(|drives| drives.get_ref());
            let drives = Vec::from_iter(listed.map(|drive| base.join(drive.get_ref())));
            // Each gets as many logs as the smallest.
            let smallest = drives.iter().filter_map(|drive| disk_bytes_of(drive)).min();
            let disk_bytes = smallest
                .map(|bytes| bytes.saturating_mul(drives.len() as u64))
                .or_else(|| disk_bytes_of(dir));
            let cpus = available_cores(file.pin_from.as_ref().map(|cpu| usize::from(*cpu.get_ref())));
            fitting(cpus, memory::available_bytes(), disk_bytes.filter(|bytes| *bytes > 0), &file.log)
        }
    }
}

/// The size of the file system that a directory is on, or would be.
fn disk_bytes_of(dir: &Path) -> Option<u64> {
    let space = dir.ancestors().chain([Path::new(".")]).find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    Some(space.f_blocks.saturating_mul(space.f_frsize))
}

/// One for each CPU, as far as the memory and the log's budget reach.
fn fitting(cpus: u16, memory_bytes: Option<u64>, disk_bytes: Option<u64>, log: &Log) -> u16 {
    let [budget, segment] =
        [&log.budget_bytes, &log.segment_bytes].map(|it| it.as_ref().map(|bytes| bytes.get_ref().0));
    // Only a default budget gets smaller segments.
    let segment = segment.or(budget.map(|_| logdrive_wal::Options::default().segment_bytes));
    let per_core = segment.map_or(BUDGET_PER_CORE, |bytes| bytes.saturating_mul(SEGMENTS_MIN).max(1));
    let budget = budget.or(disk_bytes.map(|bytes| (bytes / BUDGET_PART).min(BUDGET_BYTES_MAX)));
    let limits = [memory_bytes.map(|bytes| bytes / MEMORY_PER_CORE), budget.map(|bytes| bytes / per_core)];
    limits.into_iter().flatten().fold(cpus.into(), u64::min).max(1) as u16
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Program, parse};

    #[test]
    fn memory_and_log_budget_limit_the_cores() {
        let cores = |memory_gib: u64, disk_gib: u64, log: &str| {
            fitting(64, Some(memory_gib << 30), Some(disk_gib << 30), &toml::from_str(log).unwrap())
        };
        assert_eq!([cores(16, 10, ""), cores(2, 10, ""), cores(16, 1, ""), cores(0, 0, "")], [64, 8, 6, 1]);
        assert_eq!(cores(16, 1, "budget_bytes = '4 GiB'"), 12);
        assert_eq!(cores(16, 1, "budget_bytes = '400 MiB'\nsegment_bytes = '8 MiB'"), 10);
        assert_eq!(cores(16, 10, "segment_bytes = '64 MiB'"), 3);
    }

    #[test]
    fn kept_cores_divide_the_budget_and_lose_a_pinning_that_does_not_fit() {
        let load = |cores: &str, machine| {
            let text = format!(
                "cluster = 1\nnode = 1\ndirectory = 'data'\ncores = {cores}\npin_from = 9000\nlog.budget_bytes = '4 GiB'\n\
                 nodes = [{{ id = 1, peers = '127.0.0.1:1', clients = '127.0.0.1:2' }}]"
            );
            parse(&Program::redis(""), "node.toml", text, Path::new(""), machine).map(|(config, _)| config)
        };
        let kept = load("'${env:LOGDRIVE_UNSET:-Auto}'", Machine::Keeping { cores: 4 }).unwrap();
        assert_eq!((kept.engine.cores, kept.frontend.cores, kept.engine.pin_from), (4, 4, None));
        assert_eq!((kept.auto_cores, kept.engine.core.wal.budget_bytes), (true, 1 << 30));
        assert!(load("'auto'", Machine::This).is_err() && load("'all'", Machine::Any).is_err());
        assert!(!load("'2'", Machine::Any).unwrap().auto_cores);
    }
}
