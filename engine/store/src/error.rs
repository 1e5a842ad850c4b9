//! Failures of the store.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use logdrive::api::DiskFault;
use rustix::io::Errno;

use crate::options::{KEY_VALUE_FORMAT, ORDERED_FORMAT};

/// A failure of the store. Its [source](Error::source) is the [`DiskFault`] that it amounts to, if any.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StoreError {
    /// The store's files could not be opened, read or written.
    Access {
        /// The operation.
        doing: &'static str,
        /// The store's directory.
        dir: PathBuf,
        /// The error of the file system or of fjall.
        cause: Arc<dyn Error + Send + Sync>,
    },
    /// The store is in a format that this build does not know.
    Format {
        /// The store's directory.
        dir: PathBuf,
        /// The store's version, or 0 if it has none.
        found: u8,
        /// This build's version.
        known: u8,
    },
}

/// The operation whose I/O errors count as damage.
pub(crate) const READ: &str = "read";
pub(crate) const OPEN: &str = "open";

/// Why there is no database to open, and none is created.
#[derive(Debug)]
pub(crate) enum Absent {
    /// This link leads nowhere.
    Target(PathBuf),
    Database(PathBuf),
}

impl Error for Absent {}

impl fmt::Display for Absent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Absent::Target(link) => write!(
                f,
                "the target of the link {} is missing; mount its drive, or remove the link",
                link.display()
            ),
            Absent::Database(dir) => write!(
                f,
                "{0} is missing; mount its drive or put it back. If it is lost and its groups are healthy on other nodes, create the \
                 directory {0}.new, and they will refill it",
                dir.display()
            ),
        }
    }
}

pub(crate) fn failed<E: Into<fjall::Error>>(doing: &'static str, dir: &Path) -> impl FnOnce(E) -> StoreError {
    move |cause| StoreError::Access { doing, dir: dir.to_owned(), cause: Arc::new(cause.into()) }
}

impl StoreError {
    pub(crate) fn fault(&self) -> Option<&'static DiskFault> {
        let StoreError::Access { doing, cause, .. } = self else { return None };
        let Some(error) = io_error(cause) else {
            return match cause.downcast_ref() {
                Some(fjall::Error::Poisoned) => Some(&DiskFault::WriteFailed),
                Some(fjall::Error::Locked) => None,
                _ => Some(&DiskFault::Damaged),
            };
        };
        match (error.kind(), Errno::from_io_error(error)) {
            (io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded, _) => Some(&DiskFault::Full),
            (io::ErrorKind::InvalidData, _) if *doing == OPEN => Some(&DiskFault::Damaged),
            _ if *doing != READ => Some(&DiskFault::WriteFailed),
            (_, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)) => None,
            _ => Some(&DiskFault::Damaged),
        }
    }

    pub(crate) fn is_damage(&self) -> bool {
        self.fault() == Some(&DiskFault::Damaged)
    }
}

impl Error for StoreError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.fault().map(|fault| fault as _)
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StoreError::Access { doing, dir, cause } => {
                write!(f, "cannot {doing} the store in {}: {}", dir.display(), explain(doing, cause))
            }
            StoreError::Format { dir, found: KEY_VALUE_FORMAT, known: ORDERED_FORMAT } => write!(
                f,
                "the store in {} holds the keys of a Redis node, not ordered rows; give this program a directory of its own",
                dir.display()
            ),
            StoreError::Format { dir, found: ORDERED_FORMAT, known: KEY_VALUE_FORMAT } => write!(
                f,
                "the store in {} holds ordered rows, not the keys of a Redis node; run the program that wrote it",
                dir.display()
            ),
            StoreError::Format { dir, found, known } => write!(
                f,
                "the store in {} has format {found}, but this build reads format {known}; run the build that wrote it",
                dir.display()
            ),
        }
    }
}

fn io_error(cause: &Arc<dyn Error + Send + Sync>) -> Option<&io::Error> {
    match cause.downcast_ref()? {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => Some(error),
        _ => None,
    }
}

fn explain(doing: &str, cause: &Arc<dyn Error + Send + Sync>) -> String {
    const REPAIR: &str = "check the disk and its free space";
    const REFILL: &str =
        "if its groups are healthy on other nodes, move the store away, and they will refill it";
    match (io_error(cause), cause.downcast_ref()) {
        _ if cause.is::<Absent>() => cause.to_string(),
        (Some(error), _) if error.kind() == io::ErrorKind::InvalidData => match doing {
            OPEN => format!("it is damaged: {error}. Put the right files back or, {REFILL}"),
            _ => error.to_string(),
        },
        (Some(error), _) => format!("{error}; {REPAIR}"),
        (_, Some(fjall::Error::Poisoned)) => format!("an earlier write failed; {REPAIR}"),
        (_, Some(fjall::Error::Locked)) => "another process is using it".to_owned(),
        _ if doing == OPEN => format!("it is damaged ({cause}); {REFILL}"),
        _ => format!("it is damaged ({cause})"),
    }
}
