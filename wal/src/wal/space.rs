//! The set of segment files: in use, prepared and spare.

mod budget;
mod prepare;
mod segment;
mod surplus;

use std::collections::VecDeque;

pub(super) use self::budget::SEGMENTS_MIN;
use self::prepare::PreparePhase;
pub(super) use self::segment::{Seal, Segment, capacity, directory_bytes_max, seal_bytes};
use self::surplus::Surplus;
use super::Options;
use crate::buffer::Buffer;
use crate::disk::{DiskError, FileId};
use crate::format::{BLOCK, Lsn, SegmentHeader, SegmentId};

/// A file ready to become a segment: zeroed, allocated or recycled, its name durable, open.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prepared {
    pub(super) segment_id: SegmentId,
    pub(super) file: FileId,
    pub(super) bytes: u64,
}

/// A file whose contents are no longer needed.
#[derive(Clone, Debug)]
pub(super) struct Spare {
    pub(super) name: String,
    pub(super) file: FileId,
    pub(super) bytes: u64,
}

/// All segment files of a log.
pub(super) struct Segments {
    list: VecDeque<Segment>,
    /// A guess for [`Segments::at_next`]. Any value is valid.
    found_last: usize,
    /// Bytes of the files of `list`.
    used_bytes: u64,
    /// Whether the last of `list` takes batches.
    active: bool,
    prepared: VecDeque<Prepared>,
    pub(super) spares: VecDeque<Spare>,
    /// Files that become spares once the next segment's header is durable.
    pub(super) held: Vec<Spare>,
    /// Close and unlink operations in flight for unneeded files.
    removals: u32,
    phase: PreparePhase,
    /// That of the next prepared file. Invariant: the files prepared since open have consecutive ids.
    next_id: SegmentId,
    serial: u64,
    ahead: u32,
    pub(super) segment_bytes: u64,
    pub(super) budget_bytes: u64,
    /// A temporary limit for a log that opened over its budget, because shrinking needs writes too. It falls
    /// as the log shrinks. 0 if the log opened within the budget.
    over_bytes: u64,
    /// While the disk has no room for another segment, the time of the next attempt.
    pub(super) blocked_until: Option<u64>,
    /// The error of the last attempt, if it had one.
    obstacle: Option<DiskError>,
    /// The attempts in a row that missed a file or the directory.
    missed_tries: u32,
    zeros: Option<Buffer>,
    /// False once the disk has declined to allocate.
    can_allocate: bool,
    /// The number of files allocated since open.
    allocated: u64,
    surplus: Surplus,
}

impl Segments {
    pub(super) fn new(options: &Options, budget_bytes: u64, next_id: SegmentId) -> Segments {
        Segments {
            list: VecDeque::new(),
            found_last: 0,
            used_bytes: 0,
            active: false,
            prepared: VecDeque::new(),
            spares: VecDeque::new(),
            held: Vec::new(),
            removals: 0,
            phase: PreparePhase::Idle,
            next_id,
            serial: 0,
            ahead: options.segments_ahead.max(1),
            segment_bytes: options.segment_bytes,
            budget_bytes,
            over_bytes: 0,
            blocked_until: None,
            obstacle: None,
            missed_tries: 0,
            zeros: None,
            can_allocate: true,
            allocated: 0,
            surplus: Surplus::default(),
        }
    }

