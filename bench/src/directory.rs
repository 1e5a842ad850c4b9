//! Where a benchmark keeps its data.
//!
//! A directory named by the user is kept at the end, and is emptied first only if a marker file shows that a benchmark created
//! it. The default is a temporary directory on a real disk, which is removed on exit, Ctrl-C or panic. If the process is
//! killed, the next benchmark removes it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};
use rustix::fs::{FlockOperation, flock};

use crate::{environment, terminal};

/// Marks a directory that benchmarks may empty. It is locked while the directory is in use.
const MARKER: &str = ".logdrive-bench";
/// A temporary directory's name begins with this prefix and the process id.
const TEMPORARY_PREFIX: &str = "logdrive-bench.tmp.";
/// File systems create this in their root, so a directory that has nothing else counts as empty.
const NOT_COUNTED: &str = "lost+found";
/// Nodes that are still running may create files during the removal.
const REMOVE_TRIES: u32 = 100;

/// This process's temporary directories, for cleanup after a signal or panic.
static TEMPORARY: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A directory for a benchmark's data; removed when dropped if it is temporary.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    temporary: bool,
    _marker: File,
}

impl DataDir {
    /// The directory the user named, or a temporary one.
    pub(crate) fn prepare(given: Option<&Path>) -> Result<DataDir> {
        match given {
            Some(path) => DataDir::keep(path).and_then(|directory| directory.clear().map(|()| directory)),
            None => DataDir::temporary(&temporary_parents()),
        }
    }

    /// A temporary directory inside `parent`.
    pub(crate) fn within(parent: &Path) -> Result<DataDir> {
        let parent = parent.canonicalize().with_context(|| format!("cannot use {}", parent.display()))?;
        DataDir::temporary(&[parent])
    }

    /// One of several temporary directories, on any kind of file system.
    pub(crate) fn additional(parent: &Path) -> Result<DataDir> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        remove_left_behind(parent);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("{TEMPORARY_PREFIX}{}.{number}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        DataDir::adopt(path)
    }

    /// Makes a new directory temporary.
    fn adopt(path: PathBuf) -> Result<DataDir> {
        lock_temporary().push(path.clone());
        let marker = mark(&path)?;
        Ok(DataDir { path, temporary: true, _marker: marker })
    }

    /// Locks a directory, and leaves it what an earlier benchmark has put there.
    pub(crate) fn keep(path: &Path) -> Result<DataDir> {
        fs::create_dir_all(path)
            .with_context(|| format!("cannot create the directory {}", path.display()))?;
        let path = path
            .canonicalize()
            .with_context(|| format!("cannot resolve the directory {}", path.display()))?;
        let names = list(&path)?;
        let ours = names.iter().any(|n| n == MARKER);
        if !ours && names.iter().any(|n| n != NOT_COUNTED) {
            bail!(
                "{} is not empty and was not created by a benchmark (it has no {MARKER} file): name an \
                 empty or new directory with --dir",
                path.display()
            );
        }
        let marker = mark(&path)?;
        Ok(DataDir { path, temporary: false, _marker: marker })
    }

    /// Removes the data of earlier runs.
    pub(crate) fn clear(&self) -> Result<()> {
        let names = list(&self.path)?;
        names
            .iter()
            .filter(|n| *n != MARKER && *n != NOT_COUNTED)
            .try_for_each(|name| remove(&self.path.join(name)))
    }

    fn temporary(parents: &[PathBuf]) -> Result<DataDir> {
        let mut reasons = Vec::new();
        for parent in parents {
            match environment::is_memory(parent) {
                Ok(false) => {}
                Ok(true) => {
                    reasons.push(format!("{} is on an in-memory file system", parent.display()));
                    continue;
                }
                Err(error) => {
                    reasons.push(format!("{}: {error}", parent.display()));
                    continue;
                }
            }
            remove_left_behind(parent);
            let path = parent.join(format!("{TEMPORARY_PREFIX}{}", std::process::id()));
            match fs::create_dir(&path) {
                Ok(()) => return DataDir::adopt(path),
                Err(error) => reasons.push(format!("{}: {error}", parent.display())),
            }
        }
        bail!(
            "cannot create a temporary directory on a real disk ({}): name one with --dir, or for --hosts with --hosts-dir",
            reasons.join("; ")
        )
    }

