//! The paths and locks of a backup directory.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::error::{ArchiveError, failed};

/// The suffix of a file that is still being written.
pub(super) const TEMPORARY: &str = ".tmp";

pub(super) fn manifest_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(manifest_name(number))
}

fn manifest_name(number: u64) -> String {
    format!("backup-{number:06}.manifest")
}

/// The numbers of the manifests, ascending.
pub(super) fn manifest_numbers(dir: &Path) -> Result<Vec<u64>, ArchiveError> {
    let parse = |name: &String| {
        let number: u32 = name.strip_prefix("backup-")?.strip_suffix(".manifest")?.parse().ok()?;
        Some(u64::from(number)).filter(|number| manifest_name(*number) == *name)
    };
    let mut numbers: Vec<u64> = names_in(dir)?.iter().filter_map(parse).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// The folder with the data files of one cluster.
pub(super) fn series_path(dir: &Path, cluster: u64, series: u64) -> PathBuf {
    dir.join(series_name(cluster, series))
}

fn series_name(cluster: u64, series: u64) -> String {
    format!("cluster-{cluster}-{series:x}")
}

/// The cluster and the series of each folder.
pub(super) fn all_series(dir: &Path) -> Result<Vec<(u64, u64)>, ArchiveError> {
    let parse = |name: &String| {
        let (cluster, series) = name.strip_prefix("cluster-")?.split_once('-')?;
        let (cluster, series) = (cluster.parse().ok()?, u64::from_str_radix(series, 16).ok()?);
        (series_name(cluster, series) == *name).then_some((cluster, series))
    };
    Ok(names_in(dir)?.iter().filter_map(parse).collect())
}

/// The empty file that ties a node's data directory to a series.
pub(super) fn witness_name(incarnation: u64) -> String {
    format!("{incarnation:x}.node")
}

/// The empty file that ties a node's process to a series.
pub(super) fn run_name(run: u64) -> String {
    format!("{run:x}.run")
}

/// The names in a directory, sorted.
pub(super) fn names_in(dir: &Path) -> Result<Vec<String>, ArchiveError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed("list", dir))? {
        names.extend(entry.map_err(failed("list", dir))?.file_name().into_string());
    }
    names.sort_unstable();
    Ok(names)
}

/// Makes a file's contents, or a directory's names, durable.
pub(super) fn sync(path: &Path) -> Result<(), ArchiveError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(failed("sync", path))
}

pub(super) fn remove(path: &Path) -> Result<(), ArchiveError> {
    std::fs::remove_file(path).map_err(failed("remove", path))
}

/// A lock on the directory, held until it is dropped or the process ends.
pub(super) struct Lock {
    files: Vec<File>,
}

impl Lock {
    /// Keeps other backups and pruning out.
    pub(super) fn for_writing(dir: &Path) -> Result<Lock, ArchiveError> {
        Ok(Lock { files: vec![exclusive(dir, "write.lock", "a backup or a prune")?] })
    }

    /// Keeps everything else out.
    pub(super) fn for_pruning(dir: &Path) -> Result<Lock, ArchiveError> {
        let mut lock = Lock::for_writing(dir)?;
        lock.files.push(exclusive(dir, "read.lock", "a restore or a verification")?);
        Ok(lock)
    }

    /// Keeps pruning out. It writes nothing, so the directory may be read-only.
    pub(super) fn for_reading(dir: &Path) -> Result<Lock, ArchiveError> {
        let path = dir.join("read.lock");
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Lock { files: Vec::new() }),
            opened => opened.map_err(failed("open", &path))?,
        };
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Err(Errno::WOULDBLOCK) => Err(ArchiveError::Locked { dir: dir.to_owned(), by: "a prune" }),
            // Without locks nothing can prune here either.
            _ => Ok(Lock { files: vec![file] }),
        }
    }
}

impl Drop for Lock {
    /// Closing is not enough: a child that another thread is starting shares the files until its `exec`.
    fn drop(&mut self) {
        self.files.iter().for_each(|file| _ = flock(file, FlockOperation::Unlock));
    }
}

/// Opens a file, and creates it empty if it is missing.
pub(super) fn touch(path: &Path) -> Result<File, ArchiveError> {
    OpenOptions::new().append(true).create(true).open(path).map_err(failed("create", path))
}

fn exclusive(dir: &Path, name: &str, by: &'static str) -> Result<File, ArchiveError> {
    let path = dir.join(name);
    let file = touch(&path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(Errno::WOULDBLOCK) => Err(ArchiveError::Locked { dir: dir.to_owned(), by }),
        Err(errno) => Err(failed("lock", &path)(errno.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_ends_although_a_child_process_shares_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let lock = Lock::for_writing(dir.path()).unwrap();
        let _shared = lock.files[0].try_clone().unwrap();
        assert!(matches!(Lock::for_pruning(dir.path()), Err(ArchiveError::Locked { .. })));
        drop(lock);
        assert!(Lock::for_pruning(dir.path()).is_ok());
    }
}
