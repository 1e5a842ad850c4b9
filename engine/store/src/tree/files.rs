//! Reading fjall's metadata without changing it, and with the checks that fjall leaves out.
//!
//! Every error names its file. Damage has the kind [`ErrorKind::InvalidData`].

use std::ffi::{c_int, c_uint};
use std::fmt::Display;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_128;

/// The keyspace with fjall's settings, which never changes, and the one with the rows.
pub(super) const SETTINGS: &str = "keyspaces/0";
pub(super) const ROWS: &str = "keyspaces/1";
pub(super) const LOCK: &str = "lock";
/// A file has this name until it is whole.
pub(super) const TEMPORARY: &str = ".tmp";

const TABLE_VERSION: u8 = 3;
const TRAILER_BYTES: usize = 38;
/// A table of contents has about ten short entries.
const CONTENTS_BYTES_MAX: u64 = 4096;

/// Where a section begins, according to a file's table of contents.
pub(super) fn section_start(mut contents: &[u8], name: &[u8]) -> io::Result<u64> {
    let reader = &mut contents;
    let _magic_and_count = take::<8>(reader)?;
    loop {
        let (start, _len) = (u64::from_le_bytes(take(reader)?), take::<8>(reader)?);
        let name_len = usize::from(u16::from_le_bytes(take(reader)?));
        if reader.split_off(..name_len) == Some(name) {
            return Ok(start);
        }
    }
}

/// The table of contents, if it matches its checksum. `tail` is the file from `offset` on.
pub(super) fn contents(tail: &[u8], offset: u64) -> Option<&[u8]> {
    let (rest, trailer) = tail.split_last_chunk::<TRAILER_BYTES>()?;
    let start = u64::from_le_bytes(*trailer[22..].first_chunk()?).checked_sub(offset)?;
    rest.get(start as usize..).filter(|contents| xxh3_128(contents).to_le_bytes() == trailer[6..22])
}

/// fjall allocates by a count in the footer before it compares the checksum, so a flipped bit there would abort the process.
pub(super) fn check_footer(path: &Path) -> lsm_tree::Result<()> {
    read_contents(&File::open(path)?).map(drop)
}

/// Checks the two fields of a table that no read uses and no block's checksum covers. Damage there still shows a bad disk.
pub(super) fn check_unused_fields(path: &Path) -> lsm_tree::Result<()> {
    let (file, mut version, mut len) = (File::open(path)?, [0], [0; 8]);
    let contents = read_contents(&file)?;
    file.read_exact_at(&mut version, section_start(&contents, b"table_version")?)?;
    file.read_exact_at(&mut len, file.metadata()?.len().saturating_sub(8))?;
    let is_intact = version == [TABLE_VERSION] && u64::from_le_bytes(len) == contents.len() as u64;
    is_intact.then_some(()).ok_or(lsm_tree::Error::InvalidTrailer)
}

fn read_contents(file: &File) -> lsm_tree::Result<Vec<u8>> {
    let len = file.metadata()?.len();
    let offset = len.saturating_sub(CONTENTS_BYTES_MAX);
    let mut tail = vec![0; (len - offset) as usize];
    file.read_exact_at(&mut tail, offset)?;
    contents(&tail, offset).map(Vec::from).ok_or(lsm_tree::Error::InvalidTrailer)
}

pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(path).map_err(at(path))
}

/// Replaces a file of the database in `dir`, atomically and durably. Calls must not overlap.
pub(super) fn put(dir: &Path, path: &Path, mut content: impl Read) -> io::Result<()> {
    let temporary = dir.join(TEMPORARY);
    let mut write = || {
        let mut file = File::create(&temporary)?;
        io::copy(&mut content, &mut file)?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)?;
        sync_parent(path)
    };
    write().map_err(at(path)).inspect_err(|_| drop(std::fs::remove_file(&temporary)))
}

/// Has the kernel begin to write the whole pieces of a file. This is only a hint: the writer's own sync still reports any error.
pub(super) fn begin_writeback(path: &Path, piece_bytes: u64) {
    const SYNC_FILE_RANGE_WRITE: c_uint = 2;
    // SAFETY: this is the signature in sync_file_range(2), and the call touches no memory of the process.
    unsafe extern "C" {
        safe fn sync_file_range(file: BorrowedFd<'_>, offset: i64, len: i64, flags: c_uint) -> c_int;
    }
    if let Ok(file) = File::open(path)
        && let Ok(len @ 1..) = file.metadata().map(|it| it.len() / piece_bytes * piece_bytes)
    {
        sync_file_range(file.as_fd(), 0, len as i64, SYNC_FILE_RANGE_WRITE);
    }
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Whether `path` still leads to an open file.
pub(super) fn is_at(file: &File, path: &Path) -> bool {
    let identity = |file: Metadata| (file.dev(), file.ino());
    file.metadata().is_ok_and(|open| path.metadata().is_ok_and(|named| identity(open) == identity(named)))
}

pub(super) fn take<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

pub(super) fn damaged(path: &Path, how: impl Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{} {how}", path.display()))
}

/// Adds the path to an error.
pub(super) fn at<E: Into<lsm_tree::Error>>(path: &Path) -> impl Fn(E) -> io::Error {
    move |error| match error.into() {
        lsm_tree::Error::Io(error) if error.kind() == ErrorKind::NotFound => damaged(path, "is missing"),
        lsm_tree::Error::Io(error) => {
            let kind = match Errno::from_io_error(&error) {
                Some(Errno::MFILE | Errno::NFILE) => ErrorKind::OutOfMemory,
                Some(_) => error.kind(),
                None => ErrorKind::InvalidData,
            };
            io::Error::new(kind, format!("{}: {error}", path.display()))
        }
        error => damaged(path, format!("fails a check: {error:?}")),
    }
}

/// Whether an error from [`at`] says only that the process is short of memory or descriptors.
pub(super) fn is_transient(error: &io::Error) -> bool {
    error.kind() == ErrorKind::OutOfMemory
}
