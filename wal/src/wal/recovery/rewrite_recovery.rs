//! Recovery of rewritten streams, and why it is safe.
//!
//! A rewrite appends a begin record, a copy of every entry in index order, and an end record. Entries
//! appended meanwhile are copied too. If the stream is overwritten or compacted meanwhile, no end record is
//! written. So an end record proves that the copies *are* the stream's entries at that position, and a begin
//! record alone means nothing.
//!
//! Old segments are freed only after a *trim* record is durable. That record is written only after every
//! rewrite, state and compaction that moved live data out of them is durable. A trim record is therefore true
//! as soon as it exists, even if it is not on the chain. That leaves three cases for the segments with a
//! stream's old entries:
//!
//! - None was freed. Recovery replays the old entries in order and collects only the positions of the copies,
//!   which it adopts at the end record. Without an end record, it keeps the old entries.
//! - Some were freed. The remaining old entries may start anywhere (11 to 20, with 1 to 10 gone), so they
//!   must not be replayed. But the trim record lists the stream with the position of its last rewrite, and
//!   guarantees that this rewrite is complete. Recovery reads the newest trim record first, skips the
//!   stream's entries before that position, and replays the copies directly.
//! - All were freed, so the stream is empty at its begin record. The copies wait in memory, one stream at a
//!   time, for the end record. It is missing if the stream was compacted during the rewrite.
//!
//! A stream that was replaced from its first entry on is treated the same way, because its old entries may
//! also lose their start.
//!
//! As a result, the owner receives an uncompacted stream in order from its first entry, and never has to
//! buffer. A trim record lists a stream as long as any superseded entry remains in the log. The newest such
//! entry is the stream's last one when the rewrite ended, or the last one relocated before that. The begin
//! record is kept as long as the stream's first entry is one of the copies.
//!
//! Finding the newest trim record needs no full scan. Each segment header points to the newest one that was
//! durable when the header was submitted, and any newer one lies after that header's `durable_end`. So
//! recovery reads only the newest header and the intact batches from its `durable_end` on.

use std::collections::{BTreeMap, BTreeSet};

use super::scan::SegmentFile;
use crate::disk::{Disk, DiskError};
use crate::format::{
    BLOCK, BatchHeader, Kind, Lsn, Record, RecordFault, RecordHeader, Records, SCATTERED, SegmentId,
    decode_moves, decode_record,
};
use crate::index::Index;
use crate::wal::blocking_io::read_pieces;
use crate::wal::reclaim::LastRewrite;
use crate::wal::{EntryHeader, OpenError, StreamId, StreamSlot};

/// A trim record.
#[derive(Clone, Debug)]
struct Trim {
    lsn: Lsn,
    first_live: SegmentId,
    moves: Vec<(u64, Lsn)>,
}

/// A copy in memory; `None` if it is damaged or the owner has the original.
pub(super) type HeldCopy = Option<(EntryHeader, Vec<u8>)>;

/// A rewrite whose end was not seen yet.
#[derive(Debug)]
pub(super) struct OpenRewrite {
    pub(super) stream: u64,
    pub(super) begin: Lsn,
    /// A trim record says that it is complete.
    pub(super) known: bool,
    pub(super) first: u64,
    /// The positions of the copies so far, starting at `first`.
    pub(super) positions: Vec<Lsn>,
    /// A copy is damaged.
    pub(super) lost: bool,
    /// The copies themselves, buffered if the owner may not have seen all the originals.
    pub(super) held: Option<Vec<HeldCopy>>,
}

impl OpenRewrite {
    /// The index of the next copy.
    pub(super) fn next(&self) -> u64 {
        self.first + self.positions.len() as u64
    }
}

/// Recovery's state for rewrites.
#[derive(Debug, Default)]
pub(super) struct RewriteRecovery {
    /// Trim records that may be the newest, oldest first.
    trims: Vec<Trim>,
    /// Streams listed in the newest trim record: the start of the rewrite, and the newest entry skipped.
    pub(super) known: BTreeMap<u64, (Lsn, Lsn)>,
    /// Streams that it lists as scattered; see `scattered.rs`.
    pub(super) scattered: BTreeSet<u64>,
    /// The newest trim record is lost, so those lists were reconstructed from the intact batches alone.
    pub(super) is_surveyed: bool,
    pub(super) open: Option<OpenRewrite>,
    /// Complete rewrites, by slot.
    pub(super) found: BTreeMap<u32, LastRewrite>,
}

