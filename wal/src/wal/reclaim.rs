//! Old segments: which are needed, what holds them, and how they become free.
//!
//! The log is a queue of segments: the oldest ones go when no stream needs a byte of them, and what is live and holds them
//! is written again at the head. So whatever kills a record (an overwrite, a compaction, a rewrite) lies behind it in the log, and
//! goes after it: no tombstone is given up before what it buries.
//!
//! Streams that hold the oldest segment are first asked to compact ([`Wal::poll_pressure`]); what has not moved after a while,
//! or at once when space is short, is rewritten (`rewrite.rs`). Then states and compaction marks that alone hold the segment are
//! written again. When all that is durable a trim record says which segment is the first that is needed, and when that is durable,
//! the files before it are free. `moved.rs` has the argument why recovery always finds one complete copy.

use std::collections::{BTreeMap, VecDeque};

use super::batch::Batch;
use super::losses::Verdict;
use super::moved::Moved;
use super::pressure::Pressure;
use super::rewrite::Rewriter;
use super::space::{Segment, Segments, Spare};
use super::{Kind, StreamSlot, Ticket, Wal};
use crate::disk::Disk;
use crate::format::{BLOCK, Incarnation, Lsn, MOVE_BYTES, RecordHeader, SCATTERED, encode_moves};
use crate::mutant;

/// So many rounds are put off because they seem to free nothing before one is begun all the same.
const TRIAL_AFTER: u32 = 16;
/// Streams whose state is written again in one turn at most.
const STATES_PER_TURN: usize = 1024;
/// Between two looks at all streams for segments that can be reclaimed, and more for each stream: looking takes a small part
/// of the core's time whatever their number.
const RECLAIM_NANOS: u64 = 10_000_000;
/// See [`RECLAIM_NANOS`].
const RECLAIM_NANOS_PER_STREAM: u64 = 5_000;
/// Between two rounds of which nothing comes, at most, while writers are about to be refused.
const CRITICAL_PAUSE_NANOS: u64 = 100_000_000;
/// Requests to compact that wait for the owner at most; what finds no place is asked in the next round.
const REQUESTS_MAX: usize = 4096;

/// Where giving up segments stands.
#[derive(Debug)]
enum Stage {
    /// Nothing is free.
    Watch,
    /// Segments before this one are not needed, once the ticket is durable; and what the trim record will say of rewrites. That
    /// is kept from now: later ones are not covered by the ticket.
    Settle(Ticket, Incarnation, Vec<u8>),
    /// The trim record that says so is on its way.
    Trim(Ticket, Lsn, Incarnation),
}

/// The streams that held the oldest segment when they were looked at, and about how many bytes of each are live.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) oldest: Incarnation,
    pub(super) pins: Vec<(StreamSlot, u64)>,
    pub(super) since_nanos: u64,
    /// One of them moved, by its owner or by a rewrite.
    pub(super) moved_one: bool,
    /// It was begun although it seemed to free nothing.
    pub(super) is_trial: bool,
    /// Live bytes of those that are still to be rewritten. Writers are not kept off the room for them: the less of it there is, the
    /// more haste is made.
    pub(super) debt_bytes: u64,
}

/// A stream whose owner is asked to compact it.
#[derive(Debug)]
struct Request {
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
    look_at: u64,
    /// When streams may be asked again, if nothing came of the last time; else 0.
    next_round_at: u64,
    /// A stream whose oldest entry was in the oldest segment when this was looked at last.
    pinned_by: Option<StreamSlot>,
    stage: Stage,
    /// Position of the newest trim record that is durable; 0 if there is none.
    pub(super) trimmed_at: Lsn,
    /// Last rewrites: one per stream at most.
    pub(super) moved: Vec<Moved>,
    /// Streams that were moved in parts, and their newest record of that.
    pub(super) scattered: BTreeMap<u32, Lsn>,
    /// Entries that were moved by themselves.
    pub(super) moved_entries: u64,
    /// Nothing is moved in parts.
    pub(super) moves_whole_only: bool,
    requests: VecDeque<Request>,
    /// To move what holds the oldest segment would free nothing: whoever has entries is asked.
    asks_all: bool,
    /// So many rounds were put off for that, and after so many one is begun all the same.
    put_off: u32,
    trial_after: u32,
    pub(super) round: Option<Round>,
    pub(super) rewriter: Rewriter,
}

