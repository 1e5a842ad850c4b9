//! The state of the snapshots that are being sent to other nodes or received from them.

use std::collections::{BTreeMap, VecDeque};

use logdrive_shard::{LogIndex, Moment, NodeId, SnapshotWanted, Term};

use super::status::{TransferCounters, TransferStatus, TransferStep};
use crate::core::log::generation::Generation;
use crate::snapshot::pace::Pace;
use crate::snapshot::{ReadId, SnapshotHeader, WriteId};
use crate::wire::{SnapshotAnswer, SnapshotRelay};

/// Parts are paced as if all had this length.
const BURST_BYTES: u32 = crate::wire::PART_BYTES_MAX;

/// All transfers of a core.
pub(super) struct Transfers {
    /// With a file each, `transfers_max` at most.
    pub(super) outgoing: Vec<Outgoing>,
    /// Members that wait for a file or for their turn, by slot.
    pub(super) queue: BTreeMap<(u32, NodeId), Outgoing>,
    /// The line is served from here on, and then from its start: a member that keeps falling behind in one group must not starve the others.
    pub(super) queue_cursor: (u32, NodeId),
    /// When to look at the line again, whatever happens; and that something has happened before.
    pub(super) next_queue_check: Moment,
    pub(super) has_changed: bool,
    /// Snapshots that this core had written when the line was looked at.
    pub(super) written: u64,
    /// Whose part comes next.
    pub(super) turn: usize,
    /// By slot and receiver, until the next attempt comes further.
    pub(super) refused: BTreeMap<(u32, NodeId), RefusedOffer>,
    /// Of those that wait in line, which a follower sends, and what is to be said of them.
    pub(super) relays: BTreeMap<(u32, NodeId), Relay>,
    pub(super) relay_messages: Vec<RelayMessage>,
    pub(super) pace: Pace,
    /// Log that stays for those who have just been brought up.
    pub(super) retentions: Vec<Retention>,
    pub(super) receiving: Vec<Receiving>,
    /// Answers to what belongs to nothing.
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

/// A place in a file: bytes before it are there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FilePosition {
    pub(super) chunk: u64,
    pub(super) offset: u32,
}

impl FilePosition {
    /// Bytes of the file in front of it, the header not counted.
    pub(super) fn bytes(self, header: &SnapshotHeader) -> u64 {
        self.chunk * u64::from(header.chunk_bytes) + u64::from(self.offset)
    }
}

/// A receiver that did not take what it was offered.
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
    /// The member lost entries that it had acknowledged: the group knows nothing of that.
    Repair,
    /// The leader, another node, asked for it.
    OnBehalf(NodeId),
}

/// A member that a group of this core brings up.
pub(super) struct Outgoing {
    pub(super) slot: u32,
    pub(super) generation: Generation,
    pub(super) to: NodeId,
    pub(super) wanted: SnapshotWanted,
    /// The way, and which connection that is.
    pub(super) link: usize,
    pub(super) remote: u32,
    pub(super) connection: u32,
    pub(super) cause: SendCause,
    /// No follower is asked to send it before.
    pub(super) relay_from: Moment,
    /// Since when there is no way to it, or no leadership.
    pub(super) broken_at: Option<Moment>,
    /// Where the core's log ended when the first file was offered. A newer file that takes its place does not move this.
    pub(super) began_at: Option<u64>,
    /// When the group heard of it last.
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
    /// When the receiver was heard last, and when it got on last.
    pub(super) heard: Moment,
    pub(super) moved: Moment,
    /// The receiver has everything before.
    pub(super) arrived: FilePosition,
    /// Everything before was sent.
    pub(super) sent: FilePosition,
    /// Bytes that the receiver has room for.
    pub(super) window: u32,
    /// The log behind it does not wait for the pace.
    pub(super) is_urgent: bool,
    /// The next chunk to read.
    pub(super) asked: u64,
    pub(super) ready: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendPhase {
    /// Is to be offered, or offered again, at once.
    Offer,
    /// Was offered: the answer tells where to go on.
    Asked,
    Going,
    Here,
}

impl Sending {
    pub(super) fn total(&self) -> u64 {
        self.header.file_bytes().saturating_sub(self.header.offset_of(0))
    }

    /// Whether the receiver has all of it. Then it checks it, which takes its time, and does not get on meanwhile.
    pub(super) fn has_arrived(&self) -> bool {
        self.arrived >= self.end()
    }

    pub(super) fn end(&self) -> FilePosition {
        FilePosition { chunk: self.header.chunks(), offset: 0 }
    }

    /// Whether a part may leave, as far as the receiver and the file are concerned.
    pub(super) fn has_part(&self, window_max: u32) -> bool {
        let on_the_way = self.sent.bytes(&self.header).saturating_sub(self.arrived.bytes(&self.header));
        self.step == SendPhase::Going
            && self.ready.contains_key(&self.sent.chunk)
            && on_the_way < u64::from(self.window.min(window_max))
    }

    /// The answer to an offer: here it goes on.
    pub(super) fn resume_at(&mut self, place: FilePosition) {
        self.step = SendPhase::Going;
        (self.arrived, self.sent) = (place, place);
        self.asked = place.chunk;
        self.ready.retain(|&chunk, _| chunk >= place.chunk);
    }
}

/// The log behind a snapshot that a member has just got.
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
    /// It is not waited for any longer.
    pub(super) until: Moment,
}

/// Something to be said to another node.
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
    /// The chunk whose parts are coming, as far as it is here.
    pub(super) open: (u64, Vec<u8>),
    /// Whole chunks that the store had no room for, and their bytes.
    pub(super) waiting: VecDeque<(u64, Vec<u8>)>,
    pub(super) waiting_bytes: u64,
    pub(super) wants_answer: bool,
    pub(super) heard: Moment,
}

/// An answer to what belongs to nothing that is being received.
#[derive(Clone, Copy, Debug)]
pub(super) struct StrayAnswer {
    pub(super) slot: u32,
    pub(super) link: usize,
    pub(super) connection: u32,
    pub(super) answer: SnapshotAnswer,
}
