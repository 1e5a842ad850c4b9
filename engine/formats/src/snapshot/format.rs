//! Encoding of headers and chunks, with fixed-width little-endian fields. See FORMAT.md.

use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LogIndex, MEMBERSHIP_BYTES_MAX, Term};
use logdrive_wal::ALIGNMENT;

use super::error::DamageKind;
use super::names::{FileKey, SnapshotId};
use super::version::VERSION;
use crate::api::snapshot_files::Compression;

/// The length of the file header.
pub const HEADER_BYTES: usize = ALIGNMENT;
const MAGIC: [u8; 8] = *b"LDSNAP\r\n";
/// The length of the header's fixed fields, which precede the configuration.
const NUMBERS_BYTES: usize = 128;
/// The maximum length of an encoded configuration.
pub(super) const MEMBERSHIP_MAX: usize = 1024;
const _: () =
    assert!(MEMBERSHIP_BYTES_MAX <= MEMBERSHIP_MAX && NUMBERS_BYTES + MEMBERSHIP_MAX <= HEADER_BYTES);
/// The maximum length of a session table, which is returned in one piece. Only one that holds the parcel of a merge exceeds 16 MiB.
pub(super) const SESSIONS_MAX: u64 = 48 << 20;
// A full session table must fit, with all its stored replies.
const _: () = assert!(
    SESSIONS_MAX > 4 * logdrive_shard::SESSION_REPLY_BYTES_MAX + 256 * logdrive_shard::SESSIONS_MAX as u64
);
/// The length of a chunk header.
pub(super) const CHUNK_HEAD: usize = 32;
pub(super) const CHUNK_BYTES_MIN: u32 = ALIGNMENT as u32;
pub(super) const CHUNK_BYTES_MAX: u32 = 16 << 20;
/// The maximum file length. It keeps arithmetic on untrusted lengths from overflowing.
const BYTES_MAX: u64 = 1 << 50;

/// The header of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The snapshot's globally unique id.
    pub id: SnapshotId,
    /// The group.
    pub group: GroupId,
    /// The group's generation on this node.
    pub life: u32,
    /// The last entry that the snapshot covers.
    pub index: LogIndex,
    /// That entry's term.
    pub term: Term,
    /// The index of the configuration's entry.
    pub membership_index: LogIndex,
    /// The configuration, encoded.
    pub membership: Vec<u8>,
    /// The length of the session table, which starts the content.
    pub sessions_bytes: u64,
    /// The uncompressed length of the content: sessions and state.
    pub content_bytes: u64,
    /// CRC-32C of the content.
    pub content_crc: u32,
    /// How the content is compressed.
    pub compression: Compression,
    /// The length of the content as stored in the chunks.
    pub stored_bytes: u64,
    /// The CRC-32C of everything after the header.
    pub chunks_crc: u32,
    /// The chunk size.
    pub chunk_bytes: u32,
}

impl SnapshotHeader {
    /// The number of chunks in the file.
    pub fn chunks(&self) -> u64 {
        self.stored_bytes.div_ceil(self.payload_max())
    }

