//! A frame carries one turn's messages from one core to another, for all the groups they share.
//!
//! ```text
//! offset  bytes  header, little-endian
//!      0      4  magic "LDF\x1a"
//!      4      4  CRC32C of everything from offset 8 to the end of the frame
//!      8      2  version
//!     10      2  1 if there are short records (`short.rs`), or else zero
//!     12      4  length of the whole frame
//!     16      8  the receiver's boot: a frame for an earlier boot is not delivered
//!     24      4  offset of the archive
//!     28      4  length of the replica updates (`replicas.rs`); zero in version 2
//!     32         payload area: entry payloads back to back, then the headers of snapshot offers,
//!                then snapshot parts, then short records, then replica updates
//!      a         archive (rkyv, unaligned, little-endian, 32-bit pointers), its root at the end of the frame
//! ```
//!
//! Payloads precede the archive so that a small one is copied straight into the frame, and a large one is only
//! spliced in (`payloads.rs`). The archive is validated before it is read. The length must be exact, because the
//! archive's root is located from the end.

use logdrive_shard::{
    Append, AppendOutcome, AppendReply, Heartbeat, HeartbeatReply, LogIndex, ReadIndexReply,
    ReadIndexRequest, Term, TermQuery, TermReport, TimeoutNow, VoteReply, VoteRequest,
};
use rkyv::rancor::Failure;
use rkyv::ser::allocator::SubAllocator;

use super::payloads::{LARGE_PAYLOAD_BYTES, SharedPayload, Splice, move_frame, spliced_crc};
pub use super::records::Address;
use super::records::{
    ArchivedBody, Body, ECHO_DELAY_STEP_US, OUTCOME_FETCH, OUTCOME_MATCHED, OUTCOME_REJECTED,
    PULSE_HIGH_FLAGS, PULSE_SHORT_OF_DISK, PULSE_SHORT_OF_MEMORY, PULSE_WAIVES_PROMISES, TERM_ELSEWHERE,
    WireAppend, WireAppendReply, WireHeartbeat, WireHeartbeatReply, WireHint, WirePulse, WireReadIndex,
    WireSnapshotAnswer, WireSnapshotOffer, WireSnapshotPart, WireTerm, WireTermReport, WireTimeoutNow,
    WireVoteReply, WireVoteRequest,
};
use super::replicas::{ClockState, Credit, ReplicaNews, Vitals};
use super::short;
use super::snapshots::{
    OFFER_BYTES_MAX, PART_BYTES_MAX, SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotRelay,
};
use super::version::{
    VERSION_MAX, VERSION_MIN, VERSION_WITH_CLOCK_STATE, VERSION_WITH_CREDIT, VERSION_WITH_NEWS,
    VERSION_WITH_SHORT, VERSION_WITH_SHORTAGE, VERSION_WITH_VITALS,
};
use crate::api::Shortage;

/// The header length in bytes.
pub const HEADER_LEN: usize = 32;
/// The maximum frame length. A longer frame is refused before its body is read. Senders finish frames well
/// below this; see [`FrameBuilder::bytes`].
pub const FRAME_BYTES_MAX: usize = 16 << 20;
/// The end of a frame that senders keep free. A message without payload that would reach into it is dropped, as on a lossy network.
#[doc(hidden)]
pub const FRAME_RESERVE_BYTES: usize = 1 << 20;
/// Bytes of other messages that may precede the largest append in a frame.
#[doc(hidden)]
pub const FRAME_MESSAGES_BYTES: usize = 512 << 10;
/// The most payload in one append. It leaves room in the frame for the entries' headers and for other messages.
#[doc(hidden)]
pub const APPEND_BYTES_MAX: u32 = (FRAME_BYTES_MAX - FRAME_RESERVE_BYTES - 2 * FRAME_MESSAGES_BYTES) as u32;
const _: () = assert!(APPEND_BYTES_MAX == crate::api::PAYLOAD_BYTES_MAX);

pub(super) const MAGIC: u32 = u32::from_le_bytes(*b"LDF\x1a");
/// See [`WireAppend::count`].
pub(super) const COUNT_FETCHED: u32 = 1 << 31;
pub(super) const KIND_SHIFT: u32 = 28;
pub(super) const LENGTH_MASK: u32 = (1 << KIND_SHIFT) - 1;

/// What an entry is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// A proposal.
    Payload = 0,
    /// The no-op at the start of a term.
    Empty = 1,
    /// A configuration.
    Config = 2,
    /// A command or an event of a client session.
    Session = 3,
}

