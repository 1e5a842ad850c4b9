//! Read-only inspection and verification of snapshot files. It reports all damage in a file, not just the
//! first.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use logdrive_shard::{Membership, SessionTable};

use super::bundle_format::{INDEX_BYTES, Index, is_index, second_index_at};
use super::content::Decoder;
use super::error::{Damage, DamageKind};
use super::format::{HEADER_BYTES, SnapshotHeader, open};
use super::names::{FileKey, is_evidence, is_partial, is_temporary, parse_bundle};

/// How many directory levels to search: enough to get from a node's directory to its snapshots.
const DEPTH_MAX: u32 = 4;

/// The snapshot files under a path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// Complete files and bundles, in the order of their names.
    pub files: Vec<PathBuf>,
    /// Files that are being written, or were when their process ended.
    pub half_written: Vec<PathBuf>,
}

/// How much of a file to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Length and header.
    Header,
    /// Every byte, and that the sessions and configuration decode.
    All,
}

/// The result of examining a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Examined {
    /// Where it is.
    pub path: PathBuf,
    /// Its length.
    pub bytes: u64,
    /// Its header, if valid.
    pub header: Option<SnapshotHeader>,
    /// Its configuration, if it decodes.
    pub membership: Option<Membership>,
    /// The number of sessions, if the file was fully checked and is intact.
    pub sessions: Option<u64>,
    /// All damage found, ordered by offset.
    pub damages: Vec<Damage>,
}

/// Finds the snapshots under a directory. If `path` is a file, returns it regardless of its name.
///
/// # Errors
/// A directory cannot be listed.
pub fn find(path: &Path) -> io::Result<Found> {
    let mut found = Found::default();
    if std::fs::metadata(path)?.is_dir() {
        search(path, DEPTH_MAX, &mut found)?;
    } else {
        found.files.push(path.to_owned());
    }
    Ok(found)
}

/// The files in a core's directory that have a state which was set aside, each with the group in its name.
pub fn evidence_in(dir: &Path) -> io::Result<Vec<(PathBuf, Option<u64>)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let text = name.to_string_lossy();
        if is_evidence(&text) {
            found.push((
                dir.join(&name),
                text.get(..16).and_then(|group| u64::from_str_radix(group, 16).ok()),
            ));
        }
    }
    found.sort();
    Ok(found)
}

fn search(dir: &Path, depth: u32, found: &mut Found) -> io::Result<()> {
    let mut paths = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if FileKey::parse(name).is_some() || parse_bundle(name).is_some() {
            found.files.push(path);
        } else if is_temporary(name) || is_partial(name) {
            found.half_written.push(path);
        } else if depth > 1 && path.is_dir() {
            search(&path, depth - 1, found)?;
        }
    }
    Ok(())
}

/// Examines one file. For a bundle, returns its first damaged snapshot, or else its first; [`examine_all`] returns each.
///
/// # Errors
/// The file cannot be opened. Read errors are reported as damage instead.
pub fn examine(path: &Path, depth: Depth) -> io::Result<Examined> {
    let all = examine_all(path, depth)?.into_iter();
    Ok(all.min_by_key(|examined| examined.damages.is_empty()).unwrap_or_else(|| Examined::new(path, 0)))
}

/// Examines every snapshot in a file. A bundle may also hold some that newer ones have replaced. Damage to its index is a result of
/// its own, without a header.
///
/// # Errors
/// The file cannot be opened. Read errors are reported as damage instead.
pub fn examine_all(path: &Path, depth: Depth) -> io::Result<Vec<Examined>> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    // A copy may have an arbitrary name.
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let (key, bundle) = (FileKey::parse(name), parse_bundle(name));
    let is_bundle = bundle.is_some()
        || (key.is_none() && read(&file, 0, INDEX_BYTES).is_ok_and(|first| is_index(&first)));
    if !is_bundle {
        return Ok(vec![Examined::new(path, bytes).check(&Image { file: &file, start: 0, key }, depth)]);
    }
    let mut whole = Examined::new(path, bytes);
    let mut index = None;
    for offset in [0, second_index_at(bytes)] {
        match read(&file, offset, INDEX_BYTES).and_then(|bytes| Index::decode(&bytes, bundle)) {
            Ok(copy) => index = index.or(Some(copy)),
            Err(kind) => whole.damaged(offset, kind),
        }
    }
    if let Some(expected) = index.as_ref().map(Index::file_bytes).filter(|expected| *expected != bytes) {
        whole.damaged(expected.min(bytes), DamageKind::Length { expected, found: bytes });
    }
    let members = index.into_iter().flat_map(|index| index.members).map(|member| {
        let image = Image { file: &file, start: member.offset, key: Some(member.key) };
        Examined::new(path, member.bytes).check(&image, depth)
    });
    Ok((!whole.damages.is_empty()).then_some(whole).into_iter().chain(members).collect())
}

