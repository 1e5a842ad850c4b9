//! Opening on a disk with no room for a new segment and no spare file.
//!
//! Normally writing starts in a fresh segment, whose header makes the recovered end final. Without one, the
//! log could not record the compactions that free its segments, and would stay full forever. So it resumes
//! its last segment at the recovered end. That is safe, with two precautions:
//!
//! - A torn batch, and intact ones after it, may lie past the end. They were never acknowledged, and are
//!   zeroed first. Otherwise a later recovery that finds the preceding batch damaged might follow them.
//! - A dead process's write must not land there late. The directory lock is held until all such writes have
//!   finished (see [`crate::RingDisk`]), and the disk's cache has just been flushed.
//!
//! A segment with damage or a lost header is never resumed, because its place in the chain is uncertain.

use super::move_tail::PIECE_BYTES;
use super::scan::SegmentFile;
use crate::disk::{Disk, DiskError};
use crate::format::{HeaderBlock, SegmentId};
use crate::mutant;
use crate::wal::Wal;
use crate::wal::blocking_io::write_piece;
use crate::wal::space::Segment;

/// Makes the last segment the active one. False if that cannot be done.
pub(super) fn resume_last<D: Disk>(wal: &mut Wal<D>, segments: &[SegmentFile]) -> Result<bool, DiskError> {
    // A prepared or spare file is the better choice.
    if wal.segments.is_active() || wal.segments.prepared_count() > 0 || !wal.segments.spares.is_empty() {
        return Ok(false);
    }
    let sound = |segment_id: SegmentId| {
        let found = segments.iter().find(|found| found.segment_id == segment_id)?;
        let damaged = wal.recovered.damage.iter().any(|damage| damage.segment == found.name());
        match &found.head {
            HeaderBlock::Header(header) if found.rebuilt.is_none() && !damaged => Some((*header, found)),
            _ => None,
        }
    };
    // Empty segments may remain. The newest one records where the log ends.
    let mut held: Vec<SegmentId> = segments.iter().map(|found| found.segment_id).collect();
    held.retain(|segment_id| wal.segments.held.iter().any(|spare| spare.name == segment_id.file_name()));
    if let Some(newest) = held.last() {
        let Some((header, _)) = sound(*newest) else { return Ok(false) };
        if held.iter().any(|&segment_id| sound(segment_id).is_none()) || header.start != wal.next_lsn {
            return Ok(false);
        }
        let files: Vec<_> = held.iter().filter_map(|&segment_id| sound(segment_id)).collect();
        let (start, chain) = (wal.next_lsn, header.crc);
        let files: Vec<_> =
            files.iter().map(|(_, found)| (found.segment_id, found.file, found.bytes)).collect();
        for (segment_id, file, bytes) in files {
            wal.segments.push(Segment::empty(segment_id, file, bytes, start));
        }
        wal.segments.held.clear();
        wal.chain = chain;
    } else if sound(wal.segments.last_id()).is_none() {
        return Ok(false);
    }
    let resumed = wal.segments.resume() && erase_rest(wal)?;
    if resumed {
        wal.marks.wait_for_batch();
        tracing::warn!("no room for another segment: resuming the last one for compactions and votes");
    } else {
        wal.segments.suspend();
    }
    Ok(resumed)
}

/// Zeroes the rest of the active segment's file. Returns false if the disk is too full even for that.
fn erase_rest<D: Disk>(wal: &mut Wal<D>) -> Result<bool, DiskError> {
    let Some(last) = wal.segments.last() else { return Ok(false) };
    if mutant::UNCHAINED.on() {
        return Ok(true);
    }
    let (file, from, to) = (last.file, last.offset(last.end), last.bytes);
    let zeros = vec![0; PIECE_BYTES];
    for offset in (from..to).step_by(PIECE_BYTES) {
        let len = (to - offset).min(PIECE_BYTES as u64) as usize;
        match write_piece(&mut wal.disk, file, offset, &zeros[..len]) {
            Ok(()) => {}
            Err(error) if error.is_out_of_space() => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
