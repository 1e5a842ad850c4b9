//! The reasons for which a state may be discarded, and the searches for one.

use std::collections::BTreeSet;

use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::wire::owners::{Custody, Rank, Unproven};

/// The most groups that a search asks about at once.
const CANDIDATES_MAX: usize = 256;

/// Why a replica's state may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// It has applied nothing, or has handed its data over.
    Empty,
    /// A committed entry has removed the group that has the keys.
    Removed,
    /// An operator's recovery has decided about it.
    Ordered,
    /// Each key's owner holds a newer state.
    Owners,
    /// The group goes on, and no key is known to have left it.
    Group,
    /// A durable file has it.
    SetAside,
}

/// The search for the present owners of one state's keys. It follows the groups from neighbour to neighbour.
#[derive(Debug)]
pub(crate) struct OwnerSearch {
    pub(crate) state: (GroupId, Rank),
    /// A replica of the same group counts only from this configuration on.
    pub(crate) configured_at: LogIndex,
    /// `None` until the machine has named the keys.
    pub(crate) unproven: Option<Unproven>,
    /// The group that should have the lowest of them, and all that may.
    pub(crate) expected: GroupId,
    pub(crate) candidates: BTreeSet<GroupId>,
    pub(crate) proof: Option<Proof>,
    /// When it began or last got further, when to ask again, and when its result was last wanted.
    pub(crate) since: Moment,
    pub(crate) ask_at: Moment,
    pub(crate) wanted_at: Moment,
}

impl OwnerSearch {
    pub(crate) fn new(
        state: (GroupId, Rank),
        configured_at: LogIndex,
        expected: GroupId,
        now: Moment,
    ) -> OwnerSearch {
        let candidates = BTreeSet::from([expected]);
        OwnerSearch {
            state,
            configured_at,
            unproven: None,
            expected,
            candidates,
            proof: None,
            since: now,
            ask_at: now,
            wanted_at: now,
        }
    }

    /// Takes a node's word about a group. Returns whether the search has ended, or has a new group to ask about.
    pub(crate) fn hear(&mut self, now: Moment, group: GroupId, custody: &Custody) -> bool {
        let is_asked = self.proof.is_none() && self.candidates.contains(&group);
        let Some(unproven) = self.unproven.as_mut().filter(|_| is_asked) else { return false };
        let next = match custody {
            Custody::Holds(_, rank) if group == self.state.0 && rank.configured_at < self.configured_at => {
                None
            }
            Custody::Holds(held, rank) if unproven.cover(group, held, *rank) => {
                self.proof = unproven.keys().is_none().then_some(Proof::Owners);
                // This group may yet absorb its neighbour, or get another.
                (self.expected, self.candidates, self.since) =
                    (GroupId(held.next), BTreeSet::from([group]), now);
                Some(self.expected)
            }
            Custody::Holds(held, _) => {
                let ends = held.end.as_ref().zip(unproven.keys());
                ends.filter(|(end, keys)| **end <= keys.start).map(|_| GroupId(held.next))
            }
            Custody::MergedInto(left) => {
                if group == self.expected {
                    self.expected = *left;
                }
                Some(*left)
            }
            Custody::Removed => {
                self.proof = (group == self.expected).then_some(Proof::Removed);
                None
            }
        };
        let is_new =
            next.is_some_and(|next| self.candidates.len() < CANDIDATES_MAX && self.candidates.insert(next));
        if is_new {
            self.ask_at = now;
        }
        is_new || self.proof.is_some()
    }
}
