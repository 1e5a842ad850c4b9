//! Status and counters of snapshots and their transfers.

use logdrive_shard::{LogIndex, NodeId};

/// Counters of a core's snapshots since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct SnapshotCounters {
    /// Begun.
    pub begun: u64,
    /// Written and durable.
    pub written: u64,
    /// That could not be written: tried again.
    pub failed: u64,
    /// Times that a group's log was cut behind one.
    pub logs_cut: u64,
    /// From other nodes, installed.
    pub installed: u64,
    /// Of these, so many that the log went on behind: they stand for what could not be read of it.
    pub fast_forwards: u64,
    /// From other nodes, complete, and not to be used.
    pub installs_failed: u64,
    /// Times that a group's log came to its bound, and the group took no proposals until a snapshot was durable.
    pub logs_full: u64,
}

/// A group's snapshots on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The newest durable one stands for the log up to here; 0 if there is none.
    pub index: LogIndex,
    /// Bytes of its file.
    pub file_bytes: u64,
    /// How long ago it became durable, in nanoseconds; nothing if that was in an earlier life of the process.
    pub nanos_ago: Option<u64>,
    /// About how many bytes of entries were applied that it does not stand for.
    pub log_bytes: u64,
    /// First index of the log: what is before it is gone.
    pub log_first: LogIndex,
    /// One is being written or installed.
    pub is_busy: bool,
    /// Why the last one came to nothing; nothing if it did not.
    pub failure: Option<String>,
}

/// Counters of a core's transfers since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct TransferCounters {
    /// Begun to send, resumed ones not counted.
    pub begun: u64,
    /// Ended because the receiver has what it needs.
    pub ended: u64,
    /// Broken off.
    pub failed: u64,
    /// Given to a follower to send.
    pub relayed: u64,
    /// Failed ones, because the receiver did not take it.
    pub refused: u64,
    /// Given up for a newer snapshot.
    pub superseded: u64,
    /// Gone on with behind the first byte, after a reconnect or a silence.
    pub resumed: u64,
    /// Offers sent.
    pub offers_sent: u64,
    /// Parts sent.
    pub parts_sent: u64,
    /// Bytes of them.
    pub bytes_sent: u64,
    /// Times that a transfer waited because `transfers_max` are under way.
    pub waited: u64,
    /// Parts taken.
    pub parts_taken: u64,
    /// Bytes of them.
    pub bytes_taken: u64,
    /// Parts refused: of another snapshot, of a term that is over, of nothing that is being received, or not as they should be.
    pub parts_refused: u64,
    /// Parts dropped for want of room, or because one before them was lost. They come again.
    pub parts_dropped: u64,
}

/// Where a transfer is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferStep {
    /// Waits for a file, or for its turn.
    Waiting,
    /// Offered, or silent: the receiver is asked where it is.
    Asking,
    /// Goes on.
    Moving,
    /// All of it is with the receiver, which checks and installs it.
    Installing,
    /// No way to the receiver at present, or no leadership.
    Broken,
    /// A follower sends it in the place of this node, which leads: its status says how far it is.
    Relayed,
    /// The receiver does not take it at present: its disk is full, or it could make nothing of what it got. Its own status and log
    /// say more. It is offered again from time to time.
    Refused,
}

impl TransferStep {
    /// One word.
    pub fn name(self) -> &'static str {
        match self {
            TransferStep::Waiting => "waiting",
            TransferStep::Asking => "asking",
            TransferStep::Moving => "moving",
            TransferStep::Installing => "installing",
            TransferStep::Broken => "broken",
            TransferStep::Relayed => "relayed",
            TransferStep::Refused => "refused",
        }
    }
}

/// A snapshot on its way to or from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferStatus {
    /// The other node.
    pub peer: NodeId,
    /// Sent by this node; otherwise received.
    pub outgoing: bool,
    /// Where it is.
    pub step: TransferStep,
    /// What the snapshot stands for; 0 if none is chosen yet.
    pub index: LogIndex,
    /// Bytes that are known to be with the receiver.
    pub bytes: u64,
    /// Bytes of all chunks.
    pub bytes_total: u64,
}
