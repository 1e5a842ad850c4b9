//! Checks what a recovery has left: the owners of the keys, and what happens when the lost nodes return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::maintenance::RecoveryPlan;
use logdrive::mesh::Kind;
use logdrive_shard::{GroupId, LogIndex};

use super::event_loop::run_for;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::cluster::directory::CATALOG;
use crate::machine::effects::Cut;
use crate::machine::range::{KEYS, OWNED_KEYS_QUERY};
use crate::workload::slots::first_slot;
use crate::world::start::start_node;
use crate::world::state::World;

/// What the survivors had at the first plan. Until then, replicas that were removed earlier still retire.
#[derive(Default)]
pub(super) struct Survived {
    pub(super) groups: Vec<GroupId>,
    /// The keys of each intact replica whose group commits nothing, by group and node.
    keys: BTreeMap<(GroupId, usize), u16>,
}

impl Survived {
    pub(super) fn take(world: &mut World, plan: &RecoveryPlan) -> Survived {
        let groups: Vec<_> = world.cluster.directory.ids().filter(|group| is_held(world, *group)).collect();
        let mut keys = BTreeMap::new();
        let is_stuck = |group: &&GroupId| **group != CATALOG && !plan.healthy.contains(group);
        for (&group, node) in groups
            .iter()
            .filter(is_stuck)
            .flat_map(|group| plan.survivors.iter().map(move |node| (group, node.0 as usize - 1)))
        {
            let has_state = world
                .replica(node, group)
                .is_some_and(|(core, slot)| core.group_status(slot).applied > LogIndex(0));
            if has_state && world.setup.shape.is_dynamic && !world.disk_lied(node) {
                keys.extend(keys_of(world, node, group).ok().flatten().map(|keys| ((group, node), keys)));
            }
        }
        Survived { groups, keys }
    }

    /// `served` has the keys of each family that have an owner.
    fn check_kept(&self, world: &mut World, served: &BTreeMap<GroupId, u16>) -> CheckResult {
        let (directory, mut kept) = (&world.cluster.directory, served.clone());
        for (copy, keys) in
            self.keys.iter().filter(|(copy, _)| world.cluster.disaster.set_aside.contains(copy))
        {
            *kept.entry(directory[copy.0].root).or_default() |= keys;
        }
        for (&(group, node), keys) in &self.keys {
            let root = directory[group].root;
            // The operator has removed such keys, or merged them into another family, which drops them.
            let is_dropped = |other: GroupId| {
                directory[other].root == root
                    && (directory[other].is_removal_requested || directory[other].is_guest)
            };
            let lost = keys & !kept.get(&root).copied().unwrap_or(0);
            let is_excused =
                world.disk_lied(node) || world.has_lost_data(node) || directory.ids().any(is_dropped);
            ensure(lost == 0 || is_excused, "a survivor's keys are served or set aside", || {
                format!("{lost:#018b}")
            })
            .map_err(|broken| broken.in_group(group).on_node(world.cluster.nodes[node].id))?;
        }
        let has_last_copies = kept.iter().any(|(root, keys)| served.get(root) != Some(keys));
        world.mark("last copies set aside by a recovery", has_last_copies);
        Ok(())
    }
}

/// Whether a running node has any state of a group.
pub(super) fn is_held(world: &World, group: GroupId) -> bool {
    let mut replicas = (0..world.nodes()).filter_map(|node| world.replica(node, group));
    replicas.any(|(core, slot)| core.group_status(slot).raft.last > LogIndex(0))
}

/// Starts the lost nodes whose disks are intact. They must stop serving, and neither side may take the other's data.
pub(super) fn return_lost_nodes(world: &mut World) -> CheckResult {
    let returning = Vec::from_iter(world.cluster.disaster.intact.clone());
    world.keep_observers(|_| false);
    world.cluster.disaster.have_returned = true;
    for &node in &returning {
        world.cluster.nodes[node].stays_down = false;
        start_node(world, node)?;
    }
    run_for(world, SECOND / 2)?;
    for node in returning.into_iter().filter(|node| world.is_up(*node)).collect::<Vec<_>>() {
        let (id, is_left_out) =
            (world.cluster.nodes[node].id, world.cluster.disaster.standing(node).is_left_out);
        world.mark("lost nodes that learn of the recovery", is_left_out);
        for (&group, refounding) in &world.cluster.disaster.refoundings {
            let last = world.replica(node, group).map(|(core, slot)| core.group_status(slot).raft.last);
            ensure(last < Some(refounding.restart), "no node takes data from another history", || {
                format!("{last:?}")
            })
            .map_err(|broken| broken.in_group(group).on_node(id))?;
        }
    }
    Ok(())
}

