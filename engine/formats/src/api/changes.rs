//! The items and errors of a change feed.

use logdrive_shard::{GroupId, LogIndex, Term};

use super::SessionCall;

/// A committed change to a group's state. See `Group::changes`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A payload for the state machine.
    #[non_exhaustive]
    Write {
        /// The index of its entry.
        index: LogIndex,
        /// The term of its entry.
        term: Term,
        /// As proposed, with the timestamp filled in if it has a field for one.
        payload: Vec<u8>,
        /// The timestamp, if the leader has appended one instead.
        time: Option<u64>,
        /// Set if the machine [asks for that](super::StateMachine::feeds_replies), unless the write is unconfirmed.
        reply: Option<Vec<u8>>,
        /// Set for a session command.
        call: Option<SessionCall>,
        /// Whether this replica knows that the payload was executed. From feature level 6 on, it always does.
        ///
        /// The log also holds payloads that were not: repeated or refused session commands, and writes to data that a split had
        /// moved. A feed leaves them out. But below that level, a replica that has restarted does not remember which of its
        /// older entries they were, so it delivers every entry that could be one, unconfirmed.
        is_confirmed: bool,
    },
    /// Part of the state went to a new group, whose feed begins at the next index.
    #[non_exhaustive]
    Split {
        /// The index of its entry.
        index: LogIndex,
        /// The new group.
        child: GroupId,
        /// The argument of the split.
        argument: Vec<u8>,
    },
    /// The state of another group was added to this one. That group's feed ends with [`ChangesError::Merged`].
    #[non_exhaustive]
    Merge {
        /// The index of its entry.
        index: LogIndex,
        /// The group that was absorbed.
        right: GroupId,
    },
    /// The feed has delivered all that its replica has applied, and every write that was acknowledged before the feed began. Only a feed
    /// with marks has these.
    #[non_exhaustive]
    CaughtUp {
        /// The index before the feed's position.
        index: LogIndex,
    },
}

#[doc(hidden)]
impl Change {
    #[inline]
    pub fn write(
        index: LogIndex,
        term: Term,
        payload: Vec<u8>,
        time: Option<u64>,
        reply: Option<Vec<u8>>,
        call: Option<SessionCall>,
        is_confirmed: bool,
    ) -> Change {
        Change::Write { index, term, payload, time, reply, call, is_confirmed }
    }

    #[inline]
    pub fn split(index: LogIndex, child: GroupId, argument: Vec<u8>) -> Change {
        Change::Split { index, child, argument }
    }

    #[inline]
    pub fn merge(index: LogIndex, right: GroupId) -> Change {
        Change::Merge { index, right }
    }

    #[inline]
    pub fn caught_up(index: LogIndex) -> Change {
        Change::CaughtUp { index }
    }
}

impl Change {
    /// The index of its entry. It is the same on every replica.
    pub fn index(&self) -> LogIndex {
        match self {
            Change::Write { index, .. }
            | Change::Split { index, .. }
            | Change::Merge { index, .. }
            | Change::CaughtUp { index } => *index,
        }
    }
}

/// Why a change feed cannot continue on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangesError {
    /// The entry is not in this replica's log, or what became of it is no longer known. After a recovery or a restore, this also answers a position of another history.
    #[error(
        "this replica has no change {wanted}, because it keeps entries or their replies only from {first} on: read the state, and resume \
         after that read's index"
    )]
    Compacted {
        /// The next index of the feed.
        wanted: LogIndex,
        /// The first index available.
        first: LogIndex,
    },
    /// This node is not, or no longer, a member of the group, and no consumer holds the feed's position on another.
    #[error("this node has no replica of the group: resume the feed on a member")]
    NoReplica,
    /// The group was removed, and its log with it.
    #[error("the group was removed, along with any changes that were not read yet")]
    Removed,
    /// This replica cannot read or apply its log from this index.
    #[error(
        "this replica cannot read or apply its log from entry {index}: check the group's status, and resume on another member"
    )]
    ReplicaFailed {
        /// The next index of the feed.
        index: LogIndex,
    },
    /// The engine has stopped.
    #[error("the engine has stopped")]
    Stopped,
    /// The feed has delivered all changes of a group that another has absorbed.
    #[error("the group was merged into group {group}: continue with that group's feed at {position}")]
    Merged {
        /// The group that has the data now.
        group: GroupId,
        /// Its first index after the merge.
        position: LogIndex,
    },
    /// The machine has no feeds.
    #[error("this machine has no feeds, because its commands reach whole ranges; use its own client")]
    Refused,
}
