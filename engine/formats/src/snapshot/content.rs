//! Encodes sessions and state into chunks, and decodes them again.

use std::collections::VecDeque;

use logdrive_wal::{ALIGNMENT, Buffer, CrcCombiner};

use super::error::DamageKind;
use super::format::{CHUNK_HEAD, ChunkPlace, HEADER_BYTES, SnapshotHeader, open, seal_head};
use super::names::SnapshotId;
use crate::api::snapshot_files::Compression;

/// The maximum uncompressed size of a block, equal to LZ4's window.
pub(super) const BLOCK_BYTES: usize = 64 << 10;
/// How much content is decoded at a time.
const PIECE_BYTES: usize = 16 << 10;
/// The length of a chunk's CRC, which precedes the bytes it covers.
const CRC_BYTES: usize = 4;
/// The length of a block header: the uncompressed length and the stored length.
const BLOCK_HEAD: usize = 8;

/// A sealed chunk waiting to be written.
pub(super) struct Piece {
    pub(super) offset: u64,
    pub(super) buffer: Buffer,
    pub(super) len: u32,
}

/// Running lengths and checksums, which end up in the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) content_bytes: u64,
    pub(super) content_crc: u32,
    pub(super) stored_bytes: u64,
    pub(super) chunks_crc: u32,
}

/// Turns content into chunks.
pub(super) struct Encoder {
    id: SnapshotId,
    chunk_bytes: u32,
    compression: Compression,
    /// Content waiting to be compressed.
    block: Vec<u8>,
    packed: Vec<u8>,
    /// The chunk that is not full yet.
    open: Option<Chunk>,
    number: u64,
    totals: Totals,
    /// Combines checksums for the payload of a full chunk.
    full: CrcCombiner,
}

/// A chunk that is being filled.
struct Chunk {
    buffer: Buffer,
    /// Where its payload ends.
    end: usize,
    /// The running payload checksum, which avoids a pass over the chunk when it fills.
    crc: u32,
}

impl Encoder {
    pub(super) fn new(id: SnapshotId, chunk_bytes: u32, compression: Compression) -> Encoder {
        let totals = Totals { content_bytes: 0, content_crc: 0, stored_bytes: 0, chunks_crc: 0 };
        let (block, packed) = (Vec::new(), Vec::new());
        let full = CrcCombiner::new(chunk_bytes as usize - CHUNK_HEAD);
        Encoder { id, chunk_bytes, compression, block, packed, open: None, number: 0, totals, full }
    }

    /// How much content can be added without filling more than one chunk, however it compresses.
    pub(super) fn room(&self) -> usize {
        match self.compression {
            Compression::Off => {
                let used = self.open.as_ref().map_or(CHUNK_HEAD, |chunk| chunk.end);
                self.chunk_bytes as usize - used
            }
            Compression::Lz4 => BLOCK_BYTES - self.block.len(),
        }
    }

    /// Adds content, pushing full chunks to `pieces`.
    pub(super) fn push(
        &mut self,
        bytes: &[u8],
        new: &mut impl FnMut() -> Buffer,
        pieces: &mut VecDeque<Piece>,
    ) {
        self.totals.content_bytes += bytes.len() as u64;
        match self.compression {
            // The content is stored as is, so its checksum is derived from those of the chunks.
            Compression::Off => self.store(bytes, new, pieces),
            Compression::Lz4 => {
                self.totals.content_crc = crc32c::crc32c_append(self.totals.content_crc, bytes);
                let mut rest = bytes;
                while !rest.is_empty() {
                    let (now, later) = rest.split_at(rest.len().min(BLOCK_BYTES - self.block.len()));
                    self.block.extend_from_slice(now);
                    rest = later;
                    if self.block.len() == BLOCK_BYTES {
                        self.pack(new, pieces);
                    }
                }
            }
        }
    }

    /// Pushes the last chunk to `pieces`.
    pub(super) fn finish(
        &mut self,
        new: &mut impl FnMut() -> Buffer,
        pieces: &mut VecDeque<Piece>,
    ) -> Totals {
        if !self.block.is_empty() {
            self.pack(new, pieces);
        }
        self.seal(pieces);
        self.totals
    }

    /// Reclaims the open chunk's buffer when the file is abandoned.
    pub(super) fn take_buffer(&mut self) -> Option<Buffer> {
        self.open.take().map(|chunk| chunk.buffer)
    }

