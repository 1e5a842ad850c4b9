//! The catalog and the nodes' directories come to match the groups, the planner clears the nodes that it should, and what a client by key is told of its writes is true.

use std::collections::BTreeSet;
use std::ops::Range;

use logdrive::api::CallOutcome;
use logdrive_catalog::{Catalog, Change, GroupRecord, Operation, Phase};
use logdrive_shard::{GroupId, NodeId};

use crate::check::{CheckResult, ensure};
use crate::cluster::directory::{CATALOG, Stage};
use crate::machine::keys::{KEYS, ordered_name};
use crate::workload::catalog::options;
use crate::workload::programs::state::Keyed;
use crate::workload::slots::first_slot;
use crate::world::state::{Observer, World};

/// Checks the outcomes of writes by key, which may each have taken several calls. `commands` checks that each applies once.
pub(super) struct KeyedCalls;

impl Observer for KeyedCalls {
    fn name(&self) -> &'static str {
        "calls by key"
    }

    fn interrupted(&mut self, world: &World) -> CheckResult {
        self.finished(world)
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        let is_applied = |write: &Keyed| {
            world
                .programs
                .keyed_ops
                .get(write)
                .is_some_and(|op| world.history.applied_position(*op).is_some())
        };
        world.services.shared.borrow().outcomes.iter().try_for_each(|(write, outcome)| {
            let is_true = match outcome {
                CallOutcome::Ran => is_applied(write),
                CallOutcome::NeverRan => !is_applied(write),
                _ => true,
            };
            ensure(is_true, "the outcome of a write by key is true", || format!("{write:?}: {outcome:?}"))
        })
    }
}

/// Where the catalog, or a node's directory, differs from the groups; `None` if nothing does and no operation is under way.
pub(crate) fn why_outdated(world: &World, catalog: &Catalog) -> Option<String> {
    if let Some(operation) = catalog.under_way().next() {
        return Some(format!("operation {}: {operation}", operation.id));
    }
    if let Some(operation) =
        catalog.operations.iter().find(|it| it.phase == Phase::Done && !has_happened(world, it))
    {
        return Some(format!("operation {} has not happened: {operation}", operation.id));
    }
    let live = world.cluster.directory.live();
    if let Some((gone, _)) = catalog.data_groups().find(|(group, _)| !live.contains(&GroupId(*group))) {
        return Some(format!("it lists group {gone}"));
    }
    live.iter().find_map(|&group| {
        let Some(listed) = catalog.groups.get(&group.0) else {
            return Some(format!("it lacks group {group}"));
        };
        let record = &world.cluster.directory[group];
        let keys = if record.root == GroupId(1) { record.owned() } else { 0..0 };
        let leader = world.leader_of(group).and_then(|leader| world.replica(leader, group));
        let voters: Option<Vec<u32>> =
            leader.map(|(core, slot)| core.membership(slot).0.voters().iter().map(|node| node.0).collect());
        if !has_keys(listed, &keys, world.setup.shape.has_slots) || voters.as_ref() != Some(&listed.voters) {
            return Some(format!("group {group} has keys {keys:?} and voters {voters:?}, not {listed:?}"));
        }
        let copies = leader
            .map(|(core, slot)| BTreeSet::from_iter(core.membership(slot).0.copies().map(|node| node.0)));
        if !copies.iter().flatten().eq(&listed.copies) {
            return Some(format!("group {group} has copies {copies:?}, not {listed:?}"));
        }
        misplaced(world, catalog, group)
            .or_else(|| against_rule(world, catalog, group))
            .or_else(|| misrouted(world, group, keys))
    })
}

fn has_happened(world: &World, operation: &Operation) -> bool {
    let directory = &world.cluster.directory;
    let record =
        |group: u64| Some(GroupId(group)).filter(|it| directory.contains(*it)).map(|it| &directory[it]);
    match operation.change {
        Change::Move { group, ref voters } => record(group).is_some_and(|record| {
            // A group that was never moved has the voters that it began with.
            *voters == operation.before.voters
                || record.voter_sets.iter().any(|set| set.iter().map(|node| &node.0).eq(voters))
        }),
        Change::Merge { upper, .. } => record(upper).is_some_and(|record| record.successor.is_some()),
        Change::Remove { group } => record(group).is_some_and(|record| record.stage == Stage::Removed),
        _ => operation.new_group.and_then(record).is_some_and(|record| record.stage >= Stage::Established),
    }
}

