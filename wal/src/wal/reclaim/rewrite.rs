//! Rewrites a stream at the head of the log, by copying all its entries between a begin and an end record.
//!
//! It runs in the background, one stream at a time, piece by piece. The index switches to the copies
//! atomically with the end record. Entries appended meanwhile are copied too. If the stream is overwritten or
//! compacted meanwhile, the copies become garbage and the next round tries again.

use std::collections::VecDeque;

use super::piece::{CopyProgress, PIECE_BYTES, Piece, piece_bytes};
use super::pressure::Pressure;
use super::relocate::Relocation;
use crate::disk::Disk;
use crate::format::{BLOCK, Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader};
use crate::mutant;
use crate::wal::{EntryHeader, StreamSlot, Wal};

/// The maximum pieces written in one turn.
const PIECES_PER_TURN: u32 = 4;
/// The maximum streams examined in one turn.
const STREAMS_PER_TURN: u32 = 64;
/// The rate limiter's maximum burst, as a duration at the full rate.
const BURST_NANOS: u64 = 10_000_000;
/// The least size of a batch of copies. Padding can double what smaller ones take, so that a round uses as much room as it frees.
const COPY_BATCH_BYTES: u64 = 32 << 10;

/// The maximum number of queued [`Wal::rewrite`] requests.
const ORDERS_MAX: usize = 1024;

/// The last rewrite of a stream, or its last replacement as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wal) struct LastRewrite {
    pub(in crate::wal) slot: StreamSlot,
    /// Position of its begin record, or of the entry that replaced the whole stream.
    pub(in crate::wal) begin: Lsn,
    /// Position of its end record; `begin` if there is none.
    pub(in crate::wal) end: Lsn,
    /// No superseded entry lies after this position.
    pub(in crate::wal) dead_until: Lsn,
}

/// A stream that is being rewritten.
#[derive(Debug)]
struct RewriteJob {
    stream: StreamSlot,
    first: u64,
    /// The last entry known so far, and where it was.
    last: u64,
    last_at: Lsn,
    begin: Option<Lsn>,
    /// The positions of the copies written so far.
    positions: Vec<Lsn>,
    bytes: u64,
    /// This job's share of the round's pending bytes.
    pending_bytes: u64,
    piece: Piece,
}

impl RewriteJob {
    /// The next entry to be copied.
    fn next(&self) -> u64 {
        self.first + self.positions.len() as u64
    }
}

/// The current job, its read and the rate limiter.
#[derive(Debug, Default)]
pub(super) struct Rewriter {
    /// Streams queued by [`Wal::rewrite`].
    orders: VecDeque<StreamSlot>,
    job: Option<RewriteJob>,
    /// The current relocation, which runs instead of a job.
    pub(super) relocation: Option<Relocation>,
    /// `Some` while a read is in flight; true if it belongs to the current job.
    pub(super) reading: Option<bool>,
    /// Bytes that may be written now. Negative after an oversized piece.
    allowance: i64,
    allowed_at: u64,
}

impl Rewriter {
    /// Whether a stream is being rewritten or moved.
    pub(super) fn is_busy(&self) -> bool {
        self.job.is_some() || self.relocation.is_some()
    }

    pub(super) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }
}

impl<D: Disk> Wal<D> {
    /// Whether a stream can be rewritten as a whole: it is small enough and has no losses.
    pub(super) fn may_rewrite(&self, stream: StreamSlot, bytes: u64) -> bool {
        bytes <= self.options.rewrite_bytes_max && !self.losses.contains(stream)
    }

    /// Whether a full log is reading entries that it will copy. If each small stream took a block of its own, emptying a segment
    /// could take more than a segment.
    #[inline]
    pub(in crate::wal) fn awaits_copies(&self) -> bool {
        let rewriter = &self.reclaim.rewriter;
        rewriter.is_busy()
            && rewriter.reading.is_some()
            && !self.reader.has_own()
            && self.pressure() == Pressure::Critical
    }

    /// Advances the round's rewrites and relocations.
    pub(super) fn step_rewrites(&mut self, now_nanos: u64) {
        self.refill_allowance(now_nanos);
        let (mut pieces, mut streams) = (0, 0);
        while self.retry_at.is_none() && pieces < PIECES_PER_TURN && streams < STREAMS_PER_TURN {
            if let Some(mut relocation) = self.reclaim.rewriter.relocation.take() {
                match self.step_relocation(&mut relocation) {
                    CopyProgress::Continue => pieces += 1,
                    CopyProgress::Done => {
                        self.end_relocation(&relocation);
                        continue;
                    }
                    CopyProgress::Wait => pieces = PIECES_PER_TURN,
                }
                self.reclaim.rewriter.relocation = Some(relocation);
                continue;
            }
            let Some(mut job) = self.reclaim.rewriter.job.take() else {
                streams += 1;
                if self.next_job(now_nanos) {
                    continue;
                }
                return;
            };
            match self.step_rewrite(&mut job) {
                CopyProgress::Continue => pieces += 1,
                CopyProgress::Done => {
                    self.release_pending(job.pending_bytes);
                    continue;
                }
                CopyProgress::Wait => pieces = PIECES_PER_TURN,
            }
            self.reclaim.rewriter.job = Some(job);
        }
    }

