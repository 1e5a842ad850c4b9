//! Reclaims old segments: finds what pins the oldest one and gets it out of the way.
//!
//! The log is a queue of segments. The oldest is freed once no stream needs it, and live data that pins it is
//! copied to the head. An overwrite, compaction or rewrite always comes after the records that it supersedes,
//! so a tombstone is never freed before them.
//!
//! 1. The owner is asked to compact the streams that pin the oldest segment ([`Wal::poll_pressure`]).
//! 2. After a delay, or at once if space is short, the remaining entries are copied (`rewrite.rs`,
//!    `relocate.rs`), unless the owner has taken them on (`owner.rs`).
//! 3. States and compaction records that still pin the segment are copied (`trim.rs`).
//! 4. Once all that is durable, a trim record names the first needed segment. Once that is durable, the
//!    earlier files are free.
//!
//! `recovery/rewrite_recovery.rs` explains why recovery always finds one complete copy.

mod ended;
mod live_bytes;
mod owner;
mod piece;
mod pressure;
mod relocate;
mod rewrite;
mod trim;

use std::collections::{BTreeMap, VecDeque};

use self::pressure::{Outlook, Pressure};
pub(super) use self::rewrite::LastRewrite;
use self::rewrite::Rewriter;
use self::trim::TrimStage;
use super::{StreamId, StreamSlot, Wal};
use crate::disk::Disk;
use crate::format::{BLOCK, Lsn, SegmentId};
use crate::mutant;

/// After this many rounds are postponed as unprofitable, one runs anyway.
const TRIAL_AFTER: u32 = 16;
/// The base interval between scans of all streams. It grows with the number of streams, so that scans take
/// only a small share of the core's time.
const RECLAIM_NANOS: u64 = 10_000_000;
/// See [`RECLAIM_NANOS`].
const RECLAIM_NANOS_PER_STREAM: u64 = 5_000;
/// Further streams add only a sixteenth of that. A scan may free just one segment, so a long interval would limit the rate of writes.
const MANY_STREAMS: u64 = 1 << 16;
/// The longest pause between fruitless rounds when writes are about to be refused.
const CRITICAL_PAUSE_NANOS: u64 = 100_000_000;
/// The maximum number of queued compaction requests. The rest wait for the next round.
const REQUESTS_MAX: usize = 4096;

/// One attempt to free the oldest segment: the streams that pinned it, with their approximate live bytes.
#[derive(Debug)]
struct ReclaimRound {
    pub(super) oldest: SegmentId,
    pins: Vec<(StreamSlot, u64)>,
    since_nanos: u64,
    /// At least one stream was compacted or moved.
    moved_one: bool,
    /// The round runs although it appears to free nothing.
    is_trial: bool,
    /// Live bytes still to be rewritten. No room is set aside for them; instead, pressure rises as room
    /// shrinks.
    pending_bytes: u64,
}

/// A stream whose owner is asked to compact it.
#[derive(Debug)]
struct CompactionRequest {
    stream: StreamSlot,
    bytes: u64,
    /// The request stands while the stream has entries before this position.
    before: Lsn,
}

/// The streams that have ended, and those that have their slots.
#[derive(Debug, Default)]
struct Ended {
    /// The forgotten streams, each with the last segment that may have a record of it.
    forgotten: VecDeque<(StreamSlot, StreamId, SegmentId)>,
    /// The slots below this were reported as new.
    reported: u32,
    /// Those of them that have another stream since.
    reused: Vec<StreamSlot>,
}

