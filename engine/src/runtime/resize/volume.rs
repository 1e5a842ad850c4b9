//! All that a change of cores or drives does to the file system, so that a test can cut the power between any two steps.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;
use logdrive_wal::{Disk, DiskBackend, DurableWrites, RingDisk, RingOptions};

use crate::runtime::base::cores_error::CoresError;
use crate::runtime::base::drives::{Site, open_file_in};
use crate::runtime::base::last_boot::{LastBoot, owns};
use crate::snapshot::deal::{DealError, Verified, deal_out};

/// The directories within a data directory. A change is durable only after [`Volume::sync`] of the directory that lists it.
pub(super) trait Volume {
    type Disk: Disk;

    fn open(&self, dir: &Path) -> Result<Self::Disk, CoresError>;
    /// The names in a directory.
    fn list(&self, dir: &Path) -> Result<Vec<String>, CoresError>;
    fn site(&self, path: &Path) -> Site;
    /// The free and the total bytes of a directory's file system.
    fn space(&self, dir: &Path) -> Result<(u64, u64), CoresError>;
    /// A number that it has never returned before.
    fn token(&self) -> u64;
    /// Creates a symbolic link at `path`.
    fn link(&self, target: &Path, path: &Path) -> Result<(), CoresError>;
    fn read_link(&self, path: &Path) -> Option<PathBuf>;
    /// Notes in the node's new directory on a drive that it belongs to the data directory `dir`.
    fn claim(&self, dir: &Path, home: &Path) -> Result<(), CoresError>;
    /// See [`owns`].
    fn owns(&self, dir: &Path, home: &Path) -> bool;
    /// The size of all that is in a directory. Fails if a copy could not stand in for it.
    fn movable_bytes(&self, dir: &Path) -> Result<u64, CoresError>;
    /// Durably copies all that is in a directory into an empty one.
    fn copy(&self, from: &Path, to: &Path) -> Result<(), CoresError>;
    fn create(&self, dir: &Path) -> Result<(), CoresError>;
    /// Removes a directory with all that is in it, piece by piece. Of a link, it removes only that.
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

fn not_dealt(error: DealError) -> CoresError {
    match error {
        DealError::Damaged(path) => CoresError::Damaged { path },
        DealError::Io(path, error) => CoresError::Io { path, error },
    }
}

/// The names in a directory that are the node's.
fn contents(dir: &Path) -> Result<impl Iterator<Item = String>, CoresError> {
    Ok(FileSystem.list(dir)?.into_iter().filter(|name| name != "lost+found"))
}

fn bytes_below(dir: &Path) -> Result<u64, CoresError> {
    let device = dir.metadata().map_err(failed(dir))?.dev();
    let bytes = |path: PathBuf| match path.symlink_metadata().map_err(failed(&path))? {
        found if found.is_file() => Ok(found.len()),
        found if found.is_dir() && found.dev() == device => bytes_below(&path),
        _ => Err(CoresError::Elsewhere { path }),
    };
    contents(dir)?.map(|name| bytes(dir.join(name))).sum()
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

    fn site(&self, path: &Path) -> Site {
        Site::of(path)
    }

    fn space(&self, dir: &Path) -> Result<(u64, u64), CoresError> {
        let space = rustix::fs::statvfs(dir).map_err(io::Error::from).map_err(failed(dir))?;
        Ok((space.f_bavail.saturating_mul(space.f_frsize), space.f_blocks.saturating_mul(space.f_frsize)))
    }

    fn token(&self) -> u64 {
        RandomState::new().hash_one(0)
    }

    fn link(&self, target: &Path, path: &Path) -> Result<(), CoresError> {
        std::os::unix::fs::symlink(target, path).map_err(failed(path))
    }

    fn read_link(&self, path: &Path) -> Option<PathBuf> {
        path.read_link().ok()
    }

    fn claim(&self, dir: &Path, home: &Path) -> Result<(), CoresError> {
        LastBoot::new(dir, home, LastBoot::read(dir).map_or(0, |last| last.boot))
            .write(home)
            .map_err(failed(home))
    }

    fn owns(&self, dir: &Path, home: &Path) -> bool {
        owns(dir, home)
    }

    fn movable_bytes(&self, dir: &Path) -> Result<u64, CoresError> {
        // Writes to a file that is open would miss its copy.
        match open_file_in(dir) {
            Some(path) => Err(CoresError::Open { path }),
            None => bytes_below(dir),
        }
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<(), CoresError> {
        for name in contents(from)? {
            let (from, to) = (from.join(&name), to.join(&name));
            if from.is_dir() {
                self.create(&to).and_then(|()| self.copy(&from, &to))?;
            } else {
                std::fs::copy(&from, &to).map_err(failed(&from))?;
                self.sync(&to)?;
            }
        }
        self.sync(to)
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