    fn refill_allowance(&mut self, now_nanos: u64) {
        let rate = self.options.reclaim_bytes_per_s;
        let rewriter = &mut self.reclaim.rewriter;
        let nanos = now_nanos.saturating_sub(rewriter.allowed_at).min(1_000_000_000);
        rewriter.allowed_at = now_nanos;
        let bytes = |nanos: u64| i64::try_from(u128::from(rate) * u128::from(nanos) / 1_000_000_000);
        let (more, most) = (bytes(nanos).unwrap_or(i64::MAX), bytes(BURST_NANOS).unwrap_or(i64::MAX));
        rewriter.allowance = rewriter.allowance.saturating_add(more).min(most.max(1));
    }

    /// Queues a background rewrite of a stream regardless of space pressure, for an owner that knows that the
    /// stream is cold. Returns false if the queue is full.
    ///
    /// This is only a hint. It is dropped if the stream exceeds
    /// [`Options::rewrite_bytes_max`](crate::Options) or the free space, has lost entries, or changes
    /// meanwhile.
    pub fn rewrite(&mut self, stream: StreamSlot) -> bool {
        let orders = &mut self.reclaim.rewriter.orders;
        let accepted = orders.len() < ORDERS_MAX || orders.contains(&stream);
        if accepted && !orders.contains(&stream) {
            orders.push_back(stream);
        }
        accepted
    }

    /// Starts the next rewrite that the owner queued.
    fn next_order(&mut self) -> bool {
        let Some(stream) = self.reclaim.rewriter.orders.pop_front() else { return false };
        let bytes = self.index.stream(stream).bytes;
        let (Some(limit), true) = (self.segments.front().map(|s| s.end), self.may_rewrite(stream, bytes))
        else {
            self.stats.rewrites_refused += 1;
            return true;
        };
        if !self.begin_job(stream, bytes, limit, 0) {
            self.stats.rewrites_refused += 1;
        }
        true
    }

    /// Starts rewriting a stream. Fails if it is empty, its copies do not fit, or a trim record cannot list
    /// another stream.
    fn begin_job(&mut self, stream: StreamSlot, bytes: u64, limit: Lsn, pending_bytes: u64) -> bool {
        let entries = self.index.stream(stream);
        let (first, last) = (entries.first, entries.next.saturating_sub(1));
        let last_at = entries.lsn(last).filter(|_| !entries.is_empty());
        let fits = self.has_room_to_move(bytes) && self.reclaim.named(limit) < self.moves_max();
        let Some(last_at) = last_at.filter(|_| fits) else { return false };
        let (positions, piece) = (Vec::new(), Vec::new());
        let job = RewriteJob {
            stream,
            first,
            last,
            last_at,
            begin: None,
            positions,
            bytes: 0,
            pending_bytes,
            piece,
        };
        self.reclaim.rewriter.job = Some(job);
        if let Some(reading) = &mut self.reclaim.rewriter.reading {
            *reading = false;
        }
        true
    }

    /// Whether `bytes` of copies fit. Writers may have used the room that the whole round needs. A partial
    /// round frees nothing, so it must not use the reserve.
    fn has_room_to_move(&self, bytes: u64) -> bool {
        let room = self.reclaim.room;
        let more = self.reclaim.round.as_ref().map_or(0, |round| round.pins.len() as u64);
        // Each stream may take a batch of its own.
        let round = self.reclaim.pending_bytes().saturating_add(more * BLOCK);
        bytes <= room && (round <= room || bytes.saturating_add(self.segments.reserve_bytes()) <= room)
    }

