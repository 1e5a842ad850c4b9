//! The status of a core and of its groups.

use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::api::ClockStatus;
use crate::owners::leadership::slowness::Slow;
use crate::owners::snapshots::status::{SnapshotStatus, TransferStatus};

/// Counts of a core, for status, metrics and benchmarks. See also [`CoreHealth`].
// Programs may build or match this whole, so it gets no more fields. New ones go into `CoreHealth`.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[allow(missing_docs)]
pub struct CoreStatus {
    pub core: u16,
    /// The number of slots. Roles and lags count only the groups that this node is a member of.
    pub groups: u32,
    pub leaders: u32,
    pub followers: u32,
    pub candidates: u32,
    pub leaderless: u32,
    /// Groups that lost data on this disk and are not repaired yet.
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
    pub log_writes: u64,
    pub log_write_bytes: u64,
    pub log_records: u64,
    pub cache_bytes: u64,
    pub frames_in: u64,
    pub frames_out: u64,
    pub links_alive: u32,
    /// Leaders are moved off and stay off.
    pub draining: bool,
    /// The log's disk lost repaired data again. Repairs have stopped, and leaders move away.
    pub disk_failing: bool,
    /// The number of snapshot files, and their size.
    pub snapshots: u64,
    pub snapshot_bytes: u64,
    pub snapshots_written: u64,
    pub snapshots_failed: u64,
    pub snapshots_installed: u64,
    /// Snapshot bytes sent to other nodes, and received from them.
    pub transfer_bytes_sent: u64,
    pub transfer_bytes_taken: u64,
    /// Transfers that were resumed partway, relayed by a follower, and refused by the receiver.
    pub transfers_resumed: u64,
    pub transfers_relayed: u64,
    pub transfers_refused: u64,
    /// Times that a group's log reached its limit.
    pub group_logs_full: u64,
}

/// What holds a core back: backpressure, a full log, stopped groups and failing snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct CoreHealth {
    /// Times that an append waited for a slow peer.
    pub held_back: u64,
    /// Appends from leaders that were refused because the log was out of space or its backlog was too large.
    pub appends_refused: u64,
    /// Linearizable reads that timed out without progress.
    pub reads_given_up: u64,
    /// Reads served under a lease.
    pub lease_reads: u64,
    /// Proposals that had to wait before they were appended, because the log or the links to a quorum were behind.
    pub proposals_delayed: u64,
    /// Proposals that were refused because they would have waited too long.
    pub proposals_shed: u64,
    /// Elections that its groups have won.
    pub elections_won: u64,
    /// What fills a nearly full log, with the remedy.
    pub log_held_by: Option<String>,
    /// The log accepts no entries. Leaders move to nodes with room, and return after this log has had room for a while.
    pub making_way: bool,
    /// Groups that have stopped on this node because the state machine panicked at an entry.
    pub stopped: u32,
    /// The reasons for the first eight of them.
    pub stopped_at: Vec<String>,
    /// The groups whose last snapshot failed, and why.
    pub snapshots_failing: Option<String>,
    /// The cluster's time, and what disagrees with it.
    pub clock: ClockStatus,
    /// Groups that are damaged in the store on disk, and wait for a peer's snapshot.
    pub store_damaged: u32,
    /// The first eight of them.
    pub store_damaged_groups: Vec<u64>,
    /// The first few old states that stay, because they may be the last copy of some keys.
    pub kept_states: Vec<String>,
    /// Groups in which a call of their machine on disk has not returned for 30 s or more.
    pub stuck: u32,
    /// The first eight of those calls, in words.
    pub stuck_calls: Vec<String>,
    /// Groups whose replicas are known to differ.
    pub differing: u32,
    /// The first eight of them.
    pub differing_groups: Vec<u64>,
    /// Those whose replica on this core is quarantined.
    pub quarantined: u32,
    /// Comparisons that this core has led, and in which every member took part.
    pub comparisons: u64,
    /// Those that lacked a member, or were cut short.
    pub comparisons_incomplete: u64,
    /// The election base in use. Only automatic timing changes it.
    pub election_base_ms: u64,
    /// This core is much slower than its peers, and leaves its groups to them.
    pub slow: Option<Slow>,
}

/// The figures of a group that are cheap enough to list for many groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupSummary {
    /// The group.
    pub id: GroupId,
    /// This member's role.
    pub role: logdrive_shard::Role,
    /// Its term.
    pub term: logdrive_shard::Term,
    /// The known leader, if it was heard recently; otherwise `NONE`.
    pub leader: NodeId,
    /// The commit index.
    pub commit: LogIndex,
    /// The last index applied on this node.
    pub applied: LogIndex,
    /// The log's end.
    pub last: LogIndex,
    /// The last index that is durable on this node.
    pub durable: LogIndex,
}

/// A group's state on this core, for status and tests. It does not query the state machine.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// The group.
    pub id: GroupId,
    /// The consensus state.
    pub raft: logdrive_shard::Report,
    /// The last index applied on this node.
    pub applied: LogIndex,
    /// The first range of entries that the disk lost at run time and that is not repaired yet. Losses from before the start are in
    /// `raft`.
    pub unreadable: Option<(LogIndex, LogIndex)>,
    /// Sessions open.
    pub sessions: u32,
    /// Its snapshots on this node.
    pub snapshot: SnapshotStatus,
    /// Its snapshots that are being sent or received.
    pub transfers: Vec<TransferStatus>,
    /// The member that should lead when all nodes are healthy; `NONE` for no preference.
    pub preferred_leader: NodeId,
    /// How long ago each peer node of the group was heard, in nanoseconds; nodes that are not connected are left out.
    pub heard_nanos_ago: Vec<(NodeId, u64)>,
    /// The last campaigns, votes, refusals, step-downs and transfers of this member, oldest first, each with how long ago it was in
    /// nanoseconds.
    pub history: Vec<(u64, logdrive_shard::HistoryEntry)>,
}
