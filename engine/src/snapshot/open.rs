//! Scans the directory when the store opens.

use std::collections::BTreeMap;

use logdrive_wal::{Buffer, Completion, Disk, DiskError, Done, FileId, Op, OpenMode, Token};

use super::error::{Damage, DamageKind, ReadFailure, SnapshotOpenError};
use super::format::{HEADER_BYTES, SnapshotHeader};
use super::names::{FileKey, is_partial, is_temporary};
use super::types::Opened;

/// How many headers are read concurrently.
const AT_ONCE: usize = 64;

/// The complete files, the partly received files, and a report.
type Scanned = (BTreeMap<FileKey, StoredFile>, BTreeMap<FileKey, PartialFile>, Opened);

/// Removes temporary files and reads the other files' headers. Keeps at most `partials_max` partly received
/// files.
pub(super) fn scan<D: Disk>(disk: &mut D, partials_max: u32) -> Result<Scanned, SnapshotOpenError> {
    let root = disk.root();
    let fail = |source| SnapshotOpenError::Disk { root: root.clone(), source };
    let mut opened = Opened::default();
    let listed = run(disk, vec![Op::List]).pop().map(|completion| completion.result);
    let names = match listed {
        Some(Ok(Done::Listed(names))) => names,
        Some(Err(error)) => return Err(fail(error)),
        other => unreachable!("unexpected result of a directory listing: {other:?}"),
    };
    let (mut keys, mut part_keys) = (Vec::new(), Vec::new());
    for (name, bytes) in names {
        if is_temporary(&name) {
            opened.half_written.push(name);
        } else if is_partial(&name) {
            match FileKey::parse_partial(&name).filter(|_| part_keys.len() < partials_max as usize) {
                Some(key) => part_keys.push((key, bytes)),
                None => opened.half_written.push(name),
            }
        } else if let Some(key) = FileKey::parse(&name) {
            keys.push((key, bytes));
        }
    }
    let mut partials = BTreeMap::new();
    let mut parts = BTreeMap::new();
    read_headers(disk, &part_keys, FileKey::partial, &mut parts);
    for (key, StoredFile { bytes, header, .. }) in parts {
        match header {
            Ok(header) => {
                opened.half_received.push(key.partial());
                partials.insert(key, PartialFile { bytes, header });
            }
            Err(_) => opened.half_written.push(key.partial()),
        }
    }
    let removals = opened.half_written.iter().map(|name| Op::Unlink { name: name.clone() }).collect();
    for completion in run(disk, removals) {
        let is_gone = |error: &DiskError| error.errno == libc::ENOENT;
        completion.result.map(drop).or_else(|e| if is_gone(&e) { Ok(()) } else { Err(fail(e)) })?;
    }
    // If the writer was killed, the listed names may not be durable yet. Sync before relying on them.
    for completion in run(disk, vec![Op::SyncDir]) {
        completion.result.map_err(fail)?;
    }
    let mut files = BTreeMap::new();
    for some in keys.chunks(AT_ONCE) {
        read_headers(disk, some, FileKey::name, &mut files);
    }
    for entry in files.values() {
        match &entry.header {
            Ok(_) => opened.snapshots += 1,
            Err(failure) => opened.damaged.push(failure.clone()),
        }
    }
    Ok((files, partials, opened))
}

fn read_headers<D: Disk>(
    disk: &mut D,
    keys: &[(FileKey, u64)],
    name_of: fn(FileKey) -> String,
    files: &mut BTreeMap<FileKey, StoredFile>,
) {
    let opens = keys.iter().map(|(key, _)| Op::Open { name: name_of(*key), mode: OpenMode::ReadOnly });
    let mut open: Vec<(FileKey, u64, FileId)> = Vec::new();
    for (completion, (key, bytes)) in run(disk, opens.collect()).into_iter().zip(keys) {
        match completion.result {
            Ok(Done::Opened { file, .. }) => open.push((*key, *bytes, file)),
            // It was being removed when the process was killed.
            Err(error) if error.errno == libc::ENOENT => {}
            Err(error) => {
                let header = Err(ReadFailure::Disk(error));
                files.insert(*key, StoredFile { bytes: *bytes, header, awaits_accept: false });
            }
            Ok(other) => unreachable!("unexpected result of an open: {other:?}"),
        }
    }
    let reads = open.iter().map(|(_, _, file)| {
        let buffer = disk.buffer(HEADER_BYTES);
        Op::Read { file: *file, offset: 0, buffer, len: HEADER_BYTES as u32 }
    });
    let reads = reads.collect();
    for (completion, (key, bytes, _)) in run(disk, reads).into_iter().zip(&open) {
        let header = header_of((*key, name_of(*key)), *bytes, &completion.result, completion.buffer.as_ref());
        files.insert(*key, StoredFile { bytes: *bytes, header, awaits_accept: false });
        completion.buffer.into_iter().for_each(|buffer| disk.recycle(buffer));
    }
    // A failed close only leaks a descriptor.
    run(disk, open.iter().map(|(_, _, file)| Op::Close { file: *file }).collect());
}

/// Decodes a header and checks it against the file's name and length.
fn header_of(
    (key, name): (FileKey, String),
    bytes: u64,
    result: &Result<Done, DiskError>,
    buffer: Option<&Buffer>,
) -> Result<SnapshotHeader, ReadFailure> {
    let (len, buffer) = match (result, buffer) {
        (Ok(Done::Transferred(len)), Some(buffer)) => (*len as usize, buffer),
        (Err(error), _) => return Err(ReadFailure::Disk(error.clone())),
        other => unreachable!("unexpected result of a read: {other:?}"),
    };
    let checked = SnapshotHeader::decode(&buffer.as_slice()[..len]).and_then(|header| {
        let expected = header.file_bytes();
        if header.key() != key {
            return Err(DamageKind::Name);
        }
        // A partly received file may be shorter.
        if expected != bytes && !(is_partial(&name) && bytes < expected) {
            return Err(DamageKind::Length { expected, found: bytes });
        }
        Ok(header)
    });
    checked.map_err(|kind| ReadFailure::Damaged(Damage { file: name, offset: 0, kind }))
}

/// Runs the operations and returns their completions in the same order.
fn run<D: Disk>(disk: &mut D, ops: Vec<Op>) -> Vec<Completion> {
    let count = ops.len();
    for (number, op) in ops.into_iter().enumerate() {
        disk.submit(Token(number as u64), op);
    }
    let mut ended = Vec::new();
    while ended.len() < count {
        let before = ended.len();
        disk.wait(&mut ended);
        assert!(ended.len() > before, "a disk answers every operation: {} of {count}", ended.len());
    }
    ended.sort_by_key(|completion| completion.token);
    ended
}

/// A complete file.
pub(super) struct StoredFile {
    pub(super) bytes: u64,
    /// Its header, or why it is not used.
    pub(super) header: Result<SnapshotHeader, ReadFailure>,
    /// Received but not accepted yet. It may still be removed, so it does not supersede older files.
    pub(super) awaits_accept: bool,
}

/// A file that an earlier process was receiving.
pub(super) struct PartialFile {
    pub(super) bytes: u64,
    pub(super) header: SnapshotHeader,
}
