//! Relocation moves a stream in parts: it copies only the entries in the oldest segment to the head of the
//! log, one by one.
//!
//! It handles streams that are too large to rewrite or have lost entries, and logs with no room for a
//! rewrite. It needs room for at most one segment's live data, which the reserve guarantees. So any log with
//! dead data makes progress, whichever stream pins its oldest segment. See `recovery/scattered.rs` for
//! recovery.

use super::piece::{CopyProgress, PIECE_BYTES, Piece};
use crate::disk::Disk;
use crate::format::{Kind, Lsn, RecordHeader};
use crate::wal::damage::Place;
use crate::wal::{ReadError, StreamSlot, Wal};

/// A stream whose entries before a position are being moved.
#[derive(Debug)]
pub(super) struct Relocation {
    stream: StreamSlot,
    limit: Lsn,
    /// The next entry to examine, and the exclusive end.
    next: u64,
    end: u64,
    pub(super) piece: Piece,
}

impl<D: Disk> Wal<D> {
    /// The number of entries moved individually since the log was opened.
    pub fn moved_entries(&self) -> u64 {
        self.reclaim.moved_entries
    }

    /// Keeps the log readable by the first release (commit 251487c), which does not understand streams moved
    /// in parts. That disables such moves, so large streams may fill the log. Off by default.
    pub fn keep_format_of_first_release(&mut self, keeps: bool) {
        self.reclaim.moves_whole_only = keeps;
    }

    /// Whether a stream can be moved only in parts, and the format forbids that.
    pub(in crate::wal) fn is_unmovable(&self, stream: StreamSlot) -> bool {
        self.reclaim.moves_whole_only && !self.may_rewrite(stream, self.index.stream(stream).bytes)
    }

    /// Starts moving a stream's entries before `limit`. Fails if a trim record cannot list another stream, or
    /// if the first release's format must be kept.
    pub(super) fn begin_relocation(&mut self, stream: StreamSlot, limit: Lsn) -> bool {
        let reclaim = &self.reclaim;
        let has_name = reclaim.scattered.contains_key(&stream.0) || reclaim.named(limit) < self.moves_max();
        let fits = has_name && !reclaim.moves_whole_only;
        if fits {
            let rewriter = &mut self.reclaim.rewriter;
            let (next, end) = (0, u64::MAX);
            rewriter.relocation = Some(Relocation { stream, limit, next, end, piece: Vec::new() });
            if let Some(reading) = &mut rewriter.reading {
                *reading = false;
            }
        }
        fits
    }

    pub(super) fn step_relocation(&mut self, relocation: &mut Relocation) -> CopyProgress {
        if relocation.piece.is_empty() {
            match (self.reader.take_own(), self.reclaim.rewriter.reading) {
                (Some(result), reading) => {
                    self.reclaim.rewriter.reading = None;
                    match result {
                        _ if reading != Some(true) => return CopyProgress::Continue,
                        Ok(piece) => relocation.piece = piece,
                        Err(ReadError::Disk(error)) => {
                            tracing::warn!(%error, "cannot move the entries that pin old segments");
                            return CopyProgress::Done;
                        }
                        // The entry was just compacted or found damaged.
                        Err(_) => return CopyProgress::Continue,
                    }
                }
                (None, Some(_)) => return CopyProgress::Wait,
                (None, None) => return self.read_relocation(relocation),
            }
        }
        self.put_relocation(relocation)
    }

    /// Reads the next undamaged entries before the limit.
    fn read_relocation(&mut self, relocation: &mut Relocation) -> CopyProgress {
        let Relocation { stream, limit, next, end, .. } = *relocation;
        let run = self.index.stream(stream).run_within(next, Lsn(0)..limit);
        let Some((first, last)) = run.filter(|(first, _)| *first < end) else {
            if end < u64::MAX || !self.pins_by_begin(stream, limit) {
                return CopyProgress::Done;
            }
            // Only a rewrite's begin record pins the segment. Relocating any one entry makes it unnecessary.
            let entries = self.index.stream(stream);
            let Some(first_at) = entries.first_at() else { return CopyProgress::Done };
            // Any replacement of that entry will lie past this limit.
            (relocation.next, relocation.end) = (entries.first, entries.first + 1);
            relocation.limit = first_at.plus(1);
            return CopyProgress::Continue;
        };
        let last = last.min(end - 1);
        relocation.next = first;
        if let Some(damaged_to) = self.losses.damaged_to(stream, first) {
            relocation.next = damaged_to.saturating_add(1);
            return CopyProgress::Continue;
        }
        self.reclaim.rewriter.reading = Some(true);
        self.reader.begin_own(stream, first, last, PIECE_BYTES);
        CopyProgress::Wait
    }

    /// Writes the entries just read, if the rate limit and space allow.
    fn put_relocation(&mut self, relocation: &mut Relocation) -> CopyProgress {
        match self.may_put_piece(&relocation.piece) {
            Some(true) => {}
            Some(false) => return CopyProgress::Wait,
            None => return CopyProgress::Done,
        }
        let Relocation { stream, limit, .. } = *relocation;
        let id = self.index.stream(stream).id.0;
        for (header, payload) in std::mem::take(&mut relocation.piece) {
            relocation.next = header.index + 1;
            // Skip entries that were replaced or compacted meanwhile.
            let Some(old) = self.index.stream(stream).lsn(header.index).filter(|at| *at < limit) else {
                continue;
            };
            if !matches!(self.place_of(stream, header.index), Place::At(_)) {
                continue;
            }
            let (index, tag, note) = (header.index, header.tag, header.note);
            let record = RecordHeader { kind: Kind::Moved, stream: id, index, tag, note };
            let lsn = self.put_copy(&record, &payload);
            self.note_dead_at(old, self.index.stream(stream).mean_bytes());
            self.index.place(stream, index, lsn);
            self.losses.rewritten(stream, index, index);
            self.reclaim.note_scattered(stream, lsn);
            self.reclaim.moved_entries += 1;
        }
        CopyProgress::Continue
    }

    /// Finishes a relocation. If the stream still pins the segment, it has lost entries or space ran out, so
    /// the owner is asked again.
    pub(super) fn end_relocation(&mut self, relocation: &Relocation) {
        let stream = relocation.stream;
        let Some(limit) = self.segments.front().map(|oldest| oldest.end) else { return };
        if self.pins(stream, limit) {
            self.reclaim.request(stream, self.index.stream(stream).bytes, limit);
            self.stats.rewrites_refused += 1;
        } else {
            self.note_moved_one();
        }
    }
}
