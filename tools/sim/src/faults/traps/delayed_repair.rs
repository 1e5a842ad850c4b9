//! A trap that delays the repair of lost entries.
//!
//! Peers normally restore an unreadable entry within milliseconds, too soon to test how the member behaves in
//! the meantime.

use logdrive_shard::GroupId;

use super::blocks::{POLL_INTERVAL, TrapStep, ask_if_up, damage_old_entries, write_at_leader};
use crate::check::CheckResult;
use crate::clock::Nanos;
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::frame_filter::FrameFilter;
use crate::cluster::state::Cluster;
use crate::plan::fault::Stop;
use crate::plan::setup::Setup;
use crate::workload::ops::ClientOpKind;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Number of writes before the follower is killed.
const WRITES: u64 = 3;

/// Maximum number of groups per core written to during the delay.
const WRITTEN_MAX: usize = 4;

pub(super) fn delayed_repair(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader, .. } = trap;
    if step < WRITES {
        return ask_if_up(world, ClientOpKind::Propose, group, leader);
    }
    if step == WRITES {
        let others = world.cluster.other_voters(world.timeline.now(), group, leader);
        let Some(&follower) = others.first() else { return Ok(()) };
        world.faults[active].trap.others = vec![follower];
        // After the restart it must read back the entries that it did not know were committed.
        stop_node(world, follower, Stop::Kill)?;
        world.cluster.start_later(&mut world.timeline, follower, POLL_INTERVAL);
        return Ok(());
    }
    let [follower] = world.faults[active].trap.others[..] else { return Ok(()) };
    if world.faults[active].trap.muted.is_none() {
        if world.cluster.nodes[follower].is_up {
            damage_old_entries(world, active, follower, group);
            world.faults[active].trap.muted = Some(FrameFilter::Repairs { to: follower });
            world.faults.recompute_routes(&world.cluster, &mut world.network);
        }
        return Ok(());
    }
    for group in unreadable_groups(&world.cluster, follower) {
        write_at_leader(world, group)?;
    }
    Ok(())
}

/// Delay before the next step.
pub(super) fn delayed_repair_pause(setup: &Setup, faults: &ActiveFaults, active: usize, step: u64) -> Nanos {
    match step {
        WRITES.. if faults[active].trap.muted.is_none() => POLL_INTERVAL,
        ..WRITES => 2 * POLL_INTERVAL,
        _ => setup.election_base() / 8,
    }
}

/// Some of the groups with unreadable entries on a node.
fn unreadable_groups(cluster: &Cluster, node: usize) -> Vec<GroupId> {
    let on_core = |at| {
        let cannot_read = move |slot| cluster.core(at).is_some_and(|core| core.unreadable(slot).is_some());
        let slots = (0..).map(logdrive::core::Slot).zip(cluster.groups_of(at));
        slots
            .filter(move |(slot, _)| cannot_read(*slot))
            .map(|(_, setup)| setup.id)
            .filter(|group| cluster.directory.live().contains(group))
            .take(WRITTEN_MAX)
    };
    cluster.cores_of(node).flat_map(on_core).collect()
}
