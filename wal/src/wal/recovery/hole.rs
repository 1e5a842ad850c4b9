//! Examines a *hole*, a damaged range of durable data: the kind of damage, where the log resumes, which
//! records survive, and what the next directory says it held.

use super::scan::{Chain, SegmentFile};
use crate::disk::{Disk, DiskError};
use crate::format::{
    BATCH_HEADER_BYTES, BLOCK, BatchFault, BatchHeader, Kind, Lsn, MARK_SLOT_BYTES, Mark, RECORD_ALIGN,
    Record, check_record, decode_record,
};
use crate::wal::DamageKind;
use crate::wal::blocking_io::{is_unreadable, read_pieces};
use crate::wal::damage::classify_block;

/// The maximum bytes of a hole searched for intact records.
const SALVAGE_BYTES_MAX: u64 = 16 << 20;
/// The maximum bytes checksummed while guessing at record boundaries.
const SEARCH_BYTES_MAX: u64 = 64 << 20;

/// A damaged range of the log.
pub(super) struct Hole {
    pub(super) start: Lsn,
    /// Where the log resumes.
    pub(super) end: Lsn,
    /// The batch header, if it is intact and only records are damaged.
    pub(super) head: Option<BatchHeader>,
    pub(super) kind: DamageKind,
    /// What the hole contained.
    pub(super) directory: HoleDirectory,
    /// The bytes, as read.
    bytes: Vec<u8>,
}

/// What is known of the batches in a hole.
pub(super) enum HoleDirectory {
    /// The hole is exactly one batch, and this is its directory.
    Whole(Vec<u8>),
    /// The directory of the hole's last batch only.
    Last(Vec<u8>),
    Lost,
}

/// The context of a hole, which starts at the chain's position.
pub(super) struct DamageSite<'a> {
    pub(super) found: &'a SegmentFile,
    pub(super) chain: Chain,
    /// Where the next segment starts.
    pub(super) limit: Option<Lsn>,
    pub(super) next: Option<&'a SegmentFile>,
    pub(super) durable_end: Lsn,
    pub(super) mark: Option<&'a Mark>,
}

impl DamageSite<'_> {
    /// Examines the damage.
    pub(super) fn survey<D: Disk>(&self, disk: &mut D) -> Result<Hole, DiskError> {
        let start = self.chain.lsn;
        let offset = self.found.offset(start);
        let block = read(disk, self.found, offset, BLOCK)?;
        let (head, kind) = self.classify(&block);
        let end = match head {
            Some(head) => start.plus(head.padded()),
            None => self.next_batch_start(disk, offset + BLOCK)?.or(self.limit).unwrap_or(self.durable_end),
        };
        // Batches past the durable prefix cannot be linked to anything readable.
        let end = end.min(self.durable_end);
        let directory = self.directory(disk, start, end)?;
        let last = self.found.offset(end).min(self.found.bytes).min(offset + SALVAGE_BYTES_MAX);
        let bytes = read(disk, self.found, offset, last.saturating_sub(offset))?;
        let unreadable = bytes.chunks(BLOCK as usize).any(is_unreadable);
        let kind = if unreadable { DamageKind::Unreadable } else { kind };
        Ok(Hole { start, end, head, kind, directory, bytes })
    }

    /// Classifies the block where a batch should start, and returns its header if that is intact.
    fn classify(&self, block: &[u8]) -> (Option<BatchHeader>, DamageKind) {
        let Some(header) = BatchHeader::decode(block).filter(|h| h.check_header(block).is_ok()) else {
            return (None, classify_block(block));
        };
        if header.segment_id != self.found.segment_id {
            return (None, DamageKind::Recycled);
        }
        if header.lsn != self.chain.lsn || header.seal {
            return (None, DamageKind::Misdirected);
        }
        if self.chain.crc.is_some_and(|crc| crc != header.previous_crc) {
            return (None, DamageKind::OtherHistory);
        }
        let end = header.lsn.plus(header.padded());
        let inside = end <= self.durable_end && self.limit.is_none_or(|limit| end <= limit);
        (inside.then_some(header), DamageKind::Checksum)
    }

    /// The first position after the damage with an intact batch header or directory.
    fn next_batch_start<D: Disk>(&self, disk: &mut D, from: u64) -> Result<Option<Lsn>, DiskError> {
        let to = self.limit.map_or(self.found.bytes, |limit| self.found.offset(limit));
        let mut place = None;
        read_pieces(disk, self.found.file, from, to.min(self.found.bytes), &mut |at, piece| {
            for block in (0..piece.len()).step_by(BLOCK as usize) {
                let lsn = self.chain.lsn.plus(at + block as u64 - self.found.offset(self.chain.lsn));
                if begins_batch(&piece[block..], self.found, lsn) {
                    place = Some(lsn);
                    return false;
                }
            }
            true
        })?;
        Ok(place)
    }

    /// Finds the hole's directory in the next batch, the seal, the next segment's first batch or the mark.
    fn directory<D: Disk>(&self, disk: &mut D, start: Lsn, end: Lsn) -> Result<HoleDirectory, DiskError> {
        let here = read_directory(disk, self.found, self.found.offset(end), end)?;
        let mut copies = vec![here];
        if self.limit == Some(end)
            && let Some(next) = self.next
        {
            copies.push(read_directory(disk, next, BLOCK, end)?);
        }
        // Marks are soon overwritten. Use one only at the end of the log, where the next batch will repeat
        // its directory. Otherwise the next open would know less than this one.
        let at_end = |mark: &&Mark| mark.durable_end == end && end == self.durable_end;
        if let Some(mark) = self.mark.filter(at_end) {
            copies.push(Some((mark.back, mark.directory.clone())));
        }
        let mut known = copies.into_iter().flatten().filter(|(back, _)| *back != 0);
        let known = known.find(|(back, _)| end.0.checked_sub(*back).is_some_and(|at| at >= start.0));
        Ok(match known {
            Some((back, bytes)) if back == end.since(start) => HoleDirectory::Whole(bytes),
            Some((_, bytes)) => HoleDirectory::Last(bytes),
            None => HoleDirectory::Lost,
        })
    }
}

