//! The scrubber rereads the log in the background and verifies every checksum, to find damage while other
//! copies still exist.
//!
//! It issues one rate-limited read at a time, and only when no batch is waiting and no other read is active.
//! A pass checks the marks, then each segment, including the durable part of the active one.
//! [`super::metadata_repair`] handles headers, seals and marks.
//!
//! Within a segment it follows the batches as recovery does. A batch that fails twice starts a *hole*, which
//! ends at the next intact batch. The entries in a hole are then checked one by one through the normal read
//! path. Its states, compactions and verdicts are rewritten from memory.

use std::collections::BTreeSet;

use super::classify_block;
use super::losses::{Place, Verdict};
use super::metadata_repair::{MetadataPart, MetadataRepair};
use crate::disk::{Completion, Disk, Done, FileId, Op};
use crate::format::{
    BLOCK, BatchFault, BatchHeader, Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader, SegmentId,
};
use crate::wal::space::Segment;
use crate::wal::{CLASS_SCRUB, Damage, DamageKind, Health, StreamSlot, Wal, token};

/// Bytes of one read, unless a batch is larger.
const PIECE_BYTES: u64 = 128 << 10;
/// The scrubber pauses while this many reports are waiting for the owner.
const UNREPORTED_MAX: usize = 256;
/// The maximum number of holes remembered as reported.
const KNOWN_MAX: usize = 4096;

/// The progress of a walk through one segment.
#[derive(Debug)]
pub(super) struct Walk {
    pub(super) segment_id: SegmentId,
    /// Where the next batch begins.
    lsn: Lsn,
    /// The end of the segment's durable data when the walk began.
    end: Lsn,
    /// The predecessor checksum that the next batch must carry, if known.
    crc: Option<u32>,
    /// The minimum length of the next read, for a batch larger than a piece.
    wanted: u64,
    /// The position that has failed once and is being reread.
    tried: Option<Lsn>,
    hole: Option<DamagedRange>,
}

#[derive(Clone, Debug)]
struct DamagedRange {
    start: Lsn,
    kind: DamageKind,
    expected_crc: u32,
    found_crc: u32,
}

/// The result of checking one batch.
enum BatchCheck {
    /// An intact batch: its size and checksum.
    Batch(u64, u32),
    /// Only the start of a batch of this size was read.
    Longer(u64),
    /// Damage of at least this many bytes.
    Damage(u64, DamagedRange),
}

/// The scrubber's state.
#[derive(Debug)]
pub(in crate::wal) struct Scrub {
    bytes_per_s: u64,
    interval_nanos: u64,
    walk: Option<Walk>,
    pub(super) metadata: MetadataRepair,
    /// The size of the operation in flight.
    pub(in crate::wal) in_flight: Option<u64>,
    /// The last segment checked in this pass.
    pub(in crate::wal) after: SegmentId,
    /// When the next read may begin.
    due_nanos: u64,
    began_nanos: u64,
    /// The start positions of holes already reported.
    known: BTreeSet<Lsn>,
}

impl Scrub {
    pub(in crate::wal) fn new(bytes_per_s: u64, interval_s: u32, now_nanos: u64) -> Scrub {
        let interval_nanos = u64::from(interval_s) * 1_000_000_000;
        Scrub {
            bytes_per_s,
            interval_nanos,
            walk: None,
            metadata: MetadataRepair::default(),
            in_flight: None,
            after: SegmentId::NONE,
            // Recovery has just read everything.
            due_nanos: now_nanos.saturating_add(interval_nanos),
            began_nanos: now_nanos,
            known: BTreeSet::new(),
        }
    }

    /// Also shortens a pause that the old pace has begun.
    pub(in crate::wal) fn set_pace(&mut self, bytes_per_s: u64, interval_s: u32, now_nanos: u64) {
        (self.bytes_per_s, self.interval_nanos) = (bytes_per_s, u64::from(interval_s) * 1_000_000_000);
        let is_between_passes = self.after == SegmentId::NONE && self.metadata.slots == 0;
        let due = if is_between_passes { self.began_nanos.saturating_add(self.interval_nanos) } else { 0 };
        self.due_nanos = self.due_nanos.min(due).max(now_nanos);
    }

    /// Scrubs this segment next, because a read found damage in it.
    pub(in crate::wal) fn prioritise(&mut self, segment_id: SegmentId) {
        if self.walk.is_none() && !self.metadata.is_busy() {
            self.after = SegmentId(segment_id.0.saturating_sub(1));
            self.due_nanos = 0;
        }
    }
}

impl<D: Disk> Wal<D> {
    /// When to call [`Wal::submit`] so that the scrubber progresses. `None` while it is disabled, reading or
    /// yielding to other work.
    pub fn scrub_due_nanos(&self) -> Option<u64> {
        self.may_scrub().then_some(self.scrub.due_nanos)
    }

