//! The reasons for which a state may be discarded, and the searches for one.

use std::collections::BTreeSet;

use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::wire::maintenance::common::Span;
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
    /// The machine has failed to, so any key from the group's first one on may be among them.
    pub(crate) is_unread: bool,
    /// The group that should have the lowest of them, and all that may.
    pub(crate) expected: GroupId,
    pub(crate) candidates: BTreeSet<GroupId>,
    /// The candidate whose keys end just below them.
    passed: Option<GroupId>,
    /// Until a newer state has answered, an older one may only be a replica that lags.
    has_met_newer: bool,
    /// It has met a removed group or a gap, so some keys may never have an owner again.
    pub(crate) is_dead_end: bool,
    /// The node's next replica waits for it.
    pub(crate) is_invited: bool,
    pub(crate) proof: Option<Proof>,
    /// The other groups that have vouched. A copy strikes each off once its own node has caught up.
    pub(crate) heirs: Vec<Heir>,
    /// When it began or last got further, when to ask again, and when its result was last wanted.
    pub(crate) since: Moment,
    pub(crate) ask_at: Moment,
    pub(crate) wanted_at: Moment,
    /// The `since` of the first search that found no proof for the same data, if this one began again after it.
    earlier: Option<Moment>,
}

/// A group that has some of a state's keys now.
#[derive(Clone, Debug)]
pub(crate) struct Heir {
    pub(crate) group: GroupId,
    /// The configuration of the state that has vouched. Keys change only with one.
    pub(crate) index: LogIndex,
    /// This node's replica has been seen to lack them.
    pub(crate) was_behind: bool,
}

