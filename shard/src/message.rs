//! The messages between group members: one type each, without payloads.
//!
//! The caller adds the addressing (the receiver's slot and the group's creation id) and, for [`Append`], the
//! entry payloads. It passes `from` to the receiving group alongside the message.

use crate::{LogIndex, NodeId, Term};

/// AppendEntries (Raft paper, 5.3): `count` entries, all of term `entry_term`, after `prev_index`.
///
/// A run of entries that spans terms is sent as several messages, so that one term describes all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Append {
    /// The leader's term.
    pub term: Term,
    /// The entry before the first one carried.
    pub prev_index: LogIndex,
    /// The term of that entry.
    pub prev_term: Term,
    /// The term of every entry carried. Equal to `term` if `count` is 0.
    pub entry_term: Term,
    /// How many entries follow; 0 asks only whether `prev_index` matches (a probe).
    pub count: u32,
    /// The leader's commit index. The receiver commits only what this message matched:
    /// `min(commit, prev_index + count)`.
    pub commit: LogIndex,
}

/// The reply to [`Append`]. Sent only when everything that it acknowledges is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AppendReply {
    /// The follower's term.
    pub term: Term,
    /// The outcome.
    pub outcome: AppendOutcome,
}

/// The outcome of an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppendOutcome {
    /// The log is durable and matches the leader's up to this index. It is the append's `prev_index + count`,
    /// never the follower's own last index.
    Matched(LogIndex),
    /// `prev_index` did not match.
    Rejected {
        /// The `prev_index` that was refused.
        prev_index: LogIndex,
        /// The follower's best guess: the last index, at most `prev_index`, whose term is at most the
        /// leader's `prev_term`.
        hint_index: LogIndex,
        /// The follower's term at `hint_index`.
        hint_term: Term,
    },
}

/// From leader to follower: asserts leadership, and carries a commit index and an optional ReadIndex round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Heartbeat {
    /// The leader's term.
    pub term: Term,
    /// `min(commit, matched of this follower)`: safe to commit to without a log check.
    pub commit: LogIndex,
    /// The round to confirm, echoed in the reply. If it is 0, the follower replies only if its term is
    /// higher.
    pub round: u64,
}

/// The answer to [`Heartbeat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HeartbeatReply {
    /// The follower's term.
    pub term: Term,
    /// The round of the heartbeat that is answered.
    pub round: u64,
}

/// From follower to leader: requests a confirmed read index (dissertation, 6.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndexRequest {
    /// The follower's term.
    pub term: Term,
    /// Echoed in the reply. A member never reuses an id, even after a restart.
    pub id: u64,
}

/// The answer to [`ReadIndexRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndexReply {
    /// The sender's term.
    pub term: Term,
    /// The id of the request.
    pub id: u64,
    /// The leader's commit index at the start of a confirmed round that began after the request arrived.
    /// `None` if the sender is not the leader.
    pub index: Option<LogIndex>,
}

/// RequestVote or PreVote (dissertation, 9.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VoteRequest {
    /// Whether this only asks if a vote would be given. Then `term` is the term the candidate *would*
    /// campaign in.
    pub pre_vote: bool,
    /// The campaign was ordered by the leader (TimeoutNow): stickiness does not apply.
    pub transfer: bool,
    /// The candidate's term (for a pre-vote: one more).
    pub term: Term,
    /// The candidate's last index.
    pub last_index: LogIndex,
    /// The term of that entry.
    pub last_term: Term,
}

/// The answer to [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VoteReply {
    /// Whether this answers a pre-vote.
    pub pre_vote: bool,
    /// Granted or refused.
    pub granted: bool,
    /// If granted, the term of the request; otherwise the voter's own term.
    pub term: Term,
}

/// A member whose hard state is in doubt asks for the receiver's term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TermQuery {
    /// The term that the sender knows of.
    pub term: Term,
}

/// The answer to [`TermQuery`], from members whose disks lost nothing. Sent only when the term is durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TermReport {
    /// The sender's term.
    pub term: Term,
    /// The voters of the sender's current configuration. The receiver must query them too.
    pub voters: Vec<NodeId>,
}

/// The leader orders its successor to campaign at once (dissertation, 3.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimeoutNow {
    /// The leader's term.
    pub term: Term,
}
