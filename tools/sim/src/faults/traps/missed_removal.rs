//! A trap in which a member misses another's removal, and can then reach only the removed node.
//!
//! If the removed node still voted after discarding its log, the two could elect a leader under the old
//! configuration and lose acknowledged writes.

use logdrive_shard::{GroupId, MemberKind, MemberStep};

use super::blocks::{POLL_INTERVAL, STEPS, TrapStep, ask_if_up, cut_off, find_outsider};
use crate::check::CheckResult;
use crate::plan::fault::Stop;
use crate::workload::commands::order_campaign;
use crate::workload::ops::ClientOpKind;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// The step at which the member restarts. By then the removed member has discarded its log.
const WAKES_AT: u64 = STEPS - 6;

pub(super) fn missed_removal(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader, choice, .. } = trap;
    if step == 0 {
        let mut others = world.cluster.other_voters(world.timeline.now(), group, leader);
        let first = choice as usize % others.len().max(1);
        others.rotate_left(first);
        let successor = find_outsider(world.timeline.now(), &world.cluster, group, leader);
        let [sleeper, gone, ..] = others[..] else { return Ok(()) };
        if others.len() > 2 || successor.is_some() {
            world.faults[active].trap.others = [sleeper, gone].into_iter().chain(successor).collect();
            return stop_node(world, sleeper, Stop::Kill);
        }
    }
    let [sleeper, gone, ref rest @ ..] = world.faults[active].trap.others[..] else { return Ok(()) };
    let successor = rest.first().copied();
    if step < WAKES_AT {
        let Some(leader) = world.cluster.leader_of(group) else { return Ok(()) };
        replace_in_steps(world, group, leader, gone, successor);
        return ask_if_up(world, ClientOpKind::Propose, group, leader);
    }
    if step == WAKES_AT {
        let rest: Vec<usize> =
            (0..world.cluster.nodes.len()).filter(|&node| ![sleeper, gone].contains(&node)).collect();
        cut_off(world, active, sleeper, &rest);
        world.cluster.start_later(&mut world.timeline, sleeper, POLL_INTERVAL);
    }
    order_campaign(world.timeline.now(), &mut world.cluster, group, sleeper);
    Ok(())
}

/// Requests the next change needed to remove `gone` and add `successor`, if any.
fn replace_in_steps(world: &mut World, group: GroupId, leader: usize, gone: usize, successor: Option<usize>) {
    let (now, cluster, operators) = (world.timeline.now(), &mut world.cluster, &mut world.operators);
    let Some(membership) = cluster.replica(leader, group).map(|(core, slot)| core.membership(slot).0.clone())
    else {
        return;
    };
    let gone = cluster.nodes[gone].id;
    if !membership.contains(gone) {
        return;
    }
    let remove = MemberStep::Remove(gone);
    match successor.map(|node| (cluster.nodes[node].id, membership.kind(cluster.nodes[node].id))) {
        Some((id, MemberKind::Stranger)) => {
            operators.order_steps(now, cluster, group, leader, &[MemberStep::AddLearner(id)]);
        }
        Some((id, MemberKind::Learner)) => {
            operators.order_steps(now, cluster, group, leader, &[remove, MemberStep::Promote(id)]);
        }
        // A move may have shrunk the group meanwhile, and two voters would tolerate no damage.
        _ if membership.voters().len() <= 3 => {}
        _ => operators.order_steps(now, cluster, group, leader, &[remove]),
    }
}
