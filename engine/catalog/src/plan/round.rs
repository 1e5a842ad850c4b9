//! One round of the policy: the next splits, merges and moves. Its cost and its result do not depend on the number of ranges.
//!
//! A round examines a slice of the groups, each by itself and those that need a repair first, and then balances the nodes. The next round goes on where it ended.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::balance::{balance, even_counts};
use super::draft::{Draft, Figure, Situation, size};
use super::regions;
use super::repair::{relieve, restore, to_call_off};
use super::sites::{Goal, Sites};
use super::waits::{Examined, hindrance};
use crate::CATALOG_GROUPS;
use crate::account::Wait;
use crate::command::Step;
use crate::record::{GroupRecord, Stage};
use crate::rule::RuleOverview;
use crate::state::Catalog;

/// The most groups that one round examines.
pub(super) const EXAMINED_MAX: usize = 1024;
/// The upper range of a merge travels through the lower one's log. This leaves a margin below the engine's limit.
const UPPER_BYTES_MAX: u64 = logdrive_formats::api::MERGE_BYTES_MAX / 4 * 3;

#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Round {
    pub(crate) steps: Vec<Step>,
    /// Operations to end, with the reasons.
    pub(crate) called_off: BTreeMap<u64, String>,
    /// What the examined groups wait for.
    pub(crate) waits: Vec<Wait>,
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
    let mut lost = if is_outage { [].into() } else { situation.lost.clone() };
    // An operator who drains a node that is down has given it up.
    let drains = catalog.has_keys || catalog.rules_in_use().is_some() || !situation.only_replaces;
    lost.extend(situation.down.iter().filter(|node| drains && is_draining(catalog, **node)));
    let situation = &Situation { lost, ..situation.clone() };
    let mut draft = Draft::new(catalog, situation);
    let mut rules =
        Vec::from_iter(catalog.rules().iter().map(|rule| RuleOverview::new(rule, catalog.has_keys)));
    let own = examine_catalog(&mut draft);
    let mut groups = catalog.groups.range(situation.cursor.min(CATALOG_GROUPS.start)..CATALOG_GROUPS.start);
    let (urgent, others): (Vec<_>, Vec<_>) =
        groups.by_ref().take(EXAMINED_MAX).partition(|(group, record)| draft.needs_repair(**group, record));
    let slice = urgent.into_iter().chain(others);
    let slice = Vec::from_iter(slice.map(|(group, record)| examine(&mut draft, *group, record, &mut rules)));
    // While a node restarts, the others lead its groups, and would only have to give them back.
    let balances = !situation.down.iter().any(|node| draft.is_awaited(*node) && has_replicas(catalog, *node));
    let mut is_balancing = [false; 2];
    if balances && !situation.only_replaces {
        is_balancing = balance(&mut draft, &slice);
    }
    let placed = slice.iter().filter(|it| balances && it.has_rule && it.problem.is_none());
    placed.for_each(|it| _ = even_counts(&mut draft, it.group, it.record));
    let mut waits = Vec::new();
    let counted = own.iter().filter(|_| situation.cursor == 0).chain(&slice);
    counted.for_each(|examined| examined.account(&draft, is_outage, &mut waits));
    Round {
        called_off: to_call_off(&draft),
        steps: draft.steps,
        waits,
        rules,
        is_balancing,
        is_outage,
        drain_obstacle: drain_obstacle(catalog, situation),
        cursor: groups.next().map_or(0, |(group, _)| *group),
    }
}

/// Without rules, the catalog's own group follows group 1, unless an operator has placed it.
fn examine_catalog<'a>(draft: &mut Draft<'a>) -> Option<Examined<'a>> {
    let catalog = draft.catalog;
    let (&group, record) = catalog.groups.range(CATALOG_GROUPS).next_back()?;
    let has_rule = !catalog.rules().is_empty();
    if has_rule {
        regions::spread_catalog(draft, group, record);
    } else {
        regions::drop_copies(draft, group, record);
    }
    if has_rule || !catalog.follows_first() {
        // With rules, this has work only if too few nodes have a region.
        restore(draft, group, record);
        if has_rule || !draft.situation.only_replaces {
            relieve(draft, group, record);
        }
    }
    Some(Examined { group, record, has_rule, problem: None })
}

/// Plans the most urgent step that a group needs and can take.
fn examine<'a>(
    draft: &mut Draft<'a>,
    group: u64,
    record: &'a GroupRecord,
    rules: &mut [RuleOverview],
) -> Examined<'a> {
    let repair = |draft: &mut Draft<'_>| _ = restore(draft, group, record);
    let (has_rule, problem) = regions::examine(draft, group, record, rules, repair);
    let has_policy = !draft.situation.only_replaces;
    if !has_rule {
        restore(draft, group, record);
    }
    if has_rule || has_policy {
        relieve(draft, group, record);
    }
    if has_policy && draft.is_free(group) && draft.has_quorum(&record.voters) {
        split(draft, group, record)
            .or_else(|| merge(draft, group, record))
            .or_else(|| accept_leader(draft, group, record));
    }
    Examined { group, record, has_rule, problem }
}

fn is_draining(catalog: &Catalog, node: u32) -> bool {
    catalog.nodes.get(&node).is_some_and(|record| record.draining)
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
/// and their data would overload the rest. A node that is down and draining or without replicas is not missed, nor is a region that is cut off.
fn is_outage(catalog: &Catalog, Situation { down, cut_off, .. }: &Situation) -> bool {
    let missing = down
        .difference(cut_off)
        .filter(|node| has_replicas(catalog, **node) && !is_draining(catalog, **node))
        .count();
    let up = catalog.nodes.keys().filter(|node| !down.contains(node)).count();
    missing > 1 && 2 * missing >= up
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
    if !policy.wants_split(usage.bytes, usage.load)
        || !record.range()?.splits_at(key)
        || hindrance(draft, record).is_some()
    {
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
    let (catalog, Situation { policy, configured, .. }) = (draft.catalog, draft.situation);
    let upper = *catalog.index().starts.get(record.range()?.end.as_ref()?)?;
    let other = catalog.groups.get(&upper).filter(|other| other.stage() == Stage::Quiet)?;
    let (bytes, load) =
        (record.bytes().saturating_add(other.bytes()), record.load().saturating_add(other.load()));
    let takes = |node: &u32| {
        draft.is_up(*node) && (other.members().any(|it| it == *node) || draft.has_room(*node, other.bytes()))
    };
    if upper <= *configured
        || !draft.is_free(upper)
        || draft.needs_repair(upper, other)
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
