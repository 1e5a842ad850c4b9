//! The state of the snapshots that are being sent to other nodes or received from them.

use std::collections::{BTreeMap, VecDeque};

use logdrive_shard::{LogIndex, Moment, NodeId, SnapshotWanted, Term};

use super::status::{TransferCounters, TransferStatus, TransferStep};
use crate::base::generation::Generation;
use crate::snapshot::pace::Pace;
use crate::snapshot::{ReadId, SnapshotHeader, WriteId};
use crate::wire::{SnapshotAnswer, SnapshotRelay};

/// Parts are paced as if all had this length.
const BURST_BYTES: u32 = crate::wire::PART_BYTES_MAX;

/// All transfers of a core.
pub(crate) struct Transfers {
    /// The transfers that have a file open; at most `transfers_max`.
    pub(crate) outgoing: Vec<Outgoing>,
    /// Members that wait for a file or for their turn, by slot.
    pub(crate) queue: BTreeMap<(u32, NodeId), Outgoing>,
    /// The queue is served from here, wrapping around, so that a member that keeps falling behind in one group does not starve the
    /// others.
    pub(crate) queue_cursor: (u32, NodeId),
    /// When to check the queue at the latest. `has_changed` triggers an earlier check.
    pub(crate) next_queue_check: Moment,
    pub(crate) has_changed: bool,
    /// The number of snapshots that this core had written at the last check.
    pub(crate) written: u64,
    /// The round-robin position in `outgoing`.
    pub(crate) turn: usize,
    /// Refusals by slot and receiver, kept until a later attempt succeeds.
    pub(crate) refused: BTreeMap<(u32, NodeId), RefusedOffer>,
    /// The queued transfers that a follower is sending.
    pub(crate) relays: BTreeMap<(u32, NodeId), Relay>,
    pub(crate) relay_messages: Vec<RelayMessage>,
    pub(crate) pace: Pace,
    /// Entries retained for a member that has just received a snapshot.
    pub(crate) retentions: Vec<Retention>,
    pub(crate) receiving: Vec<Receiving>,
    /// Answers that belong to no reception.
    pub(crate) strays: Vec<StrayAnswer>,
    pub(crate) counters: TransferCounters,
}

impl Transfers {
    pub(super) fn set_rate(&mut self, bytes_per_s: u64) {
        self.pace.set_rate(bytes_per_s, BURST_BYTES);
        self.has_changed = true;
    }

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
pub(crate) struct FilePosition {
    pub(crate) chunk: u64,
    pub(crate) offset: u32,
}

impl FilePosition {
    /// The byte offset, not counting the header.
    pub(crate) fn bytes(self, header: &SnapshotHeader) -> u64 {
        self.chunk * u64::from(header.chunk_bytes) + u64::from(self.offset)
    }
}

/// An offer that the receiver refused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RefusedOffer {
    pub(crate) index: LogIndex,
    pub(crate) bytes: u64,
    pub(crate) term: Term,
    pub(crate) at: Moment,
}

/// Why a snapshot is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendCause {
    /// The group asked for it.
    Behind,
    /// The member lost entries that it had acknowledged. Raft does not know about that.
    Repair,
    /// The leader, another node, asked for it.
    OnBehalf(NodeId),
}

/// An outgoing transfer to one member.
pub(crate) struct Outgoing {
    pub(crate) slot: u32,
    pub(crate) generation: Generation,
    pub(crate) to: NodeId,
    pub(crate) wanted: SnapshotWanted,
    /// The link, the group's slot at its other end, and its connection.
    pub(crate) link: usize,
    pub(crate) remote: u32,
    pub(crate) connection: u32,
    pub(crate) cause: SendCause,
    /// The earliest time to ask a follower to relay it.
    pub(crate) relay_from: Moment,
    /// When the connection or the leadership was lost.
    pub(crate) broken_at: Option<Moment>,
    /// Where the core's log ended when the first file was offered. A newer file that takes its place does not move this.
    pub(crate) began_at: Option<u64>,
    /// When progress was last reported to the group.
    pub(crate) reported: Moment,
    pub(crate) file: Option<Box<Sending>>,
}