impl Reclaim {
    pub(super) fn new(trimmed_at: Lsn, mut moved: Vec<Moved>, scattered: BTreeMap<u32, Lsn>) -> Reclaim {
        moved.retain(|moved| !scattered.contains_key(&moved.slot.0));
        Reclaim {
            room: 0,
            wanted: true,
            look_at: 0,
            next_round_at: 0,
            pinned_by: None,
            stage: Stage::Watch,
            trimmed_at,
            moved,
            scattered,
            moved_entries: 0,
            moves_whole_only: false,
            requests: VecDeque::new(),
            asks_all: false,
            put_off: 0,
            trial_after: TRIAL_AFTER,
            round: None,
            rewriter: Rewriter::default(),
        }
    }

    /// Streams that a trim record has to name which gives up what lies before `limit`.
    pub(super) fn named(&self, limit: Lsn) -> usize {
        self.moved.iter().filter(|moved| moved.dead_until >= limit).count() + self.scattered.len()
    }

    /// Bytes that what is being rewritten still needs.
    pub(super) fn debt_bytes(&self) -> u64 {
        self.round.as_ref().map_or(0, |round| round.debt_bytes)
    }

    /// A stream was rewritten, or replaced from its first entry on.
    pub(super) fn note_moved(&mut self, moved: Moved) {
        self.scattered.remove(&moved.slot.0);
        self.moved.retain(|other| other.slot != moved.slot);
        self.moved.push(moved);
    }

    /// An entry of a stream was moved by itself, to a position.
    pub(super) fn note_scattered(&mut self, stream: StreamSlot, at: Lsn) {
        if self.scattered.insert(stream.0, at).is_none() {
            self.moved.retain(|other| other.slot != stream);
        }
    }

    /// Asks the owner of a stream that has entries before a position.
    pub(super) fn request(&mut self, stream: StreamSlot, bytes: u64, before: Lsn) {
        if self.requests.len() < REQUESTS_MAX {
            self.requests.push_back(Request { stream, bytes, before });
        }
    }

