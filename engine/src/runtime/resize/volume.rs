//! All that a change of cores does to the file system, so that a test can cut the power between any two steps.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;
use logdrive_wal::{Disk, DiskBackend, DurableWrites, RingDisk, RingOptions};

use crate::runtime::base::cores_error::CoresError;
use crate::snapshot::deal::{DealError, Verified, deal_out};

/// The directories within a data directory. A change is durable only after [`Volume::sync`] of the directory that lists it.
pub(super) trait Volume {
    type Disk: Disk;

    fn open(&self, dir: &Path) -> Result<Self::Disk, CoresError>;
    /// The names in a directory.
    fn list(&self, dir: &Path) -> Result<Vec<String>, CoresError>;
    /// Fails unless `dir` can be replaced by a sibling.
    fn check_replaceable(&self, dir: &Path) -> Result<(), CoresError>;
    fn create(&self, dir: &Path) -> Result<(), CoresError>;
    /// Removes a directory with all that is in it, piece by piece.
    fn remove(&self, dir: &Path) -> Result<(), CoresError>;
    fn rename(&self, from: &Path, to: &Path) -> Result<(), CoresError>;
    fn sync(&self, dir: &Path) -> Result<(), CoresError>;
    /// See [`Verified::all_in`].
    fn snapshots(&self, dir: &Path) -> Result<Vec<Verified>, CoresError>;
    /// See [`deal_out`].
    fn deal_out(&self, files: &[Verified], home: &dyn Fn(GroupId) -> PathBuf) -> Result<(), CoresError>;
}

/// The real one.
pub(super) struct FileSystem;

fn failed(path: &Path) -> impl FnOnce(io::Error) -> CoresError {
    move |error| CoresError::Io { path: path.to_owned(), error }
}

pub(super) fn not_dealt(error: DealError) -> CoresError {
    match error {
        DealError::Damaged(path) => CoresError::Damaged { path },
        DealError::Io(path, error) => CoresError::Io { path, error },
    }
}

impl Volume for FileSystem {
    type Disk = RingDisk;

    fn open(&self, dir: &Path) -> Result<RingDisk, CoresError> {
        // A log that is missing must not pass for an empty one.
        dir.metadata().map_err(failed(dir))?;
        // Threads work wherever the node does, and need no locked memory.
        let options =
            RingOptions { buffers: 0, durable_writes: DurableWrites::Dsync, ..RingOptions::default() };
        RingDisk::open_with(dir, options, DiskBackend::Threads).map_err(CoresError::Disk)
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, CoresError> {
        let name =
            |entry: io::Result<std::fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        std::fs::read_dir(dir).and_then(|entries| entries.map(name).collect()).map_err(failed(dir))
    }

    fn check_replaceable(&self, dir: &Path) -> Result<(), CoresError> {
        let parent = dir.with_file_name(".");
        let own = dir.symlink_metadata().map_err(failed(dir))?;
        match own.is_dir() && own.dev() == parent.metadata().map_err(failed(&parent))?.dev() {
            true => Ok(()),
            false => Err(CoresError::Elsewhere { path: dir.to_owned() }),
        }
    }

    fn create(&self, dir: &Path) -> Result<(), CoresError> {
        std::fs::create_dir(dir).map_err(failed(dir))
    }

    fn remove(&self, dir: &Path) -> Result<(), CoresError> {
        std::fs::remove_dir_all(dir).map_err(failed(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), CoresError> {
        std::fs::rename(from, to).map_err(failed(from))
    }

    fn sync(&self, dir: &Path) -> Result<(), CoresError> {
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed(dir))
    }

    fn snapshots(&self, dir: &Path) -> Result<Vec<Verified>, CoresError> {
        Verified::all_in(dir).map_err(not_dealt)
    }

    fn deal_out(&self, files: &[Verified], home: &dyn Fn(GroupId) -> PathBuf) -> Result<(), CoresError> {
        deal_out(files, home).map_err(not_dealt)
    }
}
