//! The building blocks of traps.

use std::ops::Range;

use logdrive_shard::{GroupId, NodeId};

use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::network::Network;
use crate::cluster::state::Cluster;
use crate::plan::setup::Setup;
use crate::workload::ops::ClientOpKind;
use crate::world::requests::ask;
use crate::world::state::World;

/// Steps per trap. They are equally long, except while polling for a condition.
pub(super) const STEPS: u64 = 24;

/// Interval between polls for a condition.
pub(super) const POLL_INTERVAL: Nanos = MILLISECOND;

/// Blocks traffic between a node and `others`; connections hang.
pub(super) fn cut_off(
    cluster: &Cluster,
    network: &mut Network,
    faults: &mut ActiveFaults,
    active: usize,
    node: usize,
    others: &[usize],
) {
    let both = others.iter().flat_map(|&other| [(node, other), (other, node)]);
    faults[active].trap.cuts.extend(both);
    faults.recompute_routes(cluster, network);
}

/// The core of a node that has the group.
pub(super) fn core_range_of(cluster: &Cluster, node: usize, group: GroupId) -> Range<usize> {
    let (at, _) = cluster.home(node, group);
    at.0..at.0 + 1
}

pub(super) fn slow_down(
    setup: &Setup,
    now: Nanos,
    cluster: &mut Cluster,
    faults: &mut ActiveFaults,
    active: usize,
    node: usize,
    up_to: Nanos,
) {
    faults[active].trap.slow = Some((node, up_to));
    faults.slow_disks(setup, now, cluster);
}

/// Picks a running voter other than the leader as the trap's target, if there is one.
pub(super) fn choose_follower(
    now: Nanos,
    cluster: &Cluster,
    faults: &mut ActiveFaults,
    active: usize,
    group: GroupId,
    leader: usize,
    choice: u32,
) {
    let others = cluster.other_voters(now, group, leader);
    let caught = others.get(choice as usize % others.len().max(1));
    faults[active].trap.others = caught.copied().into_iter().collect();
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
        if let Some(leader) = world
            .cluster
            .leader_of(group)
            .filter(|&leader| world.cluster.nodes[leader].responds(world.timeline.now()))
        {
            ask_if_up(world, ClientOpKind::Propose, group, leader)?;
        }
    }
    Ok(())
}
