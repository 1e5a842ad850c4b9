//! Scans segments during recovery and checks every batch, with read-ahead and bounded memory.

use crate::disk::{Disk, DiskError, FileId};
use crate::format::{BLOCK, BatchHeader, HeaderBlock, Lsn, SegmentHeader, SegmentId};
use crate::mutant;
use crate::wal::blocking_io::read_pieces;

/// A headerless segment with no batch in this many bytes is unused. No more than this is ever in flight
/// before its header is durable.
const UNUSED_BYTES: u64 = 8 << 20;

/// A segment file while the log opens.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    /// Parsed from the file name.
    pub(super) segment_id: SegmentId,
    pub(super) file: FileId,
    pub(super) bytes: u64,
    pub(super) head: HeaderBlock,
    /// A lost header, reconstructed from the batches. Little but its start is known.
    pub(super) rebuilt: Option<SegmentHeader>,
}

impl SegmentFile {
    /// The header, if the file is in use under its name.
    pub(super) fn header(&self) -> Option<&SegmentHeader> {
        match &self.head {
            HeaderBlock::Header(header) if header.segment_id == self.segment_id => Some(header),
            _ => self.rebuilt.as_ref(),
        }
    }
    /// The offset of a position.
    pub(super) fn offset(&self, lsn: Lsn) -> u64 {
        BLOCK + lsn.since(self.header().map_or(lsn, |h| h.start))
    }
    pub(super) fn name(&self) -> String {
        self.segment_id.file_name()
    }
}

/// Where and why a scan stopped early.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ChainBreak {
    /// Byte offset in the segment.
    pub(super) offset: u64,
    pub(super) expected_crc: u32,
    pub(super) found_crc: u32,
}

/// A position in the chain of batches.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chain {
    /// Where the next batch begins.
    pub(super) lsn: Lsn,
    /// The predecessor checksum that it must carry; `None` after damage, where that is unknown.
    pub(super) crc: Option<u32>,
}

/// Receives checked batches. An error ends the scan.
pub(super) type OnBatch<'a, E> = &'a mut dyn FnMut(&BatchHeader, &[u8], u64) -> Result<(), E>;

/// The conditions that the chain's next batch must meet.
struct ChainCursor<'a> {
    segment_id: SegmentId,
    start: Lsn,
    /// End of the file.
    bytes: u64,
    /// Data at or after this position is ignored.
    limit: Option<Lsn>,
    chain: &'a mut Chain,
}

enum NextBatch {
    /// The next batch's header.
    Batch(BatchHeader),
    End(ChainBreak),
}

impl ChainCursor<'_> {
    fn offset(&self) -> u64 {
        BLOCK + self.chain.lsn.since(self.start)
    }

    /// The header of the next batch, at the beginning of `bytes`.
    fn header(&self, bytes: &[u8]) -> NextBatch {
        let offset = self.offset();
        let end = |expected_crc, found_crc| NextBatch::End(ChainBreak { offset, expected_crc, found_crc });
        let Some(header) = BatchHeader::decode(bytes) else { return end(0, 0) };
        let placed = header.segment_id == self.segment_id && header.lsn == self.chain.lsn && !header.seal;
        let fits = offset + header.padded() <= self.bytes;
        if !placed || !fits {
            return end(0, 0);
        }
        if let Some(crc) = self.chain.crc.filter(|&crc| crc != header.previous_crc && !mutant::UNCHAINED.on())
        {
            return end(crc, header.previous_crc);
        }
        NextBatch::Batch(header)
    }
}