    /// Compresses the block, or stores it as is if compression does not shrink it.
    fn pack(&mut self, new: &mut impl FnMut() -> Buffer, pieces: &mut VecDeque<Piece>) {
        let block = std::mem::take(&mut self.block);
        let mut packed = std::mem::take(&mut self.packed);
        packed.resize(lz4_flex::block::get_maximum_output_size(BLOCK_BYTES), 0);
        // It cannot fail: the output has room for the worst case.
        let len = lz4_flex::block::compress_into(&block, &mut packed).unwrap_or(usize::MAX);
        let stored = if len < block.len() { &packed[..len] } else { &block[..] };
        let mut head = [0; BLOCK_HEAD];
        head[..4].copy_from_slice(&(block.len() as u32).to_le_bytes());
        head[4..].copy_from_slice(&(stored.len() as u32).to_le_bytes());
        self.store(&head, new, pieces);
        self.store(stored, new, pieces);
        (self.block, self.packed) = (block, packed);
        self.block.clear();
    }

    fn store(&mut self, bytes: &[u8], new: &mut impl FnMut() -> Buffer, pieces: &mut VecDeque<Piece>) {
        let (mut rest, len) = (bytes, self.chunk_bytes as usize);
        while !rest.is_empty() {
            let chunk = self.open.get_or_insert_with(|| Chunk { buffer: new(), end: CHUNK_HEAD, crc: 0 });
            let (now, later) = rest.split_at(rest.len().min(len - chunk.end));
            chunk.buffer.as_mut_slice()[chunk.end..chunk.end + now.len()].copy_from_slice(now);
            chunk.crc = crc32c::crc32c_append(chunk.crc, now);
            chunk.end += now.len();
            rest = later;
            self.totals.stored_bytes += now.len() as u64;
            if chunk.end == len {
                self.seal(pieces);
            }
        }
    }

    /// The position of the chunk being filled.
    fn place(&self) -> ChunkPlace {
        let offset = HEADER_BYTES as u64 + self.number * u64::from(self.chunk_bytes);
        ChunkPlace { id: self.id, number: self.number, offset }
    }

    fn seal(&mut self, pieces: &mut VecDeque<Piece>) {
        let place = self.place();
        let Some(Chunk { mut buffer, end, crc }) = self.open.take() else { return };
        let (payload, len) = (end - CHUNK_HEAD, end.next_multiple_of(ALIGNMENT));
        let is_full = end == self.chunk_bytes as usize;
        let chunk = &mut buffer.as_mut_slice()[..len];
        chunk[end..].fill(0);
        let behind = crc32c::crc32c_append(crc, &chunk[end..]);
        let join = if is_full { self.full } else { CrcCombiner::new(len - CHUNK_HEAD) };
        let head = seal_head(chunk, payload as u32, place);
        chunk[..CRC_BYTES].copy_from_slice(&join.join(head, behind).to_le_bytes());
        let totals = &mut self.totals;
        let front = crc32c::crc32c_append(totals.chunks_crc, &chunk[..CHUNK_HEAD]);
        totals.chunks_crc = join.join(front, behind);
        if self.compression == Compression::Off {
            let join = if is_full { self.full } else { CrcCombiner::new(payload) };
            totals.content_crc = join.join(totals.content_crc, crc);
        }
        self.number += 1;
        pieces.push_back(Piece { offset: place.offset, buffer, len: len as u32 });
    }
}

/// Verifies chunks in order and turns them back into content.
pub(super) struct Decoder {
    next: u64,
    totals: Totals,
    /// The start of a block that continues in a later chunk.
    block: Vec<u8>,
}

impl Decoder {
    pub(super) fn new() -> Decoder {
        let totals = Totals { content_bytes: 0, content_crc: 0, stored_bytes: 0, chunks_crc: 0 };
        Decoder { next: 0, totals, block: Vec::new() }
    }