    /// The file length.
    pub fn file_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + (0..self.chunks()).next_back().map_or(0, |last| self.end_of(last))
    }

    /// Content bytes of a full chunk.
    fn payload_max(&self) -> u64 {
        u64::from(self.chunk_bytes) - CHUNK_HEAD as u64
    }

    /// Where the chunk begins in the file.
    pub fn offset_of(&self, chunk: u64) -> u64 {
        HEADER_BYTES as u64 + chunk * u64::from(self.chunk_bytes)
    }

    /// Where the chunk ends, counted from the header's end.
    fn end_of(&self, chunk: u64) -> u64 {
        chunk * u64::from(self.chunk_bytes) + u64::from(self.len_of(chunk))
    }

    /// Content bytes of a chunk.
    pub(super) fn payload_of(&self, chunk: u64) -> u32 {
        let before = chunk * self.payload_max();
        (self.stored_bytes - before).min(self.payload_max()) as u32
    }

    /// Bytes of a chunk in the file. Only the last one is shorter than `chunk_bytes`.
    pub fn len_of(&self, chunk: u64) -> u32 {
        (CHUNK_HEAD as u32 + self.payload_of(chunk)).next_multiple_of(ALIGNMENT as u32)
    }

    pub(super) fn key(&self) -> FileKey {
        FileKey { group: self.group, life: self.life, index: self.index, id: self.id }
    }

    /// The name of the complete file.
    #[doc(hidden)]
    pub fn file_name(&self) -> String {
        self.key().name()
    }

    /// Encodes the header.
    pub fn encode(&self) -> Vec<u8> {
        let mut to = Vec::with_capacity(HEADER_BYTES);
        to.extend_from_slice(&MAGIC);
        to.extend_from_slice(&VERSION.to_le_bytes());
        // A placeholder for the checksum.
        to.extend_from_slice(&[0; 4]);
        for number in [self.id.0, self.group.0, self.index.0, self.term.0, self.membership_index.0] {
            to.extend_from_slice(&number.to_le_bytes());
        }
        for number in [self.sessions_bytes, self.content_bytes, self.stored_bytes, self.file_bytes()] {
            to.extend_from_slice(&number.to_le_bytes());
        }
        let compression = match self.compression {
            Compression::Off => 0,
            Compression::Lz4 => 1,
        };
        let membership_bytes = self.membership.len() as u32;
        for number in
            [self.life, self.chunk_bytes, self.content_crc, self.chunks_crc, compression, membership_bytes]
        {
            to.extend_from_slice(&number.to_le_bytes());
        }
        to.resize(NUMBERS_BYTES, 0);
        to.extend_from_slice(&self.membership);
        assert!(to.len() <= HEADER_BYTES, "a configuration of {membership_bytes} bytes in a header");
        to.resize(HEADER_BYTES, 0);
        let crc = header_crc(&to);
        to[12..16].copy_from_slice(&crc.to_le_bytes());
        to
    }

    /// Decodes a header. The bytes must be exactly what [`SnapshotHeader::encode`] writes.
    ///
    /// # Errors
    /// The kind of damage, for any other input.
    pub fn decode(bytes: &[u8]) -> Result<SnapshotHeader, DamageKind> {
        let short = || DamageKind::Length { expected: HEADER_BYTES as u64, found: bytes.len() as u64 };
        if bytes.len() != HEADER_BYTES {
            return Err(short());
        }
        if bytes[..8] != MAGIC {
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
        let [id, group, index, term, membership_index] = at.numbers(u64::from_le_bytes).ok_or_else(short)?;
        let [sessions_bytes, content_bytes, stored_bytes, file_bytes] =
            at.numbers(u64::from_le_bytes).ok_or_else(short)?;
        let [life, chunk_bytes, content_crc, chunks_crc, compression, membership_bytes] =
            at.numbers(u32::from_le_bytes).ok_or_else(short)?;
        let wrong = |field| DamageKind::Header { field };
        let membership_bytes = membership_bytes as usize;
        if membership_bytes > MEMBERSHIP_MAX {
            return Err(wrong("configuration length"));
        }
        let header = SnapshotHeader {
            id: SnapshotId(id),
            group: GroupId(group),
            life,
            index: LogIndex(index),
            term: Term(term),
            membership_index: LogIndex(membership_index),
            membership: bytes[NUMBERS_BYTES..NUMBERS_BYTES + membership_bytes].to_vec(),
            sessions_bytes,
            content_bytes,
            content_crc,
            compression: match compression {
                0 => Compression::Off,
                1 => Compression::Lz4,
                _ => return Err(wrong("compression")),
            },
            stored_bytes,
            chunks_crc,
            chunk_bytes,
        };
        header.check(file_bytes)?;
        // Unused bytes must be zero, so that each header has only one encoding.
        if header.encode() != bytes {
            return Err(wrong("reserved bytes"));
        }
        Ok(header)
    }

    fn check(&self, file_bytes: u64) -> Result<(), DamageKind> {
        let wrong = |field| DamageKind::Header { field };
        if !is_chunk_bytes(self.chunk_bytes) {
            return Err(wrong("chunk size"));
        }
        if self.content_bytes > BYTES_MAX || self.stored_bytes > BYTES_MAX {
            return Err(wrong("content length"));
        }
        if self.sessions_bytes > self.content_bytes.min(SESSIONS_MAX) {
            return Err(wrong("session table length"));
        }
        if self.compression == Compression::Off && self.stored_bytes != self.content_bytes {
            return Err(wrong("stored length"));
        }
        if self.membership_index > self.index {
            return Err(wrong("configuration index"));
        }
        if file_bytes != self.file_bytes() {
            return Err(wrong("file length"));
        }
        Ok(())
    }
}

