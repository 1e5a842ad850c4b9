//! Chooses between memory and disk, and looks after the space of a store on disk.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use logdrive_store::KvStore;
use logdrive_tools::disk_space;
use logdrive_tools::redis::StoreMachine;

use crate::config::{Bytes, NodeConfig, StoreEngine};
use crate::failure::{Exit, Failure};

/// The default reserve is a fraction of the file system, with a cap.
const RESERVE_PART: u64 = 10;
const RESERVE_BYTES_MAX: u64 = 2 << 30;

const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);

/// Refuses settings that cannot work with this directory or memory limit.
pub(super) fn check(config: &NodeConfig) -> Result<(), Failure> {
    let (options, limit) = (&config.store.options, config.resources.memory_bytes_max);
    match config.store.engine {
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

/// The machine of a node on disk, or `None` for one in memory.
pub(super) fn machine(config: &NodeConfig) -> Result<Option<StoreMachine>, Failure> {
    if config.store.engine == StoreEngine::Memory {
        return Ok(None);
    }
    let store = Arc::new(KvStore::new(config.store.options.clone()));
    let (dir, reserve) = (config.store.options.dir.clone(), config.store.reserve_bytes);
    repeat("store-space", MEASURE_INTERVAL, Arc::downgrade(&store), move |_| {
        watch_reserve(&dir, reserve);
        true
    })?;
    let dir = config.store.options.dir.clone();
    repeat("store-reclaim", RECLAIM_INTERVAL, Arc::downgrade(&store), move |store| {
        let outcome = store.reclaim(space(&dir).map_or(0, |(free, _)| free));
        outcome.inspect_err(|error| tracing::error!("no longer reclaiming space: {error}")).is_ok()
    })?;
    Ok(Some(StoreMachine::new(store)))
}

/// Runs `step` on a thread of its own until it returns false or the store is dropped.
fn repeat(
    name: &str,
    interval: Duration,
    store: Weak<KvStore>,
    step: impl Fn(&KvStore) -> bool + Send + 'static,
) -> Result<(), Failure> {
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        while store.upgrade().is_some_and(|store| step(&store)) {
            std::thread::sleep(interval);
        }
    });
    thread.map(drop).map_err(|error| Failure::io(format!("the thread {name}"), &error))
}

/// All replicas hold the same data, so their disks would fill up together. Refusing writes early keeps them able to read and delete.
fn watch_reserve(dir: &Path, reserve: Option<u64>) {
    let Some((free, total)) = space(dir) else { return };
    let reserve = reserve.unwrap_or((total / RESERVE_PART).min(RESERVE_BYTES_MAX));
    match (free < reserve, disk_space::set_low(free < reserve)) {
        (true, true) => tracing::warn!(
            "{} has less than `store.reserve_bytes` ({}) free; refusing writes that add data",
            dir.display(),
            Bytes(reserve)
        ),
        (false, true) => tracing::info!("{} has free space again", dir.display()),
        (_, false) => {}
    }
}

/// The free space above the reserve.
pub(super) fn room(dir: &Path, reserve: Option<u64>) -> u64 {
    space(dir).map_or(u64::MAX, |(free, total)| {
        free.saturating_sub(reserve.unwrap_or((total / RESERVE_PART).min(RESERVE_BYTES_MAX)))
    })
}

/// The free and the total bytes of a directory's file system.
fn space(dir: &Path) -> Option<(u64, u64)> {
    let space = rustix::fs::statvfs(dir).ok()?;
    Some((space.f_bavail.saturating_mul(space.f_frsize), space.f_blocks.saturating_mul(space.f_frsize)))
}
