//! Old segments: which are needed, what holds them, and how they become free.
//!
//! The log is a queue of segments: the oldest ones go when no stream needs a byte of them, and what is live and holds them
//! is written again at the head. So whatever kills a record (an overwrite, a compaction, a rewrite) lies behind it in the log, and
//! goes after it: no tombstone is given up before what it buries.
//!
//! Streams that hold the oldest segment are first asked to compact ([`Wal::poll_pressure`]); what has not moved after a while,
//! or at once when space is short, is rewritten (`rewrite.rs`). Then states and compaction marks that alone hold the segment are
//! written again. When all that is durable a trim record says which segment is the first that is needed, and when that is durable,
//! the files before it are free. `last_rewrites.rs` has the argument why recovery always finds one complete copy.

mod live_bytes;
mod pressure;
mod relocate;
mod rewrite;
mod trim;

use std::collections::{BTreeMap, VecDeque};

use self::pressure::Pressure;
pub(super) use self::rewrite::LastRewrite;
use self::rewrite::Rewriter;
use self::trim::TrimStage;
use super::{StreamSlot, Wal};
use crate::disk::Disk;
use crate::format::{BLOCK, Lsn, SegmentId};
use crate::mutant;

/// So many rounds are put off because they seem to free nothing before one is begun all the same.
const TRIAL_AFTER: u32 = 16;
/// Between two looks at all streams for segments that can be reclaimed, and more for each stream: looking takes a small part
/// of the core's time whatever their number.
const RECLAIM_NANOS: u64 = 10_000_000;
/// See [`RECLAIM_NANOS`].
const RECLAIM_NANOS_PER_STREAM: u64 = 5_000;
/// Between two rounds of which nothing comes, at most, while writers are about to be refused.
const CRITICAL_PAUSE_NANOS: u64 = 100_000_000;
/// Requests to compact that wait for the owner at most; what finds no place is asked in the next round.
const REQUESTS_MAX: usize = 4096;

/// The streams that held the oldest segment when they were looked at, and about how many bytes of each are live.
#[derive(Debug)]
struct ReclaimRound {
    pub(super) oldest: SegmentId,
    pins: Vec<(StreamSlot, u64)>,
    since_nanos: u64,
    /// One of them moved, by its owner or by a rewrite.
    moved_one: bool,
    /// It was begun although it seemed to free nothing.
    is_trial: bool,
    /// Live bytes of those that are still to be rewritten. Writers are not kept off the room for them: the less of it there is, the
    /// more haste is made.
    pending_bytes: u64,
}

/// A stream whose owner is asked to compact it.
#[derive(Debug)]
struct CompactionRequest {
    stream: StreamSlot,
    bytes: u64,
    /// As long as it has entries before this position.
    before: Lsn,
}

/// Everything about reclaiming.
pub(super) struct Reclaim {
    /// Bytes that reclaim may still take: all of the reserve.
    pub(super) room: u64,
    /// Something happened that may have freed a segment.
    pub(super) wanted: bool,
    next_scan_at: u64,
    /// When streams may be asked again, if nothing came of the last time; else 0.
    next_round_at: u64,
    /// A stream whose oldest entry was in the oldest segment when this was looked at last.
    pinned_by: Option<StreamSlot>,
    stage: TrimStage,
    /// Position of the newest trim record that is durable; 0 if there is none.
    pub(super) trimmed_at: Lsn,
    /// Last rewrites: one per stream at most.
    last_rewrites: Vec<LastRewrite>,
    /// Streams that were moved in parts, and their newest record of that.
    scattered: BTreeMap<u32, Lsn>,
    /// Entries that were moved by themselves.
    moved_entries: u64,
    /// Nothing is moved in parts.
    moves_whole_only: bool,
    requests: VecDeque<CompactionRequest>,
    /// To move what holds the oldest segment would free nothing: whoever has entries is asked.
    asks_all: bool,
    /// So many rounds were put off for that, and after so many one is begun all the same.
    postponed: u32,
    trial_after: u32,
    round: Option<ReclaimRound>,
    rewriter: Rewriter,
}