impl EntryKind {
    /// The kind with this number.
    pub fn from_number(number: u8) -> Option<EntryKind> {
        match number {
            0 => Some(EntryKind::Payload),
            1 => Some(EntryKind::Empty),
            2 => Some(EntryKind::Config),
            3 => Some(EntryKind::Session),
            _ => None,
        }
    }

    /// Whether it is a no-op or a configuration. These are few and small, and flow control never holds them back.
    #[doc(hidden)]
    pub fn is_for_raft(self) -> bool {
        matches!(self, EntryKind::Empty | EntryKind::Config)
    }
}

/// The periodic liveness message between two cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulse {
    /// Grows with each of the sender's pulses on this link.
    pub seq: u64,
    /// Highest `seq` of the receiver's pulses that the sender has seen: "I hear you".
    pub echo: u64,
    /// The sender's loop is running and its disk is completing writes.
    pub healthy: bool,
    /// The sender's log is nearly full. A leader that needs the sender's copy refuses proposals.
    pub full: bool,
    /// The sender is draining, so no leadership should be transferred to it.
    pub drained: bool,
    /// The epoch of the sender's support for the receiver's leaders. It changes when one of the sender's
    /// groups withdraws support.
    pub support_epoch: u32,
    /// How long that support lasts, counted from when the sender received the echoed pulse. 0 means no
    /// promise.
    pub promise_ms: u32,
    /// The durable end of the sender's log; see `logdrive::node::PeersMemory`.
    pub durable_end: u64,
}

/// Collects the messages of a turn for one link. Its buffers are reused: building allocates nothing once they have grown.
#[derive(Debug, Default)]
pub struct FrameBuilder {
    /// Room for the header, then the payload area; the archive is appended by `finish`. Empty if there are no payloads yet.
    frame: Vec<u8>,
    /// The payloads that are left out of `frame`.
    splices: Vec<Splice>,
    /// Snapshot headers and parts, which follow the payloads.
    offers: Vec<u8>,
    parts: Vec<u8>,
    /// Replica updates, which end the payload area.
    news: Vec<u8>,
    /// These join `news` only when the frame is finished, so that they do not count as messages.
    clock_state: ClockState,
    credit: Option<Credit>,
    vitals: Option<Vitals>,
    body: Body,
    /// The total size of the records in `body` and the payloads in `splices`. Every message asks for the frame's size, and adding
    /// up all arrays is slow.
    listed_bytes: usize,
}

impl FrameBuilder {
    /// An empty frame.
    pub fn new() -> FrameBuilder {
        FrameBuilder::default()
    }

    /// Adds an append with its entries: exactly `m.count`, each shorter than 256 MiB.
    pub fn append<'p>(
        &mut self,
        to: Address,
        m: &Append,
        entries: impl Iterator<Item = (EntryKind, &'p [u8])>,
    ) {
        self.append_shared(to, m, entries, |_| None);
    }

    /// Like [`FrameBuilder::append`], but does not copy the large payloads that `shared` finds by their number in the append.
    #[inline]
    #[doc(hidden)]
    pub fn append_shared<'p>(
        &mut self,
        to: Address,
        m: &Append,
        entries: impl Iterator<Item = (EntryKind, &'p [u8])>,
        shared: impl Fn(usize) -> Option<&'p SharedPayload>,
    ) {
        self.start();
        let before = self.body.entries.len();
        for (kind, payload) in entries {
            if payload.len() < LARGE_PAYLOAD_BYTES {
                self.frame.extend_from_slice(payload);
            } else {
                self.add_large(payload, shared(self.body.entries.len() - before));
            }
            self.add(|body| &mut body.entries, (kind as u32) << KIND_SHIFT | payload.len() as u32);
        }
        let added = self.body.entries.len() - before;
        assert!(added == m.count as usize, "an append of {} entries was given {added}", m.count);
        self.close_append(to, m, 0);
    }

    #[cold]
    fn add_large(&mut self, payload: &[u8], shared: Option<&SharedPayload>) {
        assert!(payload.len() <= LENGTH_MASK as usize, "a payload of {} bytes", payload.len());
        let Some(shared) = shared else { return self.frame.extend_from_slice(payload) };
        assert!(std::ptr::eq(payload, shared.bytes()), "the shared payload is another entry's");
        self.splices.push(Splice { at: self.frame.len(), payload: shared.clone() });
        self.listed_bytes += payload.len();
    }

