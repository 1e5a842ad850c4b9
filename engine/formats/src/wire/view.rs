//! A frame as it is received: validated once, then read in place.

use logdrive_shard::{
    Heartbeat, HeartbeatReply, LogIndex, NodeId, ReadIndexReply, ReadIndexRequest, Term, TermQuery,
    TermReport, TimeoutNow, VoteReply, VoteRequest,
};
use logdrive_wal::crc32c_append;
use rkyv::rancor::Failure;

use crate::snapshot::SnapshotId;

use super::appends::{AppendReplies, Appends, address};
use super::error::FrameError;
use super::frame::{Address, FRAME_BYTES_MAX, HEADER_LEN, LENGTH_MASK, MAGIC, Pulse};
use super::payloads::{LARGE_PAYLOAD_BYTES, PayloadChecksums};
use super::records::{
    ArchivedBody, ECHO_DELAY_STEP_US, OUTCOME_FETCH, OUTCOME_MATCHED, PULSE_HIGH_FLAGS, PULSE_SHORT_OF_DISK,
    PULSE_SHORTAGES, PULSE_WAIVES_PROMISES,
};
use super::replicas;
use super::replicas::{ClockState, Credit, ReplicaNews, Vitals};
use super::short::{self, Short};
use super::snapshots::{
    RelayWord, SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotRelay, SnapshotVerdict,
};
use super::validate::{check, check_snapshots};
use super::version::{VERSION_MAX, VERSION_MIN, VERSION_WITH_NEWS, VERSION_WITH_SHORT};
use crate::api::Shortage;

/// A field of the header.
fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut value = [0; N];
    value.copy_from_slice(&bytes[offset..offset + N]);
    value
}

/// The length of the whole frame, from its first [`HEADER_LEN`] bytes.
pub fn frame_len(header: &[u8], version: u16) -> Result<usize, FrameError> {
    if header.len() < HEADER_LEN {
        return Err(FrameError::Malformed { what: "truncated header" });
    }
    let found = u32::from_le_bytes(field(header, 0));
    if found != MAGIC {
        return Err(FrameError::Magic { found });
    }
    let found = u16::from_le_bytes(field(header, 8));
    if found != version || !(VERSION_MIN..=VERSION_MAX).contains(&found) {
        return Err(FrameError::Version { found, expected: version });
    }
    let len = u32::from_le_bytes(field(header, 12)) as usize;
    if len > FRAME_BYTES_MAX {
        return Err(FrameError::TooLong { len: len as u64, limit: FRAME_BYTES_MAX as u64 });
    }
    if len < HEADER_LEN + size_of::<ArchivedBody>() {
        return Err(FrameError::Malformed { what: "shorter than an empty frame" });
    }
    Ok(len)
}

/// A frame as it was received: validated, read in place.
#[derive(Clone, Copy, Debug)]
pub struct FrameView<'a> {
    receiver_boot: u64,
    payloads: &'a [u8],
    /// Headers of offers.
    offers: &'a [u8],
    /// Parts of chunks.
    parts: &'a [u8],
    /// Replica updates.
    news: &'a [u8],
    short: Short<'a>,
    body: &'a ArchivedBody,
}

impl<'a> FrameView<'a> {
    /// Validates a complete frame: magic, version, exact length, CRC, the archive, and the consistency of its
    /// arrays and payload area. A frame that passes can be read without further checks.
    pub fn parse(bytes: &'a [u8], version: u16) -> Result<FrameView<'a>, FrameError> {
        FrameView::parse_with_checksums(bytes, version, &mut PayloadChecksums::default())
    }

    /// Like [`FrameView::parse`], and keeps the checksums of the large payloads.
    #[doc(hidden)]
    pub fn parse_with_checksums(
        bytes: &'a [u8],
        version: u16,
        checksums: &mut PayloadChecksums,
    ) -> Result<FrameView<'a>, FrameError> {
        checksums.clear();
        if frame_len(bytes, version)? != bytes.len() {
            return Err(FrameError::Malformed { what: "the length does not match the header" });
        }
        // The unverified structure only says where to pause. The CRC covers the same bytes, whatever it says.
        let view = FrameView::parse_structure(bytes, version);
        let found = match &view {
            Ok(view) if view.has_large_payload() => {
                checksums.crc(&bytes[8..], HEADER_LEN - 8, view.entry_lengths())
            }
            _ => crc32c_append(0, &bytes[8..]),
        };
        let expected = u32::from_le_bytes(field(bytes, 4));
        if found != expected {
            return Err(FrameError::Crc { found, expected });
        }
        view
    }

