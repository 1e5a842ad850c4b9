//! Scans the directory when the store opens.

use std::collections::BTreeMap;

use logdrive_wal::{Completion, Disk, DiskError, Done, ErasedDisk, FileId, Op, OpenMode, Token};

use super::bundle_format::{INDEX_BYTES, Index, Member, second_index_at};
use super::bundles::{Bundles, Place};
use super::error::{Damage, DamageKind, ReadFailure, SnapshotOpenError};
use super::format::{HEADER_BYTES, SnapshotHeader};
use super::names::{FileKey, bundle_name, is_partial, is_temporary, parse_bundle};
use super::types::Opened;

/// How many headers are read concurrently.
const AT_ONCE: usize = 64;

/// The snapshots, the partly received files, the bundles, the evidence, and a report.
type Scanned = (BTreeMap<FileKey, StoredFile>, BTreeMap<FileKey, PartialFile>, Bundles, Vec<FileKey>, Opened);

/// Removes temporary files and reads the other files' headers. Keeps at most `partials_max` partly received
/// files.
pub(super) fn scan(disk: &mut ErasedDisk, partials_max: u32) -> Result<Scanned, SnapshotOpenError> {
    let root = disk.root();
    let fail = |source| SnapshotOpenError::Disk { root: root.clone(), source };
    let mut opened = Opened::default();
    let listed = run(disk, vec![Op::List]).pop().map(|completion| completion.result);
    let names = match listed {
        Some(Ok(Done::Listed(names))) => names,
        Some(Err(error)) => return Err(fail(error)),
        other => unreachable!("unexpected result of a directory listing: {other:?}"),
    };
    let (mut keys, mut part_keys, mut numbers) = (Vec::new(), Vec::new(), Vec::new());
    let evidence = names.iter().filter_map(|(name, _)| FileKey::parse_evidence(name)).collect();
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
        } else if let Some(bundle) = parse_bundle(&name) {
            numbers.push(bundle);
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
    let mut bundles = Bundles::default();
    for bundle in numbers {
        bundles.last = bundle;
        opened.damaged.extend(open_bundle(disk, bundle, &mut files, &mut bundles).err());
    }
    for entry in files.values() {
        match &entry.header {
            Ok(_) => opened.snapshots += 1,
            Err(failure) => opened.damaged.push(failure.clone()),
        }
    }
    // A lack of descriptors or memory says nothing about a file.
    for failure in &opened.damaged {
        if let ReadFailure::Disk(error) = failure
            && error.is_postponed()
        {
            return Err(fail(error.clone()));
        }
    }
    Ok((files, partials, bundles, evidence, opened))
}

fn read_headers(
    disk: &mut ErasedDisk,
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
                files.insert(*key, StoredFile::new(*bytes, header));
            }
            Ok(other) => unreachable!("unexpected result of an open: {other:?}"),
        }
    }
    let reads = open.iter().map(|(_, _, file)| read_block(disk, *file, 0)).collect();
    for (completion, (key, bytes, _)) in run(disk, reads).into_iter().zip(&open) {
        let header = header_of((*key, name_of(*key)), (0, *bytes), &completion);
        files.insert(*key, StoredFile::new(*bytes, header));
        completion.buffer.into_iter().for_each(|buffer| disk.recycle(buffer));
    }
    // A failed close only leaks a descriptor.
    run(disk, open.iter().map(|(_, _, file)| Op::Close { file: *file }).collect());
}

/// Adds a bundle and its snapshots. One whose index cannot be read is left alone.
fn open_bundle(
    disk: &mut ErasedDisk,
    bundle: u64,
    files: &mut BTreeMap<FileKey, StoredFile>,
    bundles: &mut Bundles,
) -> Result<(), ReadFailure> {
    let open = Op::Open { name: bundle_name(bundle), mode: OpenMode::ReadOnly };
    let (file, len) = match run(disk, vec![open]).pop().map(|completion| completion.result) {
        Some(Ok(Done::Opened { file, len })) => (file, len),
        // It was being removed when the process was killed.
        Some(Err(error)) if error.errno == libc::ENOENT => return Ok(()),
        Some(Err(error)) => return Err(ReadFailure::Disk(error)),
        other => unreachable!("unexpected result of an open: {other:?}"),
    };
    let index = read_index(disk, file, bundle, 0)
        .or_else(|first| read_index(disk, file, bundle, second_index_at(len)).map_err(|_| first));
    if let Ok(Index { members, .. }) = &index {
        bundles.add(bundle, members.clone());
        for some in members.chunks(AT_ONCE) {
            let reads = some.iter().map(|member| read_block(disk, file, member.offset)).collect();
            for (completion, member) in run(disk, reads).into_iter().zip(some) {
                let header =
                    header_of((member.key, bundle_name(bundle)), (member.offset, member.bytes), &completion);
                completion.buffer.into_iter().for_each(|buffer| disk.recycle(buffer));
                add_member(bundle, member, header, files, bundles);
            }
        }
    }
    run(disk, vec![Op::Close { file }]);
    index.map(drop)
}

