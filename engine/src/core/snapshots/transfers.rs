//! The state of the snapshots that are being sent to other nodes or received from them.

use std::collections::{BTreeMap, VecDeque};

use logdrive_shard::{LogIndex, Moment, NodeId, SnapshotWanted, Term};

use super::status::{TransferCounters, TransferStatus, TransferStep};
use crate::core::base::generation::Generation;
use crate::snapshot::pace::Pace;
use crate::snapshot::{ReadId, SnapshotHeader, WriteId};
use crate::wire::{SnapshotAnswer, SnapshotRelay};

/// Parts are paced as if all had this length.
const BURST_BYTES: u32 = crate::wire::PART_BYTES_MAX;

/// All transfers of a core.
pub(super) struct Transfers {
    /// The transfers that have a file open; at most `transfers_max`.
    pub(super) outgoing: Vec<Outgoing>,
    /// Members that wait for a file or for their turn, by slot.
    pub(super) queue: BTreeMap<(u32, NodeId), Outgoing>,
    /// The queue is served from here, wrapping around, so that a member that keeps falling behind in one group does not starve the
    /// others.
    pub(super) queue_cursor: (u32, NodeId),
    /// When to check the queue at the latest. `has_changed` triggers an earlier check.
    pub(super) next_queue_check: Moment,
    pub(super) has_changed: bool,
    /// The number of snapshots that this core had written at the last check.
    pub(super) written: u64,
    /// The round-robin position in `outgoing`.
    pub(super) turn: usize,
    /// Refusals by slot and receiver, kept until a later attempt succeeds.
    pub(super) refused: BTreeMap<(u32, NodeId), RefusedOffer>,
    /// The queued transfers that a follower is sending.
    pub(super) relays: BTreeMap<(u32, NodeId), Relay>,
    pub(super) relay_messages: Vec<RelayMessage>,
    pub(super) pace: Pace,
    /// Entries retained for a member that has just received a snapshot.
    pub(super) retentions: Vec<Retention>,
    pub(super) receiving: Vec<Receiving>,
    /// Answers that belong to no reception.
    pub(super) strays: Vec<StrayAnswer>,
    pub(super) counters: TransferCounters,
}

impl Transfers {
    pub(super) fn new(bytes_per_s: u64) -> Transfers {
        Transfers {
            outgoing: Vec::new(),
            queue: BTreeMap::new(),
            queue_cursor: (0, NodeId::NONE),
            next_queue_check: Moment(0),
            has_changed: false,
            written: 0,
            turn: 0,
            refused: BTreeMap::new(),
            relays: BTreeMap::new(),
            relay_messages: Vec::new(),
            pace: Pace::new(bytes_per_s, BURST_BYTES),
            retentions: Vec::new(),
            receiving: Vec::new(),
            strays: Vec::new(),
            counters: TransferCounters::default(),
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.outgoing.is_empty()
            && self.queue.is_empty()
            && self.receiving.is_empty()
            && self.strays.is_empty()
            && self.relay_messages.is_empty()
    }
}

/// A position in a snapshot file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FilePosition {
    pub(super) chunk: u64,
    pub(super) offset: u32,
}

impl FilePosition {
    /// The byte offset, not counting the header.
    pub(super) fn bytes(self, header: &SnapshotHeader) -> u64 {
        self.chunk * u64::from(header.chunk_bytes) + u64::from(self.offset)
    }
}

/// An offer that the receiver refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct RefusedOffer {
    pub(super) index: LogIndex,
    pub(super) bytes: u64,
    pub(super) term: Term,
    pub(super) at: Moment,
}

/// Why a snapshot is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendCause {
    /// The group asked for it.
    Behind,
    /// The member lost entries that it had acknowledged. Raft does not know about that.
    Repair,
    /// The leader, another node, asked for it.
    OnBehalf(NodeId),
}

/// An outgoing transfer to one member.
pub(super) struct Outgoing {
    pub(super) slot: u32,
    pub(super) generation: Generation,
    pub(super) to: NodeId,
    pub(super) wanted: SnapshotWanted,
    /// The link, the group's slot at its other end, and its connection.
    pub(super) link: usize,
    pub(super) remote: u32,
    pub(super) connection: u32,
    pub(super) cause: SendCause,
    /// The earliest time to ask a follower to relay it.
    pub(super) relay_from: Moment,
    /// When the connection or the leadership was lost.
    pub(super) broken_at: Option<Moment>,
    /// Where the core's log ended when the first file was offered. A newer file that takes its place does not move this.
    pub(super) began_at: Option<u64>,
    /// When progress was last reported to the group.
    pub(super) reported: Moment,
    pub(super) file: Option<Box<Sending>>,
}

