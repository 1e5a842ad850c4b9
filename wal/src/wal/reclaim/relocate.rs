//! Moving a stream in parts: only its entries in the oldest segment are written again at the head of the log, each by itself.
//!
//! That is for streams that are too large to be rewritten as a whole, or that lost entries, and for logs without room for more. It
//! needs no more room than what is live in one segment, which the reserve always has. So a log in which anything is dead makes progress,
//! whoever holds its oldest segment. What recovery makes of it is in `scattered.rs`.

use super::rewrite::{CopyProgress, PIECE_BYTES, Piece};
use crate::disk::Disk;
use crate::format::{Kind, Lsn, RecordHeader};
use crate::wal::damage::Place;
use crate::wal::{ReadError, StreamSlot, Wal};

/// A stream whose entries before a position are being moved.
#[derive(Debug)]
pub(super) struct Relocation {
    stream: StreamSlot,
    limit: Lsn,
    /// The next entry to be looked at, and the one where that ends.
    next: u64,
    end: u64,
    pub(super) piece: Piece,
}

impl<D: Disk> Wal<D> {
    /// Entries that were moved by themselves since the log was opened, of streams that were moved in parts.
    pub fn moved_entries(&self) -> u64 {
        self.reclaim.moved_entries
    }

    /// Whether the log stays one that programs up to the first release (commit 251487c) open. They do not know streams that were moved in
    /// parts, so none is, and large ones may fill the log. By default it does not.
    pub fn keep_format_of_first_release(&mut self, keeps: bool) {
        self.reclaim.moves_whole_only = keeps;
    }

    /// Begins to move a stream's entries that lie before a position, unless trim records have no room for its name, or older programs have to
    /// read them.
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
                            tracing::warn!(%error, "entries that hold old segments cannot be moved");
                            return CopyProgress::Done;
                        }
                        // It was given up or found damaged a moment ago.
                        Err(_) => return CopyProgress::Continue,
                    }
                }
                (None, Some(_)) => return CopyProgress::Wait,
                (None, None) => return self.read_relocation(relocation),
            }
        }
        self.put_relocation(relocation)
    }

    /// Reads the next entries that lie before the position and can be read.
    fn read_relocation(&mut self, relocation: &mut Relocation) -> CopyProgress {
        let Relocation { stream, limit, next, end, .. } = *relocation;
        let run = self.index.stream(stream).run_within(next, Lsn(0)..limit);
        let Some((first, last)) = run.filter(|(first, _)| *first < end) else {
            if end < u64::MAX || !self.pins_by_begin(stream, limit) {
                return CopyProgress::Done;
            }
            // Only the begin of a rewrite is there. It is not needed any more once an entry was moved by itself.
            let entries = self.index.stream(stream);
            let Some(first_at) = entries.first_at() else { return CopyProgress::Done };
            // What replaces the entry meanwhile lies behind it.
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

    /// Puts what was read, if the rate and the room allow.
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
            // What was replaced or given up meanwhile is somewhere else, or nowhere.
            let Some(old) = self.index.stream(stream).lsn(header.index).filter(|at| *at < limit) else {
                continue;
            };
            if !matches!(self.place_of(stream, header.index), Place::At(_)) {
                continue;
            }
            let (index, tag, note) = (header.index, header.tag, header.note);
            let (lsn, _) =
                self.put(&RecordHeader { kind: Kind::Moved, stream: id, index, tag, note }, &payload);
            self.note_dead_at(old, self.index.stream(stream).mean_bytes());
            self.index.place(stream, index, lsn);
            self.losses.rewritten(stream, index, index);
            self.reclaim.note_scattered(stream, lsn);
            self.reclaim.moved_entries += 1;
        }
        CopyProgress::Continue
    }

    /// What could be moved is. A stream that still holds the segment has lost entries, or there was no room: its owner is asked again.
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