    /// Validates everything but the CRC of a frame whose length is right.
    #[inline]
    fn parse_structure(bytes: &'a [u8], version: u16) -> Result<FrameView<'a>, FrameError> {
        let news_bytes = u32::from_le_bytes(field(bytes, 28)) as usize;
        let has_short = field(bytes, 10) == [1, 0] && version >= VERSION_WITH_SHORT;
        if (field(bytes, 10) != [0; 2] && !has_short) || (news_bytes > 0 && version < VERSION_WITH_NEWS) {
            return Err(FrameError::Malformed { what: "reserved bytes are not zero" });
        }
        let archive_offset = u32::from_le_bytes(field(bytes, 24)) as usize;
        if archive_offset < HEADER_LEN || archive_offset > bytes.len() - size_of::<ArchivedBody>() {
            return Err(FrameError::Malformed { what: "the archive lies outside the frame" });
        }
        let (head, archive) = bytes.split_at(archive_offset);
        let body = rkyv::api::low::access::<ArchivedBody, Failure>(archive)
            .map_err(|_| FrameError::Malformed { what: "invalid archive" })?;
        let payloads = &head[HEADER_LEN..];
        let malformed = |what| FrameError::Malformed { what };
        let end = payloads.len().checked_sub(news_bytes);
        let (mut payloads, news) =
            payloads.split_at(end.ok_or(malformed("the replica updates exceed the payload area"))?);
        if !replicas::is_sound(news) {
            return Err(malformed("invalid replica updates"));
        }
        let short = if has_short { Short::split_off(&mut payloads) } else { Some(Short::default()) };
        let short = short.ok_or(malformed("the short records exceed the payload area"))?;
        let (offer_bytes, part_bytes) = check_snapshots(body).map_err(malformed)?;
        let entry_bytes = (payloads.len() as u64).checked_sub(offer_bytes + part_bytes);
        let entry_bytes = entry_bytes.ok_or(malformed("the snapshot data exceeds the payload area"))?;
        check(body, short.entry_count(), entry_bytes).map_err(malformed)?;
        let unknown_flags = if version < VERSION_WITH_NEWS { !7 } else { 0 };
        if body.pulses.iter().any(|pulse| pulse.flags.to_native() & unknown_flags != 0) {
            return Err(malformed("unknown pulse flags"));
        }
        // These lengths lie within the frame, so they fit in a `usize`.
        let (payloads, rest) = payloads.split_at(entry_bytes as usize);
        let (offers, parts) = rest.split_at(offer_bytes as usize);
        let receiver_boot = u64::from_le_bytes(field(bytes, 16));
        Ok(FrameView { receiver_boot, payloads, offers, parts, news, short, body })
    }

    fn entry_lengths(&self) -> impl Iterator<Item = usize> + use<'a> {
        self.body.entries.iter().map(|word| (word.to_native() & LENGTH_MASK) as usize)
    }

    /// Combines the lengths' bits instead of comparing each, so that the loop is vectorised.
    fn has_large_payload(&self) -> bool {
        const { assert!(LARGE_PAYLOAD_BYTES.is_power_of_two()) };
        let bits = self.body.entries.iter().fold(0, |bits, word| bits | word.to_native());
        (bits & LENGTH_MASK) as usize >= LARGE_PAYLOAD_BYTES
    }

    /// The receiver's boot that the frame is addressed to.
    pub fn receiver_boot(&self) -> u64 {
        self.receiver_boot
    }