    /// Starts on the next queued stream, or on the round's next stream if it is due.
    fn next_job(&mut self, now_nanos: u64) -> bool {
        if self.next_order() {
            return true;
        }
        let pressure = self.pressure();
        let Some(limit) = self.segments.front().map(|oldest| oldest.end) else { return false };
        let patience = self.patience_nanos();
        let heard = self.reclaim.requests_delivered();
        let Some(round) = &mut self.reclaim.round else { return false };
        let may_begin = match pressure {
            Pressure::Critical if !self.reclaim.owner_plans => true,
            Pressure::Critical | Pressure::Urgent => {
                heard || now_nanos >= round.since_nanos.saturating_add(patience)
            }
            Pressure::Low | Pressure::Moderate => now_nanos >= round.since_nanos.saturating_add(patience),
        };
        if !may_begin {
            return false;
        }
        let is_worth = self.is_worth_rewriting();
        if !is_worth && !self.is_worth_moving() {
            self.postpone_round(now_nanos);
            return false;
        }
        let Some(round) = &mut self.reclaim.round else { return false };
        let Some((stream, bytes)) = round.pins.pop() else {
            self.end_round();
            return false;
        };
        let rewrites = self.may_rewrite(stream, bytes);
        let pending_bytes = if rewrites { bytes } else { 0 };
        if !self.pins(stream, limit) {
            self.note_moved_one();
            self.release_pending(pending_bytes);
            return true;
        }
        // Otherwise relocating part of the stream is enough, if the format allows it.
        let as_a_whole = rewrites && (is_worth || self.reclaim.moves_whole_only);
        if as_a_whole && self.begin_job(stream, bytes, limit, pending_bytes) {
            return true;
        }
        self.release_pending(pending_bytes);
        // Leave a large stream to its owner until space is short.
        let is_due = bytes <= self.options.rewrite_bytes_max
            || (pressure >= Pressure::Urgent && !mutant::LARGE_UNMOVED.on());
        if !is_due || !self.begin_relocation(stream, limit) {
            self.reclaim.request(stream, bytes, limit);
            self.stats.rewrites_refused += 1;
        }
        true
    }

    /// When the rewriter can next make progress without an external event.
    pub(super) fn rewrite_due_nanos(&self) -> Option<u64> {
        let rewriter = &self.reclaim.rewriter;
        let piece = match (&rewriter.job, &rewriter.relocation) {
            (Some(job), _) => Some(&job.piece),
            (None, Some(relocation)) => Some(&relocation.piece),
            (None, None) => None,
        };
        let Some(piece) = piece else {
            if !rewriter.orders.is_empty() {
                return Some(0);
            }
            let round = self.reclaim.round.as_ref()?;
            let heard = self.reclaim.requests_delivered();
            return match self.pressure() {
                Pressure::Critical => Some(0),
                Pressure::Urgent if heard => Some(0),
                _ => Some(round.since_nanos.saturating_add(self.patience_nanos())),
            };
        };
        let reads = rewriter.reading.is_some() && !self.reader.has_own();
        if reads || (!piece.is_empty() && !self.closed.is_empty()) {
            return None;
        }
        let lacks = rewriter.allowance.min(1).abs_diff(1);
        let rate = self.options.reclaim_bytes_per_s;
        let nanos = (u128::from(lacks) * 1_000_000_000).checked_div(rate.into())?;
        Some(rewriter.allowed_at.saturating_add(u64::try_from(nanos).unwrap_or(u64::MAX)))
    }

    pub(super) fn note_moved_one(&mut self) {
        if let Some(round) = &mut self.reclaim.round {
            round.moved_one = true;
        }
    }

    /// Subtracts rewritten or abandoned bytes from the round's pending total.
    fn release_pending(&mut self, bytes: u64) {
        if let Some(round) = &mut self.reclaim.round {
            round.pending_bytes = round.pending_bytes.saturating_sub(bytes);
        }
    }

    fn step_rewrite(&mut self, job: &mut RewriteJob) -> CopyProgress {
        if !self.is_same(job) {
            return self.abandon(job);
        }
        if job.next() > job.last {
            return self.finish(job);
        }
        if job.bytes > self.options.rewrite_bytes_max.saturating_mul(2) {
            return self.abandon_as_too_large(job);
        }
        if job.piece.is_empty() {
            match (self.reader.take_own(), self.reclaim.rewriter.reading) {
                (Some(result), reading) => {
                    self.reclaim.rewriter.reading = None;
                    if reading != Some(true) {
                        return CopyProgress::Continue;
                    }
                    match result {
                        Ok(piece) => job.piece = piece,
                        Err(error) => {
                            tracing::warn!(%error, "cannot rewrite a stream that pins old segments");
                            return self.abandon(job);
                        }
                    }
                }
                (None, Some(_)) => return CopyProgress::Wait,
                (None, None) => {
                    self.reclaim.rewriter.reading = Some(true);
                    self.reader.begin_own(job.stream, job.next(), job.last, PIECE_BYTES);
                    return CopyProgress::Wait;
                }
            }
        }
        self.put_piece(job)
    }

