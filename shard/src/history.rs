//! A member's recent events: campaigns, votes, step-downs and transfers. They help an operator explain an
//! election.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use crate::{LogIndex, Moment, NodeId, Term};

/// The maximum number of events kept. The oldest are dropped first.
pub const HISTORY_MAX: usize = 32;

/// Why a vote or pre-vote was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum VoteRefusal {
    /// This member is in contact with a working leader, which may be itself.
    HasLeader(NodeId),
    /// A lease promise may still hold: one made to its previous leader, or one from before a recent restart.
    Bound,
    /// The candidate's term is not later than its own.
    OldTerm,
    /// It voted for another node in this term, or knows the term's leader.
    VotedFor(NodeId),
    /// Its log is more up to date than the candidate's.
    LogBehind {
        /// This member's last index.
        mine: LogIndex,
        /// The candidate's last index.
        theirs: LogIndex,
    },
    /// Its term and vote may be lost. It votes again once all other voters have reported their terms.
    StateInDoubt,
}

/// Why leadership ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepDown {
    /// It saw a later term.
    LaterTerm,
    /// Too few voters in contact, or this member was removed, or its log is damaged.
    NoQuorum,
    /// It could not read entries that its followers needed, and they form a quorum without it. See `lost.rs`.
    Unreadable,
}

/// How a leader transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransferEnd {
    /// The target leads.
    Done,
    /// The target did not take over in time. This member keeps leading, but a target that was told to
    /// campaign may still win.
    TimedOut,
    /// The caller cancelled it, or the target is no longer a voter. This member keeps leading; see
    /// [`TransferEnd::TimedOut`].
    Cancelled,
    /// The target declined: it has just started, cannot read its log, or its caller refused. This member
    /// keeps leading.
    Declined,
    /// A node other than the target became the leader (`NONE` if no leader is known).
    Elsewhere(NodeId),
}

/// An event recorded by a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HistoryEvent {
    /// It started a pre-vote.
    Rehearsed,
    /// It campaigned.
    Campaigned {
        /// The leader ordered the campaign as part of a transfer.
        by_order: bool,
    },
    /// It was elected.
    Elected,
    /// It granted its vote.
    Voted {
        /// The candidate.
        candidate: NodeId,
    },
    /// It refused a vote or pre-vote.
    Refused {
        /// The candidate.
        candidate: NodeId,
        /// The request was a pre-vote.
        pre_vote: bool,
        /// The reason.
        why: VoteRefusal,
    },
    /// It stepped down.
    SteppedDown {
        /// The reason.
        why: StepDown,
    },
    /// It started a leader transfer.
    TransferBegan {
        /// The target.
        to: NodeId,
    },
    /// A leader transfer ended.
    TransferEnded {
        /// The target.
        to: NodeId,
        /// The outcome.
        end: TransferEnd,
    },
    /// It installed a snapshot.
    SnapshotInstalled {
        /// Where the snapshot ends.
        index: LogIndex,
    },
}

/// An event, or several identical events in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    /// When it last happened.
    pub at: Moment,
    /// This member's term at the time.
    pub term: Term,
    /// The number of consecutive occurrences.
    pub count: u32,
    /// The event.
    pub event: HistoryEvent,
}

const _: () = assert!(size_of::<HistoryEntry>() <= 56);

/// A ring of events. It allocates nothing while empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentEvents(VecDeque<HistoryEntry>);

/// Past events do not affect behaviour, so model checkers need not distinguish states by them.
impl Hash for RecentEvents {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

impl RecentEvents {
    pub(crate) fn iter(&self) -> impl Iterator<Item = HistoryEntry> + '_ {
        self.0.iter().copied()
    }

    pub(crate) fn note(&mut self, at: Moment, term: Term, event: HistoryEvent) {
        if let Some(last) = self.0.back_mut()
            && (last.term, last.event) == (term, event)
        {
            last.at = at;
            last.count = last.count.saturating_add(1);
            return;
        }
        if self.0.len() >= HISTORY_MAX {
            self.0.pop_front();
        }
        // Most groups only ever see one election.
        self.0.reserve_exact(1);
        self.0.push_back(HistoryEntry { at, term, count: 1, event });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_events_are_merged_and_oldest_evicted() {
        let mut history = RecentEvents::default();
        for at in 0..1_000 {
            history.note(Moment(at), Term(1), HistoryEvent::Rehearsed);
        }
        assert_eq!(history.0.len(), 1);
        assert_eq!((history.0[0].count, history.0[0].at), (1_000, Moment(999)));
        for term in 2..200 {
            history.note(Moment(term), Term(term), HistoryEvent::Elected);
        }
        assert_eq!(history.0.len(), HISTORY_MAX);
        assert_eq!(history.0[0].term.0, 200 - HISTORY_MAX as u64);
    }
}
