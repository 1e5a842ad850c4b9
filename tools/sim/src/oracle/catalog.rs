//! The catalog and the nodes' directories come to match the groups, and what a client by key is told of its writes is true.

use std::ops::Range;

use logdrive::api::CallOutcome;
use logdrive_catalog::{Catalog, GroupRecord};
use logdrive_shard::GroupId;

use crate::check::{CheckResult, ensure};
use crate::machine::range::{KEYS, ordered_name};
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
    let live = world.cluster.directory.live();
    if let Some(gone) = catalog.groups.keys().find(|group| !live.contains(&GroupId(**group))) {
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
        misrouted(world, group, keys)
    })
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
