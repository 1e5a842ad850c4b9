//! Chooses between memory and disk, and looks after the space of a store on disk.

use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use logdrive::api::DiskResult;
use logdrive_store::{KvStore, RowStore};

use crate::base::failure::{Exit, Failure};
use crate::base::units::Bytes;
use crate::config::{NodeConfig, StoreEngine};

/// On the log's file system, the store leaves the log's budget free, up to this. The log of a node on disk is cut as it is written.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// With the room for snapshots, it leaves no more than the file system divided by this.
const SHARED_DIVISOR: u64 = 4;

const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// Allocations wait while their heap is trimmed.
const TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// What a store on disk can tell its node beyond [`DiskMachine`](logdrive::api::DiskMachine). Any thread calls these, from the end
/// of the start until the shutdown.
pub trait StoreHooks: Send + Sync + 'static {
    /// How much more data fits. Splits, moves and snapshots that need more are refused. The cores ask often, so it must be quick.
    fn room_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Returns the space of deleted data to the file system, using at most `free_bytes` meanwhile. It is called every ten seconds, and may
    /// block for long. Returns whether it freed any.
    fn reclaim(&self, _free_bytes: u64) -> DiskResult<bool> {
        Ok(false)
    }

    /// For the metric `store_written_bytes_total`.
    fn written_bytes(&self) -> u64 {
        0
    }

    /// The damaged files that it has found, for the metric `store_damaged_files_total` and for `logdrive doctor`.
    fn damage_count(&self) -> u64 {
        0
    }

    /// `store.scrub_bytes_per_s` has been edited. Returns whether the store follows it; if not, the edit waits for a restart.
    fn follow_scrub_rate(&self, _bytes_per_s: u64) -> bool {
        false
    }
}

impl StoreHooks for KvStore {
    fn room_bytes(&self) -> u64 {
        KvStore::room_bytes(self)
    }

    fn reclaim(&self, free_bytes: u64) -> DiskResult<bool> {
        KvStore::reclaim(self, free_bytes)
    }

    fn written_bytes(&self) -> u64 {
        KvStore::written_bytes(self)
    }

    fn damage_count(&self) -> u64 {
        KvStore::damage_count(self)
    }

    fn follow_scrub_rate(&self, bytes_per_s: u64) -> bool {
        self.set_scrub_rate(bytes_per_s);
        true
    }
}

impl StoreHooks for RowStore {
    fn room_bytes(&self) -> u64 {
        RowStore::room_bytes(self)
    }

    fn reclaim(&self, free_bytes: u64) -> DiskResult<bool> {
        RowStore::reclaim(self, free_bytes)
    }

    fn written_bytes(&self) -> u64 {
        RowStore::written_bytes(self)
    }

    fn damage_count(&self) -> u64 {
        RowStore::damage_count(self)
    }

    fn follow_scrub_rate(&self, bytes_per_s: u64) -> bool {
        self.set_scrub_rate(bytes_per_s);
        true
    }
}

/// Refuses settings that cannot work with this directory or memory limit.
pub(super) fn check(config: &NodeConfig) -> Result<(), Failure> {
    let (options, limit) = (&config.store.options, config.resources.memory_bytes_max);
    match config.store.engine {
        StoreEngine::Memory if options.dir.exists() && config.program.store.is_some() => {
            Err(Failure::with_help(
                Exit::Directory,
                format!(
                    "this node keeps its state on disk, in {}, but {} keeps it in memory",
                    options.dir.display(),
                    config.program.name()
                ),
                "run the program that has created the store; to return to memory, replace the node",
            ))
        }
        StoreEngine::Memory if options.dir.exists() => Err(Failure::with_help(
            Exit::Directory,
            format!(
                "this node keeps its keys on disk, in {}, but `store.engine` is \"memory\"",
                options.dir.display()
            ),
            "set `engine = \"disk\"` under [store], or pass `--store disk` to `logdrive dev`; to return to memory, replace the node",
        )),
        StoreEngine::Disk if (1..=options.memory_bytes).contains(&limit) => Err(Failure::with_help(
            Exit::Refused,
            format!(
                "`store.memory_bytes` is {}, but the node refuses writes once it uses {}",
                Bytes(options.memory_bytes),
                Bytes(limit)
            ),
            "lower `memory_bytes` under [store], or raise `memory_bytes_max` under [clients]",
        )),
        _ => Ok(()),
    }
}