    pub(super) fn last(&self) -> Option<&Segment> {
        self.list.back()
    }
    pub(super) fn last_id(&self) -> SegmentId {
        self.last().map_or(SegmentId::NONE, |s| s.segment_id)
    }
    /// The id of the segment that will follow the active one, if one is active.
    pub(super) fn successor(&self) -> SegmentId {
        let next = self.prepared.front().map_or(self.next_id, |next| next.segment_id);
        if self.active { next } else { SegmentId::NONE }
    }
    pub(super) fn first_id(&self) -> Option<SegmentId> {
        self.list.front().map(|s| s.segment_id)
    }
    /// Largest batch that fits into a segment.
    pub(super) fn batch_bytes_max(&self) -> usize {
        capacity(self.segment_bytes) as usize
    }
    /// Bytes left for batches in the active segment.
    pub(super) fn active_room(&self) -> u64 {
        match (self.active, self.last()) {
            (true, Some(last)) => (last.bytes - last.offset(last.end)).saturating_sub(seal_bytes(last.bytes)),
            _ => 0,
        }
    }
    pub(super) fn take_prepared(&mut self) -> Option<Prepared> {
        self.prepared.pop_front()
    }
    pub(super) fn prepared_count(&self) -> u32 {
        self.prepared.len() as u32
    }
    /// Makes a prepared file the active segment.
    pub(super) fn start(&mut self, prepared: Prepared, header: SegmentHeader) {
        let Prepared { segment_id, file, bytes } = prepared;
        let segment = Segment::empty(segment_id, file, bytes, header.start);
        self.push(Segment { header: Some(header), ..segment });
        self.active = true;
    }
    /// Reactivates the last segment, if it has room for a batch.
    pub(super) fn resume(&mut self) -> bool {
        self.active = true;
        self.active = self.active_room() >= BLOCK;
        self.active
    }
    /// Deactivates the last segment.
    pub(super) fn suspend(&mut self) {
        self.active = false;
    }
    /// Appends a segment to the list.
    pub(super) fn push(&mut self, segment: Segment) {
        assert!(segment.segment_id > self.last_id(), "segments are numbered in order");
        self.used_bytes += segment.bytes;
        self.list.push_back(segment);
    }
    /// The segment before the last one.
    pub(super) fn before_last(&self) -> SegmentId {
        let number = self.list.len().checked_sub(2);
        number.map_or(SegmentId::NONE, |n| self.list[n].segment_id)
    }
    pub(super) fn next_prepared(&self) -> Option<Prepared> {
        self.prepared.front().copied()
    }
    /// Replaces the last segment with the prepared file that its batches were copied to, and activates that.
    pub(super) fn replace_last(&mut self, prepared: Prepared, header: SegmentHeader, end: Lsn) {
        assert!(!self.active, "a segment that is written is not moved");
        self.prepared.pop_front();
        if let Some(old) = self.list.pop_back() {
            self.used_bytes -= old.bytes;
            self.spares.push_back(Spare {
                name: old.segment_id.file_name(),
                file: old.file,
                bytes: old.bytes,
            });
        }
        self.spares.extend(self.held.drain(..));
        self.start(prepared, header);
        if let Some(last) = self.list.back_mut() {
            last.end = end;
        }
    }
    /// The first segment after `segment_id` that has a batch before `before`.
    pub(super) fn begun_after(&self, segment_id: SegmentId, before: Lsn) -> Option<&Segment> {
        let number = self.list.partition_point(|s| s.segment_id <= segment_id);
        self.list.iter().skip(number).find(|s| s.start < before && s.start < s.end)
    }
    /// A segment and its successor.
    pub(super) fn with_next(&self, segment_id: SegmentId) -> Option<(&Segment, Option<&Segment>)> {
        let number = self.list.partition_point(|s| s.segment_id < segment_id);
        let segment = self.list.get(number).filter(|s| s.segment_id == segment_id)?;
        Some((segment, self.list.get(number + 1)))
    }
    /// Records that the last segment is sealed.
    pub(super) fn note_seal(&mut self) {
        if let Some(last) = self.list.back_mut() {
            last.seal = Seal::Written;
        }
    }
    /// Skips the serial numbers of unfinished files that an earlier process left and that may still exist.
    pub(super) fn skip_serials(&mut self, serial: u64) {
        self.serial = self.serial.max(serial);
    }
    pub(super) fn get(&self, number: usize) -> &Segment {
        &self.list[number]
    }
    pub(super) fn is_active(&self) -> bool {
        self.active
    }
    /// Allocates the next `bytes` of the active segment, which must have room.
    pub(super) fn place(&mut self, bytes: u64) -> (FileId, SegmentId, u64) {
        let last = self.list.back_mut().expect("a segment is active");
        let offset = last.offset(last.end);
        assert!(offset + bytes <= last.bytes, "{bytes} bytes at {offset} of {}", last.bytes);
        last.end = last.end.plus(bytes);
        (last.file, last.segment_id, offset)
    }
    /// The segment that a position lies in.
    pub(super) fn at(&self, lsn: Lsn) -> Option<usize> {
        let number = self.list.partition_point(|s| s.start <= lsn).checked_sub(1)?;
        (lsn < self.list[number].end).then_some(number)
    }
    /// Like [`Segments::at`], for the many positions of a stream: most lie in the same segment as the one before.
    #[inline]
    fn at_next(&mut self, lsn: Lsn) -> Option<usize> {
        if !self.list.get(self.found_last).is_some_and(|s| (s.start..s.end).contains(&lsn)) {
            self.found_last = self.at(lsn)?;
        }
        Some(self.found_last)
    }
    pub(super) fn by_id(&mut self, segment_id: SegmentId) -> Option<&mut Segment> {
        let number = self.list.partition_point(|s| s.segment_id < segment_id);
        self.list.get_mut(number).filter(|s| s.segment_id == segment_id)
    }
    pub(super) fn front(&self) -> Option<&Segment> {
        self.list.front()
    }
    pub(super) fn pop_front(&mut self) -> Option<Segment> {
        let segment = self.list.pop_front()?;
        self.used_bytes -= segment.bytes;
        if self.over_bytes > 0 {
            self.over_bytes = self.over_bytes.min(self.used_bytes + self.reserve_bytes());
        }
        Some(segment)
    }
    pub(super) fn count(&self) -> usize {
        self.list.len()
    }
    /// The first segment with data at or after `low`. The last segment is always needed.
    pub(super) fn first_needed(&self, low: Lsn) -> SegmentId {
        let last = self.last_id();
        let sealed = self.list.iter().filter(|s| s.segment_id < last);
        sealed.into_iter().find(|s| s.end > low).map_or(last, |s| s.segment_id)
    }
    pub(super) fn start_of(&self, segment_id: SegmentId) -> Lsn {
        let number = self.list.partition_point(|s| s.segment_id < segment_id);
        self.list.get(number).map_or(Lsn(0), |s| s.start)
    }
    /// Adds the entry counts of the batch just placed.
    pub(super) fn count_entries(&mut self, entries: u32, dead: u32, live_bytes: u64) {
        if let Some(last) = self.list.back_mut() {
            last.entries += entries;
            last.dead += dead;
            last.live_bytes += live_bytes;
        }
    }
    /// Counts the entry at `lsn`, of approximately `bytes`, as dead. Returns false if it is not in a segment
    /// yet.
    pub(super) fn note_dead(&mut self, lsn: Lsn, bytes: u64) -> bool {
        let Some(number) = self.at_next(lsn) else { return false };
        let segment = &mut self.list[number];
        segment.dead = (segment.dead + 1).min(segment.entries);
        segment.live_bytes = segment.live_bytes.saturating_sub(bytes);
        true
    }
    /// Every entry is dead until [`Segments::note_live`] says otherwise.
    pub(super) fn all_dead(&mut self) {
        for segment in &mut self.list {
            (segment.dead, segment.live_bytes) = (segment.entries, 0);
        }
    }
    pub(super) fn note_live(&mut self, lsn: Lsn, bytes: u64) {
        if let Some(number) = self.at_next(lsn) {
            let segment = &mut self.list[number];
            segment.dead = segment.dead.saturating_sub(1);
            segment.live_bytes += bytes;
        }
    }
    /// The estimated dead bytes in all segments but the last.
    pub(super) fn dead_bytes(&self) -> u64 {
        let sealed = self.list.len().saturating_sub(1);
        self.list.iter().take(sealed).map(Segment::dead_bytes).sum()
    }
    /// Whether moving `streams` streams out of the oldest segment would gain at least a quarter of a segment.
    /// The cost is `whole_bytes` if given, otherwise the segment's live bytes. The rest of the active segment
    /// may be wasted.
    pub(super) fn gains_by_moving(&self, streams: u64, whole_bytes: Option<u64>) -> bool {
        let (Some(oldest), true) = (self.front(), self.list.len() > 1) else { return false };
        // Each stream may take a batch of its own.
        let live = whole_bytes.unwrap_or(oldest.live()) + streams * BLOCK;
        let (capacity, room) = (capacity(oldest.bytes), self.active_room());
        let lost = if live > room { room } else { 0 };
        live + lost <= capacity - capacity / 4
    }
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, PreparePhase::Idle) && self.removals == 0
    }
}