impl Hole {
    /// The hole's intact records, in order.
    pub(super) fn salvage(&self) -> Vec<(Lsn, Record<'_>)> {
        let mut records = Vec::new();
        let (mut at, mut budget) = (BATCH_HEADER_BYTES, SEARCH_BYTES_MAX);
        while at + RECORD_ALIGN <= self.bytes.len() && budget > 0 {
            let (lsn, bytes) = (self.start.plus(at as u64), &self.bytes[at..]);
            let size = decode_record(bytes, None).map_or(RECORD_ALIGN, |record| record.bytes);
            budget = budget.saturating_sub(size as u64);
            match check_record(bytes, lsn).ok().and_then(|_| decode_record(bytes, None).ok()) {
                Some(record) => {
                    at += record.bytes;
                    if record.header.kind != Kind::Directory {
                        records.push((lsn, record));
                    }
                }
                None => at += RECORD_ALIGN,
            }
        }
        records
    }

    /// The stored and computed checksums, where they are meaningful.
    pub(super) fn checksums(&self) -> (u32, u32) {
        let Some(header) = self.head.or_else(|| BatchHeader::decode(&self.bytes)) else { return (0, 0) };
        header.check(&self.bytes).map_err(BatchFault::checksums).err().unwrap_or((header.crc, header.crc))
    }
}

/// Whether `bytes` starts with this segment's batch at `lsn`.
fn begins_batch(bytes: &[u8], found: &SegmentFile, lsn: Lsn) -> bool {
    let header = BatchHeader::decode(bytes).filter(|h| h.segment_id == found.segment_id && h.lsn == lsn);
    header.is_some_and(|h| !h.seal && h.check_header(bytes).is_ok())
        || directory_at(bytes, found, lsn).is_some()
}

/// The directory stored in the batch at `lsn`, with the distance back to the batch that it describes.
fn directory_at<'a>(bytes: &'a [u8], found: &SegmentFile, lsn: Lsn) -> Option<(u64, &'a [u8])> {
    // A moved tail may return to its old file, where batches that were cut off still lie at their positions.
    let is_stale = |h: BatchHeader| h.segment_id != found.segment_id && h.check_header(bytes).is_ok();
    if BatchHeader::decode(bytes).is_some_and(is_stale) {
        return None;
    }
    let at = lsn.plus(BATCH_HEADER_BYTES as u64);
    let record = decode_record(bytes.get(BATCH_HEADER_BYTES..)?, Some(at)).ok()?;
    (record.header.kind == Kind::Directory).then_some((record.header.index, record.payload))
}

fn read_directory<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    offset: u64,
    lsn: Lsn,
) -> Result<Option<(u64, Vec<u8>)>, DiskError> {
    let len = MARK_SLOT_BYTES.min(found.bytes.saturating_sub(offset));
    let bytes = read(disk, found, offset, len)?;
    Ok(directory_at(&bytes, found, lsn).map(|(back, directory)| (back, directory.to_vec())))
}

fn read<D: Disk>(disk: &mut D, found: &SegmentFile, offset: u64, len: u64) -> Result<Vec<u8>, DiskError> {
    let mut bytes = Vec::with_capacity(len as usize);
    read_pieces(disk, found.file, offset, offset + len, &mut |_, piece| {
        bytes.extend_from_slice(piece);
        true
    })?;
    Ok(bytes)
}

/// Whether a segment has its seal at this position, so that the log was continuing in another.
pub(super) fn is_sealed<D: Disk>(disk: &mut D, found: &SegmentFile, lsn: Lsn) -> Result<bool, DiskError> {
    let block = read(disk, found, found.offset(lsn), BLOCK)?;
    Ok(BatchHeader::decode(&block).is_some_and(|h| {
        h.seal && h.segment_id == found.segment_id && h.lsn == lsn && h.check_header(&block).is_ok()
    }))
}