impl Reclaim {
    pub(super) fn new(
        trimmed_at: Lsn,
        mut last_rewrites: Vec<LastRewrite>,
        scattered: BTreeMap<u32, Lsn>,
    ) -> Reclaim {
        last_rewrites.retain(|rewrite| !scattered.contains_key(&rewrite.slot.0));
        Reclaim {
            room: 0,
            wanted: true,
            next_scan_at: 0,
            next_round_at: 0,
            pinned_by: None,
            stage: TrimStage::Idle,
            trimmed_at,
            last_rewrites,
            scattered,
            moved_entries: 0,
            moves_whole_only: false,
            requests: VecDeque::new(),
            asks_all: false,
            postponed: 0,
            trial_after: TRIAL_AFTER,
            round: None,
            rewriter: Rewriter::default(),
        }
    }

    /// Streams that a trim record has to name which gives up what lies before `limit`.
    fn named(&self, limit: Lsn) -> usize {
        self.last_rewrites.iter().filter(|rewrite| rewrite.dead_until >= limit).count() + self.scattered.len()
    }

    /// Bytes that what is being rewritten still needs.
    fn pending_bytes(&self) -> u64 {
        self.round.as_ref().map_or(0, |round| round.pending_bytes)
    }

    /// A stream was rewritten, or replaced from its first entry on.
    pub(super) fn note_rewrite(&mut self, rewrite: LastRewrite) {
        self.scattered.remove(&rewrite.slot.0);
        self.last_rewrites.retain(|other| other.slot != rewrite.slot);
        self.last_rewrites.push(rewrite);
    }

    /// An entry of a stream was moved by itself, to a position.
    fn note_scattered(&mut self, stream: StreamSlot, at: Lsn) {
        if self.scattered.insert(stream.0, at).is_none() {
            self.last_rewrites.retain(|other| other.slot != stream);
        }
    }

    /// Asks the owner of a stream that has entries before a position.
    fn request(&mut self, stream: StreamSlot, bytes: u64, before: Lsn) {
        if self.requests.len() < REQUESTS_MAX {
            self.requests.push_back(CompactionRequest { stream, bytes, before });
        }
    }

    /// Whether the owners have heard of everything.
    fn requests_delivered(&self) -> bool {
        self.requests.is_empty()
    }
}

impl<D: Disk> Wal<D> {
    /// A stream that the owner is asked to compact, because its entries hold old segments, and about how many bytes of its
    /// entries are in the log. Streams that are not compacted within [`Options::reclaim_patience_ms`](crate::Options) are
    /// rewritten or, if they have more than [`Options::rewrite_bytes_max`](crate::Options), asked again and moved in parts when space is
    /// short. Before writers are refused, and as long as they are, somebody is asked; if it would free nothing to move what holds the oldest
    /// segment, all who have entries are.
    pub fn poll_pressure(&mut self) -> Option<(StreamSlot, u64)> {
        loop {
            let CompactionRequest { stream, bytes, before } = self.reclaim.requests.pop_front()?;
            if self.pins(stream, before) {
                return Some((stream, bytes));
            }
        }
    }

    /// Whether it is worth it to move what holds the oldest segment, and nothing else.
    ///
    /// What is live is only an estimate: a group may have written large entries first and many small ones since. So it is tried now and then
    /// although it seems to free nothing, ever more seldom. A round that was begun for this goes on to its end.
    fn is_worth_moving(&mut self) -> bool {
        let (pressure, reclaim) = (self.pressure(), &mut self.reclaim);
        let Some(round) = &mut reclaim.round else { return false };
        let streams = round.pins.len() as u64;
        if round.is_trial {
            return true;
        }
        if pressure < Pressure::Urgent {
            return false;
        }
        let whole_bytes = reclaim.moves_whole_only.then(|| round.pins.iter().map(|(_, bytes)| bytes).sum());
        if self.segments.gains_by_moving(streams, whole_bytes) {
            (reclaim.postponed, reclaim.trial_after) = (0, TRIAL_AFTER);
            return true;
        }
        let has_room = streams * BLOCK + self.segments.segment_bytes <= reclaim.room;
        // How large whole streams are is known: there is nothing to be tried.
        round.is_trial = has_room && whole_bytes.is_none() && reclaim.postponed >= reclaim.trial_after;
        if round.is_trial {
            (reclaim.postponed, reclaim.trial_after) = (0, reclaim.trial_after.saturating_mul(2));
        }
        round.is_trial
    }

    /// Where the oldest record of the stream's entries lies that is needed.
    fn first_needed(&self, stream: StreamSlot) -> Option<Lsn> {
        let entries = self.index.stream(stream);
        match self.reclaim.scattered.contains_key(&stream.0) {
            true => entries.oldest_at(),
            false => entries.first_at(),
        }
    }

