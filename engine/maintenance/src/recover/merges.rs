//! Which groups live on in others. The survivor of an absorbed group may know nothing of that, and must not come back beside them.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogIndex, Membership};

use super::spans::Spans;
use super::survey::{Census, GroupKey, REFOUNDED_DISTANCE, Survivor, eligible, is_removed, parent_of};
use super::types::HinderedGroup;
use crate::mutant;

/// The merges that the surviving states include.
#[derive(Debug, Default)]
pub(crate) struct Merges {
    /// By absorbed group: the group that has its state, and the index from which it does.
    absorbed: BTreeMap<GroupId, (GroupId, LogIndex)>,
    /// By group: the latest merge at which any state lists it as absorbed, even if the group is kept.
    listed: BTreeMap<GroupId, LogIndex>,
    /// The absorbed groups that only later children of the absorbing one know of, or only their own hollow survivors.
    inherited: BTreeSet<GroupId>,
    /// The hollow groups of whose merge no survivor knows anything more.
    untraced: BTreeSet<GroupId>,
    /// The groups that one with a majority is about to absorb, or to let go.
    undecided: BTreeSet<GroupId>,
    /// The groups that one with a majority is absorbing.
    underway: BTreeSet<GroupId>,
    /// The groups that have ended in a merge and still have their data, while the absorbing group may lack it.
    stranded: BTreeSet<GroupId>,
    /// The groups whose merge depends on a hindered one. That may yet absorb them, or be given up.
    stalled: BTreeMap<GroupId, HinderedGroup>,
}

impl Merges {
    /// `choose` returns the survivor that a group without a majority continues from.
    pub(super) fn new(
        census: &Census,
        healthy: &BTreeSet<GroupKey>,
        spans: &Spans<'_>,
        choose: impl Fn(GroupId, &[Survivor]) -> Option<&Survivor>,
    ) -> Merges {
        let mut merges = Merges::default();
        for (key, survivors) in census.groups.iter().filter(|_| !mutant::RECOVERS_ABSORBED.on()) {
            let Some(best) = choose(key.0, survivors) else { continue };
            merges.note_intent(key.0, best, healthy.contains(key));
            merges.stranded.extend(is_stranded(census, healthy, spans, key, best).then_some(key.0));
            let lefts = best.merges_into().into_iter().flat_map(|left| census.with_id(left));
            let stuck = lefts.filter(|(left, _)| !healthy.contains(*left));
            stuck
                .filter_map(|(left, all)| choose(left.0, all))
                .for_each(|left| merges.note_stall(key.0, left));
        }
        let mut heard = Vec::new();
        for (key, survivors) in census.groups.iter().filter(|_| !mutant::RECOVERS_ABSORBED.on()) {
            for &(right, index) in eligible(survivors).flat_map(|survivor| &survivor.report.absorbed) {
                let (right, index) = (GroupId(right), LogIndex(index));
                let listed = merges.listed.entry(right).or_default();
                *listed = index.max(*listed);
                let is_later = |survivor: &Survivor| {
                    survivor.last().index.max(survivor.refounds_at().unwrap_or_default())
                        > index.plus(REFOUNDED_DISTANCE)
                };
                match ancestor_at(census, key, index) {
                    _ if census.replicas_of(right).any(is_later) => {}
                    Some(left) => heard.push((right, left, index)),
                    None => merges.note(right, key.0, index),
                }
            }
        }
        heard.retain(|(right, ..)| !merges.absorbed.contains_key(right));
        for (right, left, index) in heard {
            merges.inherited.insert(right);
            merges.note(right, left, index);
        }
        for (key, survivors) in
            census.groups.iter().filter(|(key, _)| !healthy.contains(*key) && !key.1.is_empty())
        {
            match spans.covered.get(key) {
                // A state lists only its latest merges, and none once it is refounded.
                Some(&(left, index))
                    if survivors
                        .iter()
                        .any(|it| it.is_hollow() || has_overtaken(census, (left, index), it)) =>
                {
                    merges.note(key.0, left, index)
                }
                // The part of the absorbing group that had its keys is lost. Its older copy is better than none.
                None if merges.is_absorbed(key.0) && spans.has_last_copy(key) && !is_removed(survivors) => {
                    _ = merges.absorbed.remove(&key.0)
                }
                _ => {}
            }
            if let Some(hollow) = choose(key.0, survivors).filter(|best| best.is_hollow()) {
                merges.note_hollow(key.0, hollow);
            }
        }
        merges
    }