impl RewriteRecovery {
    /// Finds the newest trim record in `chain`, which is ordered oldest first. `missing` is the chain's
    /// absent predecessor, if any. `durable_end` comes from the marks and segment headers.
    pub(super) fn find<D: Disk>(
        disk: &mut D,
        chain: &[&SegmentFile],
        missing: SegmentId,
        durable_end: Lsn,
    ) -> Result<RewriteRecovery, OpenError> {
        let mut moves = RewriteRecovery::default();
        let intact = |found: &&&SegmentFile| found.rebuilt.is_none() && found.header().is_some();
        let newest = chain.iter().rev().find(intact).and_then(|found| found.header());
        let (trim, from) = newest.map_or((Lsn(0), Lsn(0)), |header| (header.trim, header.durable_end));
        let mut lost = false;
        if trim > Lsn(0) {
            let named = trim_at(disk, chain, trim)?;
            lost = named.is_none();
            moves.trims.extend(named);
        }
        each_batch(disk, chain, from, &mut |batch, bytes| {
            for (lsn, record) in Records::new(batch, bytes).flatten() {
                if record.header.kind == Kind::Trim && lsn > trim {
                    moves.trims.push(trim_of(lsn, &record));
                }
            }
        })?;
        moves.trims.sort_by_key(|trim| trim.lsn);
        if let Some(newest) = moves.trims.last() {
            moves.known = newest.moves.iter().map(|&(stream, begin)| (stream, (begin, Lsn(0)))).collect();
        }
        // If segments were freed and no readable trim record covers them, survey the whole log.
        let oldest = chain.first().map_or(SegmentId::NONE, |found| found.segment_id);
        let headers = chain.iter().filter_map(|found| found.header());
        let needed = headers.map(|header| header.first_live).max().unwrap_or(SegmentId::NONE);
        let trimmed = moves.first_live();
        if lost || (missing != SegmentId::NONE && oldest > trimmed) || needed > trimmed.max(oldest) {
            moves.known = RewriteSurvey::of(disk, chain, durable_end)?;
            moves.is_surveyed = true;
        }
        let scattered = moves.known.iter().filter(|(_, (begin, _))| *begin == SCATTERED);
        moves.scattered = scattered.map(|(stream, _)| *stream).collect();
        moves.known.retain(|_, (begin, _)| *begin != SCATTERED);
        Ok(moves)
    }

    /// The oldest segment that is needed.
    pub(super) fn first_live(&self) -> SegmentId {
        self.trims.last().map_or(SegmentId::NONE, |trim| trim.first_live)
    }

    /// The position and first needed segment of the newest trim record before `end`.
    pub(super) fn counted(&self, end: Lsn) -> (Lsn, SegmentId) {
        let counted = self.trims.iter().rev().find(|trim| trim.lsn < end);
        counted.map_or((Lsn(0), SegmentId::NONE), |trim| (trim.lsn, trim.first_live))
    }

    /// Whether to skip an entry's record because a rewrite superseded it.
    pub(super) fn skips(&mut self, stream: u64, lsn: Lsn) -> bool {
        if self.known.is_empty() {
            return false;
        }
        let copying = self.open.as_ref().is_some_and(|open| open.known && open.stream == stream);
        match self.known.get_mut(&stream) {
            Some((begin, dead_until)) if lsn < *begin || copying => {
                *dead_until = (*dead_until).max(lsn);
                true
            }
            _ => false,
        }
    }

    /// The last rewrite of each stream, which later trim records must list.
    pub(super) fn into_last_rewrites(mut self, index: &mut Index) -> Vec<LastRewrite> {
        for (&stream, &(begin, dead_until)) in &self.known {
            let slot = index.slot(StreamId(stream));
            self.found.entry(slot.0).or_insert(LastRewrite { slot, begin, end: begin, dead_until });
        }
        self.found.into_values().collect()
    }

    /// Whether a stream's entries before `end` are superseded.
    pub(super) fn supersedes(&self, stream: u64, end: Lsn) -> bool {
        let copying = self.open.as_ref().is_some_and(|open| open.known && open.stream == stream);
        copying || self.known.get(&stream).is_some_and(|(begin, _)| end <= *begin)
    }

