//! Deciding from a census how each group continues. Nothing here talks to a node.

use std::collections::BTreeSet;

use logdrive_shard::{
    GroupId, Intent, LogEnd, LogIndex, MEMBERS_MAX, Membership, NodeId, ReplicaNumber, VOTERS_MAX,
};

use super::arguments::Arguments;
use super::aside;
use super::families::{Families, has_cut};
use super::merges::Merges;
use super::spans::Spans;
use super::survey::{
    Census, GroupKey, REFOUNDED_DISTANCE, Survivor, eligible, is_removed, parent_of, quarantined,
};
use super::types::{GroupRecovery, HinderedGroup, RecoverError, RecoverOptions, RecoveryPlan, SetAside};
use crate::ask::Place;
use crate::mutant;
use crate::wire::groups::Parent;
use crate::wire::maintenance::common::Held;

/// New replicas get numbers this far above those that the survivors report, and so above any in a tombstone that was not reported.
const NUMBERS_SKIPPED: u32 = 1 << 10;

/// A group that continues from one survivor.
#[derive(Debug)]
pub(super) struct Choice<'a> {
    pub(super) key: &'a GroupKey,
    pub(super) chosen: &'a Survivor,
    pub(super) survivors: &'a [Survivor],
    /// The number of the chosen replica, which a group that starts again as empty may not have yet.
    pub(super) number: ReplicaNumber,
    /// The highest index that any history is known to have used for the group's keys. The new log starts far beyond it.
    pub(super) highest_index: LogIndex,
    /// The children and arguments of the splits that its log lacks, oldest first.
    cuts: Vec<(GroupId, Vec<u8>)>,
    membership: Membership,
    voters: Vec<NodeId>,
}

impl Choice<'_> {
    /// The configurations to force into the chosen log, so that it starts again at `index`.
    pub(super) fn entries(&self, index: LogIndex) -> Vec<Vec<u8>> {
        let cut = |(child, argument): &(GroupId, Vec<u8>)| Intent::Split {
            child: *child,
            argument: argument.clone(),
            reserved_at: LogIndex(0),
        };
        let intents =
            self.cuts.iter().map(cut).chain([Intent::Refound { index, voters: self.voters.clone() }]);
        intents.map(|intent| self.membership.with_intent(Some(intent)).encode()).collect()
    }

    fn describe(&self) -> GroupRecovery {
        let damaged = self.survivors.iter().filter(|survivor| survivor.details.is_damaged);
        let ends = damaged.filter_map(|survivor| Some(LogIndex(survivor.report.floor?.1)));
        // A copy that was given up has only its fence left.
        let fences = self.chosen.last().index.plus(REFOUNDED_DISTANCE)..LogIndex(u64::MAX);
        let ends = ends.filter(|end| !fences.contains(end));
        // Beside an intact copy, a log of unknown length proves nothing.
        let is_known = |end: &LogIndex| end.0 < u64::MAX;
        let end = ends
            .filter(|end| {
                *end > self.chosen.last().index && (is_known(end) || self.chosen.details.is_damaged)
            })
            .max();
        GroupRecovery {
            is_damaged: end.is_some(),
            end_before_damage: end.filter(is_known),
            group: self.key.0,
            node: self.chosen.node(),
            last: self.chosen.last().index,
            commit: self
                .survivors
                .iter()
                .map(|it| it.given_up.unwrap_or_default().max(LogIndex(it.details.heard_commit)))
                .fold(known_commit(self.survivors).index, Ord::max),
            old_voters: self.chosen.membership.voters().to_vec(),
            voters: self.voters.clone(),
            cuts: self.cuts.iter().map(|cut| cut.0).collect(),
            from_parent: None,
            quarantined: quarantined(self.survivors).collect(),
        }
    }
}

/// What to do about the groups that commit nothing.
#[derive(Debug, Default)]
pub(super) struct Decision<'a> {
    pub(super) choices: Vec<Choice<'a>>,
    /// Dynamic groups whose empty replicas are removed.
    pub(super) discards: Vec<&'a GroupKey>,
    /// Groups that others have absorbed, with the configuration that ends each.
    pub(super) absorbed: Vec<(&'a GroupKey, (LogIndex, Membership))>,
    /// Those of them that commit nothing, each with its best survivor. They are only fenced.
    pub(super) ending: Vec<Choice<'a>>,
    /// The replicas that their nodes keep for a recovery, and that none needs; and outdated members whose state is set aside.
    pub(super) dismissed: Vec<(Place, GroupId)>,
    /// Groups that must wait for the end of a merge.
    pub(super) postponed: Vec<GroupId>,
    /// Those of the plan, each with its core.
    pub(super) set_aside: Vec<(Place, SetAside)>,
    pub(super) plan: RecoveryPlan,
}

