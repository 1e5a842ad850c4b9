//! Which survivors hold the same keys, according to their own states.
//!
//! A child's log continues its parent's indexes, and a merge takes the absorbing group's log beyond the other's. So of two states that
//! hold a key, the one with the higher index is the later. Entries after a freeze do not count.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::survey::{Census, GroupKey, Survivor, is_removed, root_of};
use super::types::KeySpan;
use crate::mutant;
use crate::wire::maintenance::common::{Held, Span};
use crate::wire::owners::{Rank, Unproven};

/// The best state of one group.
#[derive(Clone, Copy)]
struct State<'a> {
    key: &'a GroupKey,
    index: LogIndex,
    rank: Rank,
    span: &'a Span,
}

#[derive(Default)]
struct Family<'a> {
    /// Ascending by their first keys.
    states: Vec<State<'a>>,
    /// Some state is unknown, or about to change.
    is_unsure: bool,
}

impl Family<'_> {
    fn has_gap(&self) -> bool {
        let next_start = |at: usize| self.states.get(at + 1).map(|next| &next.span.start);
        let mut ends =
            self.states.iter().enumerate().filter_map(|(at, state)| Some((at, state.span.end.as_ref()?)));
        ends.any(|(at, end)| next_start(at).is_none_or(|start| start > end))
    }
}

/// The spans of all groups, by family.
#[derive(Default)]
pub(super) struct Spans<'a> {
    families: BTreeMap<GroupId, Family<'a>>,
    /// For each group whose first key a later state holds: the group with the latest, and its index.
    pub(super) covered: BTreeMap<&'a GroupKey, (GroupId, LogIndex)>,
}

impl<'a> Spans<'a> {
    /// `best` returns the survivor whose state counts.
    pub(super) fn new(
        census: &'a Census,
        best: impl Fn(&'a GroupKey, &'a [Survivor]) -> Option<&'a Survivor>,
    ) -> Spans<'a> {
        let mut spans = Spans::default();
        let living = census
            .groups
            .iter()
            .filter(|(_, survivors)| !is_removed(survivors) && !mutant::RECOVERY_IGNORES_KEYS.on());
        for (key, best) in living.filter_map(|(key, survivors)| Some((key, best(key, survivors)?))) {
            let family = spans.families.entry(root_of(key)).or_default();
            family.is_unsure |= !matches!(best.details.held, Held::Keys(_) | Held::Absorbed);
            family.states.extend(best.span().map(|span| State {
                key,
                index: last_change(census, key.0, best),
                rank: rank_of(best),
                span,
            }));
        }
        for family in spans.families.values_mut() {
            family.states.sort_by_key(|state| (&state.span.start, std::cmp::Reverse(state.index)));
            let mut open: Vec<State<'_>> = Vec::new();
            for state in &family.states {
                open.retain(|lower| lower.span.contains(&state.span.start));
                let later =
                    open.iter().filter(|lower| lower.index > state.index).max_by_key(|lower| lower.index);
                spans.covered.extend(later.map(|later| (state.key, (later.key.0, later.index))));
                open.push(*state);
            }
        }
        spans
    }

    pub(super) fn groups(&self) -> BTreeSet<&'a GroupKey> {
        self.families.values().flat_map(|family| &family.states).map(|state| state.key).collect()
    }

    /// The groups that a state names as its upper neighbour, with their first keys.
    pub(super) fn upper_neighbours(&self) -> BTreeMap<GroupId, &'a [u8]> {
        let states = self.families.values().flat_map(|family| &family.states);
        states.filter_map(|it| Some((GroupId(it.span.next), it.span.end.as_deref()?))).collect()
    }

    /// Whether the group's survivor certainly has the latest copy of its first key.
    pub(super) fn has_last_copy(&self, key: &GroupKey) -> bool {
        let is_known =
            |family: &Family<'_>| !family.is_unsure && family.states.iter().any(|state| state.key == key);
        !self.covered.contains_key(key) && self.families.get(&root_of(key)).is_some_and(is_known)
    }

    /// Whether a replica that is leaving, or an outdated member, may have keys that no newer state holds.
    pub(super) fn lacks_owners(&self, key: &GroupKey, stale: &Survivor, is_leaving: bool) -> bool {
        let family = self.families.get(&root_of(key)).filter(|family| !family.states.is_empty());
        let (Held::Keys(keys) | Held::Changing(keys)) = &stale.details.held else {
            let is_unread = stale.details.held == Held::Pending || stale.report.problem.is_some();
            return is_unread
                && !stale.is_hollow()
                && family
                    .map_or(is_leaving && stale.details.may_split, |family| is_leaving || family.has_gap());
        };
        let Some(family) = family.filter(|family| is_leaving || !family.is_unsure) else { return is_leaving };
        // The best states stay, so an equal one is proof enough.
        let mut unproven =
            Unproven::new(key.0, keys.clone(), Rank { configured_at: LogIndex(0), ..rank_of(stale) });
        for state in &family.states {
            unproven.cover(state.key.0, state.span, Rank { configured_at: LogIndex(1), ..state.rank });
        }
        unproven.keys().is_some()
    }

    /// The key ranges that stay, each cut where the next begins, and the gaps between them.
    pub(super) fn of_keys(&self, stays: impl Fn(&GroupKey) -> bool) -> Vec<KeySpan> {
        let states = self.families.get(&GroupId(1)).into_iter().flat_map(|family| &family.states);
        let states = states.filter(|it| !it.span.are_slots && !self.covered.contains_key(it.key));
        let gap = |group, start| KeySpan { group: GroupId(group), start, end: None, has_state: false };
        let mut spans = Vec::<KeySpan>::new();
        for State { key, span, .. } in states {
            spans.extend(spans.is_empty().then(|| gap(1, Vec::new())));
            while spans.pop_if(|last| last.start >= span.start).is_some() {}
            // The log of the group below has the merge, and so these keys.
            let is_absorbed = !stays(key) && spans.last().is_some_and(|last| last.has_state);
            spans.extend(
                (!is_absorbed).then(|| KeySpan { has_state: true, ..gap(key.0.0, span.start.clone()) }),
            );
            spans.extend(span.end.clone().map(|end| gap(span.next, end)));
        }
        for at in 1..spans.len() {
            spans[at - 1].end = Some(spans[at].start.clone());
        }
        spans
    }

    /// The lowest group that begins inside `span`, and stays.
    pub(super) fn lowest_inside(
        &self,
        key: &GroupKey,
        span: &Span,
        stays: impl Fn(&GroupKey) -> bool,
    ) -> Option<&'a GroupKey> {
        let states = &self.families.get(&root_of(key))?.states;
        let above = &states[states.partition_point(|state| state.span.start <= span.start)..];
        above
            .iter()
            .take_while(|state| span.contains(&state.span.start))
            .map(|state| state.key)
            .find(|key| stays(key))
    }
}

