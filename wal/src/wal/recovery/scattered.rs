//! Recovery of relocated streams (`reclaim/relocate.rs`), whose records may appear in any order.
//!
//! A *moved* record gives one entry a new position. It needs no begin or end record, so a stream of any size
//! can move in parts, using only as much room as one segment's live data. In exchange, recovery may see entry
//! 20 before entry 1, once the segment with the original entry 1 is gone.
//!
//! The trim record that frees that segment therefore lists the stream as *scattered*. During the scan,
//! recovery only tracks the newest record of each entry, by rules that do not depend on any freed record:
//!
//! - An entry replaces all entries from its index on.
//! - A moved entry, a repair or a rewrite's copy replaces only its own index. It was written while the entry
//!   was live, so anything that superseded the entry comes later.
//! - A compaction removes the entries up to its index.
//!
//! After the scan, recovery rereads the entries and replays them in index order. If a stream is not listed as
//! scattered, none of its segments was freed, so its moved records duplicate entries that were already
//! replayed.

use super::replay_index::ReplayIndex;
use crate::disk::{Disk, DiskError, FileId};
use crate::format::{BLOCK, Effect, Kind, Lsn, RECORD_OVERHEAD_MAX, Record, RecordFault, decode_record};
use crate::wal::blocking_io::read_past_errors;
use crate::wal::space::Segment;
use crate::wal::{Damage, EntryHeader, Recovery, StreamId, StreamSlot};

/// Bytes of one read, unless a record is larger.
const WINDOW_BYTES: u64 = 256 << 10;

impl ReplayIndex {
    /// Whether a record concerns the entries of a scattered stream.
    pub(super) fn is_scattered(&self, kind: Kind, stream: u64) -> bool {
        let of_entries = matches!(
            kind,
            Kind::Entry | Kind::Repair | Kind::Moved | Kind::Copy | Kind::RewriteBegin | Kind::RewriteEnd
        );
        of_entries && self.rewrites.scattered.contains(&stream)
    }

    /// Indexes a record of a scattered stream.
    pub(super) fn take_scattered(&mut self, lsn: Lsn, record: &Record<'_>) {
        let header = &record.header;
        let (slot, index) = (self.index.slot(StreamId(header.stream)), header.index);
        if matches!(header.kind, Kind::RewriteBegin | Kind::RewriteEnd)
            || index <= self.index.stream(slot).compacted
        {
            return;
        }
        let replaces = header.kind == Kind::Entry && index < self.index.stream(slot).next;
        self.replaced = self.replaced.wrapping_add(u32::from(replaces));
        if header.kind == Kind::Entry {
            self.index.cut(slot, index);
            self.losses.replaced(slot, index);
            self.note_after(slot);
        } else {
            self.losses.rewritten(slot, index, index);
        }
        self.index.place(slot, index, lsn);
        if replaces || header.kind != Kind::Entry {
            // The superseded records may stay in the log, and reappear out of order.
            self.newest_moved.insert(slot.0, lsn);
        }
    }

    /// Handles records of a scattered stream that were lost in the hole at `at`.
    pub(super) fn lose_scattered(
        &mut self,
        at: Lsn,
        damage: &mut Damage,
        effect: &Effect,
        range: (u64, u64),
    ) {
        let slot = self.index.slot(StreamId(effect.stream));
        let first = range.0.max(self.index.stream(slot).compacted + 1);
        if matches!(effect.kind, Kind::RewriteBegin | Kind::RewriteEnd) || first > range.1 {
            return;
        }
        if effect.kind == Kind::Entry {
            self.index.cut(slot, first);
            self.losses.replaced(slot, first);
        }
        self.newest_moved.insert(slot.0, at);
        for index in first..=range.1 {
            // Where an older record is left, nothing is lost.
            if self.index.stream(slot).lsn(index).is_none() {
                self.index.place(slot, index, at);
                self.losses.lose(slot, index);
                damage.entries.push((effect.stream, index, index));
            }
        }
    }

    /// Replays a moved entry of a stream that is not listed as scattered.
    pub(super) fn take_moved(
        &mut self,
        recovery: &mut dyn Recovery,
        lsn: Lsn,
        record: &Record<'_>,
    ) -> Result<(), String> {
        let id = StreamId(record.header.stream);
        let (slot, index) = (self.index.slot(id), record.header.index);
        let stream = self.index.stream(slot);
        if stream.lsn(index).is_none() {
            // Either the entry was compacted later and its original is gone, or the original was in an opaque
            // hole.
            let was_lost = self.gaps && index >= stream.next && index > stream.compacted;
            if was_lost {
                self.newest_moved.insert(slot.0, lsn);
                self.entry(recovery, id, lsn, record)?;
            } else {
                self.note_unaccounted(slot, index, index);
            }
            return Ok(());
        }
        self.index.place(slot, index, lsn);
        self.newest_moved.insert(slot.0, lsn);
        if self.losses.is_damaged(slot, index) {
            let header = EntryHeader { index, tag: record.header.tag, note: record.header.note };
            recovery.repaired(id, header, record.payload);
        }
        self.losses.rewritten(slot, index, index);
        Ok(())
    }

