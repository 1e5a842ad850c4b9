//! The arguments and results of [`crate::Group`] methods, other than messages and sink effects.

use crate::{BadChange, LogIndex, Lost, MemberKind, Membership, NodeId, Term};

/// The role of a group member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Campaigns.
    Candidate,
    /// Leads.
    Leader,
}

/// The log position assigned to a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Index of the first entry.
    pub first: LogIndex,
    /// Their term.
    pub term: Term,
    /// The write's epoch, for [`crate::Group::on_durable`].
    pub epoch: u32,
}

/// Why a proposal, read, transfer or membership change was refused. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Not the leader.
    #[error("not the leader (leader: node {leader}, 0 if unknown)")]
    NotLeader {
        /// The leader, if known.
        leader: NodeId,
    },
    /// The limit on uncommitted entries or bytes is reached.
    #[error("{entries} entries of {bytes} bytes are uncommitted")]
    TooMuchUncommitted {
        /// Entries uncommitted.
        entries: u64,
        /// Their bytes.
        bytes: u64,
    },
    /// A leader transfer is in progress.
    #[error("leadership is being transferred to node {to}")]
    Transferring {
        /// The successor.
        to: NodeId,
    },
    /// The target of a transfer is not a voter of the group, or is this node.
    #[error("node {to} cannot take over")]
    BadTransferee {
        /// The target.
        to: NodeId,
    },
    /// No other voter is in contact and reachable.
    #[error("no other voter is available to take over")]
    NobodyToTakeOver,
    /// The current configuration is not the one that the change expected.
    #[error("the current configuration has index {actual}, not {expected}: read it again before retrying")]
    MembershipMismatch {
        /// The index that the request expected.
        expected: LogIndex,
        /// The index of the current configuration.
        actual: LogIndex,
    },
    /// The previous change is not committed yet. Only one may be pending.
    #[error("the change at index {index} is not committed yet")]
    ChangePending {
        /// Its index.
        index: LogIndex,
    },
    /// The change would break a [pledged](crate::Group::pledge_lease) lease.
    #[error("the leader has pledged a lease: retry when that has ended")]
    Pledged {
        /// Its end.
        until: crate::Moment,
    },
    /// A new leader does not yet know whether its predecessor's change is committed. Retry shortly.
    #[error("the leader has not committed an entry of its term yet: try again")]
    NotCommittedInTerm,
    /// A prospective voter lags too far behind.
    #[error("node {node} is {lag} entries behind (the limit is {limit}): let it catch up as a learner")]
    LearnerBehind {
        /// The node.
        node: NodeId,
        /// The number of entries that it has not acknowledged.
        lag: u64,
        /// See [`Config::promotion_lag_max`](crate::Config::promotion_lag_max).
        limit: u64,
    },
    /// A prospective voter is out of contact, or its progress is not known yet.
    #[error("the progress of node {node} is unknown: check that it is a learner and in contact")]
    LearnerUnknown {
        /// The node.
        node: NodeId,
    },
    /// The voters that are in contact would not be a majority of the new configuration.
    #[error("the change would leave the group unable to commit: too many voters are out of contact")]
    NoQuorum,
    /// The change is invalid for the current configuration.
    #[error(transparent)]
    BadChange(BadChange),
}

/// The part of an append that the caller must write and keep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    /// The number of leading entries to skip, because the log already has them.
    pub skip: u32,
    /// The number of entries to write after those; may be 0. The first **replaces** the log from its index
    /// on.
    pub take: u32,
    /// The write's epoch, for [`crate::Group::on_durable`].
    pub epoch: u32,
}

/// A peer as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerReport {
    /// The peer.
    pub node: NodeId,
    /// The peer's log is known to match up to this index.
    pub matched: LogIndex,
    /// Next index to send.
    pub next: LogIndex,
    /// `probe`, `replicate` or `snapshot`; empty if this node does not lead.
    pub state: &'static str,
    /// Appends in flight.
    pub inflight: u32,
    /// Their payload bytes.
    pub inflight_bytes: u32,
    /// In contact.
    pub alive: bool,
    /// Its kind in the current configuration. A leader also lists removed members that it has yet to notify.
    pub kind: MemberKind,
}

/// A group's state, for status output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Role.
    pub role: Role,
    /// Term.
    pub term: Term,
    /// Leader, if known.
    pub leader: NodeId,
    /// Commit index.
    pub commit: LogIndex,
    /// The last index that is durable on this node.
    pub durable: LogIndex,
    /// Last index.
    pub last: LogIndex,
    /// The votes that a candidate has counted. Includes its own once that is durable.
    pub votes: Vec<NodeId>,
    /// Data that this member's disk lost and that is not recovered yet.
    pub lost: Lost,
    /// The current configuration.
    pub membership: Membership,
    /// Its index.
    pub membership_index: LogIndex,
    /// All other members.
    pub peers: Vec<PeerReport>,
}