    /// Adds entries that a member fetched because its disk lost them. They must be consecutive from `first`,
    /// share one term, and each be shorter than 256 MiB.
    pub fn fetched<'p>(
        &mut self,
        to: Address,
        first: LogIndex,
        term: Term,
        entries: impl Iterator<Item = (EntryKind, &'p [u8])>,
    ) {
        self.start();
        let mut count = 0;
        for (kind, payload) in entries {
            assert!(payload.len() <= LENGTH_MASK as usize, "a payload of {} bytes", payload.len());
            self.add(|body| &mut body.entries, (kind as u32) << KIND_SHIFT | payload.len() as u32);
            self.frame.extend_from_slice(payload);
            count += 1;
        }
        let prev_index = LogIndex(first.0.saturating_sub(1));
        let (prev_term, commit) = (Term(0), LogIndex(0));
        let message = Append { term, prev_index, prev_term, entry_term: term, count, commit };
        self.close_append(to, &message, COUNT_FETCHED);
    }

    /// Asks for entries that this member's disk has lost. From feature level 6, a fetch from index 0 asks for a snapshot of at most
    /// `last` bytes, and one from 0 to 0 says that this member can apply entries again.
    pub fn fetch(&mut self, to: Address, first: LogIndex, last: LogIndex) {
        self.add(|body| &mut body.hints, WireHint { index: last.0, term: 0 });
        let Address { slot, history } = to;
        let question = WireAppendReply { term: 0, index: first.0, slot, history, outcome: OUTCOME_FETCH };
        self.add(|body| &mut body.append_replies, question);
    }

    #[inline]
    fn close_append(&mut self, to: Address, m: &Append, flag: u32) {
        let entry_term_gap = match m.term.0.checked_sub(m.entry_term.0) {
            Some(gap) if gap < u64::from(TERM_ELSEWHERE) => gap as u32,
            _ => {
                self.add(|body| &mut body.entry_terms, m.entry_term.0);
                TERM_ELSEWHERE
            }
        };
        self.add(
            |body| &mut body.appends,
            WireAppend {
                term: m.term.0,
                prev_index: m.prev_index.0,
                prev_term: m.prev_term.0,
                commit: m.commit.0,
                slot: to.slot,
                history: to.history,
                count: m.count | flag,
                entry_term_gap,
            },
        );
    }

    /// Adds an append reply.
    #[inline]
    pub fn append_reply(&mut self, to: Address, m: &AppendReply) {
        let (outcome, index) = match m.outcome {
            AppendOutcome::Matched(index) => (OUTCOME_MATCHED, index),
            AppendOutcome::Rejected { prev_index, hint_index, hint_term } => {
                self.add(|body| &mut body.hints, WireHint { index: hint_index.0, term: hint_term.0 });
                (OUTCOME_REJECTED, prev_index)
            }
        };
        let Address { slot, history } = to;
        let reply = WireAppendReply { term: m.term.0, index: index.0, slot, history, outcome };
        self.add(|body| &mut body.append_replies, reply);
    }

    /// Adds a heartbeat.
    #[inline]
    pub fn heartbeat(&mut self, to: Address, m: &Heartbeat) {
        let Address { slot, history } = to;
        let heartbeat = WireHeartbeat { term: m.term.0, commit: m.commit.0, round: m.round, slot, history };
        self.add(|body| &mut body.heartbeats, heartbeat);
    }

    /// Adds a heartbeat reply.
    pub fn heartbeat_reply(&mut self, to: Address, m: &HeartbeatReply) {
        let Address { slot, history } = to;
        self.add(
            |body| &mut body.heartbeat_replies,
            WireHeartbeatReply { term: m.term.0, round: m.round, slot, history },
        );
    }

    /// Adds a vote request.
    pub fn vote_request(&mut self, to: Address, m: &VoteRequest) {
        self.add(
            |body| &mut body.vote_requests,
            WireVoteRequest {
                term: m.term.0,
                last_index: m.last_index.0,
                last_term: m.last_term.0,
                slot: to.slot,
                history: to.history,
                flags: flags(m.pre_vote, m.transfer),
            },
        );
    }

    /// Adds a vote reply.
    pub fn vote_reply(&mut self, to: Address, m: &VoteReply) {
        self.add(
            |body| &mut body.vote_replies,
            WireVoteReply {
                term: m.term.0,
                slot: to.slot,
                history: to.history,
                flags: flags(m.pre_vote, m.granted),
            },
        );
    }