    /// The newest record that a stream's entries ever had; `last_at` is its last entry's.
    fn newest_record(&self, stream: StreamSlot, last_at: Lsn) -> Lsn {
        self.reclaim.scattered.get(&stream.0).map_or(last_at, |moved_at| last_at.max(*moved_at))
    }

    /// Where a rewrite began, as long as a copy of it is needed: the begin record is needed as well.
    fn begin_needed(&self, rewrite: &LastRewrite) -> Option<Lsn> {
        let first = self.first_needed(rewrite.slot)?;
        (rewrite.begin < first && first < rewrite.end).then_some(rewrite.begin)
    }

    /// Whether the stream's entries, or the begin of the rewrite that copied them, hold the segments before a position.
    pub(super) fn pins(&self, stream: StreamSlot, before: Lsn) -> bool {
        self.first_needed(stream).is_some_and(|at| at < before) || self.pins_by_begin(stream, before)
    }

    /// Whether the begin of the rewrite that copied a stream's entries lies before a position, and is needed.
    fn pins_by_begin(&self, stream: StreamSlot, before: Lsn) -> bool {
        let begin = |rewrite: &LastRewrite| self.begin_needed(rewrite).filter(|_| rewrite.slot == stream);
        self.reclaim.last_rewrites.iter().filter_map(begin).any(|begin| begin < before)
    }

    /// When [`Wal::submit`] wants to be called for reclaim to go on, though nothing is appended. `None` if there is nothing to do
    /// before something happens: an operation of the disk ends, or the owner comes.
    pub fn reclaim_due_nanos(&self) -> Option<u64> {
        if self.retry_at.is_some() || matches!(self.health, super::Health::Poisoned(_)) {
            return None;
        }
        let watches = matches!(self.reclaim.stage, TrimStage::Idle) && !self.reclaim.rewriter.is_busy();
        let Reclaim { next_scan_at, next_round_at, .. } = self.reclaim;
        let scan_streams = (watches && self.reclaim.wanted).then_some(next_scan_at);
        let asks_again = watches && next_round_at > 0 && self.needs_round();
        let round = asks_again.then_some(next_round_at.max(next_scan_at));
        [scan_streams, round, self.rewrite_due_nanos()].into_iter().flatten().min()
    }

    /// The round is over. If nothing came of it the next one has time: its owners were asked just now.
    fn end_round(&mut self) {
        let Some(round) = self.reclaim.round.take() else { return };
        self.reclaim.wanted = true;
        if !round.moved_one {
            self.reclaim.next_round_at = round.since_nanos.saturating_add(self.pause_nanos());
        }
    }

    /// To move anything would free nothing: only the owners can help, and are asked again later.
    fn postpone_round(&mut self, now_nanos: u64) {
        self.reclaim.round = None;
        self.reclaim.next_round_at = now_nanos.saturating_add(self.pause_nanos());
        self.reclaim.asks_all = true;
        self.reclaim.postponed = self.reclaim.postponed.saturating_add(1);
    }

    /// Between two rounds of which nothing came.
    fn pause_nanos(&self) -> u64 {
        match self.pressure() {
            Pressure::Critical => self.patience_nanos().min(CRITICAL_PAUSE_NANOS),
            _ => self.patience_nanos(),
        }
    }

    fn patience_nanos(&self) -> u64 {
        self.options.reclaim_patience_ms.saturating_mul(1_000_000)
    }

    /// Whether streams might have to move and nobody was asked.
    fn needs_round(&self) -> bool {
        self.reclaim.round.is_none() && self.pressure() > Pressure::Low
    }

    /// Looks for segments that no stream needs and takes the steps to free them. Once per turn.
    pub(super) fn maybe_reclaim(&mut self, now_nanos: u64) {
        self.maybe_trim();
        self.step_rewrites(now_nanos);
        if !matches!(self.reclaim.stage, TrimStage::Idle)
            || !(self.reclaim.wanted || self.needs_round())
            || self.reclaim.rewriter.is_busy()
            || now_nanos < self.reclaim.next_scan_at
        {
            return;
        }
        let pause = RECLAIM_NANOS + RECLAIM_NANOS_PER_STREAM * self.index.streams.len() as u64;
        self.reclaim.next_scan_at = now_nanos.saturating_add(pause);
        self.reclaim.wanted = false;
        self.scan_streams(now_nanos);
    }