    /// Ends the open rewrite at an opaque hole, which may have held its end record. Later copies are handled
    /// individually. Returns the stream if a trim record guarantees that the rewrite completed.
    pub(super) fn interrupt(&mut self, index: &mut Index, at: Lsn) -> Option<StreamSlot> {
        let open = self.open.take().filter(|open| open.known)?;
        let slot = index.slot(StreamId(open.stream));
        let dead_until = self.known.get(&open.stream).map_or(Lsn(0), |known| known.1);
        self.found.insert(slot.0, LastRewrite { slot, begin: open.begin, end: at, dead_until });
        Some(slot)
    }
}

fn trim_of(lsn: Lsn, record: &Record<'_>) -> Trim {
    Trim { lsn, first_live: SegmentId(record.header.index), moves: decode_moves(record.payload).collect() }
}

/// The trim record that a header names; `None` if it is damaged.
fn trim_at<D: Disk>(disk: &mut D, chain: &[&SegmentFile], lsn: Lsn) -> Result<Option<Trim>, DiskError> {
    let holds = |found: &&&SegmentFile| found.header().is_some_and(|header| header.start <= lsn);
    let Some(found) = chain.iter().rev().find(holds) else { return Ok(None) };
    let offset = found.offset(lsn);
    let mut bytes = BLOCK;
    loop {
        let first = offset / BLOCK * BLOCK;
        let end = (offset + bytes).next_multiple_of(BLOCK).min(found.bytes);
        let mut data = Vec::new();
        if first < end {
            read_pieces(disk, found.file, first, end, &mut |_, piece| {
                data.extend_from_slice(piece);
                true
            })?;
        }
        match decode_record(data.get((offset - first) as usize..).unwrap_or(&[]), Some(lsn)) {
            Ok(record) if record.header.kind == Kind::Trim => return Ok(Some(trim_of(lsn, &record))),
            Err(RecordFault::Short { bytes: more }) if end < found.bytes && more as u64 > bytes => {
                bytes = more as u64;
            }
            Ok(_) | Err(_) => return Ok(None),
        }
    }
}

/// Reconstructs a damaged trim record from the whole log: which streams were rewritten or fully replaced, and
/// where.
#[derive(Default)]
struct RewriteSurvey {
    /// First index of each stream.
    first: BTreeMap<u64, u64>,
    /// The rewrite in progress.
    begun: Option<(u64, Lsn)>,
    /// The end of the previous intact batch.
    next_batch: Option<Lsn>,
    /// A batch has been missing since the last begin record.
    has_gap: bool,
    moves: BTreeMap<u64, (Lsn, Lsn)>,
}

impl RewriteSurvey {
    fn of<D: Disk>(
        disk: &mut D,
        chain: &[&SegmentFile],
        durable_end: Lsn,
    ) -> Result<BTreeMap<u64, (Lsn, Lsn)>, DiskError> {
        let mut durable_end = durable_end;
        each_batch(disk, chain, Lsn(0), &mut |batch, _| durable_end = durable_end.max(batch.durable_end))?;
        let mut survey = RewriteSurvey::default();
        each_batch(disk, chain, Lsn(0), &mut |batch, bytes| {
            let expected = survey.next_batch.replace(batch.lsn.plus(batch.padded()));
            survey.has_gap |= expected.is_some_and(|expected| expected != batch.lsn);
            for (lsn, record) in Records::new(batch, bytes).flatten().filter(|(lsn, _)| *lsn < durable_end) {
                survey.take(lsn, &record.header);
            }
        })?;
        Ok(survey.moves)
    }

    fn take(&mut self, lsn: Lsn, header: &RecordHeader) {
        let stream = header.stream;
        match header.kind {
            Kind::Entry => {
                let first = self.first.entry(stream).or_insert(u64::MAX);
                if *first != u64::MAX && header.index <= *first {
                    self.moves.insert(stream, (lsn, Lsn(0)));
                }
                *first = header.index.min(*first);
            }
            Kind::Moved => {
                let first = self.first.entry(stream).or_insert(u64::MAX);
                *first = header.index.min(*first);
                self.moves.insert(stream, (SCATTERED, Lsn(0)));
            }
            Kind::RewriteBegin => (self.begun, self.has_gap) = (Some((stream, lsn)), false),
            // The matching begin record may be lost, and `begun` may be an abandoned rewrite. The rules for
            // scattered streams need no begin record.
            Kind::RewriteEnd if self.has_gap => {
                self.moves.insert(stream, (SCATTERED, Lsn(0)));
                self.first.insert(stream, header.index);
            }
            Kind::RewriteEnd => {
                if let Some((_, begin)) = self.begun.take().filter(|begun| begun.0 == stream) {
                    self.moves.insert(stream, (begin, Lsn(0)));
                    self.first.insert(stream, header.index);
                }
            }
            _ => {}
        }
    }
}