    /// Notes the merge that the best log of a group ends in.
    fn note_intent(&mut self, left: GroupId, best: &Survivor, is_healthy: bool) {
        match best.membership.intent() {
            Some(&Intent::Absorb { right, .. }) if !is_healthy && best.report.problem.is_some() => {
                self.note_stall(right, best)
            }
            // The end of that log is about to be committed, and no merge is called off after its `Absorb` was appended anywhere.
            Some(&Intent::Absorb { right, .. }) => {
                self.note(right, left, best.last().index);
                self.underway.extend(is_healthy.then_some(right));
            }
            Some(&(Intent::PrepareMerge { right } | Intent::CommitMerge { right, .. })) if is_healthy => {
                self.undecided.insert(right);
            }
            _ => {}
        }
    }

    fn note_stall(&mut self, group: GroupId, left: &Survivor) {
        let Some(why) = &left.report.problem else { return };
        let why = format!("it is being merged into group {}, and waits for that: {why}", left.report.group);
        let (node, only_waits) = (left.node(), left.details.only_waits);
        self.stalled.insert(group, HinderedGroup { group, node, why, only_waits });
    }

    /// A group without its data cannot go on, even if no state lists it as absorbed.
    fn note_hollow(&mut self, group: GroupId, best: &Survivor) {
        if self.is_absorbed(group) {
            return;
        }
        if let Some(&Intent::Merged { left, absorbed_at, .. }) = best.membership.intent() {
            self.inherited.insert(group);
            self.note(group, left, absorbed_at);
        } else {
            self.untraced.insert(group);
            self.note(group, group, best.last().index);
        }
    }

    fn note(&mut self, right: GroupId, left: GroupId, index: LogIndex) {
        self.absorbed.entry(right).or_insert((left, index));
    }

    pub(super) fn is_absorbed(&self, group: GroupId) -> bool {
        self.absorbed.contains_key(&group)
    }

    /// The group that has the data of one that has ended in a merge, after all further merges.
    pub(super) fn last_absorber(&self, census: &Census, group: GroupId) -> Option<GroupId> {
        let absorber = |group: &GroupId| {
            let removed = census.with_id(*group).filter(|(_, all)| is_removed(all)).flat_map(|(_, all)| all);
            let buried = removed.filter_map(|it| it.retired_by.as_ref()).find_map(|by| by.1.merged_into());
            buried.or(self.absorbed.get(group).map(|absorbed| absorbed.0))
        };
        std::iter::successors(absorber(&group), absorber).take(census.groups.len()).last()
    }

    /// A group that is kept although a state lists it as absorbed must start far beyond this, or it would count as absorbed again.
    pub(super) fn listed_at(&self, group: GroupId) -> LogIndex {
        self.listed.get(&group).copied().unwrap_or_default()
    }

    /// Whether a group waits for the word of one that still works.
    pub(super) fn is_undecided(&self, group: GroupId) -> bool {
        self.undecided.contains(&group)
    }

    /// Whether a group that is not absorbed must be revived although it commits. A feed may keep a merged group running for long.
    pub(super) fn is_stranded(&self, group: GroupId) -> bool {
        self.stranded.contains(&group) && !self.is_undecided(group)
    }

    pub(super) fn stall(&self, group: GroupId) -> Option<&HinderedGroup> {
        self.stalled.get(&group)
    }

    /// Whether an absorbed group that has its majority knows of the merge, or is about to. It then ends by itself.
    pub(super) fn is_known_to(&self, group: GroupId, survivors: &[Survivor]) -> bool {
        self.underway.contains(&group) || survivors.iter().any(|survivor| {
            let committed = LogIndex(survivor.report.committed_membership);
            matches!(survivor.membership.intent(), Some(Intent::Merged { frozen_at, .. }) if committed > *frozen_at)
        })
    }

