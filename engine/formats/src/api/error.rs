//! Errors returned for failed requests.

use std::time::Duration;

use logdrive_shard::{BadChange, GroupId, LogIndex, NodeId, Term};

use super::{DiskFault, MergeRefusal};

/// Whether and how to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// Nothing was appended; retry at this node. `NONE` means the leader is unknown: retry after a pause.
    At(NodeId),
    /// Nothing was appended; send it again after this pause.
    After(Duration),
    /// The request may still take effect. Retry only if it is idempotent or part of a session.
    OnlyIfIdempotent,
    /// The same request will fail again.
    Never,
}

/// Which bound was hit. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Busy {
    /// The group has too many uncommitted entries or bytes, either for its own limit or for the share of the
    /// log that it splits with other groups that cannot commit.
    GroupUncommitted,
    /// Proposals and reads waiting on this core.
    CoreRequests,
    /// Bytes held for clients on this core.
    CoreBytes,
    /// The group's log is at its size limit. A snapshot is in progress or is failing; see the group's status.
    GroupLog,
    /// Reads waiting for this group.
    GroupReads,
    /// Bytes waiting for the log, on this node or on the way to a quorum.
    LogBacklog,
    /// Requests or bytes in flight between two cores of this node.
    Mesh,
    /// Requests or bytes queued for the core by the embedding API.
    Queue,
    /// A leader transfer is in progress, the leader is about to leave the voters, or the replica is moving to another core.
    Transferring,
    /// The entry needs a timestamp, and a majority has not reported its clocks yet.
    Clocks,
    /// The previous configuration change is uncommitted, or a new leader does not know yet whether it
    /// committed. Or the change waits for the end of a `Lease`.
    ChangePending,
    /// The group is being moved.
    Moving,
    /// The group is being split.
    Splitting,
    /// The group is being removed.
    Removing,
    /// Committed entries of this group that wait for a state machine on disk.
    ApplyQueue,
    /// Other splits and moves have taken a node's spare memory or disk space, or it has yet to write the snapshots of earlier splits.
    Room,
    /// The leader can give no lease yet, or a change of the group waits for the last one to end.
    Lease,
    /// The group is being merged with another.
    Merging,
}

/// Starts the message of a failure on disk, which need not be a panic.
#[doc(hidden)]
pub const FROM_STORE: &str = "in its store: ";
/// Starts the message about an entry that kills the process.
#[doc(hidden)]
pub const FROM_CRASHES: &str = "the process died ";

/// An entry that made the state machine panic, fail on disk or kill the process. Its group stops just before it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the state machine {} at entry {index} of group {group}: {message}", if message.starts_with(FROM_STORE) || message.starts_with(FROM_CRASHES) { "failed" } else { "panicked" })]
pub struct ApplyFailure {
    /// The group.
    pub group: GroupId,
    /// The entry.
    pub index: LogIndex,
    /// The reason, such as a panic message, possibly truncated.
    pub message: String,
}

impl ApplyFailure {
    /// The fault of the store that stopped the group, if it resumes without a restart.
    pub fn disk_fault(&self) -> Option<DiskFault> {
        let why = self.message.strip_prefix(FROM_STORE)?;
        [DiskFault::Full, DiskFault::WriteFailed, DiskFault::Damaged]
            .into_iter()
            .find(|fault| why.starts_with(&fault.to_string()))
    }

    /// Whether a machine on disk has failed. The message may then name the node's files.
    pub fn is_in_store(&self) -> bool {
        self.message.starts_with(FROM_STORE)
    }
}