    /// Creates a directory inside this one, unless it exists.
    pub(crate) fn subdirectory(&self, name: &str) -> Result<PathBuf> {
        let path = self.path.join(name);
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.temporary {
            remove_in_use(&self.path);
            lock_temporary().retain(|path| *path != self.path);
        }
    }
}

/// Removes this process's temporary directories. Every exit path calls this.
pub(crate) fn remove_temporary() {
    let paths = std::mem::take(&mut *lock_temporary());
    paths.iter().for_each(|path| remove_in_use(path));
}

fn remove_in_use(path: &Path) {
    for _ in 0..REMOVE_TRIES {
        match fs::remove_dir_all(path) {
            Ok(()) => return,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(_) => std::thread::yield_now(),
        }
    }
    terminal::note(&format!(
        "could not remove the temporary directory {}: remove it by hand",
        path.display()
    ));
}

fn lock_temporary() -> std::sync::MutexGuard<'static, Vec<PathBuf>> {
    // A panic cannot leave the path half updated, so ignore poisoning.
    TEMPORARY.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// In order of preference: the Cargo target directory that holds this binary, the current directory, `/var/tmp`.
fn temporary_parents() -> Vec<PathBuf> {
    let mut parents = Vec::new();
    if let Ok(binary) = std::env::current_exe() {
        parents.extend(binary.ancestors().find(|p| p.join("CACHEDIR.TAG").is_file()).map(Path::to_owned));
    }
    parents.extend(std::env::current_dir());
    parents.push(PathBuf::from("/var/tmp"));
    parents
}

fn list(path: &Path) -> Result<Vec<std::ffi::OsString>> {
    let context = || format!("cannot list the directory {}", path.display());
    let mut names = Vec::new();
    for entry in fs::read_dir(path).with_context(context)? {
        names.push(entry.with_context(context)?.file_name());
    }
    Ok(names)
}

/// Creates and locks the marker, then writes its text.
fn mark(directory: &Path) -> Result<File> {
    let path = directory.join(MARKER);
    let mut marker = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .with_context(|| format!("cannot create {}", path.display()))?;
    if flock(&marker, FlockOperation::NonBlockingLockExclusive).is_err() {
        bail!("another benchmark is using {}: wait for it, or name another directory", directory.display());
    }
    writeln!(marker, "logdrive-bench data. The next benchmark that uses this directory will empty it.")
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(marker)
}