/// Verifies the checksums of a file or bundle, one chunk at a time. Each item is the number of bytes read.
#[doc(hidden)]
pub struct Scrub {
    file: File,
    path: PathBuf,
    bundle: Option<u64>,
    /// What the name of a plain file says.
    key: Option<FileKey>,
    /// The offsets of the indexes and the snapshots that are left.
    indexes: Vec<u64>,
    starts: Vec<u64>,
    /// The snapshot being read: its offset, header and next chunk.
    current: Option<(u64, SnapshotHeader, u64)>,
}

impl Scrub {
    /// `None` if the file is not a complete one, or cannot be opened.
    pub fn open(dir: &Path, name: &str) -> Option<Scrub> {
        let (path, bundle) = (dir.join(name), parse_bundle(name));
        let (indexes, starts) = match bundle {
            Some(_) => (vec![0, second_index_at(path.metadata().ok()?.len())], Vec::new()),
            None => FileKey::parse(name).map(|_| (Vec::new(), vec![0]))?,
        };
        Some(Scrub {
            file: File::open(&path).ok()?,
            path,
            bundle,
            key: FileKey::parse(name),
            indexes,
            starts,
            current: None,
        })
    }

    /// Checks the next piece, and returns its offset and length.
    fn step(&mut self) -> Option<(u64, usize, Result<(), DamageKind>)> {
        if let Some(offset) = self.indexes.pop() {
            let index =
                read(&self.file, offset, INDEX_BYTES).and_then(|bytes| Index::decode(&bytes, self.bundle));
            let taken =
                index.map(|index| self.starts = index.members.iter().rev().map(|it| it.offset).collect());
            return Some((offset, INDEX_BYTES, taken));
        }
        if let Some((start, header, next)) =
            self.current.as_mut().filter(|(_, header, next)| *next < header.chunks())
        {
            let number = std::mem::replace(next, *next + 1);
            let (offset, len) = (*start + header.offset_of(number), header.len_of(number) as usize);
            return Some((
                offset,
                len,
                read(&self.file, offset, len).and_then(|chunk| open(header, number, &chunk).map(drop)),
            ));
        }
        let start = self.starts.pop()?;
        let header = read(&self.file, start, HEADER_BYTES).and_then(|bytes| SnapshotHeader::decode(&bytes));
        let header = header.and_then(|header| match self.key {
            Some(key) if key != header.key() => Err(DamageKind::Name),
            _ => Ok(header),
        });
        Some((start, HEADER_BYTES, header.map(|header| self.current = Some((start, header, 0)))))
    }
}

impl Iterator for Scrub {
    type Item = Result<u64, Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        let (offset, len, result) = self.step()?;
        Some(result.map(|()| len as u64).map_err(|kind| Damage {
            file: self.path.display().to_string(),
            offset,
            kind,
        }))
    }
}

impl Drop for Scrub {
    fn drop(&mut self) {
        // The next pass should read the disk, and not the page cache. This is only advice.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

/// Where a snapshot is, and which one it should be.
struct Image<'f> {
    file: &'f File,
    start: u64,
    key: Option<FileKey>,
}

impl Examined {
    fn new(path: &Path, bytes: u64) -> Examined {
        Examined {
            path: path.to_owned(),
            bytes,
            header: None,
            membership: None,
            sessions: None,
            damages: Vec::new(),
        }
    }

    fn check(mut self, image: &Image<'_>, depth: Depth) -> Examined {
        match read(image.file, image.start, HEADER_BYTES).and_then(|bytes| SnapshotHeader::decode(&bytes)) {
            Ok(header) => {
                self.check_header(&header, image.key);
                if depth == Depth::All {
                    self.check_chunks(image, &header);
                }
                self.header = Some(header);
            }
            Err(kind) => self.damaged(0, kind),
        }
        self.damages.iter_mut().for_each(|damage| damage.offset += image.start);
        self
    }

