//! The wire layout of a frame's records. It is frozen: any change needs a new frame version.
//!
//! Every record is a multiple of 8 bytes with the wide fields first. On little-endian machines, the memory
//! and wire layouts are therefore identical, and an array is serialised with one copy.

use rkyv::{Archive, Serialize};

/// Which group of the receiver a message is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The receiver's slot of the group.
    pub slot: u32,
    /// The group's creation id, which differs if a group is recreated under the same group id.
    pub history: u32,
}

/// An append: 48 bytes.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireAppend {
    pub(super) term: u64,
    pub(super) prev_index: u64,
    pub(super) prev_term: u64,
    pub(super) commit: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    /// If bit 31 is set, this is not an append but the answer to a fetch (outcome 2 of [`WireAppendReply`]).
    pub(super) count: u32,
    /// `term - entry_term`, or [`TERM_ELSEWHERE`] if the term is the next element of [`Body::entry_terms`].
    pub(super) entry_term_gap: u32,
}

/// See [`WireAppend::entry_term_gap`].
pub(super) const TERM_ELSEWHERE: u32 = u32::MAX;

/// An append reply: 32 bytes.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireAppendReply {
    pub(super) term: u64,
    /// The matched index, or the rejected `prev_index`.
    pub(super) index: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    /// 0: matched. 1: rejected, with the next element of [`Body::hints`] as the hint. 2: not a reply but a
    /// fetch of entries that the sender's disk lost, from `index` to the next hint's index.
    pub(super) outcome: u64,
}

pub(super) const OUTCOME_MATCHED: u64 = 0;
pub(super) const OUTCOME_REJECTED: u64 = 1;
pub(super) const OUTCOME_FETCH: u64 = 2;