/// No key of a state has changed after this index. A survivor may not show that its freeze is committed, but the merge does.
fn last_change(census: &Census, group: GroupId, survivor: &Survivor) -> LogIndex {
    let index = rank_of(survivor).index;
    let Some(Intent::Freeze { prepared_at, .. }) = survivor.membership.intent() else { return index };
    let merges = census.groups.values().flatten().flat_map(|it| &it.report.absorbed);
    let own = merges.filter(|(right, at)| *right == group.0 && *at > prepared_at.0);
    own.map(|(_, at)| LogIndex(at - 1)).fold(index, Ord::min)
}

fn rank_of(survivor: &Survivor) -> Rank {
    let configured_at = LogIndex(survivor.report.committed_membership);
    // The last configuration may not be the committed one.
    let intent = survivor
        .membership
        .intent()
        .filter(|it| matches!(it, Intent::Merged { .. }) || survivor.commit() == survivor.last());
    Rank::new(LogIndex(survivor.details.applied), configured_at, intent)
}

/// The groups that a surviving state names as its upper neighbour, and that have left no state and no record of their end.
pub(super) fn lost_neighbours(census: &Census) -> impl Iterator<Item = GroupId> {
    let newest = census.groups.values().filter(|survivors| !is_removed(survivors));
    let newest = newest
        .filter_map(|survivors| survivors.iter().max_by_key(|survivor| survivor.details.applied)?.span());
    newest.map(|span| GroupId(span.next)).filter(|next| {
        next.0 != 0
            && !census.forgotten.contains(next)
            && !census
                .with_id(*next)
                .any(|(_, survivors)| is_removed(survivors) || survivors.iter().any(Survivor::has_state))
    })
}