    /// Whether the scrubber is enabled and the disk is free for it.
    fn may_scrub(&self) -> bool {
        let disk_is_free = self.closed.is_empty() && self.retry_at.is_none() && self.reader.is_idle();
        let poisoned = matches!(self.health, Health::Poisoned(_));
        self.scrub.bytes_per_s > 0
            && self.scrub.in_flight.is_none()
            && disk_is_free
            && !poisoned
            && self.damage.unreported() < UNREPORTED_MAX
    }

    /// Starts the next read if it is due. Runs after the turn's other submissions.
    pub(in crate::wal) fn maybe_scrub(&mut self, now_nanos: u64) {
        if now_nanos < self.scrub.due_nanos || !self.may_scrub() {
            return;
        }
        if self.scrub.walk.is_none() && !self.scrub.metadata.is_busy() && !self.next_part(now_nanos) {
            return;
        }
        if self.scrub.metadata.is_busy() {
            return self.step_part();
        }
        let Some(walk) = &self.scrub.walk else { return };
        let Some(segment) = self.segments.by_id(walk.segment_id) else {
            // The segment has been reclaimed.
            self.scrub.walk = None;
            return;
        };
        let (offset, end) = (segment.offset(walk.lsn), segment.offset(walk.end));
        let len = walk.wanted.max(PIECE_BYTES).min(end - offset);
        segment.readers += 1;
        let file = segment.file;
        self.scrub_read(0, file, offset, len);
    }

    /// Starts a read. The token `number` distinguishes batches from metadata.
    pub(super) fn scrub_read(&mut self, number: u64, file: FileId, offset: u64, len: u64) {
        self.scrub.in_flight = Some(len);
        self.stats.scrub_bytes += len;
        let buffer = self.disk.buffer(len as usize);
        self.disk.submit(token(CLASS_SCRUB, number), Op::Read { file, offset, buffer, len: len as u32 });
    }

    /// Delays the next operation according to the rate limit. Returns the size of the completed one.
    pub(super) fn throttle_scrub(&mut self, now_nanos: u64) -> u64 {
        let len = self.scrub.in_flight.take().unwrap_or(0);
        let nanos = len.saturating_mul(1_000_000_000) / self.scrub.bytes_per_s.max(1);
        self.scrub.due_nanos = now_nanos.max(self.scrub.due_nanos).saturating_add(nanos);
        self.news = true;
        len
    }

    /// Selects the next mark or segment header. Returns false at the end of the pass.
    fn next_part(&mut self, now_nanos: u64) -> bool {
        let scrub = &mut self.scrub;
        if scrub.after == SegmentId::NONE && scrub.metadata.slots == 0 {
            scrub.began_nanos = now_nanos;
        }
        while scrub.metadata.slots < 2 {
            let slot = scrub.metadata.slots;
            scrub.metadata.slots += 1;
            if self.marks.in_slot(slot).is_some() {
                scrub.metadata.begin_check(MetadataPart::Mark(slot), None);
                return true;
            }
        }
        let Some(segment) = self.segments.begun_after(self.scrub.after, self.durable_end) else {
            let scrub = &mut self.scrub;
            if scrub.after > SegmentId::NONE {
                self.stats.scrub_passes += 1;
            }
            (scrub.after, scrub.metadata.slots) = (SegmentId::NONE, 0);
            let next = scrub.began_nanos.saturating_add(scrub.interval_nanos);
            // Wait at least a second, even if there was nothing to read.
            scrub.due_nanos = next.max(now_nanos.saturating_add(1_000_000_000));
            return false;
        };
        self.scrub.metadata.begin_check(MetadataPart::Header(segment.segment_id), None);
        true
    }

    /// Starts on a segment's batches. `crc` is the checksum of its header, if known.
    pub(super) fn begin_walk(&mut self, segment_id: SegmentId, crc: Option<u32>) {
        let durable_end = self.durable_end;
        let Some(segment) = self.segments.by_id(segment_id) else { return };
        let (lsn, end) = (segment.start, segment.end.min(durable_end));
        self.scrub.walk = Some(Walk { segment_id, lsn, end, crc, wanted: 0, tried: None, hole: None });
    }

