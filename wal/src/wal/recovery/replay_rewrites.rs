//! Replays the records of a rewrite. `rewrite_recovery.rs` explains the cases.

use std::ops::Range;

use super::replay_index::ReplayIndex;
use super::rewrite_recovery::OpenRewrite;
use crate::format::{Lsn, RECORD_OVERHEAD_MAX, Record, RecordHeader};
use crate::wal::reclaim::LastRewrite;
use crate::wal::{EntryHeader, Recovery, StreamId, StreamSlot};

/// Replays rewrite records in log order.
impl ReplayIndex {
    /// A rewrite begins, at a position in `at`.
    pub(super) fn rewrite_begins(&mut self, stream: u64, at: Range<Lsn>, first: u64) {
        let named = self.rewrites.known.get(&stream).map(|(begin, _)| *begin);
        if named.is_some_and(|begin| begin >= at.end) {
            // The trim record lists a newer rewrite, which supersedes this one.
            return;
        }
        let known = named.is_some_and(|begin| at.contains(&begin));
        let slot = self.index.slot(StreamId(stream));
        let unseen = self.index.stream(slot).is_empty() || self.losses.contains(slot) || self.gaps;
        let held = (!known && unseen).then(Vec::new);
        let begin = named.filter(|_| known).unwrap_or(at.start);
        self.rewrites.open =
            Some(OpenRewrite { stream, begin, known, first, positions: Vec::new(), lost: false, held });
    }

    /// Replays a copy. It enters the index once it takes effect, and goes to the owner only if the original
    /// did not.
    pub(super) fn copy(
        &mut self,
        recovery: &mut dyn Recovery,
        lsn: Lsn,
        record: &Record<'_>,
    ) -> Result<(), String> {
        let RecordHeader { stream, index, tag, note, .. } = record.header;
        let Some(open) = self.rewrites.open.as_mut().filter(|open| open.stream == stream) else {
            return self.stray_copy(recovery, lsn, record);
        };
        if open.known || crate::mutant::REWRITE_NOT_ATOMIC.on() {
            return self.entry(recovery, StreamId(stream), lsn, record);
        }
        if index != open.next() {
            self.rewrites.open = None;
            return Ok(());
        }
        if open.held.is_none() && !self.losses.is_empty() {
            // An entry that was appended during the rewrite may be damaged, and the owner then needs its copy.
            let is_needed = self.losses.is_damaged(self.index.slot(StreamId(stream)), index);
            open.held = is_needed.then(|| vec![None; open.positions.len()]);
        }
        open.positions.push(lsn);
        if let Some(held) = &mut open.held {
            held.push(Some((EntryHeader { index, tag, note }, record.payload.to_vec())));
        }
        Ok(())
    }

    /// Replays a copy whose begin record is missing or superseded.
    fn stray_copy(
        &mut self,
        recovery: &mut dyn Recovery,
        lsn: Lsn,
        record: &Record<'_>,
    ) -> Result<(), String> {
        let RecordHeader { stream, index, tag, note, .. } = record.header;
        if !self.gaps {
            return Ok(());
        }
        // Register the stream in any case, so that the final verdicts cover it.
        let slot = self.index.slot(StreamId(stream));
        if self.rewrites.known.get(&stream).is_none_or(|(begin, _)| lsn <= *begin) {
            return Ok(());
        }
        if index >= self.index.stream(slot).next {
            return self.entry(recovery, StreamId(stream), lsn, record);
        }
        if self.losses.is_damaged(slot, index) {
            self.losses.repaired(slot, index, lsn);
            recovery.repaired(StreamId(stream), EntryHeader { index, tag, note }, record.payload);
        }
        Ok(())
    }

