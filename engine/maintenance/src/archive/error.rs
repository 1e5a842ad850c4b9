//! What can go wrong with a backup directory.

use std::io;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;

/// An operation on a backup directory failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The file system refused an operation.
    #[error("cannot {doing} {}: {error}", path.display())]
    Io {
        /// The operation.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// Another process is using the directory.
    #[error("{} is in use by {by}; try again when that has ended", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// What the other process may be doing.
        by: &'static str,
    },
    /// The directory has no complete backup.
    #[error("{} has no complete backup; check the path, or repeat the backup if it was interrupted", dir.display())]
    Empty {
        /// The directory.
        dir: PathBuf,
    },
    /// No backup has this number.
    #[error("{} has no backup {number}; list its backups and choose one of them", dir.display())]
    NoSuchBackup {
        /// The directory.
        dir: PathBuf,
        /// The number that was asked for.
        number: u64,
    },
    /// The directory has backups of several clusters, and none was chosen.
    #[error("{} has backups of several clusters, or of one that was created again; list them and choose one by its number", dir.display())]
    SeveralClusters {
        /// The directory.
        dir: PathBuf,
    },
    /// None was chosen, and the newest may not be the one that is wanted.
    #[error("backup {number} is the newest in {}, but {why}; list the backups and choose one by its number", dir.display())]
    NewestIsDoubtful {
        /// The directory.
        dir: PathBuf,
        /// Its number.
        number: u64,
        /// The doubt.
        why: &'static str,
    },
    /// A file is missing, damaged or of a later version.
    #[error("{}: {flaw}", path.display())]
    BadFile {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        flaw: Flaw,
    },
    /// The pieces of a group do not form one history.
    #[error("the data of group {group} cannot be stored: {what}")]
    BadPieces {
        /// The group.
        group: GroupId,
        /// What is wrong with them.
        what: &'static str,
    },
}

impl ArchiveError {
    /// Whether the disk or the quota is full.
    pub fn is_out_of_space(&self) -> bool {
        let is_full = |kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        matches!(self, ArchiveError::Io { error, .. } if is_full(error.kind()))
    }
}

/// What is wrong with a file of a backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Flaw {
    /// It does not exist.
    #[error("the file is missing")]
    Missing,
    /// It cannot be read.
    #[error("the file cannot be read: {}", io::Error::from_raw_os_error(*errno))]
    Unreadable {
        /// The system's error number.
        errno: i32,
    },
    /// It has the wrong length.
    #[error("the file has {found} bytes instead of {expected}")]
    Length {
        /// The length in the manifest.
        expected: u64,
        /// The length of the file.
        found: u64,
    },
    /// Its bytes have changed.
    #[error("the file has the checksum {found:08x} instead of {expected:08x}")]
    Checksum {
        /// The checksum that was recorded.
        expected: u32,
        /// The checksum of the bytes.
        found: u32,
    },
    /// A later build wrote it.
    #[error("the file has format version {found}; use a later build")]
    Version {
        /// Its version.
        found: u32,
    },
    /// It does not follow the format.
    #[error("the file is malformed: {what}")]
    Malformed {
        /// The first violation.
        what: String,
    },
}

impl Flaw {
    pub(super) fn malformed(what: impl ToString) -> Flaw {
        Flaw::Malformed { what: what.to_string() }
    }

    pub(super) fn at(self, path: &Path) -> ArchiveError {
        ArchiveError::BadFile { path: path.to_owned(), flaw: self }
    }
}

impl From<io::Error> for Flaw {
    fn from(error: io::Error) -> Flaw {
        match error.kind() {
            io::ErrorKind::NotFound => Flaw::Missing,
            io::ErrorKind::UnexpectedEof => Flaw::malformed("it ends too early"),
            _ => Flaw::Unreadable { errno: error.raw_os_error().unwrap_or(libc::EIO) },
        }
    }
}

/// Adds the operation and the path to an error of the file system.
pub(super) fn failed<'p>(doing: &'static str, path: &'p Path) -> impl FnOnce(io::Error) -> ArchiveError + 'p {
    move |error| ArchiveError::Io { doing, path: path.to_owned(), error }
}
