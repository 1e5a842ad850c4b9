//! The building blocks of traps.

use logdrive_shard::{GroupId, NodeId};

use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::state::Cluster;
use crate::faults::disk::DiskFaults;
use crate::workload::ops::ClientOpKind;
use crate::world::requests::ask;
use crate::world::state::World;

/// Steps per trap. They are equally long, except while polling for a condition.
pub(super) const STEPS: u64 = 24;

/// Interval between polls for a condition.
pub(super) const POLL_INTERVAL: Nanos = MILLISECOND;

/// One step of a trap.
#[derive(Clone, Copy)]
pub(super) struct TrapStep {
    /// The trap's index among the active faults.
    pub(super) active: usize,
    /// Counts from 0.
    pub(super) step: u64,
    pub(super) group: GroupId,
    /// The node that led the group when the trap began.
    pub(super) leader: usize,
    /// Selects among the trap's variants.
    pub(super) choice: u32,
    /// The length of the whole trap.
    pub(super) span: Nanos,
}

/// Blocks traffic between a node and `others`; connections hang.
pub(super) fn cut_off(world: &mut World, active: usize, node: usize, others: &[usize]) {
    let both = others.iter().flat_map(|&other| [(node, other), (other, node)]);
    world.faults[active].trap.cuts.extend(both);
    world.faults.recompute_routes(&world.cluster, &mut world.network);
}

/// Ends the trap's cuts, and delivers what they held back.
pub(super) fn reconnect(world: &mut World, active: usize) {
    world.faults[active].trap.cuts.clear();
    world.faults.recompute_routes(&world.cluster, &mut world.network);
    world.network.deliver_delayed(&mut world.timeline);
}

/// Damages what a node wrote before its restart, and forces the group's core to read it from disk.
pub(super) fn damage_old_entries(world: &mut World, active: usize, node: usize, group: GroupId) {
    DiskFaults::of(world).damage_previous_boot(node, group);
    let (at, _) = world.cluster.home(node, group);
    world.faults[active].trap.cacheless_cores = at.0..at.0 + 1;
    world.faults.empty_caches(&world.buggify);
}

pub(super) fn slow_down(world: &mut World, active: usize, node: usize, up_to: Nanos) {
    world.faults[active].trap.slow = Some((node, up_to));
    world.faults.slow_disks(&world.setup, world.timeline.now(), &mut world.cluster);
}

/// Picks a running voter other than the leader as the trap's target, if there is one.
pub(super) fn choose_follower(world: &mut World, trap: TrapStep) {
    let others = world.cluster.other_voters(world.timeline.now(), trap.group, trap.leader);
    let caught = others.get(trap.choice as usize % others.len().max(1));
    world.faults[trap.active].trap.others = caught.copied().into_iter().collect();
}

/// A running node outside the leader's configuration.
pub(crate) fn find_outsider(now: Nanos, cluster: &Cluster, group: GroupId, leader: usize) -> Option<usize> {
    let (core, slot) = cluster.replica(leader, group)?;
    let membership = core.membership(slot).0;
    (0..cluster.nodes.len()).find(|&node| {
        let state = &cluster.nodes[node];
        state.responds(now) && !state.has_lost_data && !membership.contains(state.id)
    })
}

pub(super) fn ask_if_up(world: &mut World, kind: ClientOpKind, group: GroupId, node: usize) -> CheckResult {
    if world.cluster.nodes[node].is_up {
        ask(world, kind, group, NodeId(node as u32 + 1))?;
    }
    Ok(())
}

/// Proposes a write at the leaders of `count` groups.
pub(super) fn write_everywhere(world: &mut World, count: u32, first: u32) -> CheckResult {
    for group in 0..count.min(world.cluster.group_count()) {
        let group = world.cluster.group(first.wrapping_add(group));
        write_at_leader(world, group)?;
    }
    Ok(())
}

/// Proposes a write if the group has a leader that responds.
pub(super) fn write_at_leader(world: &mut World, group: GroupId) -> CheckResult {
    let responds = |&leader: &usize| world.cluster.nodes[leader].responds(world.timeline.now());
    let Some(leader) = world.cluster.leader_of(group).filter(responds) else { return Ok(()) };
    ask_if_up(world, ClientOpKind::Propose, group, leader)
}