    /// The index and the configuration that end a group, if a survivor has absorbed it.
    pub(super) fn ending(
        &self,
        census: &Census,
        group: GroupId,
        survivors: &[Survivor],
    ) -> Option<(LogIndex, Membership)> {
        let &(left, absorbed_at) = self.absorbed.get(&group)?;
        let known = survivors.iter().filter_map(|survivor| survivor.membership.intent());
        let index = survivors.iter().map(Survivor::highest_index).fold(absorbed_at, Ord::max).next();
        let end = known.into_iter().find_map(|intent| match *intent {
            Intent::Merged { left, absorbed_at, frozen_at, .. } => Some((left, absorbed_at, frozen_at)),
            _ => None,
        });
        // Unless the freeze is known, no feed can be told that it has everything.
        let (left, absorbed_at, frozen_at) = end.unwrap_or((left, absorbed_at, index));
        let members = Membership::founding(&[survivors.first()?.node()]).ok()?;
        // A group without the data would send the requests back.
        let is_lost = self.is_lost(census, group, survivors);
        let end = if is_lost {
            Intent::Remove
        } else {
            Intent::Merged { left, absorbed_at, frozen_at, is_removal: true }
        };
        Some((index, members.with_intent(Some(end))))
    }

    /// Whether a group has ended in a merge that no survivor of the absorbing group has reached. Its state is then gone, except for what
    /// a later child of that group has.
    pub(super) fn is_lost(&self, census: &Census, group: GroupId, survivors: &[Survivor]) -> bool {
        let mut endings = survivors.iter().filter_map(|survivor| survivor.retired_by.as_ref()?.1.intent());
        let is_behind = |left: GroupId, absorbed_at: LogIndex| {
            census.replicas_of(left).any(Survivor::has_state)
                && !census.with_id(left).any(|(_, survivors)| is_removed(survivors))
                && census
                    .with_id(left)
                    .flat_map(|(_, survivors)| eligible(survivors))
                    .all(|survivor| survivor.report.committed_membership < absorbed_at.0)
        };
        match self.absorbed.get(&group) {
            _ if self.untraced.contains(&group) => !is_removed(survivors),
            Some(&(left, absorbed_at)) => self.inherited.contains(&group) && is_behind(left, absorbed_at),
            None => is_removed(survivors) && endings
                .any(|end| matches!(*end, Intent::Merged { left, absorbed_at, .. } if is_behind(left, absorbed_at))),
        }
    }
}

fn is_stranded(
    census: &Census,
    healthy: &BTreeSet<GroupKey>,
    spans: &Spans<'_>,
    key: &GroupKey,
    best: &Survivor,
) -> bool {
    let Some(&Intent::Merged { left, absorbed_at, is_removal, .. }) = best.membership.intent() else {
        return false;
    };
    let goes_back = census.with_id(left).any(|(left, all)| {
        let reached = eligible(all).filter(|it| it.has_state()).map(|it| it.last().index).max();
        !healthy.contains(left) && !is_removed(all) && reached.is_some_and(|index| index < absorbed_at)
    });
    !best.is_hollow()
        && !spans.covered.contains_key(key)
        && (goes_back || spans.has_last_copy(key) || (is_removal && best.details.is_kept))
}

/// Whether the state of `left`, at a higher `index`, is also later than a survivor whose first key it has. The index of a refounded state
/// says nothing about its age. But a merge drops out of a state's list only for later ones, however far those have jumped.
fn has_overtaken(census: &Census, (left, index): (GroupId, LogIndex), survivor: &Survivor) -> bool {
    let states = census.with_id(left).flat_map(|(_, survivors)| eligible(survivors));
    let (mut merges, last) = (states.flat_map(|state| &state.report.absorbed), survivor.last().index);
    index < last.plus(REFOUNDED_DISTANCE) || merges.any(|&(_, merged_at)| merged_at > last.0)
}

/// The ancestor whose log a group had at `index`, if it was split off later. A child inherits the list of absorbed groups, but does not
/// pass on the requests for all their data.
fn ancestor_at(census: &Census, key: &GroupKey, index: LogIndex) -> Option<GroupId> {
    let line = std::iter::successors(parent_of(key), |child| {
        census
            .with_id(child.group)
            .find_map(|(key, _)| parent_of(key))
            .filter(|parent| parent.index < child.index)
    });
    line.take_while(|parent| parent.index > index).last().map(|parent| parent.group)
}
