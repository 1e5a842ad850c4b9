//! What a client is told when a request did not succeed.

use std::time::Duration;

use logdrive_shard::{BadChange, GroupId, LogIndex, NodeId};

/// Whether and how to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// Nothing was appended; send it to this node (`NONE`: unknown, ask again after a pause).
    At(NodeId),
    /// Nothing was appended; send it again after this pause.
    After(Duration),
    /// It may or may not take effect: retry only what is idempotent, or in a session.
    OnlyIfIdempotent,
    /// The same request will fail again.
    Never,
}

/// Which bound was hit. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Busy {
    /// Entries or bytes of this group that are proposed and not committed: too many by themselves, or for its share of the log beside other
    /// groups that cannot commit.
    GroupUncommitted,
    /// Proposals and reads waiting on this core.
    CoreRequests,
    /// Bytes held for clients on this core.
    CoreBytes,
    /// The group's log is as long as it may be: a snapshot is being taken, or cannot be (see the group's status).
    GroupLog,
    /// Reads waiting for this group.
    GroupReads,
    /// Bytes waiting for the log.
    LogBacklog,
    /// Requests on their way from one core of this node to another, or their bytes.
    Mesh,
    /// Requests of the embedding API that the core has not taken yet, or their bytes.
    Queue,
    /// A leader transfer is under way.
    Transferring,
    /// The clocks of a majority are not known yet, and the entry needs the time.
    Clocks,
    /// The last change of the configuration is not committed yet, or the leader is new and does not know whether it is.
    ChangePending,
}

/// An entry at which the state machine panicked: its group stops before it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the state machine panicked at entry {index} of group {group}: {message}")]
pub struct ApplyFailure {
    /// The group.
    pub group: GroupId,
    /// The entry.
    pub index: LogIndex,
    /// What the panic said, shortened if it was long.
    pub message: String,
}

