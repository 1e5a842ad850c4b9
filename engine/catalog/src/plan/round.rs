//! One round of the policy: the next splits, merges and moves. Its cost and its result do not depend on the number of ranges.
//!
//! A round examines a slice of the groups, each by itself, and then balances the nodes. The next round goes on where it ended.

use serde::{Deserialize, Serialize};

use super::balance::balance;
use super::draft::{Draft, Figure, Situation, size};
use super::regions;
use super::sites::{Goal, Sites};
use crate::CATALOG_GROUPS;
use crate::command::Step;
use crate::record::{GroupRecord, Stage};
use crate::rule::RuleOverview;
use crate::state::Catalog;

/// The most groups that one round examines.
pub(super) const EXAMINED_MAX: usize = 1024;
/// The upper range of a merge travels through the lower one's log. This leaves a margin below the engine's limit.
const UPPER_BYTES_MAX: u64 = logdrive::api::MERGE_BYTES_MAX / 4 * 3;

#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Round {
    pub(crate) steps: Vec<Step>,
    /// The cursor of the next round; 0 after the last group.
    pub(crate) cursor: u64,
    /// For the next round.
    pub(crate) is_balancing: [bool; 2],
    /// Many nodes are missing at once, so none was given up.
    pub(crate) is_outage: bool,
    /// Why the replicas of a draining node have nowhere to go.
    pub(crate) drain_obstacle: Option<String>,
    /// For each rule, what the examined groups have shown.
    pub(crate) rules: Vec<RuleOverview>,
}

pub(crate) fn round(catalog: &Catalog, situation: &Situation) -> Round {
    let is_outage = is_outage(catalog, situation);
    let mut lost = situation.lost.clone();
    lost.extend(draining(catalog).filter(|node| situation.down.contains(node)));
    let situation = &Situation { lost: if is_outage { [].into() } else { lost }, ..situation.clone() };
    let mut draft = Draft::new(catalog, situation);
    // Without rules, the catalog's own group follows group 1, unless an operator has placed it.
    if let Some((&group, record)) = catalog.groups.range(CATALOG_GROUPS).next_back() {
        if !catalog.rules().is_empty() {
            regions::spread_catalog(&mut draft, group, record);
        } else if !regions::drop_copies(&mut draft, group, record)
            && catalog.is_pinned
            && draft.is_free(group)
        {
            restore(&mut draft, group, record, None);
        }
    }
    let has_work =
        !situation.lost.is_empty() || draining(catalog).next().is_some() || catalog.rules_in_use().is_some();
    if situation.only_replaces && !has_work {
        return Round { is_outage, ..Round::default() };
    }
    let replicas = (!situation.only_replaces).then(|| catalog.indexed_replicas().into());
    let mut groups = catalog.groups.range(situation.cursor.min(CATALOG_GROUPS.start)..CATALOG_GROUPS.start);
    let mut rules =
        Vec::from_iter(catalog.rules().iter().map(|rule| RuleOverview::new(rule, catalog.has_keys)));
    for (&group, record) in groups.by_ref().take(EXAMINED_MAX) {
        let repair = |draft: &mut Draft<'_>| _ = restore(draft, group, record, None);
        let has_rule = regions::examine(&mut draft, group, record, &mut rules, repair);
        if draft.is_free(group)
            && (has_rule || restore(&mut draft, group, record, replicas).is_none())
            && !situation.only_replaces
        {
            split(&mut draft, group, record)
                .or_else(|| merge(&mut draft, group, record))
                .or_else(|| accept_leader(&mut draft, group, record));
        }
    }
    // While a node restarts, the others lead its groups, and would only have to give them back.
    let balances = !situation.only_replaces && situation.down == situation.lost;
    let is_balancing = if balances { balance(&mut draft) } else { [false; 2] };
    Round {
        steps: draft.steps,
        rules,
        is_balancing,
        is_outage,
        drain_obstacle: drain_obstacle(catalog, situation),
        cursor: groups.next().map_or(0, |(group, _)| *group),
    }
}

/// The draining nodes that still have key ranges. With hash slots, the operator's command plans the moves.
fn draining(catalog: &Catalog) -> impl Iterator<Item = u32> {
    let draining = catalog.nodes.iter().filter(|(_, node)| node.draining && catalog.has_keys);
    draining.map(|(node, _)| *node).filter(|node| has_replicas(catalog, *node))
}

fn has_replicas(catalog: &Catalog, node: u32) -> bool {
    catalog.index().nodes.get(&node).is_some_and(|share| !share.bytes.groups.is_empty())
}

fn drain_obstacle(catalog: &Catalog, situation: &Situation) -> Option<String> {
    let (node, goal) = (
        draining(catalog).next()?,
        Goal { down: situation.down.clone(), allows_zone_majority: true, ..Goal::default() },
    );
    let why = Sites::of(catalog, &goal, catalog.indexed_replicas().into()).err()?;
    Some(format!("node {node} cannot be drained: {why}"))
}

/// Whether several nodes are missing, and at least a third of all. That is more likely a failed switch or zone than so many dead machines,
/// and their data would overload the rest. A node that is down without replicas is not missed, nor is a region that is cut off.
fn is_outage(catalog: &Catalog, Situation { down, cut_off, .. }: &Situation) -> bool {
    let missing = down.difference(cut_off).filter(|node| has_replicas(catalog, **node)).count();
    let up = catalog.nodes.keys().filter(|node| !down.contains(node)).count();
    missing > 1 && 2 * missing >= up
}