impl Outgoing {
    pub(super) fn status(&self) -> TransferStatus {
        let file = self.file.as_deref();
        let step = match file.map(|file| file.step) {
            _ if self.broken_at.is_some() => TransferStep::Broken,
            None => TransferStep::Waiting,
            Some(SendPhase::Offer | SendPhase::Asked) => TransferStep::Asking,
            Some(SendPhase::Going) => TransferStep::Moving,
            Some(SendPhase::Here) => TransferStep::Installing,
        };
        TransferStatus {
            peer: self.to,
            outgoing: true,
            step,
            index: file.map_or(LogIndex(0), |file| file.header.index),
            bytes: file
                .map_or(0, |file| file.arrived.bytes(&file.header))
                .min(file.map_or(0, Sending::total)),
            bytes_total: file.map_or(0, Sending::total),
        }
    }
}

/// The file that is sent.
pub(super) struct Sending {
    pub(super) header: SnapshotHeader,
    pub(super) read: ReadId,
    pub(super) step: SendPhase,
    /// Counts offers.
    pub(super) attempt: u32,
    pub(super) offered: Moment,
    /// When the receiver was last heard, and when it last made progress.
    pub(super) heard: Moment,
    pub(super) moved: Moment,
    /// The first byte that is not acknowledged.
    pub(super) arrived: FilePosition,
    /// The first byte that is not sent.
    pub(super) sent: FilePosition,
    /// Bytes that the receiver has room for.
    pub(super) window: u32,
    /// It ignores the rate limit, because the retained log grows too fast.
    pub(super) is_urgent: bool,
    /// The next chunk to read.
    pub(super) asked: u64,
    pub(super) ready: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendPhase {
    /// An offer must be sent now.
    Offer,
    /// An offer was sent. The answer says where to continue.
    Asked,
    Going,
    Here,
}

impl Sending {
    pub(super) fn total(&self) -> u64 {
        self.header.file_bytes().saturating_sub(self.header.offset_of(0))
    }

    /// Whether the receiver has the whole file. It then verifies it, which takes time without visible progress.
    pub(super) fn has_arrived(&self) -> bool {
        self.arrived >= self.end()
    }

    pub(super) fn end(&self) -> FilePosition {
        FilePosition { chunk: self.header.chunks(), offset: 0 }
    }

    /// Whether the next part is in memory and fits the receiver's window.
    pub(super) fn has_part(&self, window_max: u32) -> bool {
        let on_the_way = self.sent.bytes(&self.header).saturating_sub(self.arrived.bytes(&self.header));
        self.step == SendPhase::Going
            && self.ready.contains_key(&self.sent.chunk)
            && on_the_way < u64::from(self.window.min(window_max))
    }

    /// Continues at the position that the receiver named.
    pub(super) fn resume_at(&mut self, place: FilePosition) {
        self.step = SendPhase::Going;
        (self.arrived, self.sent) = (place, place);
        self.asked = place.chunk;
        self.ready.retain(|&chunk, _| chunk >= place.chunk);
    }
}

/// Entries retained for a member that has just received a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    pub(super) slot: u32,
    pub(super) to: NodeId,
    pub(super) index: LogIndex,
    pub(super) until: Moment,
}

/// A follower that sends in the place of this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Relay {
    pub(super) node: NodeId,
    pub(super) link: usize,
    pub(super) connection: u32,
    /// When to stop waiting for it.
    pub(super) until: Moment,
}

/// A relay message that waits to be sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct RelayMessage {
    pub(super) slot: u32,
    pub(super) node: NodeId,
    pub(super) relay: SnapshotRelay,
}

/// A snapshot that is being received.
pub(super) struct Receiving {
    pub(super) slot: u32,
    pub(super) link: usize,
    pub(super) connection: u32,
    pub(super) from: NodeId,
    pub(super) term: Term,
    pub(super) header: SnapshotHeader,
    pub(super) attempt: u32,
    pub(super) write: WriteId,
    /// The number of the incomplete chunk, and its bytes so far.
    pub(super) open: (u64, Vec<u8>),
    /// Whole chunks that the store had no room for, and their bytes.
    pub(super) waiting: VecDeque<(u64, Vec<u8>)>,
    pub(super) waiting_bytes: u64,
    pub(super) wants_answer: bool,
    pub(super) heard: Moment,
}

/// An answer that belongs to no reception.
#[derive(Clone, Copy, Debug)]
pub(super) struct StrayAnswer {
    pub(super) slot: u32,
    pub(super) link: usize,
    pub(super) connection: u32,
    pub(super) answer: SnapshotAnswer,
}
