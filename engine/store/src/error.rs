//! Failures of the store.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

/// A failure of the store.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The store's files could not be opened, read or written.
    #[error("cannot {doing} the store in {}: {}", dir.display(), explain(cause))]
    Access {
        /// The operation.
        doing: &'static str,
        /// The store's directory.
        dir: PathBuf,
        /// The error of the file system or of fjall.
        cause: Arc<dyn Error + Send + Sync>,
    },
    /// The store is in a format that this build does not know.
    #[error("the store in {} has format {found}, but this build reads format {known}; run the build that wrote it", dir.display())]
    Format {
        /// The store's directory.
        dir: PathBuf,
        /// The store's version, or 0 if it has none.
        found: u8,
        /// This build's version.
        known: u8,
    },
}

fn explain(cause: &Arc<dyn Error + Send + Sync>) -> String {
    const REPAIR: &str = "check the disk and its free space, then restart the node";
    match cause.downcast_ref() {
        Some(fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error))) => {
            format!("{error}; {REPAIR}")
        }
        Some(fjall::Error::Poisoned) => format!("an earlier write failed; {REPAIR}"),
        Some(fjall::Error::Locked) => "another process is using it".to_owned(),
        _ => format!("it is damaged ({cause}); replace this node"),
    }
}
