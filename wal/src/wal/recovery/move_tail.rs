//! Moves the last segment's batches into the fresh segment at open. Writing always starts in a fresh file, so
//! each restart would otherwise leave a mostly empty one behind.

use super::scan::{Chain, SegmentFile, scan_segment};
use crate::disk::{Disk, DiskError, FileId, Op};
use crate::format::{BLOCK, BatchHeader, Lsn, SegmentHeader, SegmentId};
use crate::wal::blocking_io::{perform, write_piece};
use crate::wal::space::capacity;
use crate::wal::{OpenError, Wal};

/// Bytes of one write.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// Copies the last segment's batches to the next prepared file and activates it, if they fill at most half a
/// segment. Their positions do not change. The copies become durable before the new header, and until then
/// the old segment counts. Returns whether the tail was moved; a full disk is not an error.
pub(super) fn move_tail<D: Disk>(wal: &mut Wal<D>, segments: &[SegmentFile]) -> Result<bool, OpenError> {
    let (Some(prepared), Some(last)) = (wal.segments.next_prepared(), wal.segments.last()) else {
        return Ok(false);
    };
    let (start, end, segment_id) = (last.start, last.end, last.segment_id);
    let len = end.since(start);
    // Leave room for the log's own records and a few votes.
    if len + 2 * BLOCK > capacity(prepared.bytes) / 2 {
        return Ok(false);
    }
    let Some(found) = segments.iter().find(|f| f.segment_id == segment_id) else { return Ok(false) };
    // Never move a damaged segment.
    if found.rebuilt.is_some() || wal.recovered.damage.iter().any(|d| d.segment == found.name()) {
        return Ok(false);
    }
    let Some(old) = found.header().copied() else { return Ok(false) };
    let predecessor = wal.segments.before_last();
    let mut header = SegmentHeader {
        log_id: wal.log_id,
        segment_id: prepared.segment_id,
        segment_bytes: prepared.bytes,
        start,
        predecessor,
        previous_crc: old.previous_crc,
        durable_end: wal.durable_end,
        first_live: match predecessor {
            SegmentId::NONE => prepared.segment_id,
            _ => wal.segments.first_id().unwrap_or(prepared.segment_id),
        },
        trim: wal.reclaim.trimmed_at,
        crc: 0,
    };
    let mut block = vec![0; BLOCK as usize];
    header.crc = header.encode(&mut block);
    let Some((bytes, chain)) = resealed(&mut wal.disk, found, &old, &header, end)? else { return Ok(false) };
    match write(&mut wal.disk, prepared.file, &bytes, &block) {
        Ok(()) => {}
        Err(error) if error.is_out_of_space() => return Ok(false),
        Err(error) => return Err(error.into()),
    }
    wal.segments.replace_last(prepared, header, end);
    wal.chain = chain;
    Ok(true)
}

/// A segment's batches rechained to a new header, with their last checksum. `None` if they are no longer
/// readable.
fn resealed<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    old: &SegmentHeader,
    new: &SegmentHeader,
    end: Lsn,
) -> Result<Option<(Vec<u8>, u32)>, OpenError> {
    let mut bytes: Vec<u8> = Vec::with_capacity(end.since(old.start) as usize);
    let mut crc = new.crc;
    let mut chain = Chain { lsn: old.start, crc: Some(old.crc) };
    let mut on_batch = |batch: &BatchHeader, source: &[u8], _: u64| -> Result<(), OpenError> {
        let at = bytes.len();
        bytes.extend_from_slice(&source[..batch.padded() as usize]);
        let moved = BatchHeader { segment_id: new.segment_id, previous_crc: crc, ..*batch };
        crc = moved.seal(&mut bytes[at..]);
        Ok(())
    };
    let damage = scan_segment(disk, found, old, Some(end), &mut chain, &mut on_batch)??;
    if let Some(damage) = damage {
        // The batch was intact during replay. Leave it for the scrubber.
        tracing::error!(
            segment = found.name(),
            damage.offset,
            "a batch that was intact during replay is now damaged"
        );
        return Ok(None);
    }
    Ok(Some((bytes, crc)))
}

fn write<D: Disk>(disk: &mut D, file: FileId, batches: &[u8], header: &[u8]) -> Result<(), DiskError> {
    for (number, piece) in batches.chunks(PIECE_BYTES).enumerate() {
        write_piece(disk, file, BLOCK + (number * PIECE_BYTES) as u64, piece)?;
    }
    perform(disk, Op::Sync { file })?;
    write_piece(disk, file, 0, header)
}