/// The state of reclaim.
pub(super) struct Reclaim {
    /// Bytes that reclaim may still use, including the whole reserve.
    pub(super) room: u64,
    /// Something happened that may have freed a segment.
    pub(super) wanted: bool,
    next_scan_at: u64,
    /// When the next round may start after a fruitless one; otherwise 0.
    next_round_at: u64,
    /// A stream that pinned the oldest segment at the last scan.
    pinned_by: Option<StreamSlot>,
    stage: TrimStage,
    /// Position of the newest trim record that is durable; 0 if there is none.
    pub(super) trimmed_at: Lsn,
    /// Last rewrites: one per stream at most.
    last_rewrites: Vec<LastRewrite>,
    /// Relocated streams, with the position of their newest moved record.
    scattered: BTreeMap<u32, Lsn>,
    /// The number of entries relocated.
    moved_entries: u64,
    /// Relocation is disabled.
    moves_whole_only: bool,
    requests: VecDeque<CompactionRequest>,
    /// Moving the oldest segment's data would free nothing, so the next round asks every stream with entries.
    asks_all: bool,
    /// The number of rounds postponed for that reason, and the count at which one runs anyway.
    postponed: u32,
    trial_after: u32,
    /// The last round moved nothing, and ended with this outlook.
    fruitless: Option<Outlook>,
    /// The owner may take streams out of a round, so none begins before it has heard the requests.
    owner_plans: bool,
    /// The owner frees nothing until this many bytes are used, so there is no point in asking it.
    owner_start_bytes: u64,
    round: Option<ReclaimRound>,
    rewriter: Rewriter,
    ended: Ended,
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
            fruitless: None,
            owner_plans: false,
            owner_start_bytes: 0,
            round: None,
            rewriter: Rewriter::default(),
            ended: Ended::default(),
        }
    }

    /// The number of streams that a trim up to `limit` must list.
    fn named(&self, limit: Lsn) -> usize {
        self.last_rewrites.iter().filter(|rewrite| rewrite.dead_until >= limit).count() + self.scattered.len()
    }

    /// Bytes that the current round still has to rewrite.
    fn pending_bytes(&self) -> u64 {
        self.round.as_ref().map_or(0, |round| round.pending_bytes)
    }

    /// A stream was rewritten, or replaced from its first entry on.
    pub(super) fn note_rewrite(&mut self, rewrite: LastRewrite) {
        self.scattered.remove(&rewrite.slot.0);
        self.last_rewrites.retain(|other| other.slot != rewrite.slot);
        self.last_rewrites.push(rewrite);
    }

    /// Records that one of a stream's entries was relocated to `at`.
    fn note_scattered(&mut self, stream: StreamSlot, at: Lsn) {
        if self.scattered.insert(stream.0, at).is_none() {
            self.last_rewrites.retain(|other| other.slot != stream);
        }
    }

    /// Asks the owner to compact a stream that has entries before a position.
    fn request(&mut self, stream: StreamSlot, bytes: u64, before: Lsn) {
        if self.requests.len() < REQUESTS_MAX {
            self.requests.push_back(CompactionRequest { stream, bytes, before });
        }
    }

    /// Whether the owner has collected all requests.
    fn requests_delivered(&self) -> bool {
        self.requests.is_empty()
    }
}

impl<D: Disk> Wal<D> {
    /// Takes a request to compact a stream that pins old segments, with the approximate size of its entries.
    ///
    /// A stream that is not compacted within [`Options::reclaim_patience_ms`](crate::Options) is rewritten.
    /// One larger than [`Options::rewrite_bytes_max`](crate::Options) is requested again instead, and moved
    /// in parts when space is short. Requests always start before writes are refused, and continue while they
    /// are. If moving the oldest segment's data would free nothing, every stream with entries is requested.
    pub fn poll_pressure(&mut self) -> Option<(StreamSlot, u64)> {
        loop {
            let CompactionRequest { stream, bytes, before } = self.reclaim.requests.pop_front()?;
            if self.pins(stream, before) {
                return Some((stream, bytes));
            }
        }
    }