    /// The pulse, if there is one.
    pub fn pulse(&self) -> Option<Pulse> {
        self.body.pulses.first().map(|pulse| Pulse {
            seq: pulse.seq.to_native(),
            echo: pulse.echo.to_native(),
            healthy: pulse.flags.to_native() & 1 != 0,
            full: pulse.flags.to_native() & 2 != 0,
            drained: pulse.flags.to_native() & 4 != 0,
            support_epoch: pulse.support_epoch.to_native(),
            promise_ms: pulse.promise_ms.to_native(),
            durable_end: pulse.durable_end.to_native(),
        })
    }

    /// The sender's clock in milliseconds since 1970, or 0 if the frame does not carry it.
    pub fn pulse_time(&self) -> u64 {
        self.body.pulses.first().map_or(0, |pulse| (pulse.flags.to_native() & !PULSE_HIGH_FLAGS) >> 16)
    }

    /// What the sender of the frame's pulse is short of.
    #[doc(hidden)]
    pub fn pulse_shortage(&self) -> Option<Shortage> {
        match self.body.pulses.first()?.flags.to_native() & PULSE_SHORTAGES {
            0 => None,
            PULSE_SHORT_OF_DISK => Some(Shortage::Disk),
            _ => Some(Shortage::Memory),
        }
    }

    /// Whether the sender will base no lease on the echo of the frame's pulse. Meaningless before version 7.
    #[doc(hidden)]
    pub fn pulse_waives_promises(&self) -> bool {
        self.body.pulses.first().is_some_and(|pulse| pulse.flags.to_native() & PULSE_WAIVES_PROMISES != 0)
    }

    /// The state of the clock that [`FrameView::pulse_time`] comes from.
    #[doc(hidden)]
    pub fn pulse_clock_state(&self) -> ClockState {
        let state = |news| if let ReplicaNews::Clock(state) = news { Some(state) } else { None };
        self.replica_news().find_map(state).unwrap_or_default()
    }

    /// What the frame's pulse says about flow control.
    #[doc(hidden)]
    pub fn pulse_credit(&self) -> Credit {
        let credit = |news| if let ReplicaNews::Credit(credit) = news { Some(credit) } else { None };
        self.replica_news().find_map(credit).unwrap_or(Credit::UNLIMITED)
    }

    /// The timing and delays of the pulse's sender, if it reports them.
    #[doc(hidden)]
    pub fn pulse_vitals(&self) -> Option<Vitals> {
        self.replica_news()
            .find_map(|news| if let ReplicaNews::Vitals(vitals) = news { Some(vitals) } else { None })
    }

    /// How long the sender held the pulse that it echoes, if it says so.
    #[doc(hidden)]
    pub fn pulse_echo_delay(&self) -> Option<std::time::Duration> {
        let steps = (self.body.pulses.first()?.flags.to_native() >> 4 & 0xfff).checked_sub(1)?;
        Some(std::time::Duration::from_micros(steps * ECHO_DELAY_STEP_US))
    }

    /// Whether the frame's pulse marks the sender as behind.
    pub fn pulse_is_behind(&self) -> bool {
        self.body.pulses.first().is_some_and(|pulse| pulse.flags.to_native() & 8 != 0)
    }

    /// The replica updates. Handle them before the rest of the frame.
    pub fn replica_news(&self) -> impl Iterator<Item = ReplicaNews<'a>> + use<'a> {
        replicas::records(self.news)
    }