    /// Adds a `TimeoutNow`, which tells the receiver to campaign.
    pub fn timeout_now(&mut self, to: Address, m: &TimeoutNow) {
        self.add(
            |body| &mut body.timeouts,
            WireTimeoutNow { term: m.term.0, slot: to.slot, history: to.history },
        );
    }

    /// Adds a read index request.
    pub fn read_index_request(&mut self, to: Address, m: &ReadIndexRequest) {
        let Address { slot, history } = to;
        self.add(
            |body| &mut body.read_requests,
            WireReadIndex { term: m.term.0, id: m.id, index: 0, slot, history },
        );
    }

    /// Adds a read index reply.
    pub fn read_index_reply(&mut self, to: Address, m: &ReadIndexReply) {
        let Address { slot, history } = to;
        let index = m.index.map_or(0, |index| index.0);
        self.add(
            |body| &mut body.read_replies,
            WireReadIndex { term: m.term.0, id: m.id, index, slot, history },
        );
    }

    /// Adds a term query.
    pub fn term_query(&mut self, to: Address, m: &TermQuery) {
        self.add(
            |body| &mut body.term_queries,
            WireTerm { term: m.term.0, slot: to.slot, history: to.history },
        );
    }

    /// Adds a term report.
    pub fn term_report(&mut self, to: Address, m: &TermReport) {
        let Address { slot, history } = to;
        m.voters.iter().for_each(|voter| self.add(|body| &mut body.report_voters, voter.0));
        let voters = m.voters.len() as u64;
        self.add(|body| &mut body.term_reports, WireTermReport { term: m.term.0, slot, history, voters });
    }

    /// Adds a snapshot offer with its file header, which is at most [`crate::snapshot::HEADER_BYTES`] long.
    pub fn snapshot_offer(&mut self, to: Address, m: &SnapshotOffer, header: &[u8]) {
        let bytes = header.len() as u32;
        assert!(bytes <= OFFER_BYTES_MAX, "a header of {bytes} bytes");
        self.offers.extend_from_slice(header);
        let Address { slot, history } = to;
        let (term, snapshot, attempt) = (m.term.0, m.snapshot.0, m.attempt);
        let offer = WireSnapshotOffer { term, snapshot, slot, history, attempt, bytes };
        self.add(|body| &mut body.snapshot_offers, offer);
    }

    /// Adds a part of a chunk: [`PART_BYTES_MAX`] bytes at most.
    pub fn snapshot_part(&mut self, to: Address, m: &SnapshotPart, part: &[u8]) {
        let bytes = part.len() as u32;
        assert!(bytes <= PART_BYTES_MAX, "a part of {bytes} bytes");
        self.parts.extend_from_slice(part);
        let Address { slot, history } = to;
        let SnapshotPart { term, snapshot, number, offset } = *m;
        let (term, snapshot) = (term.0, snapshot.0);
        let part = WireSnapshotPart { term, snapshot, number, slot, history, offset, bytes };
        self.add(|body| &mut body.snapshot_parts, part);
    }

    /// Adds a snapshot receiver's answer.
    pub fn snapshot_answer(&mut self, to: Address, m: &SnapshotAnswer) {
        let Address { slot, history } = to;
        let SnapshotAnswer { term, snapshot, attempt, verdict, next, offset, window } = *m;
        let (term, snapshot, verdict) = (term.0, snapshot.0, verdict as u32);
        let answer =
            WireSnapshotAnswer { term, snapshot, next, slot, history, offset, window, attempt, verdict };
        self.add(|body| &mut body.snapshot_answers, answer);
    }

    /// Adds a snapshot relay message.
    pub fn snapshot_relay(&mut self, to: Address, m: &SnapshotRelay) {
        let Address { slot, history } = to;
        let SnapshotRelay { term, to, at_least, word } = *m;
        self.add(
            |body| &mut body.snapshot_answers,
            WireSnapshotAnswer {
                term: term.0,
                snapshot: 0,
                next: at_least.0,
                slot,
                history,
                offset: 0,
                window: to.0,
                attempt: 0,
                verdict: word as u32,
            },
        );
    }

    /// Sets the frame's pulse, replacing any earlier one.
    pub fn pulse(&mut self, pulse: Pulse) {
        let Pulse { seq, echo, healthy, full, drained, support_epoch, promise_ms, durable_end } = pulse;
        let flags = flags(healthy, full) | u64::from(drained) << 2;
        self.listed_bytes -= size_of_val(&self.body.pulses[..]);
        self.body.pulses.clear();
        self.add(
            |body| &mut body.pulses,
            WirePulse { seq, echo, durable_end, flags, support_epoch, promise_ms },
        );
    }