    /// Whether moving only the oldest segment's live data is worthwhile.
    ///
    /// Live bytes are an estimate: a stream may have written large entries first and many small ones since.
    /// So an apparently unprofitable round is tried occasionally, with exponential backoff. A trial round
    /// runs to completion.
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
        // The sizes of whole streams are known, so they need no trial.
        round.is_trial = has_room && whole_bytes.is_none() && reclaim.postponed >= reclaim.trial_after;
        if round.is_trial {
            (reclaim.postponed, reclaim.trial_after) = (0, reclaim.trial_after.saturating_mul(2));
        }
        round.is_trial
    }

    /// The position of the stream's oldest live entry record.
    fn first_needed(&self, stream: StreamSlot) -> Option<Lsn> {
        let entries = self.index.stream(stream);
        match self.reclaim.scattered.contains_key(&stream.0) {
            true => entries.oldest_at(),
            false => entries.first_at(),
        }
    }

    /// The position of the stream's newest entry record, given that of its last entry.
    fn newest_record(&self, stream: StreamSlot, last_at: Lsn) -> Lsn {
        self.reclaim.scattered.get(&stream.0).map_or(last_at, |moved_at| last_at.max(*moved_at))
    }

    /// The position of a rewrite's begin record, which is needed as long as any of its copies is.
    fn begin_needed(&self, rewrite: &LastRewrite) -> Option<Lsn> {
        let first = self.first_needed(rewrite.slot)?;
        (rewrite.begin < first && first < rewrite.end).then_some(rewrite.begin)
    }

    /// Whether the stream needs an entry or a rewrite's begin record before this position.
    pub(super) fn pins(&self, stream: StreamSlot, before: Lsn) -> bool {
        self.first_needed(stream).is_some_and(|at| at < before) || self.pins_by_begin(stream, before)
    }

    /// Whether the stream needs a rewrite's begin record before this position.
    fn pins_by_begin(&self, stream: StreamSlot, before: Lsn) -> bool {
        let begin = |rewrite: &LastRewrite| self.begin_needed(rewrite).filter(|_| rewrite.slot == stream);
        self.reclaim.last_rewrites.iter().filter_map(begin).any(|begin| begin < before)
    }

    /// When to call [`Wal::submit`] so that reclaim progresses without appends. `None` if it is waiting for a
    /// disk completion or for the owner.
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

    /// Ends the round. If it moved nothing, the next is delayed, because the owner was just asked.
    fn end_round(&mut self) {
        let Some(round) = self.reclaim.round.take() else { return };
        self.reclaim.wanted = true;
        self.reclaim.fruitless = (!round.moved_one).then(|| self.outlook());
        if !round.moved_one {
            self.reclaim.next_round_at = round.since_nanos.saturating_add(self.pause_nanos());
        }
    }

    /// Postpones a round that would free nothing. Only compaction can help, so the owner is asked again
    /// later.
    fn postpone_round(&mut self, now_nanos: u64) {
        self.reclaim.round = None;
        self.reclaim.fruitless = Some(self.outlook());
        self.reclaim.next_round_at = now_nanos.saturating_add(self.pause_nanos());
        self.reclaim.asks_all = true;
        self.reclaim.postponed = self.reclaim.postponed.saturating_add(1);
    }

    /// The pause between fruitless rounds.
    fn pause_nanos(&self) -> u64 {
        match self.pressure() {
            Pressure::Critical => self.patience_nanos().min(CRITICAL_PAUSE_NANOS),
            _ => self.patience_nanos(),
        }
    }

    fn patience_nanos(&self) -> u64 {
        self.options.reclaim_patience_ms.saturating_mul(1_000_000)
    }

    /// Whether there is space pressure but no round is running.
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
        let streams = self.index.streams.len() as u64;
        let weight = streams.min(MANY_STREAMS) + streams.saturating_sub(MANY_STREAMS) / 16;
        let pause = RECLAIM_NANOS + RECLAIM_NANOS_PER_STREAM * weight;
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
            // The round's streams no longer pin the segment.
            self.reclaim.round = None;
        }
        if now_nanos >= self.reclaim.next_round_at {
            self.reclaim.next_round_at = 0;
        }
        if self.segments.count() < 2 {
            return;
        }
        // Always ask the owner before writes are refused, even if nothing is dead.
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
        // A relocated stream's first entry may not be its oldest record.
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
        // Rewrites that begin in this segment and still have a live copy.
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
        // Requests that the owner has not collected are replaced.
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