/// Follows the chain through one segment, up to `limit` if there is one. Returns where the chain broke, or
/// `None` if it reached the limit or the end of the file.
pub(super) fn scan_segment<D: Disk, E>(
    disk: &mut D,
    found: &SegmentFile,
    header: &SegmentHeader,
    limit: Option<Lsn>,
    chain: &mut Chain,
    on_batch: OnBatch<'_, E>,
) -> Result<Result<Option<ChainBreak>, E>, DiskError> {
    let end = limit.map_or(found.bytes, |l| (BLOCK + l.0.saturating_sub(header.start.0)).min(found.bytes));
    let mut cursor =
        ChainCursor { segment_id: found.segment_id, start: header.start, bytes: found.bytes, limit, chain };
    let mut carry: Vec<u8> = Vec::new();
    let mut outcome: Result<Option<ChainBreak>, E> = Ok(None);
    let from = cursor.offset();
    read_pieces(disk, found.file, from, end, &mut |_, piece| {
        outcome = feed(&mut cursor, &mut carry, piece, on_batch);
        matches!(outcome, Ok(None))
    })?;
    if let Ok(None) = outcome {
        let reached = limit.map_or(cursor.offset() == found.bytes, |l| cursor.chain.lsn == l);
        if !reached || !carry.is_empty() {
            outcome = Ok(Some(ChainBreak { offset: cursor.offset(), ..ChainBreak::default() }));
        }
    }
    Ok(outcome)
}

/// Processes the batches in one piece, and carries an incomplete one over to the next.
fn feed<E>(
    cursor: &mut ChainCursor<'_>,
    carry: &mut Vec<u8>,
    mut piece: &[u8],
    on_batch: OnBatch<'_, E>,
) -> Result<Option<ChainBreak>, E> {
    while !piece.is_empty() {
        let source: &[u8] = if carry.is_empty() { piece } else { carry };
        let header = match cursor.header(source) {
            NextBatch::Batch(header) => header,
            NextBatch::End(damage) => return Ok(Some(damage)),
        };
        if cursor.limit.is_some_and(|l| header.lsn.plus(header.padded()) > l) {
            return Ok(Some(ChainBreak { offset: cursor.offset(), ..ChainBreak::default() }));
        }
        let padded = header.padded() as usize;
        if carry.len() + piece.len() < padded {
            carry.extend_from_slice(piece);
            return Ok(None);
        }
        let take = padded - carry.len();
        let batch = if carry.is_empty() {
            &piece[..padded]
        } else {
            carry.extend_from_slice(&piece[..take]);
            &carry[..]
        };
        if let Err(fault) = header.check(batch) {
            let (expected_crc, found_crc) = fault.checksums();
            return Ok(Some(ChainBreak { offset: cursor.offset(), expected_crc, found_crc }));
        }
        on_batch(&header, batch, cursor.offset())?;
        *cursor.chain = Chain { lsn: header.lsn.plus(header.padded()), crc: Some(header.crc) };
        carry.clear();
        piece = &piece[take..];
    }
    Ok(None)
}

/// Returns the highest `durable_end` in any intact batch header of this segment from `offset` on. It stops
/// early in a file that looks unused, because there may be many prepared segments.
pub(super) fn attested<D: Disk>(disk: &mut D, found: &SegmentFile, offset: u64) -> Result<Lsn, DiskError> {
    let mut best = Lsn(0);
    let mut used = found.header().is_some();
    read_pieces(disk, found.file, offset.max(BLOCK), found.bytes, &mut |at, piece| {
        for block in (0..piece.len()).step_by(BLOCK as usize) {
            let Some(header) = BatchHeader::decode(&piece[block..]) else { continue };
            let place = at + block as u64;
            let start = found.header().map(|h| h.start.plus(place - BLOCK));
            let wrong_place = start.is_some_and(|lsn| lsn != header.lsn);
            used |= header.segment_id == found.segment_id;
            if header.segment_id != found.segment_id || wrong_place || header.durable_end <= best {
                continue;
            }
            // A valid header is trusted even if its records are damaged.
            if header.check_header(&piece[block..]).is_ok() {
                best = header.durable_end;
            }
        }
        used || at < UNUSED_BYTES
    })?;
    Ok(best)
}