    /// Marks the sender as behind: it can lead if necessary, but leadership should not be transferred to it.
    /// Sent only in frame version 3 or later.
    pub fn pulse_is_behind(&mut self, is_behind: bool) {
        if let Some(pulse) = self.body.pulses.first_mut() {
            pulse.flags = pulse.flags & !8 | u64::from(is_behind) << 3;
        }
    }

    /// Adds the sender's clock to the pulse, in milliseconds since 1970, or 0 for none. Sent only in frame
    /// version 3 or later.
    pub fn pulse_time(&mut self, time: u64) {
        if let Some(pulse) = self.body.pulses.first_mut() {
            let time = if time >> 45 == 0 { time } else { 0 };
            pulse.flags = pulse.flags & (0xffff | PULSE_HIGH_FLAGS) | time << 16;
        }
    }

    /// Adds what the sender is short of. Sent only in frame version 7 or later.
    #[doc(hidden)]
    pub fn pulse_shortage(&mut self, shortage: Option<Shortage>) {
        if let Some(pulse) = self.body.pulses.first_mut() {
            pulse.flags |= match shortage {
                Some(Shortage::Disk) => PULSE_SHORT_OF_DISK,
                Some(_) => PULSE_SHORT_OF_MEMORY,
                None => 0,
            };
        }
    }

    /// Says that the sender will base no lease on the echo of this pulse. Sent only in frame version 7 or later.
    #[doc(hidden)]
    pub fn pulse_waives_promises(&mut self) {
        if let Some(pulse) = self.body.pulses.first_mut() {
            pulse.flags |= PULSE_WAIVES_PROMISES;
        }
    }

    /// Adds the state of the sender's clock to the pulse. Sent only in frame version 7 or later.
    #[doc(hidden)]
    pub fn pulse_clock_state(&mut self, state: ClockState) {
        self.clock_state = state;
    }

    /// Adds flow control to the pulse. A request for an echo passes from a replaced pulse to this one. Sent only in frame version 7 or later.
    #[doc(hidden)]
    pub fn pulse_credit(&mut self, credit: Credit) {
        let wants_echo = credit.wants_echo || self.credit.is_some_and(|replaced| replaced.wants_echo);
        self.credit = Some(Credit { wants_echo, ..credit });
    }

    /// Adds the sender's timing and delays to the pulse. Sent only in frame version 7 or later.
    #[doc(hidden)]
    pub fn pulse_vitals(&mut self, vitals: Vitals) {
        self.vitals = Some(vitals);
    }

    /// Adds how long ago the echoed pulse arrived, if the value fits. Use only for peers that request it.
    #[doc(hidden)]
    pub fn pulse_echo_delay(&mut self, delay: std::time::Duration) {
        let steps = delay.as_micros() as u64 / ECHO_DELAY_STEP_US + 1;
        if let Some(pulse) = self.body.pulses.first_mut().filter(|_| steps <= 0xfff) {
            pulse.flags |= steps << 4;
        }
    }

    /// Adds a replica update. Sent only in frame version 3 or later.
    pub fn replica_news(&mut self, news: &ReplicaNews<'_>) {
        news.encode(&mut self.news);
    }