fn read_index(disk: &mut ErasedDisk, file: FileId, bundle: u64, offset: u64) -> Result<Index, ReadFailure> {
    let read = read_block(disk, file, offset);
    let completion = run(disk, vec![read]).pop().expect("every operation completes");
    let damaged = |kind| ReadFailure::Damaged(Damage { file: bundle_name(bundle), offset, kind });
    let index = bytes_read(&completion).and_then(|bytes| Index::decode(bytes, Some(bundle)).map_err(damaged));
    completion.buffer.into_iter().for_each(|buffer| disk.recycle(buffer));
    index
}

/// Lists a snapshot of a bundle. There may be other copies: a plain file replaces a damaged original, and an interrupted rewrite leaves
/// one in an earlier bundle.
fn add_member(
    bundle: u64,
    member: &Member,
    header: Result<SnapshotHeader, ReadFailure>,
    files: &mut BTreeMap<FileKey, StoredFile>,
    bundles: &mut Bundles,
) {
    match files.get(&member.key) {
        Some(StoredFile { place: Some(earlier), bytes, .. }) if header.is_ok() => {
            bundles.release(*earlier, *bytes)
        }
        Some(_) => return,
        None => {}
    }
    let place = Place { bundle, offset: member.offset };
    bundles.revive(place, member.bytes);
    files.insert(member.key, StoredFile { place: Some(place), ..StoredFile::new(member.bytes, header) });
}

/// The read of a header or an index.
fn read_block(disk: &mut ErasedDisk, file: FileId, offset: u64) -> Op {
    const { assert!(HEADER_BYTES == INDEX_BYTES) };
    Op::Read { file, offset, buffer: disk.buffer(HEADER_BYTES), len: HEADER_BYTES as u32 }
}

fn bytes_read(completion: &Completion) -> Result<&[u8], ReadFailure> {
    match (&completion.result, &completion.buffer) {
        (Ok(Done::Transferred(len)), Some(buffer)) => Ok(&buffer.as_slice()[..*len as usize]),
        (Err(error), _) => Err(ReadFailure::Disk(error.clone())),
        other => unreachable!("unexpected result of a read: {other:?}"),
    }
}

/// Decodes the header at `offset`, and checks it against the key and length that the directory or the bundle's index gives.
fn header_of(
    (key, name): (FileKey, String),
    (offset, bytes): (u64, u64),
    completion: &Completion,
) -> Result<SnapshotHeader, ReadFailure> {
    let checked = SnapshotHeader::decode(bytes_read(completion)?).and_then(|header| {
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
    checked.map_err(|kind| ReadFailure::Damaged(Damage { file: name, offset, kind }))
}

/// Runs the operations and returns their completions in the same order.
fn run(disk: &mut ErasedDisk, ops: Vec<Op>) -> Vec<Completion> {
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

/// A complete snapshot.
pub(super) struct StoredFile {
    pub(super) bytes: u64,
    /// Its header, or why it is not used.
    pub(super) header: Result<SnapshotHeader, ReadFailure>,
    /// Received but not accepted yet. It may still be removed, so it does not supersede older files.
    pub(super) awaits_accept: bool,
    /// Where it is, if it is in a bundle.
    pub(super) place: Option<Place>,
}

impl StoredFile {
    pub(super) fn new(bytes: u64, header: Result<SnapshotHeader, ReadFailure>) -> StoredFile {
        StoredFile { bytes, header, awaits_accept: false, place: None }
    }
}

/// A file that an earlier process was receiving.
pub(super) struct PartialFile {
    pub(super) bytes: u64,
    pub(super) header: SnapshotHeader,
}
