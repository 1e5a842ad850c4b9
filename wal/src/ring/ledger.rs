//! The files that a disk's directory should have, for another thread to check.
//!
//! Writes to a file that was deleted or replaced still succeed, so the disk's owner would never know.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::lock::LOCK_FILE;
use crate::buffer::{ALIGNMENT, Buffer};
use crate::disk::FileId;
use crate::format::unfinished_name;

/// What has happened to a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// Its path leads nowhere.
    #[error("deleted or moved")]
    Gone,
    /// Its path leads to another one.
    #[error("replaced or unmounted")]
    Replaced,
    /// It is shorter than it was.
    #[error("cut short")]
    Truncated,
}

/// Every file that a disk has opened and not removed. It outlives the disk, and then keeps open what the disk had open.
#[derive(Debug)]
pub struct Ledger {
    root: PathBuf,
    directory: Arc<File>,
    /// Where the directory is, if `root` is a link.
    target: PathBuf,
    /// Device and inode of the directories above those two.
    parents: [Option<(u64, u64)>; 2],
    /// Never held during a system call.
    files: Mutex<Files>,
}

#[derive(Debug, Default)]
struct Files {
    by_name: BTreeMap<String, Expected>,
    open: BTreeMap<FileId, (String, Arc<File>)>,
    serial: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Expected {
    /// Tells apart files that had the same name.
    serial: u64,
    bytes_min: u64,
    /// Device and inode, while it is open. A copy of a closed file is as good as the original.
    inode: Option<(u64, u64)>,
    is_moving: bool,
}

impl Ledger {
    /// The directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The first name after `name`; the very first after an empty one.
    pub fn after(&self, name: &str) -> Option<String> {
        let files = self.files();
        let mut later = files.by_name.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        later.next().map(|(name, _)| name.clone())
    }

    /// Checks that the directory's path still leads to it. Blocks.
    pub fn check_directory(&self) -> Option<Loss> {
        compare(&self.root, Some(inode(&self.directory.metadata().ok()?)), 0)
    }

    /// Checks one file. Blocks.
    pub fn check(&self, name: &str) -> Option<Loss> {
        let expected = || self.files().by_name.get(name).copied().filter(|file| !file.is_moving);
        let before = expected()?;
        // The disk may have renamed or removed it meanwhile.
        compare(&self.root.join(name), before.inode, before.bytes_min).filter(|_| expected() == Some(before))
    }

    /// Stops expecting a file.
    pub fn forget(&self, name: &str) {
        self.files().by_name.remove(name);
    }