    /// Whether the rate limit allows this piece now; if so, charges for it. `None` if it does not fit.
    pub(super) fn may_put_piece(&mut self, piece: &Piece) -> Option<bool> {
        let bytes = piece_bytes(piece);
        if bytes + 2 * RECORD_OVERHEAD_MAX as u64 > self.reclaim.room {
            return None;
        }
        if self.pressure() < Pressure::Critical
            && (self.reclaim.rewriter.allowance <= 0 || !self.closed.is_empty())
        {
            return Some(false);
        }
        self.reclaim.rewriter.allowance = self.reclaim.rewriter.allowance.saturating_sub(bytes as i64);
        self.stats.rewritten_bytes += bytes;
        Some(true)
    }

    /// Puts an entry's copy into the open batch, or into a new one that has room for more of them.
    pub(super) fn put_copy(&mut self, record: &RecordHeader, payload: &[u8]) -> Lsn {
        if !self.open.as_ref().is_some_and(|batch| batch.fits(payload.len())) {
            // A batch that does not fit wastes the rest of its segment, and reclaim's room allows for a quarter of one.
            let quarter = self.segments.batch_bytes_max() as u64 / 4;
            self.next_batch(payload.len(), COPY_BATCH_BYTES.min(quarter / BLOCK * BLOCK) as usize);
        }
        self.put(record, payload).0
    }

    /// Writes the entries just read, if the rate limit and space allow.
    fn put_piece(&mut self, job: &mut RewriteJob) -> CopyProgress {
        match self.may_put_piece(&job.piece) {
            Some(true) => {}
            Some(false) => return CopyProgress::Wait,
            None => return self.abandon_as_too_large(job),
        }
        job.bytes += piece_bytes(&job.piece);
        let stream = self.index.stream(job.stream).id.0;
        if job.begin.is_none() {
            let (kind, index) = (Kind::RewriteBegin, job.first);
            let record = RecordHeader { kind, stream, index, tag: job.last, note: 0 };
            job.begin = Some(self.put(&record, &[]).0);
        }
        for (header, payload) in std::mem::take(&mut job.piece) {
            assert_eq!(header.index, job.next(), "copies are put in the order of the indexes");
            let EntryHeader { index, tag, note } = header;
            let record = RecordHeader { kind: Kind::Copy, stream, index, tag, note };
            job.positions.push(self.put_copy(&record, &payload));
        }
        CopyProgress::Continue
    }

    /// Checks that the stream has only been appended to, and adds the new entries to the job. Every overwrite
    /// replaces the last entry, so checking that one is enough.
    fn is_same(&self, job: &mut RewriteJob) -> bool {
        let stream = self.index.stream(job.stream);
        if stream.first != job.first || stream.lsn(job.last) != Some(job.last_at) {
            return false;
        }
        job.last = stream.next - 1;
        match stream.lsn(job.last) {
            Some(at) => job.last_at = at,
            None => return false,
        }
        true
    }

    /// Writes the end record and switches the index to the copies. The stream must not have changed since the
    /// last check.
    fn finish(&mut self, job: &mut RewriteJob) -> CopyProgress {
        let Some(begin) = job.begin else { return self.abandon(job) };
        if self.reclaim.room < RECORD_OVERHEAD_MAX as u64 {
            return self.abandon(job);
        }
        let id = self.index.stream(job.stream).id.0;
        let record =
            RecordHeader { kind: Kind::RewriteEnd, stream: id, index: job.first, tag: job.last, note: 0 };
        let (end, _) = self.put(&record, &[]);
        self.note_dead(job.stream, job.first, job.last + 1);
        for (index, lsn) in (job.first..).zip(&job.positions) {
            self.index.push(job.stream, index, *lsn);
        }
        self.index.stream_mut(job.stream).bytes = job.bytes;
        let dead_until = self.newest_record(job.stream, job.last_at);
        let moved = LastRewrite { slot: job.stream, begin, end, dead_until };
        self.reclaim.note_rewrite(moved);
        self.note_moved_one();
        self.stats.rewrites += 1;
        CopyProgress::Done
    }

    /// A stream's size is an estimate, which is too low once its small entries are compacted. Unless that is corrected, each round
    /// copies as much again in vain, until the copies have filled the reserve.
    fn abandon_as_too_large(&mut self, job: &mut RewriteJob) -> CopyProgress {
        let bytes = &mut self.index.stream_mut(job.stream).bytes;
        *bytes = (job.bytes + piece_bytes(&job.piece)).max(*bytes);
        self.abandon(job)
    }

    /// Abandons the job and counts its copies as dead.
    fn abandon(&mut self, job: &mut RewriteJob) -> CopyProgress {
        let bytes = job.bytes / (job.positions.len() as u64).max(1);
        for lsn in &job.positions {
            self.note_dead_at(*lsn, bytes);
        }
        self.stats.rewrites_abandoned += 1;
        CopyProgress::Done
    }
}
