//! Status and counters of snapshots and their transfers.

use logdrive_shard::{LogIndex, NodeId};

/// Counters of a core's snapshots since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct SnapshotCounters {
    /// Snapshots begun.
    pub begun: u64,
    /// Written and durable.
    pub written: u64,
    /// Snapshots that could not be written. They are retried.
    pub failed: u64,
    /// Log compactions after a snapshot.
    pub logs_cut: u64,
    /// Snapshots installed from other nodes.
    pub installed: u64,
    /// Installed snapshots that only replaced unreadable entries, so that the rest of the log was kept.
    pub fast_forwards: u64,
    /// Snapshots that were received completely and could not be installed.
    pub installs_failed: u64,
    /// Times that a group's log reached its limit, and the group refused proposals until a snapshot was durable.
    pub logs_full: u64,
}

/// A group's snapshots on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The last index that the newest durable snapshot covers; 0 if there is none.
    pub index: LogIndex,
    /// Bytes of its file.
    pub file_bytes: u64,
    /// How long ago it became durable, in nanoseconds; `None` if that was before the process started.
    pub nanos_ago: Option<u64>,
    /// Approximate bytes of the entries applied after it.
    pub log_bytes: u64,
    /// The first index that is still in the log.
    pub log_first: LogIndex,
    /// One is being written or installed.
    pub is_busy: bool,
    /// Why the last snapshot failed, if it did.
    pub failure: Option<String>,
}

/// Counters of a core's transfers since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct TransferCounters {
    /// Outgoing transfers begun, not counting resumed ones.
    pub begun: u64,
    /// Ended because the receiver has what it needs.
    pub ended: u64,
    /// Transfers that failed.
    pub failed: u64,
    /// Given to a follower to send.
    pub relayed: u64,
    /// Failed transfers that the receiver refused.
    pub refused: u64,
    /// Transfers abandoned for a newer snapshot.
    pub superseded: u64,
    /// Transfers resumed partway, after a reconnect or a silence.
    pub resumed: u64,
    /// Offers sent.
    pub offers_sent: u64,
    /// Parts sent.
    pub parts_sent: u64,
    /// Bytes in the parts sent.
    pub bytes_sent: u64,
    /// Times that a transfer waited because `transfers_max` are under way.
    pub waited: u64,
    /// Parts accepted.
    pub parts_taken: u64,
    /// Bytes in the parts accepted.
    pub bytes_taken: u64,
    /// Parts refused: from another snapshot or a past term, for no current reception, or malformed.
    pub parts_refused: u64,
    /// Parts dropped for lack of room, or because an earlier one was lost. They are sent again.
    pub parts_dropped: u64,
}

/// The phase of the transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferStep {
    /// Waits for a file, or for its turn.
    Waiting,
    /// The sender has asked for the receiver's position, at the start or after a silence.
    Asking,
    /// Data is flowing.
    Moving,
    /// The receiver has the whole file, and is checking and installing it.
    Installing,
    /// The receiver is unreachable, or this node no longer leads.
    Broken,
    /// A follower sends it on behalf of this leader. The follower's status shows the progress.
    Relayed,
    /// The receiver refuses it for now: its disk is full, or it could not load what it received. Its own status and log say more.
    /// The offer is repeated periodically.
    Refused,
}

impl TransferStep {
    /// The phase as one word.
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
    /// The phase of the transfer.
    pub step: TransferStep,
    /// The last index that the snapshot covers; 0 if none is chosen yet.
    pub index: LogIndex,
    /// Bytes that the receiver is known to have.
    pub bytes: u64,
    /// Bytes of all chunks.
    pub bytes_total: u64,
}