    pub(in crate::wal) fn on_scrubbed(&mut self, completion: Completion, now_nanos: u64) {
        let len = self.throttle_scrub(now_nanos);
        let Some(mut walk) = self.scrub.walk.take() else { unreachable!("a read of no walk ended") };
        let Some(segment) = self.segments.by_id(walk.segment_id) else {
            unreachable!("a segment with readers is not given away: {:?}", walk.segment_id)
        };
        segment.readers -= 1;
        let start = segment.start;
        let goes_on = match (completion.result, &completion.buffer) {
            (Ok(Done::Transferred(bytes)), Some(buffer)) => {
                self.scrub_piece(
                    &mut walk,
                    &buffer.as_slice()[..bytes as usize],
                    start,
                    u64::from(bytes) < len,
                );
                true
            }
            (Err(error), _) if error.is_unreadable() => {
                scrub_gap(&mut walk, len);
                true
            }
            (result, _) => {
                tracing::warn!(?result, "the scrubber cannot read a segment");
                false
            }
        };
        if let Some(buffer) = completion.buffer {
            self.disk.recycle(buffer);
        }
        if goes_on && walk.lsn < walk.end {
            self.scrub.walk = Some(walk);
            return;
        }
        let end = walk.end;
        self.close_hole(&mut walk, end);
        self.scrub.after = walk.segment_id;
        if self.has_seal_at(walk.segment_id, end) {
            self.scrub.metadata.begin_check(MetadataPart::Seal(walk.segment_id), walk.crc);
        }
    }

    /// Checks `data`, which starts at the walk's next batch. `is_short` means that the read hit the end of
    /// the file.
    fn scrub_piece(&mut self, walk: &mut Walk, data: &[u8], start: Lsn, is_short: bool) {
        let end = walk.end;
        walk.wanted = 0;
        let mut at = 0;
        while walk.lsn < end && data.len() - at >= BLOCK as usize {
            match check_batch(walk, &data[at..], start, end) {
                BatchCheck::Longer(_) if is_short => break,
                BatchCheck::Longer(bytes) if at == 0 && bytes > data.len() as u64 => {
                    walk.wanted = bytes;
                    return;
                }
                BatchCheck::Longer(_) => return,
                BatchCheck::Batch(bytes, crc) => {
                    self.close_hole(walk, walk.lsn);
                    (walk.lsn, walk.crc) = (walk.lsn.plus(bytes), Some(crc));
                    at += bytes as usize;
                }
                // The error may be transient, so read again.
                BatchCheck::Damage(..) if walk.hole.is_none() && walk.tried != Some(walk.lsn) => {
                    walk.tried = Some(walk.lsn);
                    return;
                }
                BatchCheck::Damage(bytes, hole) => {
                    walk.hole.get_or_insert(hole);
                    (walk.lsn, walk.crc) = (walk.lsn.plus(bytes), None);
                    at += bytes as usize;
                }
            }
        }
        if !is_short || walk.lsn >= end {
            return;
        }
        // The file has shrunk. If a second read agrees, the missing part is damage.
        if walk.tried != Some(walk.lsn) {
            walk.tried = Some(walk.lsn);
            return;
        }
        let kind = DamageKind::LostWrite;
        walk.hole.get_or_insert(DamagedRange { start: walk.lsn, kind, expected_crc: 0, found_crc: 0 });
        (walk.lsn, walk.crc) = (end, None);
    }

    /// Ends a hole at `end`, checks its entries and rewrites its other live records.
    fn close_hole(&mut self, walk: &mut Walk, end: Lsn) {
        let Some(hole) = walk.hole.take() else { return };
        let Some(segment) = self.segments.by_id(walk.segment_id) else { return };
        let mut place = hole.place(segment, end);
        let entries = self.entries_between(hole.start, end);
        for &(slot, first, last) in &entries {
            self.reader.begin_check(slot, first, last, hole.kind);
        }
        place.states = self.states_between(hole.start, end);
        let written = self.write_again(hole.start, end);
        if self.scrub.known.len() < KNOWN_MAX && self.scrub.known.insert(hole.start) {
            let streams = entries.len();
            tracing::error!(
                damage = %place, streams, written, disk = %self.disk.describe(), directory = %self.disk.root(),
                "the scrubber found damage; checking the affected entries"
            );
            self.stats.scrub_damage += 1;
            if entries.is_empty() {
                self.report_place(place);
            }
        }
    }

    /// Streams whose state or its copy lies between two positions.
    fn states_between(&self, start: Lsn, end: Lsn) -> Vec<u64> {
        let inside = |at: Option<Lsn>| at.is_some_and(|at| at >= start && at < end);
        let streams = self.index.streams.iter();
        let hit = streams.filter(|stream| inside(stream.state_at) || inside(stream.state_copy_at));
        hit.map(|stream| stream.id.0).collect()
    }

