//! The directories of the groups' stores.
//!
//! ```text
//! groups/ID/    a group's store
//! scratch/N/    a checkpoint, a store that is being loaded, or one that is being deleted
//! ```
//!
//! A store enters and leaves `groups` by a rename, so a crash never leaves a part of one there.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use logdrive_shard::GroupId;

use crate::{DiskFault, DiskResult};

pub(super) struct Directories {
    root: PathBuf,
    /// Open from the first use on, because `syncfs` reports only the errors since then.
    opened: OnceLock<File>,
    opening: Mutex<()>,
    scratch_count: AtomicU64,
    /// Set after each write, and cleared before each sync.
    is_dirty: AtomicBool,
    /// Held during a sync. A failure is final, because the kernel may have dropped the pages.
    sync_failure: Mutex<Option<String>>,
}

/// A directory in `scratch`, which is deleted on drop unless it was moved.
pub(super) struct Scratch(PathBuf);

impl Directories {
    pub(super) fn new(root: PathBuf) -> Directories {
        Directories {
            root,
            opened: OnceLock::new(),
            opening: Mutex::new(()),
            scratch_count: AtomicU64::new(0),
            is_dirty: AtomicBool::new(true),
            sync_failure: Mutex::new(None),
        }
    }

    /// Refuses a root that has lost its content. One that is gone altogether was moved away, to have the node refilled.
    pub(super) fn verify(&self, has_run: bool) -> DiskResult<()> {
        let groups = self.root.join("groups");
        if has_run && self.root.symlink_metadata().is_ok() && !fs::exists(&groups).map_err(at(&groups))? {
            let remedy = "mount its drive, or create that directory to have the node's peers refill it";
            return Err(format!("{} is missing; {remedy}", groups.display()).into());
        }
        Ok(())
    }

    pub(super) fn of(&self, group: GroupId) -> PathBuf {
        self.root.join(format!("groups/{}", group.0))
    }

    pub(super) fn has(&self, group: GroupId) -> io::Result<bool> {
        let dir = self.of(group);
        fs::exists(&dir).map_err(at(&dir))
    }

    pub(super) fn list(&self) -> io::Result<Vec<GroupId>> {
        self.prepare()?;
        let dir = self.root.join("groups");
        let entries: Vec<_> = fs::read_dir(&dir).and_then(Iterator::collect).map_err(at(&dir))?;
        Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(GroupId).collect())
    }

    /// The directory of a group, which is created if it is missing.
    pub(super) fn ensure(&self, group: GroupId) -> io::Result<PathBuf> {
        self.prepare()?;
        let dir = self.of(group);
        fs::create_dir_all(&dir).map_err(at(&dir))?;
        Ok(dir)
    }

    pub(super) fn scratch(&self) -> io::Result<Scratch> {
        let scratch = self.scratch_name()?;
        fs::create_dir(&scratch.0).map_err(at(&scratch.0))?;
        Ok(scratch)
    }

    pub(super) fn remove(&self, group: GroupId) -> io::Result<()> {
        let Some(_old) = self.move_out(group)? else { return Ok(()) };
        // The rename must be durable before the first file goes.
        let dir = self.root.join("groups");
        File::open(&dir).and_then(|dir| dir.sync_all()).map_err(at(&dir))
    }

    /// Makes a closed store durable, and puts it in the place of the group's empty one. A crash in between leaves the group without one.
    pub(super) fn replace(&self, group: GroupId, store: Scratch) -> DiskResult<()> {
        self.mark_dirty();
        self.sync()?;
        let _old = self.move_out(group)?;
        fs::rename(&store.0, self.of(group)).map_err(at(&store.0))?;
        self.mark_dirty();
        Ok(())
    }

    pub(super) fn mark_dirty(&self) {
        self.is_dirty.store(true, Ordering::SeqCst);
    }

    pub(super) fn sync(&self) -> DiskResult<()> {
        let root = self.prepare()?;
        let mut failure = lock(&self.sync_failure);
        if failure.is_none() && self.is_dirty.swap(false, Ordering::SeqCst) {
            let describe =
                |error| format!("syncing {} failed: {error}; restart this node", self.root.display());
            *failure = rustix::fs::syncfs(root).err().map(describe);
        }
        failure.clone().map_or(Ok(()), |why| Err(DiskFault::WriteFailed.because(why)))
    }

    fn move_out(&self, group: GroupId) -> io::Result<Option<Scratch>> {
        if !self.has(group)? {
            return Ok(None);
        }
        let (dir, scratch) = (self.of(group), self.scratch_name()?);
        fs::rename(&dir, &scratch.0).map_err(at(&dir))?;
        self.mark_dirty();
        Ok(Some(scratch))
    }

    fn scratch_name(&self) -> io::Result<Scratch> {
        self.prepare()?;
        let number = self.scratch_count.fetch_add(1, Ordering::Relaxed);
        Ok(Scratch(self.root.join(format!("scratch/{number}"))))
    }

    /// Creates the layout and empties `scratch`, at the first use. Before that, another process may still own the directory.
    fn prepare(&self) -> io::Result<&File> {
        let _opening = lock(&self.opening);
        if let Some(root) = self.opened.get() {
            return Ok(root);
        }
        let scratch = self.root.join("scratch");
        remove_if_present(&scratch).map_err(at(&scratch))?;
        for dir in [self.root.join("groups"), scratch] {
            fs::create_dir_all(&dir).map_err(at(&dir))?;
        }
        let root = File::open(&self.root).map_err(at(&self.root))?;
        Ok(self.opened.get_or_init(|| root))
    }
}

impl Scratch {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Leaves the deletion to the caller.
    pub(super) fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.0)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if !self.0.as_os_str().is_empty()
            && let Err(error) = remove_if_present(&self.0)
        {
            tracing::warn!(dir = %self.0.display(), %error, "cannot delete a directory; will retry at the next start");
        }
    }
}

/// A panic in a store leaves nothing here half changed.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn remove_if_present(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Adds the path to an error. The kind stays, so that the engine recognises a full disk.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
