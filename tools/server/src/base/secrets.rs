//! Reads and writes the small files that hold keys, certificates and passwords.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use logdrive_net::secrets;
pub use logdrive_net::secrets::read;

use crate::base::failure::{Exit, Failure};

pub const PRIVATE: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

/// Reads a password: one line, without its line ending or a byte-order mark.
pub fn read_password(path: &Path) -> Result<String, Failure> {
    secrets::read_password(path).map_err(|error| refused(path, error, secrets::PASSWORD_HELP))
}

/// Replaces a file atomically and durably. A new file gets `mode`; an existing one keeps its owner and mode.
pub fn write(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let replace = || {
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        let old = path.metadata().ok();
        if let Some(old) = &old {
            // The node must still be able to read a file that root has changed. Other users cannot give files away.
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()));
        }
        file.as_file().set_permissions(old.map_or(Permissions::from_mode(mode), |old| old.permissions()))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(|error| Failure::io(path.display(), &error))
}

/// Keeps other commands from changing the files beside `path` until the result is dropped.
pub fn lock_directory_of(path: &Path) -> Result<File, Failure> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let locked = File::open(directory).and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| Failure::io(directory.display(), &error))
}

/// The failure for a user-supplied file that cannot be used.
pub fn refused(path: &Path, reason: impl std::fmt::Display, help: &str) -> Failure {
    Failure::with_help(Exit::Refused, format!("{}: {reason}", path.display()), help)
}