impl Decision<'_> {
    pub(super) fn continues(&self, key: &GroupKey) -> bool {
        self.choices.binary_search_by_key(&key, |choice| choice.key).is_ok()
    }
}

/// `healthy` has the groups that have committed an entry, and `nodes` the survivors.
pub(super) fn decide<'a>(
    census: &'a Census,
    healthy: &BTreeSet<GroupKey>,
    nodes: &[NodeId],
    options: &RecoverOptions,
) -> Result<Decision<'a>, RecoverError> {
    let spans = Spans::new(census, |key, survivors| match healthy.contains(key) {
        _ if has_lost_its_id(census, healthy, key) => None,
        true => survivors
            .iter()
            .filter(|survivor| survivor.has_state())
            .max_by_key(|survivor| survivor.details.applied),
        false => choose(key.0, survivors),
    });
    let merges = Merges::new(census, healthy, &spans, choose);
    let families = Families::new(census, &merges);
    let arguments = Arguments::new(census, &spans, &merges, options);
    let mut decision = Decision::default();
    let mut stateless = Vec::new();
    for (key, survivors) in &census.groups {
        if merges.is_lost(census, key.0, survivors) {
            decision.plan.without_survivor.push(key.0);
        }
        decision.dismissed.extend(dismissed(census, healthy, &merges, key));
        if has_lost_its_id(census, healthy, key)
            || decide_ended(&mut decision, census, &merges, (key, healthy.contains(key)), nodes)
        {
            continue;
        }
        if healthy.contains(key) && !merges.is_stranded(key.0) {
            continue;
        }
        if let Some(stall) = merges.stall(key.0) {
            decision.plan.hindered.push(stall.clone());
            continue;
        }
        if merges.is_undecided(key.0) {
            decision.postponed.push(key.0);
            continue;
        }
        let chosen = choose(key.0, survivors);
        // A leader still has its majority, so force would not help. A log without room cannot be fenced.
        let mut troubled = survivors.iter().filter(|survivor| survivor.report.problem.is_some());
        let best = troubled.clone().find(|it| it.report.leads || it.details.is_unwritten).or(chosen);
        // An empty replica may have its state at hand, and no room for it.
        let best = best.or_else(|| troubled.find(|it| it.is_busy() && !options.give_up.contains(&key.0)));
        if let Some((best, why)) = best.and_then(|best| Some((best, best.report.problem.clone()?))) {
            let (node, only_waits) = (best.node(), best.details.only_waits);
            decision.plan.hindered.push(HinderedGroup { group: key.0, node, why, only_waits });
            continue;
        }
        let is_configured = key.1.is_empty();
        if chosen.is_none() && is_configured {
            decision.plan.without_survivor.push(key.0);
        }
        let empty = (is_configured && options.discard_lost_groups).then(|| place_empty(key.0, survivors));
        match chosen.or(empty) {
            Some(chosen) => {
                let may_overlap = &mut Vec::new();
                let mut cuts =
                    families.missed_splits(key, chosen, &arguments, &options.give_up, may_overlap)?;
                let inside = chosen
                    .span()
                    .and_then(|span| spans.lowest_inside(key, span, |upper| !merges.is_absorbed(upper.0)));
                trim(chosen, inside, &arguments, &mut cuts, may_overlap);
                if let Some(obstacle) = arguments.obstacle(chosen, may_overlap) {
                    decision.plan.hindered.push(obstacle);
                    continue;
                }
                decision.plan.may_overlap.append(may_overlap);
                let taken: Vec<_> =
                    rivals(census, key).flat_map(|rival| rival.1).map(Survivor::node).collect();
                let free: Vec<_> = nodes.iter().copied().filter(|node| !taken.contains(node)).collect();
                let choice = continue_from(key, chosen, survivors, cuts, &free);
                let highest_index = choice.highest_index.max(merges.listed_at(key.0));
                decision.choices.push(Choice { highest_index, ..choice });
            }
            None if !is_configured => stateless.push((key, &survivors[..])),
            None => {}
        }
    }
    decision.plan.groups = decision.choices.iter().map(Choice::describe).collect();
    let replaced =
        decision.choices.iter().flat_map(|it| aside::at_risk(it.chosen, it.survivors, !it.cuts.is_empty()));
    let ended = decision.ending.iter().flat_map(|it| aside::at_risk(it.chosen, it.survivors, true));
    let dissolved = decision.absorbed.iter().map(|(key, _)| *key).collect();
    let stale = aside::left_behind(census, healthy, &dissolved, &spans);
    let members = stale.iter().filter(|it| !it.details.is_kept);
    decision.dismissed.extend(members.map(|it| (it.place, GroupId(it.report.group))));
    // A state that cannot be read must not keep the others down. Nothing deletes it before the last round, which lists it again.
    let stays = |it: &&&Survivor| {
        let group = GroupId(it.report.group);
        let mut changed = decision.choices.iter().map(|choice| choice.key).chain(dissolved.iter().copied());
        !decision.choices.is_empty()
            && it.details.is_kept
            && it.details.held == Held::Unknown
            && changed.all(|key| key.0 != group)
    };
    let later = BTreeSet::from_iter(stale.iter().filter(stays).map(|it| (it.place, it.report.group)));
    let ended = ended.chain(stale);
    decision.set_aside =
        aside::list(census, replaced.chain(ended).filter(|_| !mutant::RECOVERY_KEEPS_NOTHING.on()));
    decision.plan.set_aside = decision.set_aside.iter().map(|(_, state)| state.clone()).collect();
    decision.set_aside.retain(|(place, state)| !later.contains(&(*place, state.group.0)));
    for (key, survivors) in stateless {
        decide_stateless(&mut decision, census, key, survivors, options);
    }
    decision.plan.groups.sort_by_key(|planned| planned.group);
    decision.plan.without_survivor.sort_unstable();
    decision.plan.spans = spans.of_keys(|key| !merges.is_absorbed(key.0));
    decision.plan.survivors = nodes.to_vec();
    decision.plan.healthy = healthy.iter().filter(|key| !decision.continues(key)).map(|key| key.0).collect();
    Ok(decision)
}