    /// Whether there is nothing to send.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.listed_bytes == 0 && self.news.is_empty()
    }

    /// Whether there is more to send than a pulse.
    #[doc(hidden)]
    #[inline]
    pub fn has_messages(&self) -> bool {
        !(self.body.has_only_pulses() && self.news.is_empty())
    }

    /// The frame's current length, without what short records will save. Finish the frame before another message could push it past
    /// [`FRAME_BYTES_MAX`].
    #[inline]
    pub fn bytes(&self) -> usize {
        let areas = self.offers.len() + self.parts.len() + self.news.len();
        self.frame.len().max(HEADER_LEN) + areas + size_of::<ArchivedBody>() + self.listed_bytes
    }

    /// Appends the whole frame to `out` (by a swap of buffers if `out` is empty) and leaves the builder empty.
    pub fn finish(&mut self, receiver_boot: u64, version: u16, out: &mut Vec<u8>) {
        self.finish_into(receiver_boot, version, out, None);
    }

    /// Like [`FrameBuilder::finish`]. With `splices`, shared payloads are added to that list instead of being copied into `out`.
    #[doc(hidden)]
    pub fn finish_into(
        &mut self,
        receiver_boot: u64,
        version: u16,
        out: &mut Vec<u8>,
        splices: Option<&mut Vec<Splice>>,
    ) {
        assert!((VERSION_MIN..=VERSION_MAX).contains(&version), "frame version {version} was not negotiated");
        self.start();
        self.frame.extend_from_slice(&self.offers);
        self.frame.extend_from_slice(&self.parts);
        let has_short = version >= VERSION_WITH_SHORT && short::write(&mut self.body, &mut self.frame);
        if version < VERSION_WITH_SHORTAGE {
            self.body.pulses.iter_mut().for_each(|pulse| pulse.flags &= !PULSE_HIGH_FLAGS);
        }
        if version < VERSION_WITH_NEWS {
            self.news.clear();
            // Version 2 pulses have three flags and no time or echo delay.
            self.body.pulses.iter_mut().for_each(|pulse| pulse.flags &= 7);
        }
        if self.clock_state != ClockState::default() && version >= VERSION_WITH_CLOCK_STATE {
            ReplicaNews::Clock(self.clock_state).encode(&mut self.news);
        }
        if let Some(credit) = self.credit.filter(|_| version >= VERSION_WITH_CREDIT) {
            ReplicaNews::Credit(credit).encode(&mut self.news);
        }
        if let Some(vitals) = self.vitals.filter(|_| version >= VERSION_WITH_VITALS) {
            ReplicaNews::Vitals(vitals).encode(&mut self.news);
        }
        self.frame.extend_from_slice(&self.news);
        let archive_offset = self.frame.len();
        let frame = std::mem::take(&mut self.frame);
        let written =
            rkyv::api::low::to_bytes_in_with_alloc::<_, _, Failure>(&self.body, frame, SubAllocator::empty());
        self.frame = written.expect("flat records need no scratch space");
        self.write_header(receiver_boot, (version, has_short), archive_offset);
        move_frame((&mut self.frame, &mut self.splices), out, splices);
        self.clear();
    }

    /// Clears the contents but keeps the allocations.
    pub fn clear(&mut self) {
        self.frame.clear();
        self.splices.clear();
        self.offers.clear();
        self.parts.clear();
        self.news.clear();
        self.clock_state = ClockState::default();
        (self.credit, self.vitals) = (None, None);
        self.body.clear();
        self.listed_bytes = 0;
    }

    /// Frees the room for more payloads, and keeps the contents.
    #[doc(hidden)]
    pub fn shrink(&mut self) {
        for bytes in [&mut self.frame, &mut self.offers, &mut self.parts, &mut self.news] {
            bytes.shrink_to_fit();
        }
    }

    /// Adds a record to one of the body's arrays.
    #[inline(always)]
    fn add<T>(&mut self, array: impl FnOnce(&mut Body) -> &mut Vec<T>, record: T) {
        array(&mut self.body).push(record);
        self.listed_bytes += size_of::<T>();
    }

    /// Makes room for the header.
    #[inline]
    fn start(&mut self) {
        if self.frame.is_empty() {
            self.frame.resize(HEADER_LEN, 0);
        }
    }

    /// `archive_at` is an offset in `frame`, which lacks the spliced payloads.
    fn write_header(&mut self, receiver_boot: u64, (version, has_short): (u16, bool), archive_at: usize) {
        let spliced: usize = self.splices.iter().map(|splice| splice.payload.bytes().len()).sum();
        let length = self.frame.len() + spliced;
        assert!(length <= FRAME_BYTES_MAX, "a frame of {length} bytes was built");
        let (length, archive_offset) = (length as u32, (archive_at + spliced) as u32);
        let header = &mut self.frame[..HEADER_LEN];
        header.fill(0);
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[8..10].copy_from_slice(&version.to_le_bytes());
        header[10] = has_short.into();
        header[12..16].copy_from_slice(&length.to_le_bytes());
        header[16..24].copy_from_slice(&receiver_boot.to_le_bytes());
        header[24..28].copy_from_slice(&archive_offset.to_le_bytes());
        header[28..32].copy_from_slice(&(self.news.len() as u32).to_le_bytes());
        let crc = spliced_crc(&self.frame, 8, &self.splices);
        self.frame[4..8].copy_from_slice(&crc.to_le_bytes());
    }
}

fn flags(bit0: bool, bit1: bool) -> u64 {
    u64::from(bit0) | u64::from(bit1) << 1
}

#[cfg(test)]
#[path = "frame_tests.rs"]
mod tests;