    fn scan_streams(&mut self, now_nanos: u64) {
        let Some(oldest) = self.segments.front() else { return };
        let (oldest, limit) = (oldest.segment_id, oldest.end);
        if let Some(round) = &self.reclaim.round {
            if round.oldest == oldest && round.pins.iter().any(|(stream, _)| self.pins(*stream, limit)) {
                return;
            }
            // Its room is free again.
            self.reclaim.round = None;
        }
        if now_nanos >= self.reclaim.next_round_at {
            self.reclaim.next_round_at = 0;
        }
        if self.segments.count() < 2 {
            return;
        }
        // Before writers are refused the owners are asked, whatever is dead.
        let asks = self.is_worth_rewriting()
            || (self.pressure() >= Pressure::Urgent && !mutant::PRESSURE_SILENT.on());
        if !asks && self.reclaim.pinned_by.is_some_and(|stream| self.pins(stream, limit)) {
            return;
        }
        let mut pins = Vec::new();
        let head = self.open.as_ref().or(self.closed.back()).map_or(self.next_lsn, |b| b.lsn);
        let mut low = head.min(self.losses.oldest_verdict().unwrap_or(head));
        for (slot, stream) in (0..).map(StreamSlot).zip(&self.index.streams) {
            let first = stream.first_at().unwrap_or(head);
            if first < limit {
                self.reclaim.pinned_by = Some(slot);
                if !asks {
                    return;
                }
                pins.push((slot, 0));
            }
            low = low
                .min(first)
                .min(stream.state_low().unwrap_or(head))
                .min(stream.compacted_at.filter(|_| !mutant::TOMBSTONES_LOST.on()).unwrap_or(head));
        }
        // What was moved in parts does not begin with its oldest record.
        for slot in self.reclaim.scattered.keys().map(|slot| StreamSlot(*slot)) {
            let oldest = self.index.stream(slot).oldest_at().unwrap_or(head);
            let is_new = self.index.stream(slot).first_at().is_none_or(|first| first >= limit);
            if oldest < limit && is_new {
                self.reclaim.pinned_by = Some(slot);
                pins.push((slot, 0));
            }
            low = low.min(oldest);
        }
        if !asks && !pins.is_empty() {
            return;
        }
        // Rewrites that begin here, of which a copy is needed.
        let begun = |rewrite: &LastRewrite| {
            self.begin_needed(rewrite).filter(|&begin| begin < limit).map(|_| rewrite.slot)
        };
        let begun: Vec<StreamSlot> = self.reclaim.last_rewrites.iter().filter_map(begun).collect();
        if let Some(&slot) = begun.first() {
            self.reclaim.pinned_by = Some(slot);
            if !asks {
                return;
            }
        }
        for slot in begun {
            if pins.iter().all(|&(pin, _)| pin != slot) {
                pins.push((slot, 0));
            }
        }
        if !pins.is_empty() {
            if self.reclaim.next_round_at == 0 {
                self.begin_round(oldest, pins, now_nanos);
            }
            return;
        }
        self.free(low, limit, now_nanos);
    }

    fn begin_round(&mut self, oldest: SegmentId, mut pins: Vec<(StreamSlot, u64)>, now_nanos: u64) {
        let mut pending_bytes = 0;
        // Those that were asked before and have not listened are asked again.
        self.reclaim.requests.clear();
        let before = self.segments.front().map_or(self.next_lsn, |oldest| oldest.end);
        for (stream, bytes) in &mut pins {
            *bytes = self.index.stream(*stream).bytes;
            if self.may_rewrite(*stream, *bytes) {
                pending_bytes += *bytes;
            }
            self.reclaim.request(*stream, *bytes, before);
        }
        if std::mem::take(&mut self.reclaim.asks_all) {
            let others = (0..).map(StreamSlot).zip(&self.index.streams);
            let others = others.filter(|(_, stream)| stream.first_at().is_some_and(|first| first >= before));
            for (slot, stream) in others {
                self.reclaim.request(slot, stream.bytes, self.next_lsn);
            }
        }
        self.news = true;
        self.reclaim.round = Some(ReclaimRound {
            oldest,
            pins,
            since_nanos: now_nanos,
            moved_one: false,
            is_trial: false,
            pending_bytes,
        });
    }
}