/// Checks that no key has two owners, and that each has one unless groups were given up or removed. Returns whether a key of
/// a configured group's family has none.
pub(super) fn check_owners(
    world: &mut World,
    has_losses: bool,
    survived: &Survived,
) -> Result<bool, Box<Violation>> {
    let held = &survived.groups;
    let mut owners = BTreeMap::<GroupId, u16>::new();
    let mut incomplete = BTreeSet::new();
    let ids = world.cluster.directory.ids().filter(|group| world.setup.shape.is_dynamic && *group != CATALOG);
    for group in ids.collect::<Vec<_>>() {
        let record = &world.cluster.directory[group];
        let root = record.root;
        let has_merged = record.successor.is_some() && held.contains(&group);
        // A recovery cannot tell such a group from one that was removed, even if a child of it has survived.
        let is_unknown = record.cut.is_none() && world.cluster.is_dynamic(group) && !held.contains(&group);
        let has_survived = |cut: &Cut| is_held(world, cut.child);
        world.mark(
            "lost groups with a surviving child",
            is_unknown && !record.is_removal_requested && record.children.iter().any(has_survived),
        );
        if record.is_removal_requested
            || is_unknown
            || (record.cut.is_some() && !is_held(world, group) && !has_merged)
        {
            incomplete.insert(root);
        }
        let replicas = (0..world.nodes()).filter_map(|node| world.replica(node, group));
        let leaders = replicas.filter(|(core, slot)| core.is_leader(*slot)).count();
        ensure(leaders <= 1, "one group lives under an id", String::new)
            .map_err(|broken| broken.in_group(group))?;
        let Some(leader) = world.leader_of(group) else { continue };
        let Some(keys) = keys_of(world, leader, group)? else { continue };
        let mut first_keys = world.cluster.directory[group].keys.clone().filter(|key| *key < KEYS as u32);
        world.mark(
            "recovered groups without their first keys",
            keys != 0 && first_keys.all(|key| keys >> key & 1 == 0),
        );
        let taken = owners.entry(root).or_default();
        ensure(*taken & keys == 0, "no key has two owners", || format!("{keys:#018b} and {taken:#018b}"))
            .map_err(|broken| broken.in_group(group))?;
        *taken |= keys;
    }
    survived.check_kept(world, &owners)?;
    let has_gaps = owners.iter().any(|(root, keys)| *keys != u16::MAX && !world.cluster.is_dynamic(*root));
    owners.retain(|root, _| !has_losses && !incomplete.contains(root));
    owners.into_iter().try_for_each(|(root, keys)| {
        ensure(keys == u16::MAX, "every key has an owner", || format!("{keys:#018b}"))
            .map_err(|broken| broken.in_group(root))
    })?;
    Ok(has_gaps)
}

/// Asks a node's replica.
fn keys_of(world: &mut World, node: usize, group: GroupId) -> Result<Option<u16>, Box<Violation>> {
    let ((at, slot), token) = (world.cluster.request_target(node, group), world.maintenance.next_token());
    let Some(port) = world.cluster.cores[at.0].live.as_ref().map(|live| live.port) else { return Ok(None) };
    let read = Kind::Read(ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO });
    let has_slots = world.setup.shape.has_slots;
    let query = if has_slots { [&[u8::MAX; 8], OWNERSHIP_QUERY].concat() } else { OWNED_KEYS_QUERY.into() };
    // The reply follows the counter. A group with hash slots that was never split has all of them.
    let keys_in = |reply: Vec<u8>| match Ownership::decode(&reply[8..]).map(Ownership::slots) {
        _ if !has_slots => reply.last_chunk().copied().map(u16::from_le_bytes),
        Some(slots) => {
            Some((0..KEYS as u32).filter(|key| slots.contains(&first_slot(*key))).map(|key| 1 << key).sum())
        }
        None => Some(u16::MAX),
    };
    world.cluster.input(world.timeline.now(), at, read.event(port, token, slot, &query));
    for _ in 0..SECOND / MILLISECOND {
        run_for(world, MILLISECOND)?;
        if let Some(reply) = world.maintenance.take(token) {
            return Ok(reply.ok().and_then(keys_in));
        }
    }
    Err(Violation::new("a local read is answered", String::new()).in_group(group))
}
