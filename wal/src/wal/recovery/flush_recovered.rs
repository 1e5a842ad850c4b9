//! Makes recovered data durable before the owner acts on it, because it may have come from a cache.
//!
//! Flushing every file is not enough. An earlier failed flush may have marked unwritten pages clean, so the
//! next flush skips them although reads still see them. That affects only the writes in flight when the last
//! process stopped, because everything that the log attests is durable. So the unattested tail is reread,
//! checked and written back in place. A full file system may refuse the flush or the write, but one of them
//! must succeed.

use super::Listing;
use super::chain::Replay;
use super::move_tail::PIECE_BYTES;
use super::scan::{Chain, SegmentFile, scan_segment};
use crate::disk::{Disk, DiskError, Op};
use crate::format::{BLOCK, BatchHeader, Lsn, SegmentHeader};
use crate::mutant;
use crate::wal::blocking_io::{perform, read_past_errors, write_piece};
use crate::wal::damage::is_torn_seal;
use crate::wal::space::{Segment, seal_bytes};

/// Attempts at rereading batches that were intact during replay.
const TRIES: u32 = 3;

/// Makes all recovered data durable. Lack of space is an error only if both the flush and the write-back
/// fail.
pub(super) fn flush_recovered<D: Disk>(
    disk: &mut D,
    listing: &Listing,
    replay: &Replay,
) -> Result<(), DiskError> {
    let mut flushed = true;
    for found in &listing.segments {
        match perform(disk, Op::Sync { file: found.file }) {
            Err(error) if error.is_out_of_space() => flushed = false,
            other => drop(other?),
        }
    }
    // A file's name is durable before the file is used, so a full disk may safely refuse this.
    match perform(disk, Op::SyncDir) {
        Err(error) if error.is_out_of_space() => {}
        other => drop(other?),
    }
    for segment in &replay.kept {
        let Some(found) = listing.segments.iter().find(|found| found.segment_id == segment.segment_id) else {
            continue;
        };
        match write_again(disk, found, segment, replay.durable_end) {
            Err(error) if error.is_out_of_space() && flushed => {}
            other => other?,
        }
    }
    // A seal is attested only by a later batch, so the last segment's is not the only one that may be torn.
    let mut unattested = replay.kept.iter().filter(|s| s.start < s.end && s.end >= replay.durable_end);
    unattested.try_for_each(|segment| erase_torn_seal(disk, segment))
}

/// Writes back the unattested part of a segment, including its header if necessary.
fn write_again<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    segment: &Segment,
    attested: Lsn,
) -> Result<(), DiskError> {
    let Some(header) = segment.header.filter(|_| segment.end > attested) else { return Ok(()) };
    if attested <= segment.start {
        let mut block = vec![0; BLOCK as usize];
        header.encode(&mut block);
        write_piece(disk, segment.file, 0, &block)?;
    }
    let mut chain = Chain { lsn: attested.max(segment.start), crc: None };
    if mutant::WRITE_BACK_UNCHECKED.on() {
        let offset = segment.offset(chain.lsn);
        let bytes = read_past_errors(disk, segment.file, offset, segment.end.since(chain.lsn))?;
        return write_piece(disk, segment.file, offset, &bytes);
    }
    let mut tries = 0;
    while chain.lsn < segment.end {
        let from = chain.lsn;
        let bytes = intact_from(disk, found, &header, segment.end, &mut chain)?;
        if bytes.is_empty() {
            tries += 1;
            if tries == TRIES {
                let (name, offset) = (found.name(), Some(segment.offset(from)));
                return Err(DiskError { op: "read", name, offset, errno: libc::EIO });
            }
            continue;
        }
        tries = 0;
        write_piece(disk, segment.file, segment.offset(from), &bytes)?;
    }
    Ok(())
}

/// Reads about one write's worth of intact batches from the chain's position, padded as on disk.
fn intact_from<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    header: &SegmentHeader,
    end: Lsn,
    chain: &mut Chain,
) -> Result<Vec<u8>, DiskError> {
    let mut bytes = Vec::new();
    let mut on_batch = |batch: &BatchHeader, source: &[u8], _: u64| -> Result<(), ()> {
        if bytes.len() >= PIECE_BYTES {
            return Err(());
        }
        bytes.extend_from_slice(&source[..batch.length as usize]);
        let padding = batch.padded() as usize - batch.length as usize;
        bytes.extend_from_slice(&[0; BLOCK as usize][..padding]);
        Ok(())
    };
    // The scan's result does not matter, because the chain advances only past accepted batches.
    let _ = scan_segment(disk, found, header, Some(end), chain, &mut on_batch)?;
    Ok(bytes)
}

/// Erases a seal that a crash tore. It is not needed, but the scrubber would report it as damage.
fn erase_torn_seal<D: Disk>(disk: &mut D, segment: &Segment) -> Result<(), DiskError> {
    let offset = segment.offset(segment.end);
    if offset >= segment.bytes || mutant::TORN_SEAL_IS_DAMAGE.on() {
        return Ok(());
    }
    let len = seal_bytes(segment.bytes).min(segment.bytes - offset);
    let bytes = read_past_errors(disk, segment.file, offset, len)?;
    if !is_torn_seal(&bytes, segment.segment_id, segment.end) {
        return Ok(());
    }
    match write_piece(disk, segment.file, offset, &[0; BLOCK as usize]) {
        Err(error) if error.is_out_of_space() => Ok(()),
        other => other,
    }
}
