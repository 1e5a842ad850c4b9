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
    /// The candidate whose keys end just below them.
    passed: Option<GroupId>,
    /// It has met a removed group or a gap, so some keys may never have an owner again.
    pub(crate) is_dead_end: bool,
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
            passed: None,
            is_dead_end: false,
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
                self.passed = Some(group);
                Some(self.expected)
            }
            Custody::Holds(held, rank) => {
                // A machine may absorb a group that was no neighbour, and no link leads to lower keys.
                let is_above = unproven.keys().is_some_and(|keys| held.start > keys.start);
                self.is_dead_end |= is_above && group == self.expected && *rank > self.state.1;
                let ends = held.end.as_ref().zip(unproven.keys());
                let next = ends.filter(|(end, keys)| **end <= keys.start).map(|_| GroupId(held.next));
                self.expected = next.filter(|_| group == self.expected).unwrap_or(self.expected);
                next
            }
            Custody::MergedInto(left) => {
                if group == self.expected {
                    self.expected = *left;
                }
                Some(*left)
            }
            Custody::Removed => {
                // A tombstone does not say where its range ended, so other ranges may have some of the keys.
                let has_all = group == self.state.0 || unproven.keys().is_some_and(|keys| keys.are_slots);
                let is_ahead = group == self.expected || Some(group) != self.passed;
                self.proof = (has_all && is_ahead).then_some(Proof::Removed);
                self.is_dead_end |= is_ahead;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::maintenance::common::Span;

    #[test]
    fn search_follows_merged_slots_into_a_removed_child() {
        let rank = |index| Rank::new(LogIndex(index), LogIndex(index), None);
        let slots =
            |start, end, next| Span { start: vec![start], end: Some(vec![end]), next, are_slots: true };
        let ([left, right, child], now) = ([1, 2, 3].map(GroupId), Moment(0));
        let mut search = OwnerSearch::new((right, rank(10)), LogIndex(12), left, now);
        search.unproven = Some(Unproven::new(right, slots(4, 8, 0), rank(10)));
        search.hear(now, left, &Custody::Holds(slots(0, 4, child.0), rank(20)));
        assert_eq!((search.expected, search.proof), (child, None));
        search.hear(now, child, &Custody::Removed);
        assert_eq!(search.proof, Some(Proof::Removed));
    }
}