    fn damaged(&mut self, offset: u64, kind: DamageKind) {
        self.damages.push(Damage { file: self.path.display().to_string(), offset, kind });
    }

    fn check_header(&mut self, header: &SnapshotHeader, key: Option<FileKey>) {
        if key.is_some_and(|key| key != header.key()) {
            self.damaged(0, DamageKind::Name);
        }
        match Membership::decode(&header.membership) {
            Ok(membership) => self.membership = Some(membership),
            Err(error) => self.damaged(0, DamageKind::Membership(error)),
        }
        let (expected, found) = (header.file_bytes(), self.bytes);
        if expected != found {
            self.damaged(expected.min(found), DamageKind::Length { expected, found });
        }
    }

    fn check_chunks(&mut self, image: &Image<'_>, header: &SnapshotHeader) {
        let mut content = Content::keeping(header.sessions_bytes);
        // The overall checksums are meaningful only if every chunk is intact.
        let mut is_whole = true;
        for number in 0..header.chunks() {
            let offset = header.offset_of(number);
            if offset >= self.bytes {
                // The length check has already reported this.
                is_whole = false;
                break;
            }
            let chunk = read(image.file, image.start + offset, header.len_of(number) as usize);
            let checked = chunk.and_then(|chunk| match is_whole {
                true => content.take(header, &chunk),
                false => open(header, number, &chunk).map(drop),
            });
            if let Err(kind) = checked {
                is_whole = false;
                self.damaged(offset, kind);
            }
        }
        if !is_whole {
            return;
        }
        if let Err(kind) = content.decoder.finish(header) {
            return self.damaged(0, kind);
        }
        let (table, _) = super::format::split_outcomes(&content.kept);
        match SessionTable::decode(table) {
            Ok(table) => self.sessions = Some(table.len() as u64),
            // An engine without sessions writes none.
            Err(_) if table.is_empty() => self.sessions = Some(0),
            Err(error) => self.damaged(HEADER_BYTES as u64, DamageKind::Sessions(error)),
        }
    }
}

/// The machine's state in a snapshot that fits in memory. `chunks` is all that follows the header.
#[doc(hidden)]
pub fn state_in(header: &SnapshotHeader, mut chunks: &[u8]) -> Result<Vec<u8>, DamageKind> {
    let mut content = Content::keeping(header.content_bytes);
    for number in 0..header.chunks() {
        let len = header.len_of(number) as usize;
        content.take(header, &chunks[..len.min(chunks.len())])?;
        chunks = chunks.get(header.chunk_bytes as usize..).unwrap_or_default();
    }
    content.decoder.finish(header)?;
    Ok(content.kept.get(header.sessions_bytes as usize..).unwrap_or_default().to_vec())
}

struct Content {
    decoder: Decoder,
    /// The start of the content, up to `kept_max`.
    kept: Vec<u8>,
    kept_max: usize,
    scratch: Vec<u8>,
}

impl Content {
    fn keeping(bytes: u64) -> Content {
        let kept_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        Content { decoder: Decoder::new(), kept: Vec::new(), kept_max, scratch: Vec::new() }
    }

    fn take(&mut self, header: &SnapshotHeader, chunk: &[u8]) -> Result<(), DamageKind> {
        let payload = self.decoder.push(header, chunk)?;
        let mut rest = &chunk[payload];
        while !rest.is_empty() {
            self.scratch.clear();
            let taken = self.decoder.content(header, rest, &mut self.scratch)?;
            rest = &rest[taken..];
            let missing = self.kept_max - self.kept.len();
            self.kept.extend_from_slice(&self.scratch[..missing.min(self.scratch.len())]);
        }
        Ok(())
    }
}

fn read(file: &File, offset: u64, len: usize) -> Result<Vec<u8>, DamageKind> {
    let mut bytes = vec![0; len];
    let mut have = 0;
    while have < len {
        match file.read_at(&mut bytes[have..], offset + have as u64) {
            Ok(0) => break,
            Ok(more) => have += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                return Err(DamageKind::Unreadable { errno: error.raw_os_error().unwrap_or(libc::EIO) });
            }
        }
    }
    bytes.truncate(have);
    Ok(bytes)
}
