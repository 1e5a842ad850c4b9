//! Settings shared by all groups of a core, and the state a group starts from.

use std::fmt;
use std::time::Duration;

use crate::{LogIndex, Membership, NodeId, Term};

/// Timing and limits. One per core, borrowed by every step.
#[derive(Clone, Debug)]
pub struct Config {
    /// Election timeout: `election_base + random(0, election_spread)`, times 1.5 for each failed campaign,
    /// capped at 8 x.
    pub election_base: Duration,
    /// The random part.
    pub election_spread: Duration,
    /// Sets how often a leader retries unanswered probes, appends and read rounds.
    pub heartbeat_interval: Duration,
    /// Run a pre-vote before campaigning.
    pub pre_vote: bool,
    /// A leader that loses contact with a quorum steps down, and followers in contact with their leader
    /// refuse votes.
    pub check_quorum: bool,
    /// The maximum difference between the clock rates of two nodes, in thousandths. A lease is shorter than
    /// the election base by this fraction. At 1000 this node neither uses nor promises leases.
    pub clock_drift_permille: u16,
    /// Maximum payload bytes in one append message. A single entry may exceed it.
    pub append_bytes_max: u32,
    /// Maximum appends in flight to one peer of one group.
    pub inflight_messages_max: u16,
    /// Maximum payload bytes in flight to one peer of one group.
    pub inflight_bytes_max: u32,
    /// Maximum uncommitted entries per group. Further proposals are refused.
    pub uncommitted_entries_max: u32,
    /// Limit on uncommitted payload bytes per group. Proposals are accepted while the total is below it.
    pub uncommitted_bytes_max: u32,
    /// The maximum lag, in entries, at which a node may become a voter.
    pub promotion_lag_max: u32,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            election_base: Duration::from_secs(1),
            election_spread: Duration::from_secs(1),
            heartbeat_interval: Duration::from_millis(100),
            pre_vote: true,
            check_quorum: true,
            clock_drift_permille: 50,
            append_bytes_max: 1 << 20,
            inflight_messages_max: 256,
            inflight_bytes_max: 8 << 20,
            uncommitted_entries_max: 16_384,
            uncommitted_bytes_max: 16 << 20,
            promotion_lag_max: 1_000,
        }
    }
}

/// State that must be durable before a message that depends on it is sent (Raft paper, figure 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// Latest term seen.
    pub term: Term,
    /// The candidate voted for in `term`, or [`NodeId::NONE`].
    pub vote: NodeId,
    /// The commit index at the time of writing. It may lag, but is never ahead.
    pub commit: LogIndex,
    /// Data that the member's disk lost and that is not recovered yet. The caller sets it when it opens a
    /// damaged log, and must **write it before** the group's first step. The group clears it.
    pub lost: Lost,
}

/// The end of a log, ordered as elections compare logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogEnd {
    /// Term of the last entry.
    pub term: Term,
    /// Index of the last entry.
    pub index: LogIndex,
}

/// Data that a member's disk lost. `lost.rs` describes the consequences.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lost {
    /// Acknowledged entries may be missing from the end of the log, but none beyond this floor. An index of
    /// `u64::MAX` means that the extent is unknown.
    pub log: Option<LogEnd>,
    /// The newest term and vote may be missing.
    pub state: bool,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.log {
            None => {}
            Some(LogEnd { index: LogIndex(u64::MAX), .. }) => write!(f, "entries past the end of the log")?,
            Some(LogEnd { index, term }) => write!(f, "entries up to {index} of term {term} at most")?,
        }
        if self.state {
            write!(f, "{}term and vote", if self.log.is_some() { "; " } else { "" })?;
        }
        Ok(())
    }
}

impl Lost {
    /// Nothing is lost.
    pub const NOTHING: Lost = Lost { log: None, state: false };

    /// Whether anything is lost.
    pub fn is_any(self) -> bool {
        self != Lost::NOTHING
    }
}

/// The log as recovery found it: `first ..= last` is readable, terms by run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// First index in the log; `last + 1` if the log is empty. 1 for a new group.
    pub first: LogIndex,
    /// Last index in the log; `first - 1` if empty.
    pub last: LogIndex,
    /// Term of the entry at `first - 1` (from the snapshot; 0 for a new group; see [`crate::Start::join`] for
    /// when it is not known).
    pub prev_term: Term,
    /// `(first index of the run, term)`, ascending in both; covers `first ..= last`.
    pub term_runs: Vec<(LogIndex, Term)>,
}

/// The initial state of a group.
#[derive(Clone, Debug)]
pub struct Setup<'a> {
    /// This node.
    pub me: NodeId,
    /// The configurations with their indexes, ascending. The first is the one in effect at the start of the
    /// log: the snapshot's, or the initial one at index 0. Those found in the log follow. Empty on a joining
    /// node, which waits to hear from a leader.
    pub memberships: &'a [(LogIndex, Membership)],
    /// Recovered, or default.
    pub hard_state: HardState,
    /// Recovered, or empty with `first = 1`.
    pub log: &'a LogState,
    /// Entries up to here are applied already. At least `log.first - 1`.
    pub applied: LogIndex,
    /// This replica has never run before, so no lease promise from before a restart can still hold.
    pub fresh: bool,
    /// The preferred leader. It campaigns at once, and the others give it a head start. `NONE` for no
    /// preference.
    pub preferred_leader: NodeId,
    /// Election priorities; unlisted nodes have 0. A member delays its campaign by one election base for each
    /// voter in contact with a higher priority, up to three. It still campaigns if they fail.
    pub priorities: &'a [(NodeId, u8)],
}

impl Default for Setup<'_> {
    /// No node id and an empty log.
    fn default() -> Self {
        static EMPTY: LogState =
            LogState { first: LogIndex(1), last: LogIndex(0), prev_term: Term(0), term_runs: Vec::new() };
        Setup {
            me: NodeId::NONE,
            memberships: &[],
            hard_state: HardState::default(),
            log: &EMPTY,
            applied: LogIndex(0),
            fresh: false,
            preferred_leader: NodeId::NONE,
            priorities: &[],
        }
    }
}