    /// The number of the next chunk.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Verifies the next chunk and returns its payload range, for [`Decoder::content`].
    pub(super) fn push(
        &mut self,
        header: &SnapshotHeader,
        chunk: &[u8],
    ) -> Result<std::ops::Range<usize>, DamageKind> {
        let payload = open(header, self.next, chunk)?.len();
        // The chunk starts with its verified CRC, so the rest need not be checksummed again.
        let (stored, others) = chunk.split_at(CRC_BYTES);
        let sum = stored.first_chunk().map_or(0, |stored| u32::from_le_bytes(*stored));
        let front = crc32c::crc32c_append(self.totals.chunks_crc, stored);
        self.totals.chunks_crc = CrcCombiner::new(others.len()).join(front, sum);
        self.totals.stored_bytes += payload as u64;
        self.next += 1;
        Ok(CHUNK_HEAD..CHUNK_HEAD + payload)
    }

    /// Appends at least [`PIECE_BYTES`] of content to `out`, or all that remains, and returns how much
    /// payload it consumed. It stops there because a short payload may expand a lot, and a long one takes
    /// time.
    pub(super) fn content(
        &mut self,
        header: &SnapshotHeader,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<usize, DamageKind> {
        let before = out.len();
        let taken = match header.compression {
            Compression::Off => {
                let piece = &payload[..payload.len().min(PIECE_BYTES)];
                out.extend_from_slice(piece);
                piece.len()
            }
            Compression::Lz4 => self.unpack(payload, out)?,
        };
        let content = &out[before..];
        self.totals.content_crc = crc32c::crc32c_append(self.totals.content_crc, content);
        self.totals.content_bytes += content.len() as u64;
        if self.totals.content_bytes > header.content_bytes {
            let (expected, found) = (header.content_bytes, self.totals.content_bytes);
            return Err(DamageKind::ContentLength { expected, found });
        }
        Ok(taken)
    }

    fn unpack(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Result<usize, DamageKind> {
        let bad = DamageKind::Block { chunk: self.next.saturating_sub(1) };
        let before = out.len();
        let mut rest = payload;
        while !rest.is_empty() && out.len() - before < PIECE_BYTES {
            let have = self.block.len();
            let wanted = match self.block.first_chunk::<BLOCK_HEAD>() {
                None => BLOCK_HEAD - have,
                Some(head) => BLOCK_HEAD + lengths(head).1 - have,
            };
            let (now, later) = rest.split_at(rest.len().min(wanted));
            self.block.extend_from_slice(now);
            rest = later;
            let Some(head) = self.block.first_chunk::<BLOCK_HEAD>() else { continue };
            let (content, stored) = lengths(head);
            if content == 0 || content > BLOCK_BYTES || stored == 0 || stored > content {
                return Err(bad);
            }
            if self.block.len() < BLOCK_HEAD + stored {
                continue;
            }
            let stored = &self.block[BLOCK_HEAD..];
            let at = out.len();
            if stored.len() == content {
                out.extend_from_slice(stored);
            } else {
                out.resize(at + content, 0);
                let len = lz4_flex::block::decompress_into(stored, &mut out[at..]);
                if len.ok() != Some(content) {
                    return Err(bad);
                }
            }
            self.block.clear();
        }
        Ok(payload.len() - rest.len())
    }

    /// After the last chunk, checks the totals against the header.
    pub(super) fn finish(&self, header: &SnapshotHeader) -> Result<(), DamageKind> {
        let totals = &self.totals;
        if self.next != header.chunks() || totals.stored_bytes != header.stored_bytes {
            let (expected, found) = (header.file_bytes(), header.offset_of(self.next));
            return Err(DamageKind::Length { expected, found });
        }
        if !self.block.is_empty() {
            return Err(DamageKind::Block { chunk: self.next.saturating_sub(1) });
        }
        if totals.content_bytes != header.content_bytes {
            let (expected, found) = (header.content_bytes, totals.content_bytes);
            return Err(DamageKind::ContentLength { expected, found });
        }
        let sums = [
            ("chunks", header.chunks_crc, totals.chunks_crc),
            ("content", header.content_crc, totals.content_crc),
        ];
        match sums.into_iter().find(|(_, expected, found)| expected != found) {
            Some((what, expected, found)) => Err(DamageKind::Total { what, expected, found }),
            None => Ok(()),
        }
    }
}

/// A block's uncompressed and stored lengths.
fn lengths(head: &[u8; BLOCK_HEAD]) -> (usize, usize) {
    let [a, b, c, d, e, f, g, h] = *head;
    (u32::from_le_bytes([a, b, c, d]) as usize, u32::from_le_bytes([e, f, g, h]) as usize)
}