fn remove(path: &Path) -> Result<()> {
    let is_directory = fs::symlink_metadata(path).is_ok_and(|m| m.is_dir());
    let result = if is_directory { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    result.with_context(|| format!("cannot remove {}", path.display()))
}

/// Removes the temporary directories of killed benchmarks, recognised by their unlocked markers.
fn remove_left_behind(parent: &Path) {
    for name in list(parent).unwrap_or_default() {
        if !name.to_string_lossy().starts_with(TEMPORARY_PREFIX) {
            continue;
        }
        let path = parent.join(&name);
        let Ok(marker) = File::open(path.join(MARKER)) else { continue };
        // An empty marker belongs to a benchmark that is about to lock it.
        let was_locked = marker.metadata().is_ok_and(|marker| marker.len() > 0);
        if was_locked
            && flock(&marker, FlockOperation::NonBlockingLockExclusive).is_ok()
            && remove(&path).is_ok()
        {
            terminal::note(&format!(
                "removed {}, left behind by a benchmark that was killed",
                path.display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_directory_is_used_and_not_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("new/deep");
        let directory = DataDir::prepare(Some(&path)).unwrap();
        assert!(!directory.temporary);
        drop(directory);
        assert!(path.join(MARKER).is_file());
    }

    #[test]
    fn own_directory_is_emptied() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let directory = DataDir::prepare(Some(&path)).unwrap();
        fs::create_dir(path.join("node-1")).unwrap();
        fs::write(path.join("node-1/log"), "old").unwrap();
        fs::write(path.join("file"), "old").unwrap();
        drop(directory);
        let again = DataDir::prepare(Some(&path)).unwrap();
        let names = list(again.path()).unwrap();
        assert_eq!(names, [MARKER]);
    }

    #[test]
    fn a_foreign_directory_is_refused_and_untouched() {
        let parent = tempfile::tempdir().unwrap();
        fs::write(parent.path().join("thesis.txt"), "years of work").unwrap();
        let error = DataDir::prepare(Some(parent.path())).unwrap_err().to_string();
        assert!(error.contains("not empty") && error.contains("--dir"), "{error}");
        assert_eq!(fs::read_to_string(parent.path().join("thesis.txt")).unwrap(), "years of work");
        assert!(!parent.path().join(MARKER).exists());
    }

    #[test]
    fn cleanup_removes_symlink_without_following_it() {
        let parent = tempfile::tempdir().unwrap();
        let outside = parent.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "").unwrap();
        let path = parent.path().join("data");
        drop(DataDir::prepare(Some(&path)).unwrap());
        std::os::unix::fs::symlink(&outside, path.join("link")).unwrap();
        let _again = DataDir::prepare(Some(&path)).unwrap();
        assert!(!path.join("link").exists());
        assert!(outside.join("kept").is_file());
    }

    #[test]
    fn two_benchmarks_do_not_share_a_directory() {
        let parent = tempfile::tempdir().unwrap();
        let _first = DataDir::prepare(Some(parent.path())).unwrap();
        fs::write(parent.path().join("log"), "live").unwrap();
        let error = DataDir::prepare(Some(parent.path())).unwrap_err().to_string();
        assert!(error.contains("another benchmark"), "{error}");
        assert!(parent.path().join("log").exists());
    }

    #[test]
    fn a_file_in_place_of_a_directory_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("file");
        fs::write(&path, "").unwrap();
        assert!(DataDir::prepare(Some(&path)).is_err());
    }

    #[test]
    fn temporary_directories_are_removed_including_stale_ones() {
        // Use the target directory, because /tmp may be a tmpfs.
        let binary = std::env::current_exe().unwrap();
        let parent = tempfile::tempdir_in(binary.parent().unwrap()).unwrap();
        let left = parent.path().join(format!("{TEMPORARY_PREFIX}1"));
        fs::create_dir(&left).unwrap();
        drop(mark(&left).unwrap());
        fs::write(left.join("log"), "").unwrap();
        let foreign = parent.path().join(format!("{TEMPORARY_PREFIX}2"));
        fs::create_dir(&foreign).unwrap();
        let starting = parent.path().join(format!("{TEMPORARY_PREFIX}0"));
        fs::create_dir(&starting).unwrap();
        fs::write(starting.join(MARKER), "").unwrap();

        let memory = PathBuf::from("/dev/shm");
        let directory = DataDir::temporary(&[memory, parent.path().to_owned()]).unwrap();
        let path = directory.path().to_owned();
        assert!(directory.temporary);
        assert!(path.starts_with(parent.path()));
        assert!(!left.exists());
        assert!(starting.exists(), "its owner has not locked the marker yet");
        assert!(foreign.exists(), "a directory without a marker is not ours");
        fs::write(path.join("log"), "").unwrap();
        drop(directory);
        assert!(!path.exists());
    }

    #[test]
    fn additional_directories_share_a_drive_and_are_cleaned_up() {
        let drive = tempfile::tempdir().unwrap();
        let left = drive.path().join(format!("{TEMPORARY_PREFIX}0.0"));
        fs::create_dir(&left).unwrap();
        fs::write(left.join(MARKER), "unlocked").unwrap();
        let [first, second] = [(); 2].map(|()| DataDir::additional(drive.path()).unwrap());
        drop(second);
        assert_eq!(list(drive.path()).unwrap(), [first.path.file_name().unwrap()]);
        assert!(lock_temporary().contains(&first.path));
    }

    #[test]
    fn missing_real_disk_gives_clear_error() {
        let error = DataDir::temporary(&[PathBuf::from("/nowhere")]).unwrap_err().to_string();
        assert!(error.contains("/nowhere") && error.contains("--dir"), "{error}");
    }
}
