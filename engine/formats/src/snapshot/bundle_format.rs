//! The layout of a bundle: an index, the files of several small snapshots, and the index again. See FORMAT.md.

use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LogIndex};
use logdrive_wal::{ALIGNMENT, Buffer};

use super::error::DamageKind;
use super::format::{HEADER_BYTES, SnapshotHeader, header_crc};
use super::names::{FileKey, SnapshotId};
use super::types::WriteId;
use super::version::VERSION;

/// The length of each copy of the index.
pub(super) const INDEX_BYTES: usize = ALIGNMENT;
/// The largest bundle that is written. Rewriting one takes at most this much memory and free space.
pub(super) const BUNDLE_BYTES_MAX: usize = 1 << 20;
/// The largest snapshot that joins a bundle, including its header.
pub(super) const MEMBER_BYTES_MAX: u64 = 128 << 10;
const MAGIC: [u8; 8] = *b"LDBNDL\r\n";
/// The length of the index's fixed fields, and of each entry.
const ENTRY_BYTES: usize = 32;
pub(super) const MEMBERS_MAX: usize = INDEX_BYTES / ENTRY_BYTES - 1;

/// A snapshot in a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) key: FileKey,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// A bundle's table of contents.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) bundle: u64,
    pub(super) members: Vec<Member>,
}

impl Index {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut to = Vec::with_capacity(INDEX_BYTES);
        to.extend_from_slice(&MAGIC);
        to.extend_from_slice(&VERSION.to_le_bytes());
        // A placeholder for the checksum.
        to.extend_from_slice(&[0; 4]);
        to.extend_from_slice(&self.bundle.to_le_bytes());
        to.extend_from_slice(&(self.members.len() as u64).to_le_bytes());
        for Member { key, bytes, .. } in &self.members {
            for number in [key.group.0, key.index.0, key.id.0] {
                to.extend_from_slice(&number.to_le_bytes());
            }
            to.extend_from_slice(&key.life.to_le_bytes());
            to.extend_from_slice(&(*bytes as u32).to_le_bytes());
        }
        assert!(to.len() <= INDEX_BYTES, "{} snapshots in a bundle", self.members.len());
        to.resize(INDEX_BYTES, 0);
        let crc = header_crc(&to);
        to[12..16].copy_from_slice(&crc.to_le_bytes());
        to
    }

    /// Decodes an index. The bytes must be exactly what [`Index::encode`] writes, for `bundle` if that is known.
    pub(super) fn decode(bytes: &[u8], bundle: Option<u64>) -> Result<Index, DamageKind> {
        let short = || DamageKind::Length { expected: INDEX_BYTES as u64, found: bytes.len() as u64 };
        if bytes.len() != INDEX_BYTES {
            return Err(short());
        }
        if !is_index(bytes) {
            return Err(DamageKind::Magic);
        }
        let mut at = Reader::new(&bytes[MAGIC.len()..]);
        let [version, found] = at.numbers(u32::from_le_bytes).ok_or_else(short)?;
        let expected = header_crc(bytes);
        if expected != found {
            return Err(DamageKind::HeaderCrc { expected, found });
        }
        if version != VERSION {
            return Err(DamageKind::Version { found: version });
        }
        let mut index = Index { bundle: at.u64().ok_or_else(short)?, members: Vec::new() };
        if bundle.is_some_and(|bundle| bundle != index.bundle) {
            return Err(DamageKind::Name);
        }
        let mut offset = INDEX_BYTES as u64;
        for _ in 0..at.u64().ok_or_else(short)?.min(MEMBERS_MAX as u64) {
            let [group, last, id] = at.numbers(u64::from_le_bytes).ok_or_else(short)?;
            let (life, bytes) = at.u32().zip(at.u32().map(u64::from)).ok_or_else(short)?;
            let key = FileKey { group: GroupId(group), life, index: LogIndex(last), id: SnapshotId(id) };
            if bytes < HEADER_BYTES as u64 || !bytes.is_multiple_of(ALIGNMENT as u64) {
                return Err(DamageKind::Header { field: "length of a snapshot in the bundle" });
            }
            index.members.push(Member { key, offset, bytes });
            offset += bytes;
        }
        if index.file_bytes() > BUNDLE_BYTES_MAX as u64 || index.encode() != bytes {
            return Err(DamageKind::Header { field: "index of the bundle" });
        }
        Ok(index)
    }

    /// The bundle's length.
    pub(super) fn file_bytes(&self) -> u64 {
        2 * INDEX_BYTES as u64 + self.members.iter().map(|member| member.bytes).sum::<u64>()
    }
}

/// Whether these bytes begin like an index.
pub(super) fn is_index(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Where a bundle of this length has the second copy of its index.
pub(super) fn second_index_at(file_bytes: u64) -> u64 {
    (file_bytes / INDEX_BYTES as u64).saturating_sub(1) * INDEX_BYTES as u64
}

/// A bundle in memory.
pub(super) struct Draft {
    pub(super) buffer: Buffer,
    pub(super) parts: Vec<Part>,
}

/// A snapshot in a [`Draft`].
pub(super) struct Part {
    pub(super) member: Member,
    pub(super) header: SnapshotHeader,
    /// The write that waits for the bundle. `None` for a copy from another bundle, and after an abort.
    pub(super) write: Option<WriteId>,
}

impl Draft {
    /// The length of the bundle so far.
    pub(super) fn file_bytes(&self) -> u64 {
        let end = self.parts.last().map_or(INDEX_BYTES as u64, |last| last.member.offset + last.member.bytes);
        end + INDEX_BYTES as u64
    }

    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.parts.len() < MEMBERS_MAX
            && self.file_bytes() + bytes <= self.buffer.capacity().min(BUNDLE_BYTES_MAX) as u64
    }

    /// Adds a snapshot, and returns the space that the caller must fill with its file.
    pub(super) fn add(&mut self, header: SnapshotHeader, write: Option<WriteId>) -> &mut [u8] {
        let (offset, bytes) = (self.file_bytes() - INDEX_BYTES as u64, header.file_bytes());
        self.parts.push(Part { member: Member { key: header.key(), offset, bytes }, header, write });
        &mut self.buffer.as_mut_slice()[offset as usize..(offset + bytes) as usize]
    }

    /// Writes both copies of the index into the buffer, and returns the bundle's length.
    pub(super) fn seal(&mut self, bundle: u64) -> u32 {
        let index = Index { bundle, members: self.parts.iter().map(|part| part.member).collect() }.encode();
        let len = self.file_bytes() as usize;
        let bytes = &mut self.buffer.as_mut_slice()[..len];
        bytes[..INDEX_BYTES].copy_from_slice(&index);
        bytes[len - INDEX_BYTES..].copy_from_slice(&index);
        len as u32
    }
}
