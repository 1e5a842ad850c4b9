//! Reads the small files that hold keys, certificates and passwords.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

pub const PASSWORD_HELP: &str = "a password file must contain the password on a single line, in UTF-8";

const FILE_BYTES_MAX: u64 = 4 << 20;
const PASSWORD_BYTES_MAX: usize = 1_024;

pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

/// Reads a password: one line, without its line ending or a byte-order mark.
pub fn read_password(path: &Path) -> io::Result<String> {
    let bytes = read(path)?;
    let text = str::from_utf8(&bytes).map_err(|_| io::Error::other("not UTF-8 text"))?;
    let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains(['\n', '\0']) {
        return Err(io::Error::other(format!("expected one line of 1 to {PASSWORD_BYTES_MAX} bytes")));
    }
    Ok(password.to_owned())
}
