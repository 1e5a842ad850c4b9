//! Requests, events and counters that concern whole groups.

use logdrive_shard::{GroupId, LogIndex, Membership, NodeId, Term};

/// The highest group ids are for groups that hold the cluster's own metadata, such as its catalog. Lists, surveys, and the counts of groups,
/// elections and installed snapshots leave them out. They do not keep a node from being removed.
pub const SYSTEM_GROUPS: std::ops::Range<u64> = (1 << 31) - 256..1 << 31;

/// Whether a group is one of the [`SYSTEM_GROUPS`].
#[inline]
pub fn is_system_group(group: GroupId) -> bool {
    SYSTEM_GROUPS.contains(&group.0)
}

/// An operation on a whole group. Each can be repeated safely after any error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupOperation {
    /// See `Engine::create_group`.
    Create {
        /// The first voters.
        voters: Vec<NodeId>,
    },
    /// See `Engine::remove_group`.
    Remove,
    /// See `Engine::move_group`.
    Move {
        /// The future voters.
        voters: Vec<NodeId>,
    },
    /// See `Engine::split_group`.
    Split {
        /// The new group.
        child: GroupId,
        /// For [`StateMachine::split`](super::StateMachine::split).
        argument: Vec<u8>,
    },
    /// See `GroupClient::prefer_leader_by`.
    PreferLeader {
        /// A voter, or `NONE` to leave the choice to the engine again.
        node: NodeId,
    },
    /// See `Engine::merge_groups`.
    Merge {
        /// The group to absorb.
        right: GroupId,
    },
    /// See `GroupClient::set_copies_by`.
    SetCopies {
        /// The future copies.
        nodes: Vec<NodeId>,
    },
}

/// Why two groups were not merged. Both keep their data, and go on serving it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MergeRefusal {
    /// The state machine has [refused](super::StateMachine::accepts_merge).
    #[error(
        "the state machine says that the group to absorb is not the neighbour that this one passes requests on to"
    )]
    NotNeighbours,
    /// The state to absorb exceeds [`MERGE_BYTES_MAX`](super::MERGE_BYTES_MAX).
    #[error("the group to absorb has at least {bytes} bytes, over the limit of {limit}: split it first")]
    TooLarge {
        /// Its size, as far as it was measured.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The group to absorb has other voters, or does not exist.
    #[error("the group to absorb is not on the same voters: move it there first")]
    OtherVoters,
    /// The absorbing group's index has risen for as long as one attempt may take, and is still too low. The next attempt goes on from there.
    #[error(
        "the log of the group to absorb is still {entries} entries ahead: retry, and each attempt comes closer"
    )]
    TooFarAhead {
        /// The distance between the two logs.
        entries: u64,
    },
    /// A recovery has given only the group to absorb a new history, and the other cannot jump to its index: the feature level is below 7,
    /// or a hold keeps more of its log than a jump carries.
    #[error(
        "a recovery has put the log of the group to absorb out of reach: raise the feature level to 7, and let the consumers that hold the \
         absorbing group's log catch up"
    )]
    OtherHistory,
    /// A voter's state machine does not [support merges](super::StateMachine::supports_merges).
    #[error("the state machine on node {node} cannot merge: run the same program on all voters")]
    NodeCannotMerge {
        /// The voter.
        node: NodeId,
    },
    /// The change feeds of the two groups have too many named consumers for one.
    #[error(
        "the groups have more than {} consumers together: release some holds",
        logdrive_shard::CONSUMERS_MAX
    )]
    TooManyConsumers,
    /// The group to absorb was split off a configured group that the other does not descend from. Their session ids may collide.
    #[error(
        "the group to absorb descends from another configured group, and can only merge within that family"
    )]
    OtherRoot,
    /// The merge was called off, for lack of progress or by another leader.
    #[error(
        "the merge was called off: check that both groups have a leader and room in their logs, and retry"
    )]
    Stalled,
    /// One of the groups has a quarantined replica.
    #[error("a replica on node {node} differs from the others: refill it first (`logdrive group refill`)")]
    Quarantined {
        /// Its node.
        node: NodeId,
    },
}

/// A change that this node has seen. The events of one group arrive in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// This node now has a replica of the group. It may still be empty.
    Added {
        /// The group.
        group: GroupId,
    },
    /// This node has discarded its replica.
    Dropped {
        /// The group.
        group: GroupId,
        /// The whole group was removed, rather than just this member.
        is_removed: bool,
    },
    /// The known leader changed. [`GroupEvent::LeaderInTerm`] also has the term.
    Leader {
        /// The group.
        group: GroupId,
        /// `NONE` if unknown.
        leader: NodeId,
    },
    /// A committed configuration was applied. A replica that catches up or is rebuilt reports old ones too, and may skip some,
    /// so compare the indexes.
    Members {
        /// The group.
        group: GroupId,
        /// The index of the configuration.
        index: LogIndex,
        /// Its [intent](Membership::intent) shows the phase of a move, a split or a merge.
        membership: Membership,
    },
    /// The consumer was too slow, and events were dropped here. Read the current state again.
    Lagged,
    /// This replica has a new leader or none, or the same leader in a new term.
    #[non_exhaustive]
    LeaderInTerm {
        /// The group.
        group: GroupId,
        /// `NONE` if unknown.
        leader: NodeId,
        /// The replica's term.
        term: Term,
    },
    /// This node leads the group, and has applied all entries of earlier terms. That holds until the group's next `LeaderInTerm` or
    /// `Dropped`. Events take time to arrive, so bind what depends on it to the term or to a `Lease`.
    #[non_exhaustive]
    LeaderReady {
        /// The group.
        group: GroupId,
        /// The term.
        term: Term,
        /// The applied index.
        index: LogIndex,
    },
}

#[doc(hidden)]
impl GroupEvent {
    #[inline]
    pub fn leader_in_term(group: GroupId, leader: NodeId, term: Term) -> GroupEvent {
        GroupEvent::LeaderInTerm { group, leader, term }
    }

    #[inline]
    pub fn leader_ready(group: GroupId, term: Term, index: LogIndex) -> GroupEvent {
        GroupEvent::LeaderReady { group, term, index }
    }
}

/// A group's load on this node. The totals start at an arbitrary point, so compare two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupCounters {
    /// Entries applied, including the few that the engine itself appends.
    pub writes: u64,
    /// Their payload bytes.
    pub write_bytes: u64,
    /// Reads received.
    pub reads: u64,
    /// The current [size of the state](super::StateMachine::state_bytes).
    pub state_bytes: u64,
    /// Committed entries that this node has yet to apply.
    pub apply_lag: u64,
    /// On the leader, the committed entries that its slowest member has not confirmed.
    pub replication_lag: u64,
}

/// How much more state a node can hold: in memory, or in the store of a [machine on disk](super::DiskMachine).
/// See `Engine::set_state_room`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateRoom {
    /// For groups that move here.
    pub lasting_bytes: u64,
    /// For splits and for snapshots that replace a state. They give their room back, so this may include a margin above the limit.
    pub brief_bytes: u64,
}

impl StateRoom {
    /// The room that is left now.
    pub fn new(lasting_bytes: u64, brief_bytes: u64) -> StateRoom {
        StateRoom { lasting_bytes, brief_bytes }
    }
}