/// A copy's wait for its node's copy of another group. It outlasts the searches, which begin again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeirWait {
    /// The group that waits, and its applied index.
    pub(crate) state: (GroupId, LogIndex),
    pub(crate) heir: GroupId,
    pub(crate) since: Moment,
    /// It counts as over unless it is noted again by then.
    pub(crate) until: Moment,
    /// It has been logged, and is reported.
    pub(crate) is_long: bool,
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
            is_unread: false,
            expected,
            candidates,
            passed: None,
            has_met_newer: false,
            is_dead_end: false,
            is_invited: false,
            proof: None,
            heirs: Vec::new(),
            since: now,
            ask_at: now,
            wanted_at: now,
            earlier: None,
        }
    }

    /// Counts the time of the search that this one replaces. Each change of members gives a state a new rank, and so a new search.
    pub(crate) fn after(self, earlier: Option<OwnerSearch>) -> OwnerSearch {
        let earlier = earlier.filter(|it| it.is_open_for(self.state));
        let since = earlier.and_then(|it| it.earlier.or(it.unproven.is_some().then_some(it.since)));
        OwnerSearch { earlier: since, ..self }
    }

    /// Whether it lacks a proof for the data of this state, whatever its configuration.
    pub(crate) fn is_open_for(&self, (group, rank): (GroupId, Rank)) -> bool {
        self.proof.is_none() && (self.state.0, self.state.1.index) == (group, rank.index)
    }

    /// Since when the data has waited in vain.
    pub(crate) fn waits_since(&self) -> Moment {
        self.earlier.unwrap_or(self.since)
    }

    pub(crate) fn assume_any_keys(&mut self) {
        self.assume_keys_from(Vec::new());
    }

    fn assume_keys_from(&mut self, start: Vec<u8>) {
        let keys = Span { start, ..Span::default() };
        (self.is_unread, self.unproven) = (true, Some(Unproven::new(self.state.0, keys, self.state.1)));
    }

    /// Finds the bounds of keys that could not be read, from a word about the expected group.
    fn bound_keys(&mut self, custody: &Custody) {
        match (custody, self.passed) {
            (Custody::Keyless, None) => self.proof = Some(Proof::Group),
            (Custody::Holds(held, _), None) => self.assume_keys_from(held.start.clone()),
            // Any group that was split off these keys has begun at a higher index. So they end below this one.
            (Custody::Holds(held, rank), Some(_))
                if rank.index <= self.state.1.index && self.expected != self.state.0 =>
            {
                let keys = self.unproven.as_ref().and_then(Unproven::keys);
                self.proof = keys.filter(|keys| keys.start == held.start).map(|_| Proof::Owners);
            }
            _ => {}
        }
    }

    /// Takes a node's word about a group. Returns whether the search has ended, or has a new group to ask about.
    pub(crate) fn hear(&mut self, now: Moment, group: GroupId, custody: &Custody) -> bool {
        let is_asked = self.proof.is_none() && self.candidates.contains(&group);
        if is_asked && self.is_unread && group == self.expected {
            self.bound_keys(custody);
        }
        let Some(unproven) = self.unproven.as_mut().filter(|_| is_asked) else { return false };
        self.has_met_newer |= matches!(custody, Custody::Holds(_, rank) if *rank > self.state.1);
        let next = match custody {
            _ if self.proof.is_some() => None,
            Custody::Keyless => {
                self.is_dead_end |= group == self.expected;
                None
            }
            Custody::Holds(_, rank) if group == self.state.0 && rank.configured_at < self.configured_at => {
                None
            }
            Custody::Holds(held, rank) if unproven.cover(group, held, *rank) => {
                self.proof = unproven.keys().is_none().then_some(Proof::Owners);
                if group != self.state.0 {
                    self.heirs.push(Heir {
                        group,
                        index: rank.configured_at.min(rank.index),
                        was_behind: false,
                    });
                }
                // This group may yet absorb its neighbour, or get another.
                (self.expected, self.candidates, self.since) =
                    (GroupId(held.next), BTreeSet::from([group]), now);
                self.passed = Some(group);
                Some(self.expected)
            }
            Custody::Holds(held, _) => {
                let ends = held.end.as_ref().zip(unproven.keys());
                let next = ends.filter(|(end, keys)| **end <= keys.start).map(|_| GroupId(held.next));
                if group == self.expected {
                    // A machine may absorb a group that was no neighbour. Its keys then lie below the links, or where an older group is.
                    self.is_dead_end |= next.is_none() && self.has_met_newer && group != self.state.0;
                    self.expected = next.unwrap_or(group);
                }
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
                self.is_dead_end |= group == self.expected || Some(group) != self.passed;
                None
            }
        };
        let is_new =
            next.is_some_and(|next| self.candidates.len() < CANDIDATES_MAX && self.candidates.insert(next));
        // A machine need not know which group follows its keys, and the candidates are limited.
        let cannot_ask = self.expected == GroupId(0) || !self.candidates.contains(&self.expected);
        self.is_dead_end |= self.proof.is_none() && cannot_ask;
        if is_new {
            self.ask_at = now;
        }
        is_new || self.proof.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_above_a_group_without_a_neighbour_are_a_dead_end() {
        let rank = |index| Rank::new(LogIndex(index), LogIndex(index), None);
        let mut search = OwnerSearch::new((GroupId(1), rank(10)), LogIndex(12), GroupId(1), Moment(0));
        search.unproven = Some(Unproven::new(GroupId(1), Span::default(), rank(10)));
        let lower = Span { end: Some(vec![4]), ..Span::default() };
        search.hear(Moment(0), GroupId(1), &Custody::Holds(lower, rank(20)));
        assert_eq!((search.proof, search.is_dead_end), (None, true));
    }

    /// Group 1 has had the keys from 4 on, and was merged into group 2.
    fn merged_search() -> OwnerSearch {
        let rank = Rank::new(LogIndex(10), LogIndex(10), None);
        let mut search = OwnerSearch::new((GroupId(1), rank), LogIndex(12), GroupId(2), Moment(0));
        search.unproven = Some(Unproven::new(GroupId(1), Span { start: vec![4], ..Span::default() }, rank));
        search
    }

    fn holds(start: u8, end: Option<u8>, next: u64, index: u64) -> Custody {
        let span = Span { start: vec![start], end: end.map(|end| vec![end]), next, ..Span::default() };
        Custody::Holds(span, Rank::new(LogIndex(index), LogIndex(index), None))
    }

    #[test]
    fn older_or_keyless_neighbour_of_the_absorbing_group_is_a_dead_end() {
        for end in [2, 4, 6] {
            for neighbour in [holds(end, None, 0, 7), holds(9, None, 0, 7), Custody::Keyless] {
                let mut search = merged_search();
                // This replica only lags.
                search.hear(Moment(0), GroupId(2), &holds(0, None, 0, 5));
                search.hear(Moment(0), GroupId(2), &holds(0, Some(end), 3, 20));
                assert_eq!((search.expected, search.is_dead_end), (GroupId(3), false));
                search.hear(Moment(0), GroupId(3), &neighbour);
                assert_eq!((search.proof, search.is_dead_end), (None, true), "{end}, {neighbour:?}");
            }
        }
    }

    #[test]
    fn too_many_links_are_a_dead_end() {
        let mut search = merged_search();
        for group in (2..).take(CANDIDATES_MAX) {
            assert!(!search.is_dead_end);
            search.hear(Moment(0), GroupId(group), &holds(0, Some(1), group + 1, 20));
        }
        assert_eq!((search.proof, search.is_dead_end), (None, true));
    }

    #[test]
    fn wait_outlasts_changes_of_members_but_not_of_the_data() {
        let search = |applied, configured_at, now| {
            let rank = Rank::new(LogIndex(applied), LogIndex(configured_at), None);
            OwnerSearch::new((GroupId(1), rank), LogIndex(6), GroupId(1), Moment(now))
        };
        let mut first = search(5, 20, 100);
        first.assume_any_keys();
        let third = search(5, 22, 300).after(Some(search(5, 21, 200).after(Some(first))));
        assert_eq!(third.waits_since(), Moment(100));
        assert_eq!(search(9, 22, 400).after(Some(third)).waits_since(), Moment(400));
        // The keys were still being read.
        assert_eq!(search(5, 21, 200).after(Some(search(5, 20, 100))).waits_since(), Moment(200));
    }

    #[test]
    fn unread_keys_end_below_an_older_group() {
        let rank = |index| Rank::new(LogIndex(index), LogIndex(index), None);
        let mut search = OwnerSearch::new((GroupId(1), rank(10)), LogIndex(12), GroupId(1), Moment(0));
        search.assume_any_keys();
        for (group, index) in [(1, 20), (2, 15), (3, 10)] {
            assert_eq!(search.proof, None);
            let keys = Span {
                start: vec![group as u8],
                end: Some(vec![group as u8 + 1]),
                next: group + 1,
                are_slots: false,
            };
            search.hear(Moment(0), GroupId(group), &Custody::Holds(keys, rank(index)));
        }
        assert_eq!(search.proof, Some(Proof::Owners));
    }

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
        assert_eq!((search.proof, search.is_dead_end), (None, true));
        search.hear(now, child, &Custody::Holds(slots(4, 8, 0), rank(30)));
        assert_eq!(search.proof, Some(Proof::Owners));
    }
}