/// Why a proposal or read did not succeed. Small and `Copy`: thousands a turn are answered through one array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This node does not lead the group; nothing was appended, or what was is gone for good.
    #[error("not the leader of the group (leader: node {leader}, 0 if unknown); nothing was appended")]
    NotLeader {
        /// The leader, if known.
        leader: NodeId,
    },
    /// Over a limit; nothing was appended.
    #[error("busy ({why:?}); nothing was appended, retry after {} ms", retry_after.as_millis())]
    Busy {
        /// Which limit.
        why: Busy,
        /// When to try again.
        retry_after: Duration,
    },
    /// Appended, then leadership was lost, and what came of it did not show soon: it may or may not commit.
    #[error("leadership was lost after the proposal was appended: it may or may not commit")]
    Indeterminate,
    /// A local read asked for a later index than this node applied.
    #[error("this node has applied up to index {have}, but the read requires {want}")]
    CommitLagging {
        /// Applied here.
        have: LogIndex,
        /// Asked for.
        want: LogIndex,
    },
    /// The payload is larger than the limit; nothing was appended.
    #[error("a payload of {bytes} bytes is over the limit of {limit}; nothing was appended")]
    PayloadTooLarge {
        /// Its size.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The state machine's command needs a cluster whose nodes all understand it; nothing was appended.
    #[error("this needs cluster level {level}: run `logdrive cluster upgrade`; nothing was appended")]
    NeedsLevel {
        /// The level.
        level: u16,
    },
    /// The target of a leader transfer is not another voter of the group.
    #[error("node {to} cannot take over: it is not another voter of the group")]
    BadTransferee {
        /// The target.
        to: NodeId,
    },
    /// Nobody can take leadership over: no other voter is in contact, or all that are are being drained.
    #[error("no other reachable voter can take over leadership")]
    NobodyToTakeOver,
    /// A leader transfer was given up: the target did not take over in time.
    #[error("node {to} did not take over in time: this node is still the leader and accepts proposals again")]
    TransferTimedOut {
        /// The target.
        to: NodeId,
    },
    /// A leader transfer was called off, or its target is no voter any more.
    #[error(
        "the transfer to node {to} was cancelled: this node is still the leader and accepts proposals again"
    )]
    TransferCancelled {
        /// The target.
        to: NodeId,
    },
    /// Leadership was lost during a transfer, and not to its target.
    #[error("this node lost leadership, but not to node {to} (leader: node {leader}, 0 if unknown)")]
    TransferElsewhere {
        /// The target.
        to: NodeId,
        /// The leader, if known.
        leader: NodeId,
    },
    /// The configuration is another one than the change was meant for; nothing was appended.
    #[error("the current configuration has index {actual}, not {expected}: review it before retrying")]
    MembershipMismatch {
        /// Named by the request.
        expected: LogIndex,
        /// The index of the configuration in force.
        actual: LogIndex,
    },
    /// A node that is to be a voter lacks too much of the log; nothing was appended.
    #[error("node {node} is {lag} entries behind (limit: {limit}): let it catch up as a learner first")]
    LearnerBehind {
        /// The node.
        node: NodeId,
        /// Entries that it is not known to have.
        lag: u64,
        /// So many may be missing.
        limit: u64,
    },
    /// A node that is to be a voter is out of contact, or is no learner yet; nothing was appended.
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
    /// The change does not fit the configuration; nothing was appended.
    #[error("{0}; nothing was appended")]
    BadChange(BadChange),
    /// This node does not host the group.
    #[error("no such group on this node")]
    NoSuchGroup,
    /// The session is not open: it was closed, it expired, others pushed it out, or it never was. The command was not executed by
    /// this request; whether by an earlier one is not known any more.
    #[error("session {session} is not open (closed, expired, evicted or never opened); open a new one")]
    UnknownSession {
        /// The session.
        session: u64,
    },
    /// A number that the client may not use in its session now. Nothing was executed.
    #[error(
        "sequence number {sequence} is outside the session's window, which starts at {from} and spans {} numbers",
        logdrive_shard::SESSION_WINDOW
    )]
    SessionSequence {
        /// The number.
        sequence: u64,
        /// The lowest that may be used.
        from: u64,
    },
    /// The entry of a session was written by another version of this software. Nothing was executed.
    #[error("the session entry has an unsupported format version; nothing was executed")]
    SessionFormat,
    /// The group's log is damaged here, and no other member that could make up for it leads; nothing was appended. It passes when the
    /// group has a leader; it stays when the copies of a majority are damaged.
    #[error(
        "the group's log is damaged on this node and it has no leader; nothing was appended. Check the \
         group's status on every node: if a majority of the copies are damaged, restore a backup"
    )]
    GroupCorrupt,
    /// The group has stopped on this node, because its state machine panicked at an entry, and nobody else leads it; nothing was appended.
    /// A program that can apply the entry continues it.
    #[error(
        "{0}. The group is stopped on this node until it runs a build that can apply the entry; nothing \
         was appended"
    )]
    ApplyFailed(&'static ApplyFailure),
    /// The state machine panicked at the read. It changed nothing.
    #[error("the state machine panicked during this read; see the node's log")]
    QueryFailed,
    /// A snapshot could not be written, or not be taken now. The group goes on, and so does its log.
    #[error(
        "the snapshot could not be written and will be retried; see the group's status and the node's log"
    )]
    SnapshotFailed,
    /// The log reached its budget or the disk is full; nothing was appended; reads go on.
    #[error("{}; nothing was appended; reads still work", match *budget {
        u64::MAX => format!("the log's file system is full (the log uses {used} bytes)"),
        budget => format!("the log is out of space ({used} of {budget} bytes used)"),
    })]
    OutOfSpace {
        /// Bytes used.
        used: u64,
        /// The budget; `u64::MAX` if it is the file system that has no room.
        budget: u64,
    },
    /// The engine is stopping; nothing was appended.
    #[error("the engine is stopping; nothing was appended")]
    Stopped,
    /// The caller's time ran out; a proposal may or may not commit.
    #[error("timed out; a proposal may or may not commit")]
    Timeout,
}

impl Error {
    /// Whether and how to retry.
    pub fn retry(&self) -> Retry {
        match *self {
            Error::NotLeader { leader } | Error::TransferElsewhere { leader, .. } => Retry::At(leader),
            Error::Busy { retry_after, .. } => Retry::After(retry_after),
            Error::CommitLagging { .. } => Retry::After(Duration::from_millis(5)),
            Error::LearnerBehind { .. }
            | Error::LearnerUnknown { .. }
            | Error::NoQuorum
            | Error::NobodyToTakeOver
            | Error::TransferTimedOut { .. } => Retry::After(Duration::from_millis(100)),
            Error::OutOfSpace { .. }
            | Error::GroupCorrupt
            | Error::ApplyFailed(_)
            | Error::SnapshotFailed => Retry::After(Duration::from_secs(1)),
            Error::Indeterminate | Error::Timeout => Retry::OnlyIfIdempotent,
            Error::PayloadTooLarge { .. }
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
            | Error::Stopped => Retry::Never,
        }
    }
}