    /// Handles copies `first ..= last` that were lost in the hole at `at`.
    pub(super) fn lose_copies(
        &mut self,
        recovery: &mut dyn Recovery,
        stream: u64,
        at: Lsn,
        first: u64,
        last: u64,
    ) {
        let Some(open) = self.rewrites.open.as_mut().filter(|open| open.stream == stream) else { return };
        if open.known {
            let slot = self.index.slot(StreamId(stream));
            return self.lose_entries(recovery, slot, at, first, last);
        }
        if first != open.next() {
            self.rewrites.open = None;
            return;
        }
        open.lost = true;
        for _ in first..=last {
            open.positions.push(at);
            if let Some(held) = &mut open.held {
                held.push(None);
            }
        }
    }

    /// Replays the end record of a rewrite of `first ..= last`. `last` is `None` if the record is damaged and
    /// known only from a directory.
    pub(super) fn rewrite_ends(
        &mut self,
        recovery: &mut dyn Recovery,
        stream: u64,
        end: Lsn,
        first: u64,
        last: Option<u64>,
    ) {
        let Some(open) = self.rewrites.open.take().filter(|open| open.stream == stream) else { return };
        let slot = self.index.slot(StreamId(stream));
        let begin = open.begin;
        if open.known {
            let dead_until = self.rewrites.known.get(&stream).map_or(Lsn(0), |known| known.1);
            // The rewrite supersedes all earlier relocated entries, damaged or not.
            self.newest_moved.remove(&slot.0);
            self.rewrites.found.insert(slot.0, LastRewrite { slot, begin, end, dead_until });
            return;
        }
        let last = last.unwrap_or(open.next() - 1);
        if open.first != first || open.next() != last + 1 {
            // Copies are unaccounted for, so keep the readable originals.
            return;
        }
        let there = self.index.stream(slot);
        let newest_moved = self.newest_moved.get(&slot.0).copied().unwrap_or(Lsn(0));
        let dead_until = there.lsn(last).unwrap_or(Lsn(0)).max(newest_moved);
        if there.is_empty() && first > there.compacted {
            let Some(held) = open.held else { return };
            for ((index, held), at) in (first..).zip(held).zip(&open.positions) {
                match held {
                    Some((header, payload)) => {
                        self.index.push(slot, index, *at);
                        self.index.stream_mut(slot).bytes += (payload.len() + RECORD_OVERHEAD_MAX) as u64;
                        recovery.entry(StreamId(stream), header, &payload);
                    }
                    None => self.lose_entries(recovery, slot, *at, index, index),
                }
            }
        } else if !self.take_over(recovery, slot, &open, end, last) {
            return;
        }
        self.note_after(slot);
        self.newest_moved.remove(&slot.0);
        self.rewrites.found.insert(slot.0, LastRewrite { slot, begin, end, dead_until });
    }

    /// Replaces a stream's entries, some of which may be damaged, with the copies. Returns false if a copy is
    /// damaged; the intact copies then only repair damaged originals.
    fn take_over(
        &mut self,
        recovery: &mut dyn Recovery,
        slot: StreamSlot,
        open: &OpenRewrite,
        end: Lsn,
        last: u64,
    ) -> bool {
        let there = self.index.stream(slot);
        let (id, first, next) = (there.id, open.first, there.next);
        let lacks_end = self.gaps && next <= last && next >= first;
        if there.first > first || !(next == last + 1 || lacks_end) {
            return false;
        }
        if lacks_end {
            self.lose_entries(recovery, slot, end, next, last);
        }
        for (copy, at) in open.held.iter().flatten().zip(&open.positions) {
            let Some((header, payload)) = copy else { continue };
            if self.losses.is_damaged(slot, header.index) {
                self.losses.repaired(slot, header.index, *at);
                recovery.repaired(id, *header, payload);
            }
        }
        if open.lost {
            return false;
        }
        self.losses.rewritten(slot, first, last);
        let bytes = self.index.stream(slot).bytes;
        for (index, at) in (first..).zip(&open.positions) {
            self.index.push(slot, index, *at);
        }
        self.index.stream_mut(slot).bytes = bytes;
        true
    }
}