/// Why a proposal or read failed. It is small and `Copy` because a turn may return thousands in one array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This node does not lead the group. The entry was not appended, or has been discarded for good.
    #[error("not the leader of the group (leader: node {leader}, 0 if unknown); the request did not run")]
    NotLeader {
        /// The leader, if known.
        leader: NodeId,
    },
    /// Over a limit; nothing was appended.
    #[error("busy ({why:?}); the request did not run, retry after {} ms", retry_after.as_millis())]
    Busy {
        /// Which limit.
        why: Busy,
        /// When to try again.
        retry_after: Duration,
    },
    /// Leadership was lost after the append, or disks are full or stalled, and the outcome is still unknown: the entry may or may not
    /// commit. Operations on whole groups also end with this while they lack a quorum.
    #[error(
        "the leader or the quorum was lost, or could not write to disk, after the request was accepted: it may or may not commit"
    )]
    Indeterminate,
    /// A local read asked for a later index than this node applied.
    #[error("this node has applied up to index {have}, but the read requires {want}")]
    CommitLagging {
        /// The index applied on this node.
        have: LogIndex,
        /// The index requested.
        want: LogIndex,
    },
    /// The payload is larger than the limit; nothing was appended.
    #[error("a payload of {bytes} bytes is over the limit of {limit}; the request did not run")]
    PayloadTooLarge {
        /// Its size.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The command needs a higher feature level, so that every node understands it; nothing was appended.
    #[error("this needs feature level {level}: run `logdrive cluster upgrade`; the request did not run")]
    NeedsLevel {
        /// The required level.
        level: u16,
    },
    /// The target of a leader transfer is not another voter of the group.
    #[error("node {to} cannot take over: it is not another voter of the group")]
    BadTransferee {
        /// The target.
        to: NodeId,
    },
    /// No other voter can take over leadership: each is out of contact or draining.
    #[error("no other reachable voter can take over leadership")]
    NobodyToTakeOver,
    /// The target of a leader transfer did not take over in time.
    #[error("node {to} did not take over in time: this node is still the leader and accepts proposals again")]
    TransferTimedOut {
        /// The target.
        to: NodeId,
    },
    /// A leader transfer was cancelled, or its target is no longer a voter.
    #[error(
        "the transfer to node {to} was cancelled: this node is still the leader and accepts proposals again"
    )]
    TransferCancelled {
        /// The target.
        to: NodeId,
    },
    /// Leadership was lost during a transfer, but not to its target.
    #[error("this node lost leadership, but not to node {to} (leader: node {leader}, 0 if unknown)")]
    TransferElsewhere {
        /// The target.
        to: NodeId,
        /// The leader, if known.
        leader: NodeId,
    },
    /// The current configuration is not the one that the change expected; nothing was appended.
    #[error("the current configuration has index {actual}, not {expected}: review it before retrying")]
    MembershipMismatch {
        /// Named by the request.
        expected: LogIndex,
        /// The index of the configuration in force.
        actual: LogIndex,
    },
    /// A prospective voter is too far behind; nothing was appended.
    #[error(
        "node {node} is {lag} entries behind (limit: {limit}) or is not keeping up: check that it runs and has room, \
         and let it catch up as a learner first"
    )]
    LearnerBehind {
        /// The node.
        node: NodeId,
        /// Entries that it is not known to have.
        lag: u64,
        /// The maximum lag allowed.
        limit: u64,
    },
    /// A prospective voter is out of contact or is not a learner yet; nothing was appended.
    #[error("the progress of node {node} is unknown: check that it is a learner and is reachable")]
    LearnerUnknown {
        /// The node.
        node: NodeId,
    },
    /// Too many voters of the new configuration are out of contact; nothing was appended.
    #[error(
        "the group could not commit after this change: too many voters are out of contact; nothing was appended"
    )]
    NoQuorum,
    /// The change is invalid for the current configuration; nothing was appended.
    #[error("{0}; nothing was appended")]
    BadChange(BadChange),
    /// This node does not host the group.
    #[error("no such group on this node")]
    NoSuchGroup,
    /// The session is closed, expired or evicted, or was never opened. This request did not execute the
    /// command. Whether an earlier attempt did is no longer known.
    #[error("session {session} is not open (closed, expired, evicted or never opened); open a new one")]
    UnknownSession {
        /// The session.
        session: u64,
    },
    /// The sequence number is outside the session's window. Nothing was executed.
    #[error(
        "sequence number {sequence} is outside the session's window, which starts at {from} and spans {} numbers",
        logdrive_shard::SESSION_WINDOW
    )]
    SessionSequence {
        /// The sequence number.
        sequence: u64,
        /// The start of the window.
        from: u64,
    },
    /// The session entry was written by another version of logdrive. Nothing was executed.
    #[error("the session entry has an unsupported format version; nothing was executed")]
    SessionFormat,
    /// The group's log is damaged on this node, and there is no leader to repair it from; nothing was
    /// appended. The error clears once the group has a leader. It may persist if a majority of the copies
    /// are damaged.
    #[error(
        "the group's log is damaged on this node or awaits a recovery, and it has no leader; the request did not run. Check the \
         group's status on every node: if a majority of the copies are damaged, see docs/operate/failures.md"
    )]
    GroupCorrupt,
    /// The group stopped on this node because the state machine failed at an entry, and no other node leads
    /// it; nothing was appended. The group resumes under a build that can apply the entry.
    #[error("{}. The group is stopped on this node until {}; the request did not run", .0, match .0.disk_fault() {
        None => "it can apply the entry",
        Some(DiskFault::Damaged) => "a peer has refilled it",
        Some(_) => "the store takes writes again",
    })]
    ApplyFailed(&'static ApplyFailure),
    /// The state machine failed or panicked during the read, or the same query has just ended another node. Nothing changed.
    #[error("the state machine failed or panicked during this read; see the node's log")]
    QueryFailed,
    /// A snapshot could not be written, or cannot be taken now. The group keeps running and its log keeps
    /// growing.
    #[error("the snapshot could not be written; see the group's status and the node's log, and try again")]
    SnapshotFailed,
    /// The log reached its budget or the disk is full. Nothing was appended; reads still work.
    #[error("{}; nothing was appended; reads still work", match *budget {
        u64::MAX => format!("the log's file system is full (the log uses {used} bytes)"),
        budget => format!("the log is out of space ({used} of {budget} bytes used, the rest is reserved)"),
    })]
    OutOfSpace {
        /// Bytes used.
        used: u64,
        /// The budget, or `u64::MAX` if the file system is full.
        budget: u64,
    },
    /// The entry may add data, and a replica has no room for more. Nothing was appended. Reads and deletes still work, unless
    /// other files have filled the store's file system.
    #[error("node {node} is out of {shortage}: delete data, or give it more; nothing was appended")]
    NoRoom {
        /// One of the nodes without room.
        node: NodeId,
        /// What it lacks.
        shortage: super::Shortage,
    },
    /// The engine is stopping; nothing was appended.
    #[error("the engine is stopping; the request did not run")]
    Stopped,
    /// The request timed out; a proposal may or may not commit.
    #[error("timed out; a proposal may or may not commit")]
    Timeout,
    /// No leader served the request before its deadline; nothing was appended.
    #[error(
        "no leader served the request in time, so it did not run. Check that a majority of the group is reachable, and that no call blocks its state machine: `logdrive status` shows both"
    )]
    Unavailable,
    /// The group is stopped or damaged on another node, and no leader served the request; nothing was appended.
    #[error(
        "the group is stopped or damaged on node {node}: check its status there; the request did not run"
    )]
    ReplicaFailed {
        /// The node.
        node: NodeId,
    },
    /// The request was executed on another node, but its reply is too large to send. Or it repeats a session command whose reply
    /// was too large to keep; the session stays open.
    #[error("the request was executed, but its reply of {bytes} bytes {}", match *limit {
        logdrive_shard::SESSION_REPLY_BYTES_MAX => {
            format!("was not kept for a retry: a group's sessions share {limit} bytes for replies")
        }
        _ => format!("is over the limit of {limit} between nodes"),
    })]
    ReplyTooLarge {
        /// Its size.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// A split or a merge gave the request's data to another group. Nothing changed; send the request there.
    #[error("the data has moved to group {group}; nothing changed, retry there")]
    Moved {
        /// The group that took the data. It may have passed it on since.
        group: GroupId,
    },
    /// The id belongs to a group that was created in another way.
    #[error("node {node} already has a different group {group}: choose an id that no group has had")]
    GroupExists {
        /// The id.
        group: GroupId,
        /// A node that knows the other group.
        node: NodeId,
    },
    /// The id belonged to a group that was removed.
    #[error("group {group} was removed, and ids cannot be reused: choose an id that no group has had")]
    GroupRemoved {
        /// The id.
        group: GroupId,
    },
    /// The id is outside the range for dynamic groups.
    #[error(
        "group {group} cannot be created or removed: use an id from {first} to {}",
        crate::ids::GROUP_ID_MAX
    )]
    BadGroupId {
        /// The id.
        group: GroupId,
        /// The lowest id after the configured groups.
        first: GroupId,
    },
    /// The node is not part of the cluster; nothing changed.
    #[error("there is no node {node}: add it to the cluster first")]
    NoSuchNode {
        /// The node.
        node: NodeId,
    },
    /// A node that the group should move to is out of contact; nothing changed.
    #[error("node {node} is out of contact: start it, or choose another node")]
    NodeUnreachable {
        /// The node.
        node: NodeId,
    },
    /// A node takes no new groups; nothing changed.
    #[error(
        "node {node} takes no new groups: its state machine does not support them, or its log is full or has lost \
         unidentified records"
    )]
    NodeRefusesGroups {
        /// The node.
        node: NodeId,
    },
    /// A node has no room for a split or a move. The group keeps its data and its voters.
    #[error(
        "node {node} lacks {shortage} for this group: it needs {needed} bytes and has {free}. Delete data, move groups off the node, \
         or give it more"
    )]
    NoRoomForGroup {
        /// The node.
        node: NodeId,
        /// What it lacks.
        shortage: super::Shortage,
        /// The most bytes that the operation may take.
        needed: u64,
        /// The bytes that the node has left.
        free: u64,
    },
    /// The state machine does not support the operation; nothing changed.
    #[error("the state machine does not support this operation: implement `StateMachine::{method}`")]
    Unsupported {
        /// The method that must return true.
        method: &'static str,
    },
    /// The state machine refused the argument of a split; nothing changed.
    #[error("the state machine cannot split the group with this argument; nothing changed")]
    BadSplit,
    /// Another request changed the group's members before this move was seen to finish.
    #[error("another change has superseded this move: check the group's members")]
    MoveSuperseded,
    /// The split was called off before it moved any data, or its child has been removed since.
    #[error(
        "the split was called off, or its child {child} was removed: check that all voters support the split, and retry \
         with another id"
    )]
    SplitCancelled {
        /// The id of the child, which cannot be used again.
        child: GroupId,
    },
    /// Two callers created different groups with one id at the same time. This one may exist without some of its voters.
    #[error(
        "another caller created a different group {group} at the same time, and both may exist: remove them, and choose \
         another id"
    )]
    GroupContested {
        /// The id.
        group: GroupId,
    },
    /// The write was bound to a term that is over; nothing was appended.
    #[error("term {term} is over, and the group is in term {current}; the request did not run")]
    TermEnded {
        /// Named by the request.
        term: Term,
        /// The latest term that the node knows.
        current: Term,
    },
    /// A replica cannot confirm that its state is as recent as a bounded read demands.
    #[error("the replica is cut off from its leader or behind: read on another one, or allow an older state")]
    TooStale,
    /// The previous command of an ordered session has not executed, so this one did not. A [`Pipeline`](super::Pipeline) sends it again.
    #[error("the previous command of the ordered session has not executed; nothing was executed")]
    OutOfOrder,
    /// An earlier command of a [`Pipeline`](super::Pipeline) has failed. This one never runs.
    #[error("an earlier command of the pipeline has failed, so this one never ran: open a new pipeline")]
    PredecessorFailed,
    /// A consumer of a change feed was not entered.
    #[error(
        "a group holds its log for at most {} consumers, with names of 1 to {} bytes: release one (see `logdrive feed list`), or choose another name. A machine whose commands reach whole ranges has no feeds",
        logdrive_shard::CONSUMERS_MAX,
        logdrive_shard::CONSUMER_NAME_BYTES_MAX
    )]
    BadConsumer,
    /// No replica that has answered has the changes that a feed needs next.
    #[error(
        "no replica has the feed's next changes: its hold was exceeded or released, or the group was recovered or restored. Read the \
         state, and begin a new feed"
    )]
    Compacted,
    /// A move was called off, because it would have discarded changes that a feed's consumer holds.
    #[error(
        "the move was called off, because a feed's consumer holds more changes than a move takes along: let it catch up, or release its \
         hold. `logdrive feed list` and the leader's log name it"
    )]
    MoveHeld,
    /// Two groups were not merged; nothing changed.
    #[error("cannot merge the groups: {why}; nothing changed")]
    MergeRefused {
        /// The reason.
        why: MergeRefusal,
    },
    /// A move would discard a quarantined replica; nothing changed.
    #[error(
        "the replica on node {node} differs from the others and would be lost: refill it first (`logdrive group refill`), or remove \
         it from the group; nothing changed"
    )]
    Quarantined {
        /// Its node.
        node: NodeId,
    },
    /// A comparison cannot trust a node without a replica.
    #[error("node {node} is not a member of the group: name one that is")]
    NotMember {
        /// The node.
        node: NodeId,
    },
    /// Only a quarantined replica can be refilled.
    #[error(
        "this replica is not quarantined: compare the group (`logdrive group digest`), if need be with a member to trust"
    )]
    NotQuarantined,
    /// The leader has sent no snapshot for a refill. The replica is unchanged.
    #[error(
        "no snapshot arrived: check that the group has a leader that is not quarantined, and that both nodes have room"
    )]
    RefillStalled,
    /// A recovery has continued the cluster without this node, or the node was removed. Nothing was appended.
    #[error(
        "the cluster has gone on without this node, so it takes no writes and serves no current reads: use another node, and see \
         \"Nodes that were left out\" in docs/operate/backup.md"
    )]
    LeftOut,
    /// A client that is no node has sent a request that its account does not allow.
    #[error(
        "the account lacks the right for this request, or no client may send it: see docs/operate/security.md"
    )]
    Denied,
    /// The client's region hears no majority of the group's voters, so the request was not sent.
    #[error(
        "its home is cut off: this region hears no majority of its voters, such as node {node}. Retry when the regions are connected again"
    )]
    CutOff {
        /// A voter that is not heard.
        node: NodeId,
    },
    /// A recovery or a restore has come between a client's position and this read. It is reported once.
    #[error(
        "the range was recovered or restored, and may have lost writes that this client has made or seen: check them, and read again"
    )]
    PositionLost,
}