/// Decides about a group that is removed or absorbed. Returns false for any other.
fn decide_ended<'a>(
    decision: &mut Decision<'a>,
    census: &'a Census,
    merges: &Merges,
    (key, is_healthy): (&'a GroupKey, bool),
    nodes: &[NodeId],
) -> bool {
    let survivors = &census.groups[key];
    let best = choose(key.0, survivors).filter(|_| !is_healthy);
    let (ending, best) = if is_removed(survivors) {
        // A fenced replica never asks its peers, so it would not hear of their tombstones.
        let ending = final_removal(survivors).filter(|_| !is_healthy && !mutant::RECOVERY_KEEPS_MERGED.on());
        (ending.cloned(), None)
    } else if let Some(ending) = merges.ending(census, key.0, survivors) {
        (Some(ending).filter(|_| !(is_healthy && merges.is_known_to(key.0, survivors))), best)
    } else {
        return false;
    };
    let has_replica = survivors.iter().any(|survivor| survivor.number().is_some());
    decision.ending.extend(best.map(|best| continue_from(key, best, survivors, Vec::new(), nodes)));
    decision.absorbed.extend(ending.filter(|_| has_replica).map(|ending| (key, ending)));
    true
}

/// The removal in a group's tombstones, unless some replica has gone on since.
fn final_removal(survivors: &[Survivor]) -> Option<&(LogIndex, Membership)> {
    let is_final = |index: LogIndex| {
        survivors.iter().all(|it| it.report.committed_membership <= index.0 && it.refounds_at().is_none())
    };
    let removals = survivors.iter().filter_map(|it| it.retired_by.as_ref()).filter(|by| by.1.is_removal());
    removals.max_by_key(|by| by.0).filter(|by| is_final(by.0))
}

/// The kept replicas of a group that has ended, or lives on in others. If it was revived after a merge, its leader replaces them.
fn dismissed<'a>(
    census: &'a Census,
    healthy: &BTreeSet<GroupKey>,
    merges: &Merges,
    key: &'a GroupKey,
) -> impl Iterator<Item = (Place, GroupId)> + use<'a> {
    let survivors = &census.groups[key];
    let has_ended = is_removed(survivors) || merges.is_absorbed(key.0);
    let lives = census.with_id(key.0).any(|it| healthy.contains(it.0));
    let is_spare =
        move |it: &&Survivor| has_ended || (lives && it.merges_into().is_none() && !it.details.is_awaited);
    survivors.iter().filter(|it| it.details.is_kept).filter(is_spare).map(|it| (it.place, key.0))
}

