//! Runs the steps of traps, and undoes their effects.

use super::blocks::{POLL_INTERVAL, STEPS, TrapStep};
use super::broken_transfer::break_transfer;
use super::delayed_repair::{delayed_repair, delayed_repair_pause};
use super::leases::{leader_stalls, lose_supporter, sleeping_leader};
use super::log::{full_disk, late_writes, old_writes, only_copy, unread};
use super::lost_vote::{VOTES_WITHIN, lost_vote};
use super::missed_removal::missed_removal;
use super::unheard_leader::unheard_leader;
use crate::check::CheckResult;
use crate::cluster::active_faults::ActiveFault;
use crate::cluster::timeline::WorldEvent;
use crate::faults::disk::empty_disks;
use crate::faults::network::reset_disturbed_connections;
use crate::faults::pauses::resume_node;
use crate::faults::program::restart_with_timeouts;
use crate::plan::fault::FaultKind;
use crate::plan::trap::Trap;
use crate::world::state::World;

/// Runs a trap's next step.
pub(crate) fn step_trap(world: &mut World, active: usize) -> CheckResult {
    let ActiveFault { fault, node, group, is_over, trap } = &mut world.faults[active];
    let (node, group, span) = (*node, *group, fault.span);
    let FaultKind::Trap { what, choice, .. } = fault.what else { return Ok(()) };
    if *is_over {
        return Ok(());
    }
    let step = trap.step;
    trap.step += 1;
    let trap = TrapStep { active, step, group, leader: node, choice, span };
    let mut pause = span / STEPS;
    match what {
        Trap::OldWrites => old_writes(world, trap)?,
        Trap::SupporterRestarts | Trap::SupporterLeaves => {
            let at = 8 + u64::from(choice % 8);
            lose_supporter(world, trap, at)?;
            if step >= at {
                pause = world.setup.election_base() / 24;
            }
        }
        Trap::LeaderStalls => leader_stalls(world, trap)?,
        Trap::Sleeper => sleeping_leader(world, trap)?,
        Trap::FullDisk => full_disk(world, trap)?,
        Trap::Transfer => {
            break_transfer(world, trap)?;
            if step >= STEPS / 2 {
                pause = POLL_INTERVAL;
            }
        }
        Trap::OnlyCopy => only_copy(world, trap)?,
        Trap::LateWrites => late_writes(world, trap)?,
        Trap::Unread => unread(world, trap)?,
        Trap::Doubt => {
            lost_vote(world, trap)?;
            if step < 2 {
                // The vote must be among the last writes.
                pause = VOTES_WITHIN;
            }
        }
        Trap::Slept => missed_removal(world, trap)?,
        Trap::Unheard => unheard_leader(world, trap)?,
        Trap::Wounds => {
            delayed_repair(world, trap)?;
            pause = delayed_repair_pause(&world.setup, &world.faults, active, step);
        }
    }
    world.timeline.put_after(pause.max(POLL_INTERVAL), WorldEvent::ContinueFault { active: active as u32 });
    Ok(())
}

/// Undoes a trap's effects.
pub(crate) fn end_trap(world: &mut World, active: usize) -> CheckResult {
    let node = world.faults[active].node;
    world.faults.recompute_routes(&world.cluster, &mut world.network);
    world.faults.slow_disks(&world.setup, world.timeline.now(), &mut world.cluster);
    world.network.deliver_delayed(&mut world.timeline);
    world.faults.empty_caches(&world.buggify);
    match world.faults[active].fault.what {
        FaultKind::Trap { what: Trap::Unheard | Trap::Wounds, .. } => {
            reset_disturbed_connections(&mut world.timeline, &mut world.network, &mut world.faults)
        }
        FaultKind::Trap { what: Trap::Sleeper, .. }
            if world.cluster.nodes[node].paused_until <= world.timeline.now() =>
        {
            resume_node(&mut world.timeline, &mut world.cluster, &mut world.network, &mut world.mesh, node);
        }
        FaultKind::Trap { what: Trap::FullDisk, .. } => empty_disks(&world.setup, &mut world.cluster, node),
        _ => {}
    }
    world.faults[active].trap.retimed.map_or(Ok(()), |node| restart_with_timeouts(world, node, 1_000))
}