impl Outgoing {
    pub(crate) fn status(&self) -> TransferStatus {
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
pub(crate) struct Sending {
    pub(crate) header: SnapshotHeader,
    /// `None` if the chunks come from a stream.
    pub(crate) read: Option<ReadId>,
    pub(crate) step: SendPhase,
    /// Counts offers.
    pub(crate) attempt: u32,
    pub(crate) offered: Moment,
    /// When the receiver was last heard, and when it last made progress.
    pub(crate) heard: Moment,
    pub(crate) moved: Moment,
    /// The first byte that is not acknowledged.
    pub(crate) arrived: FilePosition,
    /// The first byte that is not sent.
    pub(crate) sent: FilePosition,
    /// Bytes that the receiver has room for.
    pub(crate) window: u32,
    /// It ignores the rate limit, because the retained log grows too fast.
    pub(crate) is_urgent: bool,
    /// The next chunk to read.
    pub(crate) asked: u64,
    pub(crate) ready: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendPhase {
    /// An offer must be sent now.
    Offer,
    /// An offer was sent. The answer says where to continue.
    Asked,
    Going,
    Here,
}

impl Sending {
    pub(crate) fn total(&self) -> u64 {
        self.header.file_bytes().saturating_sub(self.header.offset_of(0))
    }

    /// Whether the receiver has the whole file. It then verifies it, which takes time without visible progress.
    pub(crate) fn has_arrived(&self) -> bool {
        self.arrived >= self.end()
    }

    pub(crate) fn end(&self) -> FilePosition {
        FilePosition { chunk: self.header.chunks(), offset: 0 }
    }

    /// Whether the next part is in memory and fits the receiver's window.
    pub(crate) fn has_part(&self, window_max: u32) -> bool {
        let on_the_way = self.sent.bytes(&self.header).saturating_sub(self.arrived.bytes(&self.header));
        self.step == SendPhase::Going
            && self.ready.contains_key(&self.sent.chunk)
            && on_the_way < u64::from(self.window.min(window_max))
    }

    /// Continues at the position that the receiver named.
    pub(crate) fn resume_at(&mut self, place: FilePosition) {
        self.step = SendPhase::Going;
        (self.arrived, self.sent) = (place, place);
        self.asked = place.chunk;
        self.ready.retain(|&chunk, _| chunk >= place.chunk);
    }
}

/// Entries retained for a member that has just received a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    pub(crate) slot: u32,
    pub(crate) to: NodeId,
    pub(crate) index: LogIndex,
    pub(crate) until: Moment,
}

/// A follower that sends in the place of this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Relay {
    pub(crate) node: NodeId,
    pub(crate) link: usize,
    pub(crate) connection: u32,
    /// When to stop waiting for it.
    pub(crate) until: Moment,
}

/// A relay message that waits to be sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RelayMessage {
    pub(crate) slot: u32,
    pub(crate) node: NodeId,
    pub(crate) relay: SnapshotRelay,
}

/// A snapshot that is being received.
pub(crate) struct Receiving {
    pub(crate) slot: u32,
    pub(crate) link: usize,
    pub(crate) connection: u32,
    pub(crate) from: NodeId,
    pub(crate) term: Term,
    pub(crate) header: SnapshotHeader,
    pub(crate) attempt: u32,
    pub(crate) write: WriteId,
    /// The number of the incomplete chunk, and its bytes so far.
    pub(crate) open: (u64, Vec<u8>),
    /// Whole chunks that the store had no room for, and their bytes.
    pub(crate) waiting: VecDeque<(u64, Vec<u8>)>,
    pub(crate) waiting_bytes: u64,
    pub(crate) wants_answer: bool,
    pub(crate) heard: Moment,
}

/// An answer that belongs to no reception.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StrayAnswer {
    pub(crate) slot: u32,
    pub(crate) link: usize,
    pub(crate) connection: u32,
    pub(crate) answer: SnapshotAnswer,
}
