//! Counts of elections by cause, and of refused votes by candidate and reason. They are for monitoring only.

use std::collections::BTreeMap;

use logdrive_shard::{HistoryEvent, Moment, NodeId, StepDown, VoteRefusal};

use crate::base::slot::put;
use crate::owners::peers::Peers;

/// Why a member campaigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ElectionCause {
    /// It has known no leader since the node started.
    Startup,
    /// It lost the leader that it followed.
    LeaderLost,
    /// It led the group itself, and lost contact with the majority.
    QuorumLost,
    /// Its previous campaign produced no leader.
    Retry,
    /// The leader handed the group over.
    Transfer,
    /// An operator ordered the campaign.
    Operator,
}

impl ElectionCause {
    /// Every cause, with its name in metrics.
    pub const NAMED: &[(ElectionCause, &str)] = &[
        (ElectionCause::Startup, "startup"),
        (ElectionCause::LeaderLost, "leader_lost"),
        (ElectionCause::QuorumLost, "quorum_lost"),
        (ElectionCause::Retry, "retry"),
        (ElectionCause::Transfer, "transfer"),
        (ElectionCause::Operator, "operator"),
    ];
}

/// Elections of a core's groups since it opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ElectionCounts {
    started: [u64; ElectionCause::NAMED.len()],
    /// Rounds of pre-votes.
    pub pre_votes: u64,
    /// Elections won.
    pub won: u64,
    /// Elections won while the previous leader was out of contact.
    pub failovers: u64,
}

impl ElectionCounts {
    /// Campaigns that had this cause.
    pub fn started(&self, cause: ElectionCause) -> u64 {
        self.started[cause as usize]
    }
}

/// The votes refused to one candidate for one reason.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RefusalCount {
    pub(crate) count: u64,
    pub(crate) last_at: Moment,
    pub(crate) last_slot: u32,
}

/// Why a group's next campaign would start.
#[derive(Clone, Copy, Debug)]
struct NextCampaign {
    cause: ElectionCause,
    has_campaigned: bool,
}

#[derive(Debug)]
pub(crate) struct Elections {
    counts: ElectionCounts,
    /// By candidate and reason. Candidates are nodes with a link, which bounds the map.
    refused: BTreeMap<(NodeId, &'static str), RefusalCount>,
    /// By slot.
    next: Vec<NextCampaign>,
    /// By slot: the leader that the group followed, unless it has led since.
    followed: Vec<NodeId>,
}

impl Elections {
    pub(crate) fn new(slots: usize) -> Elections {
        let next = vec![NextCampaign { cause: ElectionCause::Startup, has_campaigned: false }; slots];
        Elections {
            counts: ElectionCounts::default(),
            refused: BTreeMap::new(),
            next,
            followed: vec![NodeId::NONE; slots],
        }
    }

    /// Starts the slot of a dynamic group.
    pub(crate) fn add_slot(&mut self, slot: u32) {
        put(&mut self.next, slot, NextCampaign { cause: ElectionCause::Startup, has_campaigned: false });
        put(&mut self.followed, slot, NodeId::NONE);
    }

    pub(crate) fn counts(&self) -> ElectionCounts {
        self.counts
    }

    /// Refused votes, by candidate and reason.
    pub(crate) fn refusals(&self) -> impl Iterator<Item = (&(NodeId, &'static str), &RefusalCount)> {
        self.refused.iter()
    }

    /// The next campaign of a group has this cause.
    pub(crate) fn set_cause(&mut self, slot: u32, cause: ElectionCause) {
        self.next[slot as usize] = NextCampaign { cause, has_campaigned: false };
    }

    /// A group knows its leader, which may be this node.
    pub(crate) fn on_leader(&mut self, slot: u32, leader: NodeId, me: NodeId) {
        self.set_cause(slot, ElectionCause::LeaderLost);
        self.followed[slot as usize] = if leader == me { NodeId::NONE } else { leader };
    }

    #[cold]
    pub(crate) fn on_event(&mut self, now: Moment, slot: u32, event: HistoryEvent, peers: &Peers) {
        let next = &mut self.next[slot as usize];
        match event {
            HistoryEvent::Rehearsed => self.counts.pre_votes += 1,
            HistoryEvent::Campaigned { by_order } => {
                if by_order {
                    *next = NextCampaign { cause: ElectionCause::Transfer, has_campaigned: false };
                }
                let cause = if next.has_campaigned { ElectionCause::Retry } else { next.cause };
                next.has_campaigned = true;
                self.counts.started[cause as usize] += 1;
            }
            HistoryEvent::Elected => {
                self.counts.won += 1;
                let former = self.followed[slot as usize];
                let is_gone =
                    former.is_some() && !peers.iter().any(|link| link.node() == former && link.in_contact());
                self.counts.failovers += u64::from(is_gone && next.cause == ElectionCause::LeaderLost);
            }
            HistoryEvent::SteppedDown { why: StepDown::NoQuorum } => {
                self.set_cause(slot, ElectionCause::QuorumLost)
            }
            HistoryEvent::Refused { candidate, why, .. } => {
                let refused = self.refused.entry((candidate, reason(why))).or_default();
                *refused = RefusalCount { count: refused.count + 1, last_at: now, last_slot: slot };
            }
            _ => {}
        }
    }
}

/// The names of all reasons to refuse a vote.
pub const VOTE_REFUSALS: &[&str] =
    &["has_leader", "lease", "old_term", "already_voted", "log_behind", "state_in_doubt"];

fn reason(why: VoteRefusal) -> &'static str {
    match why {
        VoteRefusal::HasLeader(_) => "has_leader",
        VoteRefusal::Bound => "lease",
        VoteRefusal::OldTerm => "old_term",
        VoteRefusal::VotedFor(_) => "already_voted",
        VoteRefusal::LogBehind { .. } => "log_behind",
        VoteRefusal::StateInDoubt => "state_in_doubt",
        _ => "other",
    }
}
