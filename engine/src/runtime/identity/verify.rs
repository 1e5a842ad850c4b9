//! Everything that a start checks in the data directory before it changes a byte.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive_wal::RingOptions;
use logdrive_wal::offline::{check_extent, in_use};

use crate::core::{DiskStore, Disks, OpenError};
use crate::node::{CoreFiles, Inventory, NodeDirectory, Start};
use crate::runtime::base::dirs::{STORE, current_path, dirs_of_core};
use crate::runtime::base::drives::{Wanted, drive_of};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;

/// The pause between two looks at a log's lock.
const LOCK_POLL: Duration = Duration::from_millis(50);

const LOG_MISSING: &str = "this log is missing. If it is on a drive of its own, mount that. Otherwise put back the files as the \
    node left them, or replace the node";
const SNAPSHOTS_MISSING: &str = "this core's snapshots are missing. If they are on a drive of their own, mount that. If they are \
    lost, create an empty file named `refill` there, and the other members send the data";

/// Who checks.
#[derive(Clone, Copy)]
pub(crate) enum Checker<'a> {
    /// A start, which has locked the directory.
    Start { from_copies: Option<&'a str>, store: Option<&'a DiskStore> },
    /// Another program. It skips the store, and logs that are in use.
    Bystander,
}

/// Refuses a directory that does not fit `start`, or that has lost something which a running node could not tell. Blocks.
pub(crate) fn verify(
    settings: &NodeSettings,
    wanted: &Wanted,
    start: &Start<'_>,
    checker: Checker<'_>,
) -> Result<(), StartError> {
    let dir = &settings.dir;
    NodeDirectory::rehearse(dir, start)?;
    let (from_copies, store, lock_wait_ms) = match checker {
        Checker::Start { from_copies, store } => (from_copies, store, RingOptions::default().lock_wait_ms),
        Checker::Bystander => (None, None, 0),
    };
    let inventory = Inventory::read(dir, from_copies)?;
    super::drives::verify(settings, wanted, &inventory)?;
    let Inventory { cores, has_logs, has_store, .. } = inventory;
    let count = cores.len() as u16;
    let current = |name: &Path| {
        let path = current_path(dir, count, name);
        wanted.new_target(dir, &path).unwrap_or(path)
    };
    std::thread::scope(|scope| {
        let spawn = |(core, files): (u16, CoreFiles)| {
            let names = dirs_of_core(Path::new(""), core);
            let dirs = Disks { log: current(&names.log), snapshots: current(&names.snapshots) };
            let check = move || verify_core(core, dirs, files, Duration::from_millis(lock_wait_ms.into()));
            std::thread::Builder::new()
                .spawn_scoped(scope, check)
                .map_err(|error| StartError::Executor { core, error })
        };
        let threads: Vec<_> = (0..).zip(cores).filter(|_| has_logs).map(spawn).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    // What is left of a store that has moved is about to be removed. Its copy is checked when it opens.
    let store = store.filter(|_| current(Path::new(STORE)) == dir.join(STORE));
    store
        .map_or(Ok(()), |store| store.verify(has_store && !is_new(&dir.join(STORE))))
        .map_err(|why| StartError::Log { core: 0, dir: dir.to_owned(), error: OpenError::Store { why } })
}

fn verify_core(
    core: u16,
    dirs: Disks<PathBuf>,
    files: CoreFiles,
    lock_wait: Duration,
) -> Result<(), StartError> {
    let Disks { log, snapshots } = dirs;
    refuse_empty(&log, LOG_MISSING)?;
    // Without the directory, each group finds out from its log whether it lacks a snapshot.
    if snapshots.symlink_metadata().is_ok()
        && !is_new(&snapshots)
        && (files.has_snapshots || !snapshots.is_dir())
    {
        refuse_empty(&snapshots, SNAPSHOTS_MISSING)?;
    }
    // A killed process holds the lock until the kernel has finished its operations.
    for _ in (0..lock_wait.as_millis() / LOCK_POLL.as_millis()).take_while(|_| in_use(&log)) {
        std::thread::sleep(LOCK_POLL);
    }
    if lock_wait.is_zero() && in_use(&log) {
        return Ok(());
    }
    if is_on_drive(&log) && in_use(&log) {
        let why =
            "another process uses this log, perhaps through a copy of the data directory: stop it first";
        return Err(StartError::Directory {
            dir: log,
            error: io::Error::new(io::ErrorKind::ResourceBusy, why),
        });
    }
    check_extent(&log, files.log).map(drop).map_err(|error| StartError::Log {
        core,
        dir: log,
        error: error.into(),
    })
}

/// `part` is a link or its new target.
fn is_on_drive(part: &Path) -> bool {
    drive_of(part.read_link().as_deref().unwrap_or(part)).is_some()
}

/// Whether a move has made a part in place of a lost one. Its link leads somewhere, so its drive is mounted.
fn is_new(part: &Path) -> bool {
    is_on_drive(part) && part.read_dir().is_ok_and(|mut entries| entries.next().is_none())
}

/// A directory that was ever used has at least its lock file.
fn refuse_empty(dir: &Path, advice: &'static str) -> Result<(), StartError> {
    let has_files =
        dir.read_dir().map(|entries| entries.flatten().any(|entry| entry.file_name() != "lost+found"));
    let error = match has_files {
        Ok(true) => return Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => error,
        _ => io::Error::new(io::ErrorKind::NotFound, advice),
    };
    Err(StartError::Directory { dir: dir.to_owned(), error })
}