    /// Whether the owners have heard of everything.
    pub(super) fn is_heard(&self) -> bool {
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
            let Request { stream, bytes, before } = self.reclaim.requests.pop_front()?;
            if self.pins(stream, before) {
                return Some((stream, bytes));
            }
        }
    }

    /// Whether it is worth it to move what holds the oldest segment, and nothing else.
    ///
    /// What is live is only an estimate: a group may have written large entries first and many small ones since. So it is tried now and then
    /// although it seems to free nothing, ever more seldom. A round that was begun for this goes on to its end.
    pub(super) fn is_worth_moving(&mut self) -> bool {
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
            (reclaim.put_off, reclaim.trial_after) = (0, TRIAL_AFTER);
            return true;
        }
        let has_room = streams * BLOCK + self.segments.segment_bytes <= reclaim.room;
        // How large whole streams are is known: there is nothing to be tried.
        round.is_trial = has_room && whole_bytes.is_none() && reclaim.put_off >= reclaim.trial_after;
        if round.is_trial {
            (reclaim.put_off, reclaim.trial_after) = (0, reclaim.trial_after.saturating_mul(2));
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
    pub(super) fn newest_record(&self, stream: StreamSlot, last_at: Lsn) -> Lsn {
        self.reclaim.scattered.get(&stream.0).map_or(last_at, |moved_at| last_at.max(*moved_at))
    }

    /// Where a rewrite began, as long as a copy of it is needed: the begin record is needed as well.
    fn begin_needed(&self, moved: &Moved) -> Option<Lsn> {
        let first = self.first_needed(moved.slot)?;
        (moved.begin < first && first < moved.end).then_some(moved.begin)
    }

    /// Whether the stream's entries, or the begin of the rewrite that copied them, hold the segments before a position.
    pub(super) fn pins(&self, stream: StreamSlot, before: Lsn) -> bool {
        self.first_needed(stream).is_some_and(|at| at < before) || self.pins_by_begin(stream, before)
    }

    /// Whether the begin of the rewrite that copied a stream's entries lies before a position, and is needed.
    pub(super) fn pins_by_begin(&self, stream: StreamSlot, before: Lsn) -> bool {
        let begin = |moved: &Moved| self.begin_needed(moved).filter(|_| moved.slot == stream);
        self.reclaim.moved.iter().filter_map(begin).any(|begin| begin < before)
    }

    /// When [`Wal::submit`] wants to be called for reclaim to go on, though nothing is appended. `None` if there is nothing to do
    /// before something happens: an operation of the disk ends, or the owner comes.
    pub fn reclaim_due_nanos(&self) -> Option<u64> {
        if self.retry_at.is_some() || matches!(self.health, super::Health::Poisoned(_)) {
            return None;
        }
        let watches = matches!(self.reclaim.stage, Stage::Watch) && !self.reclaim.rewriter.is_busy();
        let Reclaim { look_at, next_round_at, .. } = self.reclaim;
        let look = (watches && self.reclaim.wanted).then_some(look_at);
        let asks_again = watches && next_round_at > 0 && self.is_pressed();
        let round = asks_again.then_some(next_round_at.max(look_at));
        [look, round, self.rewrite_due_nanos()].into_iter().flatten().min()
    }

    /// The round is over. If nothing came of it the next one has time: its owners were asked just now.
    pub(super) fn end_round(&mut self) {
        let Some(round) = self.reclaim.round.take() else { return };
        self.reclaim.wanted = true;
        if !round.moved_one {
            self.reclaim.next_round_at = round.since_nanos.saturating_add(self.pause_nanos());
        }
    }

    /// To move anything would free nothing: only the owners can help, and are asked again later.
    pub(super) fn put_off_round(&mut self, now_nanos: u64) {
        self.reclaim.round = None;
        self.reclaim.next_round_at = now_nanos.saturating_add(self.pause_nanos());
        self.reclaim.asks_all = true;
        self.reclaim.put_off = self.reclaim.put_off.saturating_add(1);
    }

    /// Between two rounds of which nothing came.
    fn pause_nanos(&self) -> u64 {
        match self.pressure() {
            Pressure::Critical => self.patience_nanos().min(CRITICAL_PAUSE_NANOS),
            _ => self.patience_nanos(),
        }
    }

    pub(super) fn patience_nanos(&self) -> u64 {
        self.options.reclaim_patience_ms.saturating_mul(1_000_000)
    }

    /// Whether streams might have to move and nobody was asked.
    fn is_pressed(&self) -> bool {
        self.reclaim.round.is_none() && self.pressure() > Pressure::Calm
    }

    /// Looks for segments that no stream needs and takes the steps to free them. Once per turn.
    pub(super) fn maybe_reclaim(&mut self, now_nanos: u64) {
        self.maybe_trim();
        self.step_rewrites(now_nanos);
        if !matches!(self.reclaim.stage, Stage::Watch)
            || !(self.reclaim.wanted || self.is_pressed())
            || self.reclaim.rewriter.is_busy()
            || now_nanos < self.reclaim.look_at
        {
            return;
        }
        let pause = RECLAIM_NANOS + RECLAIM_NANOS_PER_STREAM * self.index.streams.len() as u64;
        self.reclaim.look_at = now_nanos.saturating_add(pause);
        self.reclaim.wanted = false;
        self.look(now_nanos);
    }

    fn look(&mut self, now_nanos: u64) {
        let Some(oldest) = self.segments.front() else { return };
        let (oldest, limit) = (oldest.incarnation, oldest.end);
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
        let begun =
            |moved: &Moved| self.begin_needed(moved).filter(|&begin| begin < limit).map(|_| moved.slot);
        let begun: Vec<StreamSlot> = self.reclaim.moved.iter().filter_map(begun).collect();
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

    fn begin_round(&mut self, oldest: Incarnation, mut pins: Vec<(StreamSlot, u64)>, now_nanos: u64) {
        let mut debt_bytes = 0;
        // Those that were asked before and have not listened are asked again.
        self.reclaim.requests.clear();
        let before = self.segments.front().map_or(self.next_lsn, |oldest| oldest.end);
        for (stream, bytes) in &mut pins {
            *bytes = self.index.stream(*stream).bytes;
            if self.may_rewrite(*stream, *bytes) {
                debt_bytes += *bytes;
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
        self.reclaim.round = Some(Round {
            oldest,
            pins,
            since_nanos: now_nanos,
            moved_one: false,
            is_trial: false,
            debt_bytes,
        });
    }

    /// No entry lies before `limit`; what does not lie before `low` is all that is needed.
    fn free(&mut self, low: Lsn, limit: Lsn, now_nanos: u64) {
        if self.has_unwritten_verdicts() {
            // Nothing tells yet where they will be.
            self.reclaim.wanted = true;
            return;
        }
        let begins = self.reclaim.moved.iter().filter_map(|moved| self.begin_needed(moved));
        let low = begins.min().map_or(low, |begin| begin.min(low));
        let first_live = self.segments.first_needed(low);
        if Some(first_live) > self.segments.first_incarnation() {
            let start = self.segments.start_of(first_live);
            // Rewrites whose superseded entries are all gone need not be named, and those without a copy not be known.
            let index = &self.index;
            let copied =
                |m: &Moved| index.stream(m.slot).first_at().is_some_and(|at| m.begin < at && at < m.end);
            self.reclaim.moved.retain(|m| m.dead_until >= start || copied(m));
            // Streams that were moved in parts are in order again once all that was moved is gone.
            let scattered = &mut self.reclaim.scattered;
            scattered.retain(|&slot, newest| {
                index.stream(StreamSlot(slot)).oldest_at().is_some_and(|oldest| oldest <= *newest)
            });
            let named = self.reclaim.moved.iter().filter(|m| m.dead_until >= start);
            let rewritten = named.map(|m| (m.slot, m.begin));
            let scattered = self.reclaim.scattered.keys().map(|slot| (StreamSlot(*slot), SCATTERED));
            let named = rewritten.chain(scattered).map(|(slot, begin)| (index.stream(slot).id.0, begin));
            let payload = encode_moves(named);
            if payload.len() > self.moves_max() * MOVE_BYTES {
                // Owners have replaced more streams at once than a record has room for. It is tried again as segments come to an end.
                tracing::warn!(
                    streams = payload.len() / MOVE_BYTES,
                    "too many streams to give up old segments"
                );
                self.reclaim.look_at = now_nanos.saturating_add(RECLAIM_NANOS);
                return;
            }
            self.reclaim.stage = Stage::Settle(self.last_ticket(), first_live, payload);
            self.reclaim.wanted = true;
            return;
        }
        // No entry holds the oldest segment back, only states, marks and verdicts.
        self.rewrite_states(limit);
        self.reclaim.look_at = now_nanos.saturating_add(RECLAIM_NANOS);
    }

    /// Writes states and compaction marks from before `limit` again, a bounded number at a time.
    fn rewrite_states(&mut self, limit: Lsn) {
        let (mut rewritten, mut lacks_room) = (0, false);
        for slot in 0..self.index.streams.len() as u32 {
            let stream = &self.index.streams[slot as usize];
            let state_old = stream.state_low().is_some_and(|at| at < limit);
            let mark_old = stream.compacted_at.is_some_and(|at| at < limit);
            if !state_old && !mark_old {
                continue;
            }
            lacks_room = self.reclaim.room < (stream.state.len() + 4096) as u64;
            if rewritten == STATES_PER_TURN || lacks_room {
                break;
            }
            rewritten += 1;
            let slot = StreamSlot(slot);
            let (id, index) = (stream.id, stream.compacted);
            if mark_old {
                let record = RecordHeader { kind: Kind::Compacted, stream: id.0, index, tag: 0, note: 0 };
                let (lsn, _) = self.put(&record, &[]);
                self.index.stream_mut(slot).compacted_at = Some(lsn);
            }
            if state_old {
                self.copy_state(slot);
            }
        }
        // Verdicts may be of streams that are over, so that no owner will ever deal with them.
        let old = |verdict: &Verdict| verdict.at.is_some_and(|at| at < limit && !mutant::VERDICT_PINS.on());
        let verdicts: Vec<_> = self.losses.verdicts().filter(|(_, verdict)| old(verdict)).collect();
        for (slot, verdict) in &verdicts {
            self.losses.accuse(*slot, Verdict { at: None, ..*verdict });
        }
        // Otherwise there is nothing to be done before something happens.
        self.reclaim.wanted = rewritten > 0 || lacks_room || !verdicts.is_empty();
    }

    /// Streams that a trim record has to name may be so many.
    pub(super) fn moves_max(&self) -> usize {
        (self.options.payload_bytes_max.min(self.options.batch_bytes_max) as usize / MOVE_BYTES).max(1)
    }

    /// Takes what is free one step further: everything settled, so the trim record; that durable, so the files.
    fn maybe_trim(&mut self) {
        if let Stage::Settle(ticket, first_live, payload) = &mut self.reclaim.stage
            && (self.durable >= *ticket || mutant::TRIM_UNSETTLED.on())
        {
            let (first_live, payload) = (*first_live, std::mem::take(payload));
            let record = RecordHeader { kind: Kind::Trim, stream: 0, index: first_live.0, tag: 0, note: 0 };
            let (lsn, ticket) = self.put(&record, &payload);
            self.reclaim.stage = Stage::Trim(ticket, lsn, first_live);
        }
        let Stage::Trim(ticket, lsn, first_live) = self.reclaim.stage else { return };
        if self.durable < ticket {
            return;
        }
        self.reclaim.trimmed_at = lsn;
        while let Some(front) = self.segments.front() {
            if front.incarnation >= first_live {
                self.reclaim.stage = Stage::Watch;
                return;
            }
            if front.readers > 0 {
                return;
            }
            let Some(segment) = self.segments.pop_front() else { return };
            self.stats.segments_recycled += 1;
            let Segment { incarnation, file, bytes, .. } = segment;
            self.segments.spares.push_back(Spare { name: incarnation.file_name(), file, bytes });
        }
    }

    // -- what is live -------------------------------------------------------------------------------------------------

    /// Entries `first .. end` of a stream do not count any more.
    pub(super) fn note_dead(&mut self, stream: StreamSlot, first: u64, end: u64) {
        let (segments, closed, open) = (&mut self.segments, &mut self.closed, &mut self.open);
        let stream = self.index.stream(stream);
        let bytes = stream.mean_bytes();
        stream.each_lsn(first, end, &mut |lsn| note_dead(segments, closed, open, lsn, bytes));
    }

    /// Entries from `index` on are about to be replaced. If that is all of them, returns where the newest one is.
    #[cold]
    pub(super) fn note_replaced(&mut self, stream: StreamSlot, index: u64) -> Option<Lsn> {
        self.note_dead(stream, index, u64::MAX);
        let entries = self.index.stream(stream);
        let last_at = entries.lsn(entries.next - 1).filter(|_| index <= entries.first)?;
        Some(self.newest_record(stream, last_at))
    }

    /// The entry or copy at a position, of about so many bytes, does not count any more.
    pub(super) fn note_dead_at(&mut self, lsn: Lsn, bytes: u64) {
        note_dead(&mut self.segments, &mut self.closed, &mut self.open, lsn, bytes);
    }

    /// Counts what is dead in the segments that opening found.
    pub(super) fn count_dead(&mut self) {
        self.segments.all_dead();
        for stream in &self.index.streams {
            let bytes = stream.mean_bytes();
            stream.each_lsn(stream.first, stream.next, &mut |lsn| self.segments.note_live(lsn, bytes));
        }
    }
}

/// One entry fewer is live: in its segment, or in its batch while that has no segment.
fn note_dead(
    segments: &mut Segments,
    closed: &mut VecDeque<Batch>,
    open: &mut Option<Batch>,
    lsn: Lsn,
    bytes: u64,
) {
    if segments.note_dead(lsn, bytes) {
        return;
    }
    if let Some(batch) = closed.iter_mut().chain(open).find(|batch| batch.bytes_at(lsn).is_some()) {
        batch.dead += 1;
        batch.live_bytes = batch.live_bytes.saturating_sub(bytes);
    }
}
