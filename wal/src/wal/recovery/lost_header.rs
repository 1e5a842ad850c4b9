//! Segment files without a valid header: telling damaged segments from unused files and abandoned copies.

use super::scan::{Chain, SegmentFile, attested, scan_segment};
use crate::disk::{Disk, DiskError};
use crate::format::{BLOCK, BatchHeader, HeaderBlock, Lsn, SegmentHeader, SegmentId};
use crate::wal::OpenError;
use crate::wal::blocking_io::{is_unreadable, read_past_errors, read_pieces};
use crate::wal::marks::FoundMarks;

/// How far to search an apparently unused segment for batches.
const UNUSED_BYTES: u64 = 64 << 10;

/// Whether the file is readable beyond its first block. If so, only that block is bad. If the file also has
/// no batch of this segment, it was recycled and the process stopped before writing the new header. As with a
/// damaged header, the other segments show whether acknowledged data is missing.
pub(super) fn reads_elsewhere<D: Disk>(disk: &mut D, found: &SegmentFile) -> Result<bool, DiskError> {
    let blocks = found.bytes / BLOCK;
    for block in
        [1, blocks / 2, blocks.saturating_sub(1)].into_iter().filter(|block| (1..blocks).contains(block))
    {
        if !is_unreadable(&read_past_errors(disk, found.file, block * BLOCK, BLOCK)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reconstructs the lost header of a used segment. With a damaged header, it searches the whole file. With
/// one that looks unwritten, it searches only the start.
pub(super) fn rebuild<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
) -> Result<Option<SegmentHeader>, DiskError> {
    match &found.head {
        HeaderBlock::Header(header) if header.segment_id == found.segment_id => Ok(None),
        HeaderBlock::Damaged { .. } | HeaderBlock::Foreign => rebuild_header(disk, found, found.bytes),
        HeaderBlock::Header(_) | HeaderBlock::Zeros => rebuild_header(disk, found, UNUSED_BYTES),
        HeaderBlock::Version(_) => Ok(None),
    }
}

/// The lowest id by which trim records may know a segment. Moving the tail gives it a new id, and only its
/// header says so. Without the header, look for the original. Nothing can precede position 0.
pub(super) fn original_id(segments: &[SegmentFile], found: &SegmentFile) -> SegmentId {
    let Some(SegmentHeader { start, .. }) = found.rebuilt else { return found.segment_id };
    if start == Lsn(0) {
        return SegmentId::NONE;
    }
    // A recycled file keeps its old header until it is used again.
    let ids = segments.iter().filter_map(|other| match other.head {
        HeaderBlock::Header(header) if header.start == start => Some(header.segment_id),
        _ => None,
    });
    ids.fold(found.segment_id, SegmentId::min)
}

/// Reconstructs a lost segment header from the positions stored in its batches. Searches the first `bytes` of
/// the file.
fn rebuild_header<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    bytes: u64,
) -> Result<Option<SegmentHeader>, DiskError> {
    let mut rebuilt = None;
    read_pieces(disk, found.file, BLOCK, bytes.min(found.bytes), &mut |at, piece| {
        for block in (0..piece.len()).step_by(BLOCK as usize) {
            let Some(batch) = BatchHeader::decode(&piece[block..]) else { continue };
            let offset = at + block as u64 - BLOCK;
            if batch.segment_id != found.segment_id
                || batch.seal
                || batch.lsn.0 < offset
                || batch.check_header(&piece[block..]).is_err()
            {
                continue;
            }
            rebuilt = Some(SegmentHeader {
                log_id: 0,
                segment_id: found.segment_id,
                segment_bytes: found.bytes,
                start: Lsn(batch.lsn.0 - offset),
                predecessor: SegmentId::NONE,
                previous_crc: 0,
                durable_end: Lsn(0),
                first_live: SegmentId::NONE,
                trim: Lsn(0),
                crc: 0,
            });
            return false;
        }
        true
    })?;
    Ok(rebuilt)
}

/// Whether a file holds batches of an earlier segment. Recycling keeps a damaged header, and that does not
/// make the file foreign.
pub(super) fn is_recycled<D: Disk>(disk: &mut D, found: &SegmentFile) -> Result<bool, DiskError> {
    Ok(last_batch(disk, found, |_, batch| batch.segment_id < found.segment_id)?.is_some())
}

/// Refuses a file with a damaged header if it contradicts an earlier segment. Batches carry no log id, but a
/// log never writes different data at a position that was already durable.
pub(super) fn check_same_history<D: Disk>(disk: &mut D, segments: &[SegmentFile]) -> Result<(), OpenError> {
    for (number, found) in segments.iter().enumerate() {
        let (HeaderBlock::Damaged { .. } | HeaderBlock::Foreign, Some(rebuilt)) = (found.head, found.rebuilt)
        else {
            continue;
        };
        let mut intact = segments[..number].iter().filter(|other| other.rebuilt.is_none());
        let Some(earlier) = intact.rfind(|other| other.header().is_some_and(|h| h.start <= rebuilt.start))
        else {
            continue;
        };
        let durable_end = attested(disk, earlier, BLOCK)?;
        let overlaps = |offset, batch: &BatchHeader| {
            is_own(found, offset, batch) && !batch.seal && batch.lsn < durable_end
        };
        let Some(suspect) = last_batch(disk, found, overlaps)? else { continue };
        let contradicts = |offset, batch: &BatchHeader| {
            is_own(earlier, offset, batch)
                && !batch.seal
                && (batch.lsn..batch.lsn.plus(batch.padded())).contains(&suspect.lsn)
                && (batch.lsn, batch.digest) != (suspect.lsn, suspect.digest)
        };
        if last_batch(disk, earlier, contradicts)?.is_some() {
            let (other, at) = (earlier.name(), suspect.lsn.0);
            let why = format!("it has no valid header, and {other} holds different data at position {at}");
            return Err(OpenError::ForeignFile { name: found.name(), why });
        }
    }
    Ok(())
}

/// Ignores the copies left by an interrupted tail move: batches without a header that start no later than an
/// earlier segment. But if the log went on to use a copy, the move completed and the header was damaged
/// afterwards. Then the copy counts, and the original is stale.
pub(super) fn forget_copies<D: Disk>(
    disk: &mut D,
    segments: &mut [SegmentFile],
    marks: &FoundMarks,
) -> Result<(), DiskError> {
    let successors = segments.iter().filter_map(SegmentFile::header).map(|h| (h.predecessor, h.durable_end));
    let in_use: Vec<(SegmentId, Lsn)> = successors.collect();
    for number in 0..segments.len() {
        let (earlier, copy) = (&segments[..number], &segments[number]);
        let Some(SegmentHeader { start, .. }) = copy.rebuilt else { continue };
        let Some(original) = earlier.iter().rfind(|other| other.header().is_some_and(|h| h.start >= start))
        else {
            continue;
        };
        let is_named = in_use.iter().any(|&(id, durable_end)| id == copy.segment_id && durable_end > start);
        if !is_named
            && !is_marked(disk, earlier, copy, start, marks)?
            && !has_new_batch(disk, copy, start, original, marks)?
        {
            segments[number].rebuilt = None;
        }
    }
    Ok(())
}

/// Whether the newest mark shows that the log used `copy`. Naming it is not enough: if a move finds the disk
/// full, the log starts an empty segment in the same file, and marks name it even before it has a header.
/// Such a mark attests only what the original holds.
fn is_marked<D: Disk>(
    disk: &mut D,
    earlier: &[SegmentFile],
    copy: &SegmentFile,
    start: Lsn,
    marks: &FoundMarks,
) -> Result<bool, DiskError> {
    let mark = marks.newest.as_ref().filter(|m| m.segment_id == copy.segment_id && m.durable_end > start);
    let Some(mark) = mark else { return Ok(false) };
    let original = earlier.iter().rfind(|other| other.header().is_some_and(|h| h.start == start));
    let Some(original) = original else { return Ok(true) };
    let ends_at_mark = |_, batch: &BatchHeader| {
        batch.segment_id == original.segment_id
            && mark.durable_end.0.checked_sub(batch.padded()) == Some(batch.lsn.0)
    };
    if has_new_batch(disk, copy, start, original, marks)? {
        return Ok(true);
    }
    if last_batch(disk, original, ends_at_mark)?.is_some() {
        return Ok(false);
    }
    // The last batch is damaged, whichever file it was in. Only an unfinished copy also lacks earlier ones.
    let limit = Lsn(mark.durable_end.0.saturating_sub(mark.back));
    Ok(intact_end(disk, copy, limit)? >= intact_end(disk, original, limit)?)
}

/// The end of a segment's unbroken chain of batches, up to `limit`.
fn intact_end<D: Disk>(disk: &mut D, found: &SegmentFile, limit: Lsn) -> Result<Lsn, DiskError> {
    let Some(header) = found.header() else { return Ok(Lsn(0)) };
    let mut chain = Chain { lsn: header.start, crc: None };
    scan_segment(disk, found, header, Some(limit), &mut chain, &mut |_, _, _| Ok::<_, DiskError>(()))??;
    Ok(chain.lsn)
}

/// Whether `copy` ends with a batch that was written after its header became durable and that `original` lacks.
fn has_new_batch<D: Disk>(
    disk: &mut D,
    copy: &SegmentFile,
    start: Lsn,
    original: &SegmentFile,
    marks: &FoundMarks,
) -> Result<bool, DiskError> {
    let Some(last) = last_batch(disk, copy, |offset, batch| is_own(copy, offset, batch))? else {
        return Ok(false);
    };
    if last.durable_end <= start || original.header().is_none_or(|header| header.start != start) {
        return Ok(false);
    }
    // The original may lack the batch because it is damaged. But a new batch attests all that was moved.
    let earlier_mark = marks.newest.as_ref().filter(|mark| mark.segment_id < copy.segment_id);
    let marked = earlier_mark.map_or(start, |mark| mark.durable_end);
    if last.durable_end < marked.max(attested(disk, original, BLOCK)?) {
        return Ok(false);
    }
    Ok(last_batch(disk, original, |_, batch| (batch.lsn, batch.digest) == (last.lsn, last.digest))?.is_none())
}

/// Whether the batch at `offset` carries the segment's id and the position that belongs there.
fn is_own(found: &SegmentFile, offset: u64, batch: &BatchHeader) -> bool {
    batch.segment_id == found.segment_id
        && found.header().is_some_and(|header| batch.lsn == header.start.plus(offset - BLOCK))
}

/// The last valid batch header in a file that `wanted` accepts, given its offset.
fn last_batch<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    wanted: impl Fn(u64, &BatchHeader) -> bool,
) -> Result<Option<BatchHeader>, DiskError> {
    let mut last = None;
    read_pieces(disk, found.file, BLOCK, found.bytes, &mut |at, piece| {
        for (offset, block) in (at..).step_by(BLOCK as usize).zip(piece.chunks(BLOCK as usize)) {
            let batch = BatchHeader::decode(block).filter(|batch| batch.check_header(block).is_ok());
            last = batch.filter(|batch| wanted(offset, batch)).or(last);
        }
        true
    })?;
    Ok(last)
}