    /// Lets the disk continue in a new directory at the same path, if its own was deleted. One that was only moved or unmounted still
    /// has the data, and is left alone. Returns whether the path now leads to the disk's directory.
    pub fn renew_directory(&self) -> io::Result<bool> {
        // Link counts of deleted directories differ between file systems.
        let path = fs::read_link(format!("/proc/self/fd/{}", self.directory.as_raw_fd()))?;
        // In another parent, the path belongs to somebody else's data.
        if [parent_of(&self.root), parent_of(&self.target)] == self.parents
            && self.check_directory().is_some()
            && path.to_string_lossy().ends_with(" (deleted)")
        {
            if !self.root.is_dir() {
                fs::create_dir(&self.target)?;
            }
            // Without it, the directory would look like a drive that is not mounted.
            File::options().append(true).create(true).open(self.root.join(LOCK_FILE))?;
            File::open(self.root.join(".."))?.sync_all()?;
            let new = File::open(&self.root)?;
            // SAFETY: both descriptors are open and owned here. The second keeps its number, and is never closed in between.
            if unsafe { libc::dup3(new.as_raw_fd(), self.directory.as_raw_fd(), libc::O_CLOEXEC) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(self.check_directory().is_none())
    }

    /// Durably writes the open files of a log again that have lost their names. The log must have stopped. Returns whether all are
    /// whole afterwards.
    pub fn put_back(&self) -> io::Result<bool> {
        if !self.renew_directory()? {
            return Ok(false);
        }
        let open: Vec<_> = self.files().open.values().cloned().collect();
        let mut is_whole = true;
        for (name, file) in open {
            match self.check(&name) {
                Some(Loss::Gone | Loss::Replaced) => self.copy(&file, &name)?,
                Some(Loss::Truncated) => is_whole = false,
                None => {}
            }
        }
        self.directory.sync_all().map(|()| is_whole)
    }

    fn copy(&self, from: &File, name: &str) -> io::Result<()> {
        // If this is interrupted, the log removes the file when it opens.
        let temporary = self.root.join(unfinished_name(u64::from(u32::MAX)));
        let to = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        let (mut buffer, mut offset) = (Buffer::heap(256 * ALIGNMENT), 0);
        while let count @ 1.. = from.read_at(buffer.as_mut_slice(), offset)? {
            to.write_all_at(&buffer.as_slice()[..count], offset)?;
            offset += count as u64;
        }
        to.sync_all()?;
        fs::rename(temporary, self.root.join(name))
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The disk's side.
impl Ledger {
    pub(super) fn new(root: &Path, directory: Arc<File>) -> io::Result<Ledger> {
        let root = std::path::absolute(root)?;
        let target = root.canonicalize()?;
        let parents = [parent_of(&root), parent_of(&target)];
        Ok(Ledger { root, target, parents, directory, files: Mutex::default() })
    }

    pub(super) fn on_opened(&self, id: FileId, name: &str, file: &Arc<File>, found: &Metadata) {
        let mut files = self.files();
        files.serial += 1;
        let bytes_min = files.by_name.get(name).map_or(found.len(), |known| known.bytes_min);
        let expected =
            Expected { serial: files.serial, bytes_min, inode: Some(inode(found)), is_moving: false };
        files.by_name.insert(name.to_owned(), expected);
        files.open.insert(id, (name.to_owned(), file.clone()));
    }

    /// The file has at least this many bytes.
    pub(super) fn on_synced(&self, id: FileId, bytes: u64) {
        let Files { by_name, open, .. } = &mut *self.files();
        if let Some(file) = open.get(&id).and_then(|(name, _)| by_name.get_mut(name)) {
            file.bytes_min = file.bytes_min.max(bytes);
        }
    }

    pub(super) fn on_closing(&self, id: FileId) {
        let Files { by_name, open, .. } = &mut *self.files();
        if let Some(file) = open.remove(&id).and_then(|(name, _)| by_name.get_mut(&name)) {
            file.inode = None;
        }
    }

    pub(super) fn on_renaming(&self, from: &str, to: &str) {
        self.forget(to);
        if let Some(file) = self.files().by_name.get_mut(from) {
            file.is_moving = true;
        }
    }

    /// After a failure, `to` is the old name.
    pub(super) fn on_renamed(&self, from: &str, to: &str) {
        let Files { by_name, open, serial } = &mut *self.files();
        *serial += 1;
        if let Some(file) = by_name.remove(from) {
            by_name.insert(to.to_owned(), Expected { serial: *serial, is_moving: false, ..file });
        }
        open.values_mut().filter(|(name, _)| name == from).for_each(|(name, _)| to.clone_into(name));
    }
}

fn inode(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

fn parent_of(path: &Path) -> Option<(u64, u64)> {
    path.parent()?.metadata().ok().as_ref().map(inode)
}

fn compare(path: &Path, expected: Option<(u64, u64)>, bytes_min: u64) -> Option<Loss> {
    match fs::metadata(path) {
        Ok(found) if expected.is_some_and(|expected| expected != inode(&found)) => Some(Loss::Replaced),
        Ok(found) => (found.len() < bytes_min).then_some(Loss::Truncated),
        // Other errors prove nothing, and those of a failing disk reach its writes too.
        Err(error) => {
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory).then_some(Loss::Gone)
        }
    }
}