impl Error {
    /// How a node tells a caller that its replica waits for room in its store. Earlier releases ignore this error's node.
    #[doc(hidden)]
    pub const STORE_FULL: Error = Error::ReplicaFailed { node: NodeId(u32::MAX) };

    /// Whether and how to retry.
    pub fn retry(&self) -> Retry {
        match *self {
            Error::NotLeader { leader } | Error::TransferElsewhere { leader, .. } => Retry::At(leader),
            Error::Busy { retry_after, .. } => Retry::After(retry_after),
            Error::CommitLagging { .. } | Error::OutOfOrder => Retry::After(Duration::from_millis(5)),
            Error::LearnerBehind { .. }
            | Error::LearnerUnknown { .. }
            | Error::NoQuorum
            | Error::Unavailable
            | Error::CutOff { .. }
            | Error::TooStale
            | Error::NobodyToTakeOver
            | Error::NodeUnreachable { .. }
            | Error::TransferTimedOut { .. } => Retry::After(Duration::from_millis(100)),
            Error::OutOfSpace { .. }
            | Error::NoRoom { .. }
            | Error::ReplicaFailed { .. }
            | Error::GroupCorrupt
            | Error::ApplyFailed(_)
            | Error::MergeRefused { why: MergeRefusal::TooFarAhead { .. } }
            | Error::RefillStalled
            | Error::SnapshotFailed => Retry::After(Duration::from_secs(1)),
            Error::Indeterminate | Error::Timeout => Retry::OnlyIfIdempotent,
            Error::PayloadTooLarge { .. }
            | Error::ReplyTooLarge { .. }
            | Error::NeedsLevel { .. }
            | Error::BadTransferee { .. }
            | Error::TransferCancelled { .. }
            | Error::MembershipMismatch { .. }
            | Error::BadChange(_)
            | Error::NoSuchGroup
            | Error::UnknownSession { .. }
            | Error::SessionSequence { .. }
            | Error::SessionFormat
            | Error::QueryFailed
            | Error::Moved { .. }
            | Error::GroupExists { .. }
            | Error::GroupRemoved { .. }
            | Error::BadGroupId { .. }
            | Error::NoSuchNode { .. }
            | Error::NodeRefusesGroups { .. }
            | Error::NoRoomForGroup { .. }
            | Error::Unsupported { .. }
            | Error::BadSplit
            | Error::SplitCancelled { .. }
            | Error::GroupContested { .. }
            | Error::MoveSuperseded
            | Error::TermEnded { .. }
            | Error::PredecessorFailed
            | Error::BadConsumer
            | Error::Compacted
            | Error::MoveHeld
            | Error::MergeRefused { .. }
            | Error::Quarantined { .. }
            | Error::NotQuarantined
            | Error::LeftOut
            | Error::Denied
            | Error::PositionLost
            | Error::NotMember { .. }
            | Error::Stopped => Retry::Never,
        }
    }
}
