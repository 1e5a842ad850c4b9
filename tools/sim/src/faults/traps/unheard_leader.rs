//! A trap that drops one group's leader messages and nothing else.
//!
//! Liveness is one exchange per pair of cores, for all their groups. When a follower abandons one group's
//! leader, the only sign is a counter in its pulses.

use super::blocks::{TrapStep, ask_if_up, cut_off};
use crate::check::CheckResult;
use crate::cluster::frame_filter::FrameFilter;
use crate::workload::commands::order_campaign;
use crate::workload::ops::ClientOpKind;
use crate::world::state::World;

/// The step in which the follower leaves.
const LEAVES_AT: u64 = 8;

pub(super) fn unheard_leader(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader, .. } = trap;
    if step == 0 {
        let mut others = world.cluster.other_voters(world.timeline.now(), group, leader);
        if others.len() < 2 {
            return Ok(());
        }
        // The isolated voters plus the deserter form a quorum. Until it deserts, the leader has one.
        let deaf: Vec<usize> = others.drain(..others.len() / 2).collect();
        cut_off(world, active, leader, &deaf);
        world.faults[active].trap.others = others;
    }
    let Some(&deserter) = world.faults[active].trap.others.first() else { return Ok(()) };
    if step < LEAVES_AT {
        // The first read's round shows the epochs that echoes and leases rest on.
        return ask_if_up(world, ClientOpKind::ReadLinearizable, group, leader);
    }
    if step == LEAVES_AT {
        world.faults[active].trap.muted = Some(FrameFilter::Leader { from: leader, to: deserter, group });
        world.faults.recompute_routes(&world.cluster, &mut world.network);
    }
    order_campaign(world.timeline.now(), &mut world.cluster, group, deserter);
    Ok(())
}
