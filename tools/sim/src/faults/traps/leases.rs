//! Traps in which a leader may outlive its lease.

use logdrive_shard::GroupId;

use super::blocks::{STEPS, TrapStep, ask_if_up, cut_off, slow_down};
use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::plan::fault::{FaultKind, Stop};
use crate::plan::trap::Trap;
use crate::workload::commands::order_campaign;
use crate::workload::ops::ClientOpKind;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Starts a lease. A core asks for promises only after its first lease read, whose confirmation then brings the lease.
fn start_lease(world: &mut World, group: GroupId, leader: usize) -> CheckResult {
    let kind =
        if world.setup.shape.leases_hold { ClientOpKind::ReadLease } else { ClientOpKind::ReadLinearizable };
    ask_if_up(world, kind, group, leader)
}

pub(super) fn lose_supporter(world: &mut World, trap: TrapStep, at: u64) -> CheckResult {
    let TrapStep { active, step, group, leader, .. } = trap;
    if step == 0 {
        let others = world.cluster.other_voters(world.timeline.now(), group, leader);
        cut_off(world, active, leader, &others[..others.len().min(1)]);
        world.faults[active].trap.others = others;
    }
    let [candidate, supporter, ..] = world.faults[active].trap.others[..] else { return Ok(()) };
    if step < at {
        return start_lease(world, group, leader);
    }
    let restarts =
        matches!(world.faults[active].fault.what, FaultKind::Trap { what: Trap::SupporterRestarts, .. });
    if step > at {
        order_campaign(world.timeline.now(), &mut world.cluster, group, candidate);
    } else if restarts {
        world.network.set_slow_to_notice(Some(leader));
        let stopped = stop_node(world, supporter, Stop::PowerLoss);
        world.network.set_slow_to_notice(None);
        stopped?;
        if at.is_multiple_of(2) {
            // What it promised under its former settings still binds it.
            world.cluster.nodes[supporter].timeouts_permille = 100;
            world.faults[active].trap.retimed = Some(supporter);
        }
        world.cluster.start_later(&mut world.timeline, supporter, MILLISECOND);
    } else {
        cut_off(world, active, leader, &[supporter]);
        for connection in 0..world.network.connections().len() {
            let nodes = world.network.nodes_of(&world.cluster, connection);
            let notice = nodes.map(|end| if end == leader { 3 * world.setup.election_base() } else { 0 });
            if nodes.contains(&leader) && nodes.contains(&supporter) {
                world.network.reset(&mut world.timeline, connection, notice);
            }
        }
    }
    Ok(())
}

pub(super) fn leader_stalls(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader: node, choice, .. } = trap;
    match step {
        0 => start_lease(world, group, node)?,
        2 => {
            slow_down(world, active, node, world.setup.election_base() * Nanos::from(20 + choice % 30));
            world.faults[active].trap.others = world.cluster.other_voters(world.timeline.now(), group, node);
        }
        // All followers campaign. Each can be elected once its lease promise expires.
        10 => {
            for other in world.faults[active].trap.others.clone() {
                order_campaign(world.timeline.now(), &mut world.cluster, group, other);
            }
        }
        11.. => {
            if let Some(&first) = world.faults[active].trap.others.first() {
                order_campaign(world.timeline.now(), &mut world.cluster, group, first);
            }
        }
        _ => {}
    }
    ask_if_up(world, ClientOpKind::ReadLinearizable, group, node)?;
    ask_if_up(world, ClientOpKind::Propose, group, node)
}

pub(super) fn sleeping_leader(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { step, group, leader: node, span, .. } = trap;
    match step {
        0 | 1 => start_lease(world, group, node),
        2 if world.cluster.nodes[node].responds(world.timeline.now()) => {
            world.cluster.pause(node, world.timeline.now() + span - 2 * (span / STEPS));
            Ok(())
        }
        16..23 => match world.cluster.leader_of(group).filter(|&leader| leader != node) {
            Some(leader) => ask_if_up(world, ClientOpKind::Propose, group, leader),
            None => Ok(()),
        },
        23 if world.setup.shape.leases_hold => ask_if_up(world, ClientOpKind::ReadLease, group, node),
        _ => Ok(()),
    }
}