/// Whether this is a valid chunk size.
pub(super) fn is_chunk_bytes(bytes: u32) -> bool {
    (CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&bytes) && bytes.is_multiple_of(ALIGNMENT as u32)
}

pub(super) fn header_crc(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
}

/// A chunk's snapshot, number and file offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkPlace {
    pub(super) id: SnapshotId,
    pub(super) number: u64,
    pub(super) offset: u64,
}

/// Writes a chunk header except for its CRC. Returns the CRC of those fields, to be extended over the rest of
/// the chunk.
pub(super) fn seal_head(chunk: &mut [u8], payload: u32, place: ChunkPlace) -> u32 {
    chunk[4..8].copy_from_slice(&payload.to_le_bytes());
    chunk[8..16].copy_from_slice(&place.id.0.to_le_bytes());
    chunk[16..24].copy_from_slice(&place.number.to_le_bytes());
    chunk[24..32].copy_from_slice(&place.offset.to_le_bytes());
    crc32c::crc32c(&chunk[4..CHUNK_HEAD])
}

/// Verifies that this is chunk `number` of the snapshot, and returns its payload.
pub(super) fn open<'c>(
    header: &SnapshotHeader,
    number: u64,
    chunk: &'c [u8],
) -> Result<&'c [u8], DamageKind> {
    let expected = u64::from(header.len_of(number));
    let short = || DamageKind::ChunkLength { chunk: number, expected, found: chunk.len() as u64 };
    if chunk.len() as u64 != expected {
        return Err(short());
    }
    let mut at = Reader::new(chunk);
    let (found, expected) = (at.u32().ok_or_else(short)?, crc32c::crc32c(at.rest()));
    if found != expected {
        return Err(DamageKind::ChunkCrc { chunk: number, expected, found });
    }
    let payload = at.u32().ok_or_else(short)?;
    let [id, found, offset] = at.numbers(u64::from_le_bytes).ok_or_else(short)?;
    if id != header.id.0 {
        return Err(DamageKind::ChunkOfOther { chunk: number, expected: header.id.0, found: id });
    }
    if found != number || offset != header.offset_of(number) {
        return Err(DamageKind::ChunkPlace { chunk: number, found, offset });
    }
    let expected = header.payload_of(number);
    if payload != expected {
        let (expected, found) = (u64::from(expected), u64::from(payload));
        return Err(DamageKind::ChunkLength { chunk: number, expected, found });
    }
    Ok(&chunk[CHUNK_HEAD..CHUNK_HEAD + payload as usize])
}

/// Begins a session table that is followed by the outcomes of entries. A table begins with its version, which is never this.
const WITH_OUTCOMES: [u8; 8] = [0x80, 0, 0, 0, 0, 0, 0, 0];

/// Prepares an encoded session table for the outcomes that the caller appends.
#[doc(hidden)]
pub fn with_outcomes(table: &[u8]) -> Vec<u8> {
    [&WITH_OUTCOMES, &(table.len() as u64).to_le_bytes(), table].concat()
}

/// Separates a session table from the outcomes that follow it, if any do.
#[doc(hidden)]
pub fn split_outcomes(sessions: &[u8]) -> (&[u8], Option<&[u8]>) {
    let split = sessions
        .strip_prefix(&WITH_OUTCOMES)
        .and_then(<[u8]>::split_first_chunk)
        .and_then(|(length, rest)| rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?));
    split.map_or((sessions, None), |(table, outcomes)| (table, Some(outcomes)))
}