    /// Replays the entries of the scattered streams from the segments in `kept`.
    pub(super) fn replay_scattered<D: Disk>(
        &mut self,
        disk: &mut D,
        kept: &[Segment],
        recovery: &mut dyn Recovery,
    ) -> Result<(), DiskError> {
        let mut window = Window::default();
        for id in std::mem::take(&mut self.rewrites.scattered) {
            let slot = self.index.slot(StreamId(id));
            self.fill_gaps(recovery, slot);
            let (first, next) = (self.index.stream(slot).first, self.index.stream(slot).next);
            if self.index.stream(slot).compacted == 0 && first > 1 && first < next {
                self.note_begun(slot);
            }
            // An entry from before an opaque hole may have been replaced inside it.
            let mut unsure = false;
            for index in first..next {
                let Some(lsn) = self.index.stream(slot).lsn(index) else { continue };
                let was_unsure = std::mem::replace(&mut unsure, lsn < self.unknown_until);
                if was_unsure && !unsure {
                    recovery.unknown_lost_here();
                }
                let is_damaged = self.losses.is_damaged(slot, index);
                let found = if is_damaged { None } else { window.record(disk, kept, lsn)? };
                match found.filter(|(header, _)| header.index == index) {
                    Some((header, payload)) => {
                        self.index.stream_mut(slot).bytes += (payload.len() + RECORD_OVERHEAD_MAX) as u64;
                        recovery.entry(StreamId(id), header, &payload);
                    }
                    None => {
                        self.losses.lose(slot, index);
                        recovery.damaged(StreamId(id), index, index);
                    }
                }
            }
            if unsure {
                recovery.unknown_lost_here();
            }
        }
        Ok(())
    }

    /// Marks the gaps in a scattered stream as lost. Their entries were in an opaque hole.
    fn fill_gaps(&mut self, recovery: &mut dyn Recovery, slot: StreamSlot) {
        let (id, mut from) = (self.index.stream(slot).id, self.index.stream(slot).first);
        while let Some((first, last)) = self.index.gap(slot, from) {
            let Some(after) = self.index.stream(slot).lsn(last + 1) else { return };
            for missing in self.skip_jump(recovery, id, after, (first, last))..=last {
                self.index.place(slot, missing, after);
                self.losses.lose(slot, missing);
            }
            from = last + 1;
        }
    }
}

/// A cached range of a segment, for reading nearby records.
#[derive(Default)]
struct Window {
    file: Option<FileId>,
    offset: u64,
    bytes: Vec<u8>,
}

impl Window {
    /// The entry whose record is at a position; `None` if it cannot be read any more.
    fn record<D: Disk>(
        &mut self,
        disk: &mut D,
        kept: &[Segment],
        lsn: Lsn,
    ) -> Result<Option<(EntryHeader, Vec<u8>)>, DiskError> {
        let number = kept.partition_point(|segment| segment.start <= lsn);
        let Some(segment) = number.checked_sub(1).map(|n| &kept[n]).filter(|s| lsn < s.end) else {
            return Ok(None);
        };
        let (offset, end) = (segment.offset(lsn), segment.offset(segment.end));
        let mut wanted = 0;
        loop {
            let at = offset.checked_sub(self.offset).filter(|_| self.file == Some(segment.file));
            let bytes = at.and_then(|at| self.bytes.get(at as usize..)).unwrap_or(&[]);
            let missing = match decode_record(bytes, Some(lsn)) {
                Ok(record) => {
                    let header = &record.header;
                    let header = EntryHeader { index: header.index, tag: header.tag, note: header.note };
                    return Ok(Some((header, record.payload.to_vec())));
                }
                Err(RecordFault::Short { bytes }) => bytes as u64,
                Err(_) => return Ok(None),
            };
            let from = offset / BLOCK * BLOCK;
            let len = (offset - from + missing).next_multiple_of(BLOCK).max(WINDOW_BYTES).min(end - from);
            if len <= wanted {
                return Ok(None);
            }
            wanted = len;
            self.bytes = read_past_errors(disk, segment.file, from, len)?;
            (self.file, self.offset) = (Some(segment.file), from);
        }
    }
}