/// Adds a cut where `upper` begins inside the chosen state, unless one is planned or in its log. After a merge, `upper` need not be a
/// descendant.
fn trim(
    chosen: &Survivor,
    upper: Option<&GroupKey>,
    arguments: &Arguments<'_>,
    cuts: &mut Vec<(GroupId, Vec<u8>)>,
    may_overlap: &mut Vec<(GroupId, GroupId)>,
) {
    let Some((upper, origin)) = upper.and_then(|upper| Some((upper.0, parent_of(upper)?))) else { return };
    let pair = (GroupId(chosen.report.group), upper);
    let is_in_log =
        matches!(chosen.membership.intent(), Some(Intent::Split { child, .. }) if *child == upper);
    if is_in_log
        || chosen.refounds_at().is_some()
        || cuts.iter().any(|cut| cut.0 == upper)
        || may_overlap.contains(&pair)
    {
        return;
    }
    match arguments.find(chosen, upper, origin.argument_crc) {
        Some(argument) => cuts.push((upper, argument)),
        None => may_overlap.push(pair),
    }
}

/// The groups with the same id and another origin.
fn rivals<'a>(
    census: &'a Census,
    key: &'a GroupKey,
) -> impl Iterator<Item = (&'a GroupKey, &'a Vec<Survivor>)> {
    census.with_id(key.0).filter(move |rival| rival.0 != key)
}

/// Of the creations that raced for an id, only the one that got furthest may live.
fn has_lost_its_id(census: &Census, healthy: &BTreeSet<GroupKey>, key: &GroupKey) -> bool {
    let rank = |key: &GroupKey| {
        let survivors = &census.groups[key];
        let last = survivors.iter().filter(|survivor| survivor.has_state()).map(Survivor::last).max();
        (healthy.contains(key) || is_removed(survivors), known_commit(survivors).index, last)
    };
    rivals(census, key).any(|(rival, _)| (rank(rival), rival) > (rank(key), key))
}

fn known_commit<'a>(survivors: impl IntoIterator<Item = &'a Survivor>) -> LogEnd {
    survivors.into_iter().map(Survivor::commit).max_by_key(|commit| commit.index).unwrap_or_default()
}

/// The newest [`eligible`] log among those that hold everything that another knows to be committed. A newer one that does not was overwritten by
/// the lost nodes. A hindered copy yields only to an equal one. `None` if no survivor has any state.
fn choose(group: GroupId, survivors: &[Survivor]) -> Option<&Survivor> {
    let commit = known_commit(eligible(survivors));
    let rank = |survivor: &&Survivor| {
        let reach = if survivor.holds(commit) { commit.index } else { survivor.commit().index };
        let reach = if mutant::RECOVERS_FROM_NEWEST.on() { LogIndex(0) } else { reach };
        // Equal logs take turns, so that no node has to send all snapshots.
        let turn = (group.0 + u64::from(survivor.node().0)) % survivors.len() as u64;
        let is_voter = survivor.membership.is_voter(survivor.node());
        (reach, survivor.last(), survivor.report.problem.is_none(), is_voter, turn)
    };
    eligible(survivors).filter(|survivor| survivor.has_state()).max_by_key(rank)
}

/// The node on which a configured group starts again as empty. Every node has a slot for it.
fn place_empty(group: GroupId, survivors: &[Survivor]) -> &Survivor {
    let member = survivors.iter().find(|survivor| survivor.number().is_some());
    member.unwrap_or(&survivors[group.0 as usize % survivors.len()])
}

