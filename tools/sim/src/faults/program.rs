//! Faults that change a node's program or settings: panicking state machines and shorter timeouts.

use std::rc::Rc;

use crate::check::CheckResult;
use crate::clock::MILLISECOND;
use crate::cluster::state::Cluster;
use crate::counts::Tally;
use crate::machine::bug::Bug;
use crate::plan::fault::{BugKind, Stop};
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Injects a state machine bug into one node or all nodes.
pub(super) fn begin_bug(cluster: &mut Cluster, node: usize, after: u16, kind: BugKind) {
    if cluster.nodes.iter().any(|node| node.program.borrow().is_there()) {
        // One bug at a time: a group has only enough replicas to tolerate one.
        return;
    }
    let bug = Rc::new(Bug::new(after, kind != BugKind::Once));
    for of in 0..cluster.nodes.len() {
        if of == node || kind == BugKind::Everywhere {
            cluster.nodes[of].program.replace(Rc::clone(&bug));
        }
    }
}

/// Removes the bug from every node, restarting them if it triggered.
pub(super) fn repair_program(world: &mut World, node: usize) -> CheckResult {
    let bug = Rc::clone(&world.cluster.nodes[node].program.borrow());
    let was_met = bug.has_struck();
    for of in 0..world.cluster.nodes.len() {
        if !Rc::ptr_eq(&world.cluster.nodes[of].program.borrow(), &bug) {
            continue;
        }
        world.cluster.nodes[of].program.replace(Rc::default());
        if was_met && world.cluster.nodes[of].is_up {
            world.reached.tally("programs repaired");
            stop_node(world, of, Stop::Kill)?;
            let pause = 20 * MILLISECOND + world.faults.random().below(100 * MILLISECOND);
            world.cluster.start_later(&mut world.timeline, of, pause);
        }
    }
    Ok(())
}

/// Makes the entry harmless, with a new program or behind the backs of the nodes.
pub(super) fn end_fatal_entry(world: &mut World, restarts: bool) -> CheckResult {
    if restarts {
        return repair_program(world, 0);
    }
    world.cluster.nodes.iter().for_each(|node| _ = node.program.take());
    Ok(())
}

/// Restarts a node with its timeouts scaled by `permille` thousandths.
pub(super) fn restart_with_timeouts(world: &mut World, node: usize, permille: u16) -> CheckResult {
    world.cluster.nodes[node].timeouts_permille = permille;
    if world.cluster.nodes[node].is_up && !world.cluster.nodes[node].has_lost_data {
        let how = if world.faults.random().below(2) == 0 { Stop::Kill } else { Stop::Clean };
        stop_node(world, node, how)?;
        world.cluster.start_later(&mut world.timeline, node, MILLISECOND);
    }
    Ok(())
}
