//! Steps of the nodes' system clocks.

use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::state::Cluster;
use crate::cluster::wall_clocks::WallClocks;
use crate::plan::fault::{FaultKind, Stop};
use crate::random::chance;
use crate::trace::Trace;
use crate::workload::commands::correct_time;
use crate::workload::operators::Operators;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Recomputes the nodes' steps from the active faults.
fn step_wall_clocks(now: Nanos, cluster: &mut Cluster, faults: &ActiveFaults) {
    for node in 0..cluster.nodes.len() {
        let steps = faults.active_kinds().map(|(what, _)| match *what {
            FaultKind::WallStep { nodes, by_ms, .. } if is_among(nodes, node) => by_ms,
            _ => 0,
        });
        cluster.nodes[node].wall_step_ms = steps.fold(0, i64::saturating_add);
        cluster.clock_changed(now, node);
    }
}

pub(super) fn begin_wall_step(world: &mut World, nodes: u32, reboots: bool) -> CheckResult {
    step_wall_clocks(world.timeline.now(), &mut world.cluster, &world.faults);
    for node in (0..world.cluster.nodes.len()).filter(|&node| reboots && is_among(nodes, node)) {
        if world.cluster.nodes[node].is_up {
            stop_node(world, node, Stop::Kill)?;
            world.cluster.start_later(&mut world.timeline, node, 20 * MILLISECOND);
        }
    }
    Ok(())
}

/// The clocks return. Half the time the operator corrects the cluster at once, whatever else is going on.
pub(super) fn end_wall_step(
    now: Nanos,
    cluster: &mut Cluster,
    faults: &mut ActiveFaults,
    wall_clocks: &mut WallClocks,
    operators: &mut Operators,
    trace: &mut Trace,
) -> CheckResult {
    step_wall_clocks(now, cluster, faults);
    let have_returned = cluster.nodes.iter().all(|node| node.wall_step_ms == 0);
    if have_returned && chance(faults.random(), 2) {
        correct_time(now, cluster, wall_clocks, operators, trace)
    } else {
        Ok(())
    }
}

fn is_among(nodes: u32, node: usize) -> bool {
    nodes.rotate_right(node as u32) & 1 != 0
}
