//! Streams whose entries were moved one by one (`relocate.rs`): their records come in any order, and recovery makes sense of them.
//!
//! A record of kind *moved* says: entry `index` is here now. It stands alone, without begin or end, so that a stream of any size can be
//! moved in parts, and a segment needs only as much room as what is live in it. The price is that a reader may meet entry 20 first and
//! entry 1 later, where the segment with the first record of 1 is gone.
//!
//! So the trim record that gives a segment up names such streams as *scattered*. Recovery hands out nothing of them on the way. It keeps
//! where the newest record of each entry is, by rules that need no history before the first record:
//!
//! - an entry removes all entries from its index on, and is there;
//! - a moved entry, a repair, a copy of a rewrite is there, in the place of what is known of the same index: each was written while the
//!   entry counted, and what ended that comes later;
//! - a compaction removes the entries up to its index.
//!
//! When all is read, the entries are read once more, in order, and handed out. A moved entry of a stream that is not named as scattered is
//! a copy of one that has been handed out, for none of its segments was given up.

use super::replay_index::ReplayIndex;
use crate::disk::{Disk, DiskError, FileId};
use crate::format::{BLOCK, Effect, Kind, Lsn, RECORD_OVERHEAD_MAX, Record, RecordFault, decode_record};
use crate::index::Index;
use crate::wal::blocking_io::read_past_errors;
use crate::wal::damage::Losses;
use crate::wal::space::Segment;
use crate::wal::{Damage, EntryHeader, Recovery, StreamId, StreamSlot};

/// Bytes of one read, unless a record is larger.
const WINDOW_BYTES: u64 = 256 << 10;

impl ReplayIndex {
    /// Whether a record is of the entries of a scattered stream.
    pub(super) fn is_scattered(&self, kind: Kind, stream: u64) -> bool {
        let of_entries = matches!(
            kind,
            Kind::Entry | Kind::Repair | Kind::Moved | Kind::Copy | Kind::RewriteBegin | Kind::RewriteEnd
        );
        of_entries && self.rewrites.scattered.contains(&stream)
    }

    /// Takes a record of a scattered stream's entries.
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
            // What it had before may outlast it, and come back in an order of its own.
            self.newest_moved.insert(slot.0, lsn);
        }
    }

    /// Records of a scattered stream's entries are in a damaged place that begins at `at`.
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

    /// A moved entry of a stream that is not scattered, as far as what was handed out tells.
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
            // It was let go since, and what it had before is gone; or that was in a place of which nothing tells what it held.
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

    /// Hands out the entries of scattered streams, which are in these segments.
    pub(super) fn replay_scattered<D: Disk>(
        &mut self,
        disk: &mut D,
        kept: &[Segment],
        recovery: &mut dyn Recovery,
    ) -> Result<(), DiskError> {
        let mut window = Window::default();
        for id in std::mem::take(&mut self.rewrites.scattered) {
            let slot = self.index.slot(StreamId(id));
            fill_gaps(&mut self.index, &mut self.losses, slot);
            let (first, next) = (self.index.stream(slot).first, self.index.stream(slot).next);
            if self.index.stream(slot).compacted == 0 && first > 1 && first < next {
                self.note_begun(slot);
            }
            // An entry from before a place of which nothing tells what it held may have been replaced there.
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
}

/// What a scattered stream lacks was in a place of which nothing tells what it held.
fn fill_gaps(index: &mut Index, losses: &mut Losses, slot: StreamSlot) {
    let mut from = index.stream(slot).first;
    while let Some((first, last)) = index.gap(slot, from) {
        let Some(behind) = index.stream(slot).lsn(last + 1) else { return };
        for missing in first..=last {
            index.place(slot, missing, behind);
            losses.lose(slot, missing);
        }
        from = last + 1;
    }
}

/// A part of a segment, for records that lie near each other.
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