/// A rejecting follower's guess at where its log matches the leader's.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireHint {
    pub(super) index: u64,
    pub(super) term: u64,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireHeartbeat {
    pub(super) term: u64,
    pub(super) commit: u64,
    pub(super) round: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireHeartbeatReply {
    pub(super) term: u64,
    pub(super) round: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireVoteRequest {
    pub(super) term: u64,
    pub(super) last_index: u64,
    pub(super) last_term: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    /// Bit 0: pre-vote. Bit 1: leader transfer.
    pub(super) flags: u64,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireVoteReply {
    pub(super) term: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    /// Bit 0: pre-vote. Bit 1: granted.
    pub(super) flags: u64,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireTimeoutNow {
    pub(super) term: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
}

/// The answer to a term query.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireTermReport {
    pub(super) term: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    /// How many elements of [`Body::report_voters`] belong to this report.
    pub(super) voters: u64,
}

/// A term query.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireTerm {
    pub(super) term: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WirePulse {
    pub(super) seq: u64,
    pub(super) echo: u64,
    pub(super) durable_end: u64,
    /// Bit 0: healthy. Bit 1: full. Bit 2: drained. Version 3 adds:
    ///
    /// - Bit 3: behind.
    /// - Bits 4 to 15: the echo delay in units of 32 microseconds, plus one; or 0. Sent only to a peer whose
    ///   introduction requests it.
    /// - Bits 16 to 61: the sender's clock in milliseconds since 1970, or 0.
    ///
    /// Version 7 takes bit 61 from the clock for "waives promises", and adds bit 62, short of memory, and bit 63, short of disk space.
    pub(super) flags: u64,
    /// The sender's support for the receiver's leaders. The epoch changes when a group withdraws support. The
    /// promise runs from the receipt of the echoed pulse; 0 means no promise.
    pub(super) support_epoch: u32,
    pub(super) promise_ms: u32,
}

/// See [`WirePulse::flags`].
pub(super) const PULSE_WAIVES_PROMISES: u64 = 1 << 61;
pub(super) const PULSE_SHORT_OF_MEMORY: u64 = 1 << 62;
pub(super) const PULSE_SHORT_OF_DISK: u64 = 1 << 63;
pub(super) const PULSE_SHORTAGES: u64 = PULSE_SHORT_OF_MEMORY | PULSE_SHORT_OF_DISK;
/// The flags above the sender's clock, which version 7 added.
pub(super) const PULSE_HIGH_FLAGS: u64 = PULSE_WAIVES_PROMISES | PULSE_SHORTAGES;

/// A read index request or reply.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireReadIndex {
    pub(super) term: u64,
    pub(super) id: u64,
    /// In a reply, the index, or 0 if the sender is not the leader. Always 0 in a request.
    pub(super) index: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
}

/// A snapshot offer: 32 bytes. Its file header comes next in the offer area.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireSnapshotOffer {
    pub(super) term: u64,
    pub(super) snapshot: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    pub(super) attempt: u32,
    /// The header's length.
    pub(super) bytes: u32,
}

/// Part of a snapshot chunk: 40 bytes. Its data comes next in the part area.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireSnapshotPart {
    pub(super) term: u64,
    pub(super) snapshot: u64,
    pub(super) number: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    /// The offset within the chunk.
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

/// A snapshot receiver's progress: 48 bytes.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
#[repr(C)]
#[rkyv(derive(Debug))]
pub(super) struct WireSnapshotAnswer {
    pub(super) term: u64,
    pub(super) snapshot: u64,
    pub(super) next: u64,
    pub(super) slot: u32,
    pub(super) history: u32,
    pub(super) offset: u32,
    pub(super) window: u32,
    pub(super) attempt: u32,
    pub(super) verdict: u32,
}

/// Everything in a frame except the payloads: one array per kind of message.
#[derive(Archive, Serialize, Debug, Default)]
#[rkyv(derive(Debug))]
pub(super) struct Body {
    /// At most one.
    pub(super) pulses: Vec<WirePulse>,
    pub(super) appends: Vec<WireAppend>,
    /// One word per entry, over all appends: its kind in the upper four bits, its length in the others.
    pub(super) entries: Vec<u32>,
    /// Terms of entries that [`WireAppend::entry_term_gap`] cannot express.
    pub(super) entry_terms: Vec<u64>,
    pub(super) append_replies: Vec<WireAppendReply>,
    /// One for each rejection and each fetch.
    pub(super) hints: Vec<WireHint>,
    pub(super) heartbeats: Vec<WireHeartbeat>,
    pub(super) heartbeat_replies: Vec<WireHeartbeatReply>,
    pub(super) vote_requests: Vec<WireVoteRequest>,
    pub(super) vote_replies: Vec<WireVoteReply>,
    pub(super) timeouts: Vec<WireTimeoutNow>,
    pub(super) read_requests: Vec<WireReadIndex>,
    pub(super) read_replies: Vec<WireReadIndex>,
    pub(super) term_queries: Vec<WireTerm>,
    pub(super) term_reports: Vec<WireTermReport>,
    /// The voters listed by the term reports.
    pub(super) report_voters: Vec<u32>,
    pub(super) snapshot_offers: Vec<WireSnapshotOffer>,
    pub(super) snapshot_parts: Vec<WireSnapshotPart>,
    pub(super) snapshot_answers: Vec<WireSnapshotAnswer>,
}

const _: () = assert!(size_of::<ArchivedWireAppend>() <= 48);
const _: () = assert!(size_of::<ArchivedWireAppendReply>() <= 32);
const _: () = assert!(size_of::<ArchivedWireHeartbeat>() <= 32);
const _: () = assert!(align_of::<ArchivedBody>() == 1, "frames are read in place at any address");
// One copy per array: memory and wire have the same layout.
const _: () = assert!(size_of::<ArchivedWireAppend>() == size_of::<WireAppend>());
const _: () = assert!(size_of::<ArchivedWireAppendReply>() == size_of::<WireAppendReply>());
const _: () = assert!(<WireAppend as Archive>::COPY_OPTIMIZATION.is_enabled() || cfg!(target_endian = "big"));
const _: () =
    assert!(<WireAppendReply as Archive>::COPY_OPTIMIZATION.is_enabled() || cfg!(target_endian = "big"));

impl Body {
    #[inline]
    pub(super) fn has_only_pulses(&self) -> bool {
        self.appends.is_empty()
            && self.append_replies.is_empty()
            && self.heartbeats.is_empty()
            && self.heartbeat_replies.is_empty()
            && self.vote_requests.is_empty()
            && self.vote_replies.is_empty()
            && self.timeouts.is_empty()
            && self.read_requests.is_empty()
            && self.read_replies.is_empty()
            && self.term_queries.is_empty()
            && self.term_reports.is_empty()
            && self.snapshot_offers.is_empty()
            && self.snapshot_parts.is_empty()
            && self.snapshot_answers.is_empty()
    }

    /// Clears the contents but keeps the allocations.
    pub(super) fn clear(&mut self) {
        self.pulses.clear();
        self.appends.clear();
        self.entries.clear();
        self.entry_terms.clear();
        self.append_replies.clear();
        self.hints.clear();
        self.heartbeats.clear();
        self.heartbeat_replies.clear();
        self.vote_requests.clear();
        self.vote_replies.clear();
        self.timeouts.clear();
        self.read_requests.clear();
        self.read_replies.clear();
        self.term_queries.clear();
        self.term_reports.clear();
        self.report_voters.clear();
        self.snapshot_offers.clear();
        self.snapshot_parts.clear();
        self.snapshot_answers.clear();
    }
}

/// The unit of the echo delay in a pulse.
pub(super) const ECHO_DELAY_STEP_US: u64 = 32;

/// Terms, indexes and rounds from the wire are below this, so that sums of them cannot overflow.
#[doc(hidden)]
pub const NUMBER_LIMIT: u64 = 1 << 62;