    /// The appends with their entries, in the order in which they were added.
    #[inline]
    pub fn appends(&self) -> Appends<'a> {
        self.appends_of(false)
    }

    /// Entries that this node fetched because its disk lost them. The first has index `prev_index + 1` and
    /// term `entry_term`; the other fields are unused.
    pub fn fetched(&self) -> Appends<'a> {
        self.appends_of(true)
    }

    fn appends_of(&self, fetched: bool) -> Appends<'a> {
        Appends {
            fetched,
            short: self.short.appends.iter(),
            appends: self.body.appends.iter(),
            entries: &self.body.entries,
            terms: self.body.entry_terms.iter(),
            payloads: self.payloads,
        }
    }

    /// The receiver's slot of the `n`th append, for prefetching; `None` past the end.
    #[inline]
    pub fn append_slot(&self, n: usize) -> Option<u32> {
        self.short
            .appends
            .get(n)
            .map(short::slot)
            .or_else(|| Some(self.body.appends.get(n)?.slot.to_native()))
    }

    /// The receiver's slot of the `n`th append reply, for prefetching; `None` past the end.
    #[inline]
    pub fn append_reply_slot(&self, n: usize) -> Option<u32> {
        self.short
            .replies
            .get(n)
            .map(short::slot)
            .or_else(|| Some(self.body.append_replies.get(n)?.slot.to_native()))
    }

    /// The receiver's slot of the `n`th heartbeat, for prefetching; `None` past the end.
    #[inline]
    #[doc(hidden)]
    pub fn heartbeat_slot(&self, n: usize) -> Option<u32> {
        self.short
            .notices
            .get(n)
            .map(short::slot)
            .or_else(|| Some(self.body.heartbeats.get(n)?.slot.to_native()))
    }

    /// The append replies.
    #[inline]
    pub fn append_replies(&self) -> AppendReplies<'a> {
        AppendReplies {
            short: self.short.replies.iter(),
            replies: self.body.append_replies.iter(),
            hints: self.body.hints.iter(),
        }
    }

    /// Requests for entries that the sender's disk lost, each with its first and last index.
    pub fn fetches(&self) -> impl Iterator<Item = (Address, LogIndex, LogIndex)> + use<'a> {
        let mut hints = self.body.hints.iter();
        self.body.append_replies.iter().filter_map(move |m| {
            let outcome = m.outcome.to_native();
            let hint = if outcome == OUTCOME_MATCHED { None } else { hints.next() }?;
            let range = (LogIndex(m.index.to_native()), LogIndex(hint.index.to_native()));
            (outcome == OUTCOME_FETCH).then(|| (address(m.slot, m.history), range.0, range.1))
        })
    }

    /// The heartbeats.
    pub fn heartbeats(&self) -> impl Iterator<Item = (Address, Heartbeat)> + use<'a> {
        self.short.notices.iter().map(short::notice).chain(self.body.heartbeats.iter().map(|m| {
            let (term, commit) = (Term(m.term.to_native()), LogIndex(m.commit.to_native()));
            (address(m.slot, m.history), Heartbeat { term, commit, round: m.round.to_native() })
        }))
    }

    /// The heartbeat replies.
    pub fn heartbeat_replies(&self) -> impl Iterator<Item = (Address, HeartbeatReply)> + use<'a> {
        self.body.heartbeat_replies.iter().map(|m| {
            let (term, round) = (Term(m.term.to_native()), m.round.to_native());
            (address(m.slot, m.history), HeartbeatReply { term, round })
        })
    }

    /// The vote requests.
    pub fn vote_requests(&self) -> impl Iterator<Item = (Address, VoteRequest)> + use<'a> {
        self.body.vote_requests.iter().map(|m| {
            let flags = m.flags.to_native();
            let request = VoteRequest {
                pre_vote: flags & 1 != 0,
                transfer: flags & 2 != 0,
                term: Term(m.term.to_native()),
                last_index: LogIndex(m.last_index.to_native()),
                last_term: Term(m.last_term.to_native()),
            };
            (address(m.slot, m.history), request)
        })
    }

    /// The vote replies.
    pub fn vote_replies(&self) -> impl Iterator<Item = (Address, VoteReply)> + use<'a> {
        self.body.vote_replies.iter().map(|m| {
            let flags = m.flags.to_native();
            let term = Term(m.term.to_native());
            let reply = VoteReply { pre_vote: flags & 1 != 0, granted: flags & 2 != 0, term };
            (address(m.slot, m.history), reply)
        })
    }

    /// The `TimeoutNow` messages.
    pub fn timeout_nows(&self) -> impl Iterator<Item = (Address, TimeoutNow)> + use<'a> {
        let timeouts = self.body.timeouts.iter();
        timeouts.map(|m| (address(m.slot, m.history), TimeoutNow { term: Term(m.term.to_native()) }))
    }

    /// The read index requests.
    pub fn read_index_requests(&self) -> impl Iterator<Item = (Address, ReadIndexRequest)> + use<'a> {
        self.body.read_requests.iter().map(|m| {
            let (term, id) = (Term(m.term.to_native()), m.id.to_native());
            (address(m.slot, m.history), ReadIndexRequest { term, id })
        })
    }

    /// The read index replies.
    pub fn read_index_replies(&self) -> impl Iterator<Item = (Address, ReadIndexReply)> + use<'a> {
        self.body.read_replies.iter().map(|m| {
            let (term, id) = (Term(m.term.to_native()), m.id.to_native());
            let index = Some(LogIndex(m.index.to_native())).filter(|index| index.0 > 0);
            (address(m.slot, m.history), ReadIndexReply { term, id, index })
        })
    }

    /// The term queries.
    pub fn term_queries(&self) -> impl Iterator<Item = (Address, TermQuery)> + use<'a> {
        let queries = self.body.term_queries.iter();
        queries.map(|m| (address(m.slot, m.history), TermQuery { term: Term(m.term.to_native()) }))
    }

    /// The term reports.
    pub fn term_reports(&self) -> impl Iterator<Item = (Address, TermReport)> + use<'a> {
        let mut voters = self.body.report_voters.iter();
        self.body.term_reports.iter().map(move |m| {
            // `parse` checked this length.
            let count = m.voters.to_native() as usize;
            let voters = voters.by_ref().take(count).map(|voter| NodeId(voter.to_native())).collect();
            (address(m.slot, m.history), TermReport { term: Term(m.term.to_native()), voters })
        })
    }
}