/// Makes `chosen` the only voter. The other surviving members are learners until they have its snapshot, and keep their own state
/// until then.
fn continue_from<'a>(
    key: &'a GroupKey,
    chosen: &'a Survivor,
    survivors: &'a [Survivor],
    cuts: Vec<(GroupId, Vec<u8>)>,
    nodes: &[NodeId],
) -> Choice<'a> {
    let known = |survivor: &Survivor| {
        let unlisted = survivor.membership.lowest_number(NodeId::NONE).0;
        [survivor.report.number, survivor.report.lowest, unlisted]
            .into_iter()
            .filter(|number| *number < 1 << 30)
    };
    let mut next = survivors.iter().flat_map(known).max().unwrap_or(0) + NUMBERS_SKIPPED;
    let mut number_or_new = |number: Option<ReplicaNumber>| {
        number.filter(|number| number.is_some()).unwrap_or_else(|| {
            next += 1;
            ReplicaNumber(next - 1)
        })
    };
    let me = (chosen.node(), number_or_new(Some(chosen.number())));
    let (mut learners, mut voters) = (Vec::new(), vec![me.0]);
    for &node in nodes.iter().filter(|node| **node != me.0) {
        let own = survivors.iter().find(|survivor| survivor.node() == node && survivor.number().is_some());
        // A replica that hears of such a configuration would retire.
        let is_retired = |own: &Survivor| {
            let retired_by = survivors.iter().filter_map(|survivor| Some(&survivor.retired_by.as_ref()?.1));
            let mut known = survivors.iter().map(|survivor| &survivor.membership).chain(retired_by);
            own.details.is_kept || known.any(|membership| membership.retires(node, own.number()))
        };
        let own = own.filter(|own| !is_retired(own));
        let is_voter =
            chosen.membership.is_voter(node) || own.is_some_and(|own| own.membership.is_voter(node));
        if (own.is_some() || chosen.membership.contains(node)) && learners.len() + 1 < MEMBERS_MAX {
            learners.push((node, number_or_new(own.map(Survivor::number))));
            voters.extend((is_voter && voters.len() < VOTERS_MAX).then_some(node));
        }
    }
    voters.sort_unstable();
    let membership = Membership::of_replicas(me, &learners, ReplicaNumber(next))
        .expect("the nodes are distinct, few enough, and numbered below the next number")
        .with_copies(|node| !voters.contains(&node) && chosen.membership.copies().any(|copy| copy == node));
    let highest_index = survivors.iter().map(Survivor::highest_index).max().unwrap_or_default();
    Choice { key, chosen, survivors, number: me.1, highest_index, cuts, membership, voters }
}

/// Decides about a dynamic group of which the survivors have only empty replicas and tombstones.
fn decide_stateless<'a>(
    decision: &mut Decision<'a>,
    census: &Census,
    key: &'a GroupKey,
    survivors: &[Survivor],
    options: &RecoverOptions,
) {
    let has_replica = survivors.iter().any(|survivor| survivor.number().is_some());
    let retired_by = || survivors.iter().filter_map(|survivor| Some(&survivor.retired_by.as_ref()?.1));
    let has_left =
        retired_by().any(|by| !by.is_removal() && options.lost.iter().any(|node| by.contains(*node)));
    let parent = parent_of(key);
    let is_hindered =
        |parent: Parent| decision.plan.hindered.iter().any(|hindered| hindered.group == parent.group);
    // The parent may be waiting for this very child.
    let waits = parent.is_some_and(is_hindered) && !options.give_up.contains(&key.0);
    if (!has_replica && !has_left) || waits {
        return;
    }
    let splits = |survivor: &Survivor| survivor.splits(key.0);
    let recovered = parent.and_then(|parent| {
        let at = decision.choices.binary_search_by_key(&parent.group, |choice| choice.key.0).ok()?;
        Some((parent, &decision.choices[at]))
    });
    let is_lost = match recovered {
        Some((_, choice)) if choice.cuts.iter().any(|cut| cut.0 == key.0) => true,
        Some((parent, choice)) if !has_cut(choice.chosen, parent.index) => {
            decision.plan.unborn.push(key.0);
            return decision.discards.push(key);
        }
        // The lost nodes may have called this split off and given its keys to a later child, so it must not be born.
        Some((parent, choice))
            if splits(choice.chosen)
                && !choice.cuts.is_empty()
                && choice.chosen.report.committed_membership <= parent.index.0 =>
        {
            decision.plan.without_survivor.push(key.0);
            return decision.discards.push(key);
        }
        Some((parent, choice))
            if splits(choice.chosen) && choice.chosen.membership.shares_child_with(choice.chosen.node()) =>
        {
            // A parent gives its child a state only on its own core.
            let is_apart = |own: &Survivor| {
                let mut replicas = survivors.iter().filter(|it| it.number().is_some());
                replicas.any(|it| it.node() == own.node() && it.place != own.place)
            };
            if choice.survivors.iter().filter(|it| it.has_state() && has_cut(it, parent.index)).all(is_apart)
            {
                return decision.plan.without_survivor.push(key.0);
            }
            let planned =
                GroupRecovery { group: key.0, from_parent: Some(parent.group), ..choice.describe() };
            return decision.plan.groups.push(GroupRecovery { cuts: Vec::new(), ..planned });
        }
        Some(_) => true,
        None if census.replaying_parent(key).is_some() => return decision.postponed.push(key.0),
        // A parent that commits will finish its split, or call it off.
        None => !parent.is_some_and(|parent| census.replicas_of(parent.group).any(splits)),
    };
    let was_called_off = retired_by().any(Membership::is_removal);
    if is_lost && !was_called_off {
        decision.plan.without_survivor.push(key.0);
    }
    if has_replica && (was_called_off || (is_lost && options.discard_lost_groups)) {
        decision.discards.push(key);
    }
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