    /// The entries whose records lie between two positions: stream, first and last index.
    fn entries_between(&self, start: Lsn, end: Lsn) -> Vec<(StreamSlot, u64, u64)> {
        let mut found = Vec::new();
        for slot in (0..self.index.streams.len() as u32).map(StreamSlot) {
            let stream = self.index.stream(slot);
            let mut from = stream.first;
            while let Some((first, last)) = stream.run_within(from, start..end) {
                found.push((slot, first, last));
                from = last + 1;
            }
            for index in self.losses.repairs_between(slot, start, end) {
                found.push((slot, index, index));
            }
        }
        found.retain(|&(slot, first, last)| {
            (first..=last)
                .any(|index| matches!(self.place_of(slot, index), Place::At(at) if at >= start && at < end))
        });
        found
    }

    /// Rewrites the states, compactions and verdicts stored between two positions. Returns how many.
    fn write_again(&mut self, start: Lsn, end: Lsn) -> usize {
        let inside = |at: Option<Lsn>| at.is_some_and(|at| at >= start && at < end);
        let mut written = 0;
        for slot in (0..self.index.streams.len() as u32).map(StreamSlot) {
            let stream = self.index.stream(slot);
            let (state, copy) = (inside(stream.state_at), inside(stream.state_copy_at));
            let mark = inside(stream.compacted_at);
            if !(state || copy || mark) {
                continue;
            }
            if self.reserve_room < (stream.state.len() + 2 * RECORD_OVERHEAD_MAX) as u64 {
                // The next pass finds it again.
                return written;
            }
            let (id, index) = (stream.id, stream.compacted);
            if mark {
                let record = RecordHeader { kind: Kind::Compacted, stream: id.0, index, tag: 0, note: 0 };
                let (lsn, _) = self.put(&record, &[]);
                self.index.stream_mut(slot).compacted_at = Some(lsn);
            }
            if state || copy {
                let stream = self.index.stream_mut(slot);
                if state {
                    stream.state_at = stream.state_copy_at.filter(|_| !copy);
                }
                stream.state_copy_at = None;
                self.copy_state(slot);
            }
            written += 1;
        }
        let verdicts: Vec<(StreamSlot, Verdict)> =
            self.losses.verdicts().filter(|(_, verdict)| inside(verdict.at)).collect();
        for (slot, verdict) in verdicts {
            self.losses.add_verdict(slot, Verdict { at: None, ..verdict });
            written += 1;
        }
        written
    }
}

/// Adds an unreadable piece to the hole, after one retry. Its entries are checked individually.
fn scrub_gap(walk: &mut Walk, len: u64) {
    if walk.tried != Some(walk.lsn) {
        walk.tried = Some(walk.lsn);
        return;
    }
    let kind = DamageKind::Unreadable;
    walk.hole.get_or_insert(DamagedRange { start: walk.lsn, kind, expected_crc: 0, found_crc: 0 });
    (walk.lsn, walk.crc, walk.wanted) = (walk.lsn.plus(len).min(walk.end), None, 0);
}

impl DamagedRange {
    fn place(&self, segment: &Segment, end: Lsn) -> Damage {
        Damage {
            segment: segment.segment_id.file_name(),
            offset: segment.offset(self.start),
            bytes: end.since(self.start),
            kind: self.kind,
            expected_crc: self.expected_crc,
            found_crc: self.found_crc,
            entries: Vec::new(),
            states: Vec::new(),
            is_exact: true,
        }
    }
}

/// Checks the bytes where the walk's next batch should start.
fn check_batch(walk: &Walk, data: &[u8], start: Lsn, end: Lsn) -> BatchCheck {
    let block = &data[..BLOCK as usize];
    let hole =
        |kind, (expected_crc, found_crc)| DamagedRange { start: walk.lsn, kind, expected_crc, found_crc };
    let damage = |kind| BatchCheck::Damage(BLOCK, hole(kind, (0, 0)));
    let Some(header) = BatchHeader::decode(block) else { return damage(classify_block(block)) };
    if let Err(fault) = header.check_header(block) {
        return BatchCheck::Damage(BLOCK, hole(DamageKind::Checksum, fault.checksums()));
    }
    if header.segment_id != walk.segment_id {
        return damage(DamageKind::Recycled);
    }
    if header.lsn != walk.lsn || header.seal || header.lsn < start || header.lsn.plus(header.padded()) > end {
        return damage(DamageKind::Misdirected);
    }
    if let Some(crc) = walk.crc.filter(|crc| *crc != header.previous_crc) {
        return BatchCheck::Damage(BLOCK, hole(DamageKind::OtherHistory, (crc, header.previous_crc)));
    }
    let bytes = header.padded();
    match data.get(..bytes as usize) {
        None => BatchCheck::Longer(bytes),
        Some(batch) => match header.check(batch).map_err(BatchFault::checksums) {
            Ok(()) => BatchCheck::Batch(bytes, header.crc),
            Err(checksums) => BatchCheck::Damage(bytes, hole(DamageKind::Checksum, checksums)),
        },
    }
}
