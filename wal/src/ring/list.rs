//! Listing a directory.

use std::io;
use std::path::Path;

use super::lock::LOCK_FILE;
use crate::disk::{DiskError, Done};

/// The answer to [`Op::List`](crate::Op::List).
pub(crate) fn list(root: &Path) -> Result<Done, DiskError> {
    let fail = |error: io::Error| DiskError {
        op: "list",
        name: ".".to_owned(),
        offset: None,
        errno: error.raw_os_error().unwrap_or(libc::EIO),
    };
    let mut names = Vec::new();
    for entry in std::fs::read_dir(root).map_err(fail)? {
        let entry = entry.map_err(fail)?;
        let metadata = entry.metadata().map_err(fail)?;
        if let (true, Ok(name)) = (metadata.is_file(), entry.file_name().into_string()) {
            names.push((name, metadata.len()));
        }
    }
    names.retain(|(name, _)| name != LOCK_FILE);
    names.sort();
    Ok(Done::Listed(names))
}