/// Replaces the voters that are lost, or draining key ranges. Given the wanted number of `replicas`, it also replaces those that are draining
/// or too many in their zone, and adds those that are missing. A key range loses those beyond a number that was set. The group must have its quorum, and every voter is up afterwards.
fn restore(draft: &mut Draft<'_>, group: u64, record: &GroupRecord, replicas: Option<usize>) -> Option<()> {
    let (Situation { down, lost, .. }, before) = (draft.situation, &record.voters);
    let stays = |at: usize| match replicas {
        Some(_) => draft.fits(before[..at].iter().copied(), before[at]),
        None => !lost.contains(&before[at]) && draining(draft.catalog).all(|node| node != before[at]),
    };
    let may_shrink = draft.catalog.has_keys && draft.catalog.replicas.is_some();
    let replicas = replicas.filter(|replicas| may_shrink || *replicas > before.len()).unwrap_or(before.len());
    let absent = before.iter().filter(|node| down.contains(node));
    if draft.moves_left == 0
        || (before.len() == replicas && (0..before.len()).all(stays))
        || absent.clone().any(|node| !lost.contains(node))
        || 2 * absent.count() >= before.len()
    {
        return None;
    }
    let mut voters: Vec<u32> = (0..before.len()).filter(|at| stays(*at)).map(|at| before[at]).collect();
    let reason = match before.iter().find(|node| !voters.contains(node)) {
        Some(node) if lost.contains(node) => format!("node {node} is down"),
        Some(node) if draft.hosts.contains_key(node) => {
            format!("the zone of node {node} has too many of its voters")
        }
        Some(node) => format!("node {node} is draining or was removed"),
        None if replicas < before.len() => format!("it has {} voters instead of {replicas}", before.len()),
        None => format!("it has {} of {replicas} voters", before.len()),
    };
    // The leader stays, and the fullest nodes go.
    let rank = |node: &u32| {
        let host = draft.hosts.get(node).filter(|_| record.leader() != Some(*node));
        host.map(|host| (host.share(Figure::Bytes) as u64, host.replicas))
    };
    voters.sort_by_key(rank);
    voters.truncate(replicas);
    while voters.len() < replicas {
        let able = draft.hosts.iter().filter(|(node, _)| {
            !voters.contains(node)
                && draft.fits(voters.iter().copied(), **node)
                && draft.has_room(**node, record.bytes())
        });
        voters.push(*able.min_by_key(|(node, _)| draft.rank(group, **node))?.0);
    }
    draft.place(group, voters, None, reason);
    Some(())
}

/// A group's load counts at its preferred leader. If that node takes no leaders, the one that has the load must be named instead.
fn accept_leader(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    let preferred = record.preferred_leader.filter(|node| !draft.shares(Figure::Load, *node))?;
    let leader = record.usage.as_ref().filter(|usage| usage.load > 0)?.leader;
    let is_fit = draft.hosts.contains_key(&leader)
        && regions::may_lead(draft.catalog, record, leader)
        && draft.shares(Figure::Load, leader);
    (is_fit && record.voters.contains(&leader) && draft.moves_left > 0).then(|| {
        draft.place(group, record.voters.clone(), Some(leader), format!("node {preferred} takes no leaders"));
    })
}

fn split(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    let (policy, usage) = (&draft.situation.policy, record.usage.as_ref()?);
    let key = usage.split_key.as_ref().filter(|_| draft.splits_left > 0 && usage.stage != Stage::New)?;
    if !policy.wants_split(usage.bytes, usage.load) || !record.range()?.splits_at(key) {
        return None;
    }
    let reason = match usage.bytes > policy.range_bytes_max {
        true => format!("it has {}, over the limit of {}", size(usage.bytes), size(policy.range_bytes_max)),
        false => format!("it has {} requests/s, over the limit of {}", usage.load, policy.range_load_max),
    };
    draft.split(group, record, key, reason);
    Some(())
}

fn merge(draft: &mut Draft<'_>, group: u64, record: &GroupRecord) -> Option<()> {
    if draft.merges_left == 0 || record.stage() != Stage::Quiet {
        return None;
    }
    let (catalog, Situation { policy, configured, down, .. }) = (draft.catalog, draft.situation);
    let upper = *catalog.index().starts.get(record.range()?.end.as_ref()?)?;
    let other = catalog.groups.get(&upper).filter(|other| other.stage() == Stage::Quiet)?;
    let (bytes, load) =
        (record.bytes().saturating_add(other.bytes()), record.load().saturating_add(other.load()));
    let takes = |node: &u32| {
        !down.contains(node)
            && (other.members().any(|it| it == *node) || draft.has_room(*node, other.bytes()))
    };
    if upper <= *configured
        || !draft.is_free(upper)
        || draft.situation.unmerged.contains(&upper)
        || !policy.allows_merged(bytes, load)
        || other.copied_bytes() > UPPER_BYTES_MAX
        || !record.members().all(|node| takes(&node))
        || catalog.ends_at_rule(record)
        || !catalog.may_join(record, other)
    {
        return None;
    }
    draft.merge(
        group,
        record,
        upper,
        format!("together they have only {} and {load} requests/s", size(bytes)),
    );
    Some(())
}
