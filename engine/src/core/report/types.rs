//! The status of a core and of its groups.

use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::core::snapshots::status::{SnapshotStatus, TransferStatus};

/// Counts of a core, for status, metrics and benchmarks.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[allow(missing_docs)]
pub struct CoreStatus {
    pub core: u16,
    /// Places for groups; the counts of roles and lags are of those that this node is a member of.
    pub groups: u32,
    pub leaders: u32,
    pub followers: u32,
    pub candidates: u32,
    pub leaderless: u32,
    /// Groups whose disk lost something here that the other members have not made up for yet.
    pub damaged: u32,
    /// Sum over groups of `last known commit - applied`.
    pub apply_lag: u64,
    /// Sum over groups led here of `last - commit`.
    pub commit_lag: u64,
    pub applied: u64,
    pub proposals: u64,
    pub reads: u64,
    pub busy: u64,
    pub log_used_bytes: u64,
    pub log_budget_bytes: u64,
    pub log_out_of_space: bool,
    /// What holds a log that is nearly full, with the remedy.
    pub log_held_by: Option<String>,
    pub log_writes: u64,
    pub log_write_bytes: u64,
    pub log_records: u64,
    pub cache_bytes: u64,
    pub frames_in: u64,
    pub frames_out: u64,
    pub links_alive: u32,
    /// Leaders are moved off and stay off.
    pub draining: bool,
    /// The log takes no entries: leaders are given to nodes with room, and come back when there was room here for a while.
    pub making_way: bool,
    /// The disk of the log was damaged again where it had been repaired: nothing more is repaired, and leaders are moved off.
    pub disk_failing: bool,
    /// Groups whose state machine panicked at an entry, and that do not go on here.
    pub stopped: u32,
    /// Why, of the first eight.
    pub stopped_at: Vec<String>,
    /// Files of snapshots, and their bytes.
    pub snapshots: u64,
    pub snapshot_bytes: u64,
    pub snapshots_written: u64,
    pub snapshots_failed: u64,
    /// Of which groups the last snapshot came to nothing, and why.
    pub snapshots_failing: Option<String>,
    pub snapshots_installed: u64,
    /// Bytes of snapshots that were sent to other nodes, and taken from them.
    pub transfer_bytes_sent: u64,
    pub transfer_bytes_taken: u64,
    /// Transfers that went on behind their first byte, that a follower was asked to send, and that the receiver did not take.
    pub transfers_resumed: u64,
    pub transfers_relayed: u64,
    pub transfers_refused: u64,
    /// Times that a group's log came to its bound.
    pub group_logs_full: u64,
}

/// One group in a list of many: what costs nothing to find out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupSummary {
    /// The group.
    pub id: GroupId,
    /// This member's role.
    pub role: logdrive_shard::Role,
    /// Its term.
    pub term: logdrive_shard::Term,
    /// The leader it knows, if that was heard lately; otherwise `NONE`.
    pub leader: NodeId,
    /// Committed up to.
    pub commit: LogIndex,
    /// Applied here up to.
    pub applied: LogIndex,
    /// The log's end.
    pub last: LogIndex,
    /// Durable here up to.
    pub durable: LogIndex,
}

/// What a group's state is on this core, in a number: the same on nodes that applied the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupDigest {
    /// Applied up to.
    pub applied: LogIndex,
    /// The digest of the state machine, and of the group's sessions if it ever had any.
    pub digest: u64,
}

/// One group's state on this core, for status and tests: what is known without looking into the state machine.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// The group.
    pub id: GroupId,
    /// The consensus state.
    pub raft: logdrive_shard::Report,
    /// Applied up to.
    pub applied: LogIndex,
    /// The first entries, and the last of them, that the disk lost while the node ran, and that are not put back yet. What it had lost
    /// before the node started is in `raft`.
    pub unreadable: Option<(LogIndex, LogIndex)>,
    /// The entry at which the state machine panicked: the group is applied up to there and does not go on.
    pub stopped: Option<crate::api::ApplyFailure>,
    /// Sessions open.
    pub sessions: u32,
    /// Its snapshots on this node.
    pub snapshot: SnapshotStatus,
    /// Snapshots of it on their way to or from other nodes.
    pub transfers: Vec<TransferStatus>,
    /// The member that should lead when all are well; `NONE` if that is nobody in particular.
    pub preferred_leader: NodeId,
    /// How long ago each peer node of the group was heard, in nanoseconds; nodes that are not connected are left out.
    pub heard_nanos_ago: Vec<(NodeId, u64)>,
    /// The last campaigns, votes, refusals, step-downs and transfers of this member, oldest first, each with how long ago it was in
    /// nanoseconds.
    pub history: Vec<(u64, logdrive_shard::HistoryEntry)>,
}