impl<'a> FrameView<'a> {
    /// The snapshot offers, each with its file header.
    pub fn snapshot_offers(&self) -> impl Iterator<Item = (Address, SnapshotOffer, &'a [u8])> + use<'a> {
        let mut headers = self.offers;
        self.body.snapshot_offers.iter().map(move |m| {
            // `parse` checked this length.
            let (header, rest) = headers.split_at(m.bytes.to_native() as usize);
            headers = rest;
            let (term, snapshot) = (Term(m.term.to_native()), SnapshotId(m.snapshot.to_native()));
            let offer = SnapshotOffer { term, snapshot, attempt: m.attempt.to_native() };
            (address(m.slot, m.history), offer, header)
        })
    }

    /// Parts of chunks, each with its bytes.
    pub fn snapshot_parts(&self) -> impl Iterator<Item = (Address, SnapshotPart, &'a [u8])> + use<'a> {
        let mut parts = self.parts;
        self.body.snapshot_parts.iter().map(move |m| {
            // `parse` checked this length.
            let (bytes, rest) = parts.split_at(m.bytes.to_native() as usize);
            parts = rest;
            let part = SnapshotPart {
                term: Term(m.term.to_native()),
                snapshot: SnapshotId(m.snapshot.to_native()),
                number: m.number.to_native(),
                offset: m.offset.to_native(),
            };
            (address(m.slot, m.history), part, bytes)
        })
    }

    /// The snapshot relay messages.
    pub fn snapshot_relays(&self) -> impl Iterator<Item = (Address, SnapshotRelay)> + use<'a> {
        self.body.snapshot_answers.iter().filter_map(|m| {
            let relay = SnapshotRelay {
                term: Term(m.term.to_native()),
                to: NodeId(m.window.to_native()),
                at_least: LogIndex(m.next.to_native()),
                word: RelayWord::from_number(m.verdict.to_native())?,
            };
            Some((address(m.slot, m.history), relay))
        })
    }

    /// The answers from snapshot receivers.
    pub fn snapshot_answers(&self) -> impl Iterator<Item = (Address, SnapshotAnswer)> + use<'a> {
        self.body.snapshot_answers.iter().filter_map(|m| {
            let answer = SnapshotAnswer {
                term: Term(m.term.to_native()),
                snapshot: SnapshotId(m.snapshot.to_native()),
                attempt: m.attempt.to_native(),
                verdict: SnapshotVerdict::from_number(m.verdict.to_native())?,
                next: m.next.to_native(),
                offset: m.offset.to_native(),
                window: m.window.to_native(),
            };
            Some((address(m.slot, m.history), answer))
        })
    }
}