/// The settings of a store on disk.
pub fn options(config: &NodeConfig) -> logdrive_store::Options {
    let mut options = config.store.options.clone();
    options.shared_bytes = shared_bytes(config);
    options
}

/// Gives space and memory back on a thread that ends with the store.
pub(super) fn keep_reclaiming(config: &NodeConfig, weak: Weak<dyn StoreHooks>) -> Result<(), Failure> {
    let dir = config.store.options.dir.clone();
    let reclaim = move || {
        let mut since_trim = Duration::ZERO;
        while let Some(store) = weak.upgrade() {
            if let Err(error) = store.reclaim(space(&dir).map_or(0, |(free, _)| free)) {
                tracing::debug!(%error, "cannot reclaim space now");
            }
            drop(store);
            std::thread::sleep(RECLAIM_INTERVAL);
            since_trim += RECLAIM_INTERVAL;
            if since_trim >= TRIM_INTERVAL {
                since_trim = Duration::ZERO;
                trim_heap();
            }
        }
    };
    let thread = std::thread::Builder::new().name("store-reclaim".to_owned()).spawn(reclaim);
    thread.map(drop).map_err(|error| Failure::io("the thread store-reclaim", &error))
}

/// Makes glibc return the top of each thread's heap, which `malloc_trim` leaves alone. By default, each keeps up to twice the largest
/// block that was ever freed, and any amount below a small free block. Settings in the environment have priority.
#[cfg(target_env = "gnu")]
pub(super) fn limit_spare_heap() {
    let is_tuned = std::env::var("GLIBC_TUNABLES").is_ok_and(|tunables| tunables.contains("glibc.malloc."))
        || ["MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"]
            .iter()
            .any(|name| std::env::var_os(name).is_some());
    if !is_tuned {
        for (option, value) in
            [(libc::M_MXFAST, 0), (libc::M_TRIM_THRESHOLD, 1 << 20), (libc::M_MMAP_THRESHOLD, 4 << 20)]
        {
            // SAFETY: it takes only integers, and rejects those that it does not know (mallopt(3)).
            unsafe { libc::mallopt(option, value) };
        }
    }
}

/// By itself, glibc returns only the top of each thread's heap, so a node would keep the peaks of all its loads and moves.
fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: any thread may call it at any time (malloc_trim(3)).
    unsafe {
        libc::malloc_trim(0);
    }
}

/// What the log and the snapshot files need to stay writable, if they are on the store's file system.
fn shared_bytes(config: &NodeConfig) -> u64 {
    let Some(drive) = config.drives.iter().find(|drive| drive.has_store) else { return 0 };
    let core = &config.engine.core;
    let for_snapshots = core.snapshots.files.space_reserve_bytes.min(core.wal.budget_bytes);
    let for_snapshots = if drive.has_snapshots { for_snapshots } else { 0 };
    (config.log_budget_on(drive).min(LOG_BYTES_MAX) + for_snapshots).min(drive.total_bytes / SHARED_DIVISOR)
}

/// The free and the total bytes of a directory's file system.
fn space(dir: &Path) -> Option<(u64, u64)> {
    let space = rustix::fs::statvfs(dir).ok()?;
    Some((space.f_bavail.saturating_mul(space.f_frsize), space.f_blocks.saturating_mul(space.f_frsize)))
}

/// Forbids new huge pages if memory is scarce. A store's many threads leave some 150 MiB of them empty, which the page cache then lacks.
pub(crate) fn limit_huge_pages(available_bytes: Option<u64>) {
    const SCARCE_BYTES_MAX: u64 = 2 << 30;
    if available_bytes.is_some_and(|bytes| bytes <= SCARCE_BYTES_MAX) {
        let [yes, none]: [libc::c_ulong; 2] = [1, 0];
        // SAFETY: the request takes only integers. A kernel without it returns an error, and has no huge pages either.
        unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, yes, none, none, none) };
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn node_with_little_memory_takes_no_huge_pages() {
        super::limit_huge_pages(Some(768 << 20));
        assert!(!std::fs::read_to_string("/proc/self/status").unwrap().contains("THP_enabled:\t1"));
    }
}