/// A voter that the planner must replace by itself, because it is lost or draining and enough other nodes are left. Zones may forbid that.
fn misplaced(world: &World, catalog: &Catalog, group: GroupId) -> Option<String> {
    let (options, voters) = (options(world.plan(), NodeId(1)), &catalog.groups[&group.0].voters);
    let is_lost = |node: u32| world.has_lost_data(node as usize - 1);
    let is_draining = |node: u32| catalog.nodes.get(&node).is_some_and(|record| record.draining);
    let usable = catalog
        .nodes
        .keys()
        .filter(|node| !is_lost(**node) && !is_draining(**node) && !world.holds_damage(**node as usize - 1))
        .count();
    let must_go = |node: &&u32| match voters.iter().any(|node| is_lost(*node)) {
        true => is_lost(**node) && options.replace_after.is_some(),
        false => is_draining(**node) && options.policy.is_some(),
    };
    let can_move = group != CATALOG
        && options.zone.is_none()
        && catalog.rule_of(&catalog.groups[&group.0]).is_none()
        && usable >= voters.len().max(catalog.replicas().into());
    let node = voters.iter().find(must_go).filter(|_| can_move)?;
    let history = catalog.operations.iter().filter(|it| involves(it, group.0)).map(Operation::to_string);
    Some(format!("group {group} stays on node {node}, after {:?}", Vec::from_iter(history)))
}

/// How a group breaks a rule that the nodes could meet. The regions come from the nodes' options, not from the catalog.
fn against_rule(world: &World, catalog: &Catalog, group: GroupId) -> Option<String> {
    let (record, nodes) = (&catalog.groups[&group.0], 1..=world.nodes() as u32);
    let is_fit =
        |node: u32| !world.has_lost_data(node as usize - 1) && !world.holds_damage(node as usize - 1);
    if catalog.rules().is_empty() || !nodes.clone().all(is_fit) {
        return None;
    }
    let own = &world.cluster.directory[group];
    let rule_at = |key: u32| {
        let name = if record.keys.is_some() {
            ordered_name(key).to_vec()
        } else {
            first_slot(key).to_be_bytes().to_vec()
        };
        catalog.rules().iter().position(|rule| rule.keys.contains(&name))
    };
    let rules = BTreeSet::from_iter(own.owned().filter(|_| own.root == GroupId(1)).map(rule_at));
    if rules.len() > 1 {
        return Some(format!("group {group} reaches across the rules {rules:?}"));
    }
    let rule = &catalog.rules()[(*rules.first()?)?];
    let region = |node: &u32| options(world.plan(), NodeId(*node)).region.unwrap_or_default();
    let usable = nodes.filter(|node| catalog.nodes.get(node).is_some_and(|it| !it.draining));
    let in_regions =
        |regions: &[String]| Vec::from_iter(usable.clone().filter(|node| regions.contains(&region(node))));
    let (home, single) = (in_regions(&rule.voters), |name: &String| in_regions(std::slice::from_ref(name)));
    if home.len() < usize::from(rule.replicas) || rule.voters.iter().any(|name| single(name).is_empty()) {
        return None;
    }
    let has_voters = record.voters.len() == usize::from(rule.replicas)
        && record.voters.iter().all(|node| home.contains(node))
        && rule.voters.iter().all(|name| record.voters.iter().any(|node| region(node) == *name));
    let has_copy = |name: &String| {
        let spare = Vec::from_iter(single(name).into_iter().filter(|node| !record.voters.contains(node)));
        spare.is_empty() || record.copies.iter().filter(|node| spare.contains(node)).count() == 1
    };
    let has_copies = rule.copies.iter().all(has_copy)
        && record.copies.iter().all(|node| rule.copies.contains(&region(node)));
    let preferred = world.leader_of(group).and_then(|leader| world.replica(leader, group));
    let preferred = preferred.map(|(core, slot)| core.membership(slot).0.preferred_leader().0);
    let leads = rule.leader.as_ref().is_none_or(|name| {
        rule.voters.len() == 1 || preferred.is_some_and(|node| node > 0 && region(&node) == *name)
    });
    world.mark("catalog: rules met", has_voters && has_copies && leads);
    (!(has_voters && has_copies && leads)).then(|| format!("group {group} is {record:?}, against {rule:?}"))
}

fn involves(operation: &Operation, group: u64) -> bool {
    [operation.change.group(), operation.new_group].contains(&Some(group))
        || matches!(operation.change, Change::Merge { upper, .. } if upper == group)
}

fn has_keys(listed: &GroupRecord, keys: &Range<u32>, has_slots: bool) -> bool {
    let Some(bounds) = &listed.keys else {
        return (keys.is_empty() && listed.slots.is_empty())
            || (has_slots && listed.slots == (first_slot(keys.start)..first_slot(keys.end)));
    };
    (0..KEYS as u32).all(|key| bounds.contains(&ordered_name(key)) == keys.contains(&key))
}

/// A node whose directory does not lead straight to the group for one of its hash slots.
fn misrouted(world: &World, group: GroupId, keys: Range<u32>) -> Option<String> {
    let shared = world.services.shared.borrow();
    shared.nodes.iter().filter(|_| world.setup.shape.has_slots).find_map(|(node, handles)| {
        let directory = handles.service.directory();
        let slot = keys.clone().map(first_slot).find(|slot| directory.group_of(*slot) != Some(group.0));
        let is_held_back = directory.unreported.contains(&group.0);
        (slot.is_some() || is_held_back)
            .then(|| format!("node {} does not route to group {group}: {directory:?}", node + 1))
    })
}
