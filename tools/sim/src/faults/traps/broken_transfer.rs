//! A trap that interrupts the transfer of a snapshot.

use logdrive::core::TransferStep;
use logdrive_shard::GroupId;

use super::blocks::{POLL_INTERVAL, STEPS, TrapStep, choose_follower, write_everywhere};
use crate::check::CheckResult;
use crate::cluster::connection::SimConnection;
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::plan::fault::Stop;
use crate::workload::commands::{order_snapshots, order_transfer};
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Maximum number of interrupted transfers per trap.
const BREAKS_MAX: u32 = 3;

pub(super) fn break_transfer(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, choice, .. } = trap;
    if step == 0 {
        choose_follower(world, trap);
    }
    let [away] = world.faults[active].trap.others[..] else { return Ok(()) };
    if step == 0 {
        return stop_node(world, away, Stop::Kill);
    }
    if step < STEPS / 2 {
        write_everywhere(world, 3, choice.wrapping_add(step as u32))?;
        if step + 4 == STEPS / 2 {
            let groups = world.cluster.group_count();
            for node in (0..world.cluster.nodes.len()).filter(|&node| node != away) {
                order_snapshots(world.timeline.now(), &mut world.cluster, node, 0, groups);
            }
        }
        return Ok(());
    }
    if step == STEPS / 2 {
        world.cluster.start_later(&mut world.timeline, away, POLL_INTERVAL);
    }
    match world.faults[active].trap.broken {
        ..BREAKS_MAX => interrupt_transfer(world, active, away, choice),
        _ => Ok(()),
    }
}

/// Interrupts a transfer to the node if one has just made progress.
fn interrupt_transfer(world: &mut World, active: usize, away: usize, choice: u32) -> CheckResult {
    let mut parts = std::mem::take(&mut world.faults[active].trap.parts);
    let cores = world.cluster.nodes[away].cores.clone();
    parts.resize(cores.len(), 0);
    let mut moving = None;
    for (seen, at) in parts.iter_mut().zip(cores) {
        let Some(live) = &world.cluster.cores[at].live else { continue };
        let taken = live.core.transfer_counters().parts_taken;
        if std::mem::replace(seen, taken) != taken && moving.is_none() {
            moving = reception_of(&world.cluster, CoreAt(at));
        }
    }
    let trap = &mut world.faults[active].trap;
    trap.parts = parts;
    let Some((at, group, sender)) = moving else { return Ok(()) };
    let how = (choice >> 8).wrapping_add(trap.broken) % 3;
    trap.broken += 1;
    match how {
        0 => {
            let ends = |connection: &SimConnection| {
                connection.ends.contains(&at)
                    && connection.ends.iter().any(|end| world.cluster.cores[end.0].node == sender)
            };
            if let Some(connection) = world.network.connections().iter().position(ends) {
                world.network.reset(&mut world.timeline, connection, [0, 0]);
            }
        }
        1 => {
            stop_node(world, away, Stop::Kill)?;
            world.cluster.start_later(&mut world.timeline, away, POLL_INTERVAL);
        }
        _ => {
            let third = world
                .cluster
                .other_voters(world.timeline.now(), group, sender)
                .into_iter()
                .find(|&node| node != away);
            if let Some(third) = third {
                order_transfer(world.timeline.now(), &mut world.cluster, group, sender, third as u32);
            }
        }
    }
    Ok(())
}

/// An incomplete incoming snapshot: the core, group and sender.
fn reception_of(cluster: &Cluster, at: CoreAt) -> Option<(CoreAt, GroupId, usize)> {
    let core = cluster.core(at)?;
    let slots = (0..cluster.cores[at.0].groups.len() as u32).map(logdrive::core::Slot);
    slots.into_iter().find_map(|slot| {
        let all = core.transfer_status(slot);
        let coming = all.into_iter().find(|transfer| {
            !transfer.outgoing && transfer.step == TransferStep::Moving && transfer.bytes > 0
        });
        let group = cluster.cores[at.0].groups[slot.0 as usize].id;
        coming.map(|transfer| (at, group, transfer.peer.0 as usize - 1))
    })
}