/// Calls `each` for the chain's intact batches from a position on, in order.
fn each_batch<D: Disk>(
    disk: &mut D,
    chain: &[&SegmentFile],
    from: Lsn,
    each: &mut dyn FnMut(&BatchHeader, &[u8]),
) -> Result<(), DiskError> {
    for (number, found) in chain.iter().enumerate() {
        let Some(header) = found.header() else { continue };
        let successor = chain.get(number + 1).and_then(|next| next.header());
        let file_end = header.start.plus(found.bytes - BLOCK);
        let limit = successor.map_or(file_end, |next| next.start.min(file_end));
        if limit <= from {
            continue;
        }
        let offset = BLOCK + from.0.saturating_sub(header.start.0) / BLOCK * BLOCK;
        intact_batches(disk, found, offset, found.offset(limit), header.start, each)?;
    }
    Ok(())
}

/// Calls `each` for every intact batch in a range of a segment, chained or not, in order.
fn intact_batches<D: Disk>(
    disk: &mut D,
    found: &SegmentFile,
    offset: u64,
    end: u64,
    start: Lsn,
    each: &mut dyn FnMut(&BatchHeader, &[u8]),
) -> Result<(), DiskError> {
    // Batches that began in an earlier piece, with their bytes so far.
    let mut partial: Vec<(BatchHeader, Vec<u8>)> = Vec::new();
    read_pieces(disk, found.file, offset.max(BLOCK), end, &mut |at, piece| {
        partial.retain_mut(|(header, bytes)| {
            let missing = header.length as usize - bytes.len();
            bytes.extend_from_slice(&piece[..missing.min(piece.len())]);
            let is_complete = missing <= piece.len();
            if is_complete && header.check(bytes).is_ok() {
                each(header, bytes);
            }
            !is_complete
        });
        for block in (0..piece.len()).step_by(BLOCK as usize) {
            let place = at + block as u64;
            let Some(header) = BatchHeader::decode(&piece[block..]) else { continue };
            let here = header.segment_id == found.segment_id && header.lsn == start.plus(place - BLOCK);
            if !here || place + header.padded() > end || header.seal {
                continue;
            }
            match piece.get(block..block + header.length as usize) {
                Some(batch) if header.check(batch).is_ok() => each(&header, batch),
                Some(_) => {}
                None => partial.push((header, piece[block..].to_vec())),
            }
        }
        true
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EntryHeader, Options, Recovery, SimDisk, SimOptions, StreamId, Wal};

    struct Ignore;

    impl Recovery for Ignore {
        fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
        fn state(&mut self, _: StreamId, _: &[u8]) {}
        fn compacted(&mut self, _: StreamId, _: u64) {}
    }

    #[test]
    fn batches_that_span_two_reads_keep_their_place_in_the_order() {
        let options = Options { segment_bytes: 8 << 20, budget_bytes: 64 << 20, ..Options::default() };
        let mut wal = Wal::open(SimDisk::new(SimOptions::default()), options, 0, &mut Ignore).unwrap();
        let (slot, mut now) = (wal.stream(StreamId(1)), 0);
        for index in 1..=30 {
            wal.append(slot, EntryHeader { index, tag: 1, note: 0 }, &vec![7; 100_000]).unwrap();
            while wal.durable() < wal.last_ticket() {
                now += 1_000;
                wal.submit(now);
                wal.poll(now);
            }
        }
        let mut disk = wal.into_disk().power_loss().open().unwrap();
        let listing = super::super::list(&mut disk).unwrap();
        let chain: Vec<_> = listing.segments.iter().filter(|file| file.header().is_some()).collect();
        let mut indexes = Vec::new();
        each_batch(&mut disk, &chain, Lsn(0), &mut |batch, bytes| {
            let records = Records::new(batch, bytes).flatten().map(|(_, record)| record.header);
            indexes.extend(records.filter(|record| record.kind == Kind::Entry).map(|record| record.index));
        })
        .unwrap();
        assert_eq!(indexes, (1..=30).collect::<Vec<_>>());
    }
}
