//! Ends the faults: first for a random quorum, then for the remaining node.

use logdrive_shard::NodeId;

use crate::check::CheckResult;
use crate::clock::Nanos;
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::damage_tracker::DamageTracker;
use crate::cluster::node::CoreAt;
use crate::cluster::quorums::is_orphaned;
use crate::cluster::state::Cluster;
use crate::counts::{Counts, Tally};
use crate::faults::apply::end_all_faults;
use crate::faults::pauses::resume_node;
use crate::plan::fault::Stop;
use crate::plan::setup::Setup;
use crate::random::chance;
use crate::workload::ops::ClientOpKind;
use crate::world::requests::ask;
use crate::world::start::start_node;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Writes that a group gets just after it has lost its quorum.
const ORPHANED_WRITES: u32 = 400;

/// Ends all faults and restarts stopped nodes, except that one node may stay down or paused.
pub(super) fn heal_a_quorum(world: &mut World) -> CheckResult {
    end_all_faults(world)?;
    world.buggify.end();
    let broken =
        choose_broken(&world.setup, &world.cluster, &mut world.faults, &mut world.damage, &mut world.reached);
    for node in 0..world.cluster.nodes.len() {
        if broken == Some(node) {
            keep_unavailable(world, node)?;
        } else if !world.cluster.nodes[node].is_up && !world.cluster.nodes[node].stays_down {
            world.cluster.nodes[node].disk_is_suspect = world.damage.disk_lied(node);
            start_node(world, node)?;
        }
    }
    replace_failing_disks(world)?;
    world.trace.note(
        world.timeline.now(),
        NodeId::NONE,
        format!("troubles stop; stays broken: {broken:?} (from 0)"),
    );
    if world.setup.shape.is_heavy { flood_orphans(world) } else { Ok(()) }
}

/// Ends all faults and restarts stopped nodes.
pub(super) fn heal(world: &mut World) -> CheckResult {
    end_all_faults(world)?;
    world.buggify.end();
    heal_the_rest(world)
}

/// Picks the node that stays unavailable. There is none in a third of the runs, with fewer than three
/// nodes, or if a node has lost its data or may need it to resolve a doubt.
fn choose_broken(
    setup: &Setup,
    cluster: &Cluster,
    faults: &mut ActiveFaults,
    damage: &mut DamageTracker,
    reached: &mut Counts,
) -> Option<usize> {
    let nodes = cluster.nodes.len();
    let random = faults.heal_random();
    if nodes < 3 || setup.shape.has_small_groups || chance(random, 3) {
        return None;
    }
    let mut node = random.below(nodes as u64) as usize;
    damage.clear_repaired(setup, cluster, reached);
    if let Some(damaged) = (0..nodes).find(|&node| damage.holds_damage(cluster, node)) {
        // A group tolerates one failure, and the damaged node already counts as one.
        node = damaged;
    }
    (cluster.nodes.iter().all(|node| !node.has_lost_data) && !damage.may_be_awaited(node)).then_some(node)
}

fn keep_unavailable(world: &mut World, node: usize) -> CheckResult {
    if world.cluster.nodes[node].is_up && chance(world.faults.heal_random(), 2) {
        world.reached.tally("healed with a node frozen");
        world.cluster.pause(node, Nanos::MAX);
        return Ok(());
    }
    world.reached.tally("healed with a node down");
    world.cluster.nodes[node].stays_down = true;
    stop_node(world, node, Stop::Kill)
}

/// Brings back the unavailable nodes, except those that lost their data.
pub(super) fn heal_the_rest(world: &mut World) -> CheckResult {
    world.trace.note(world.timeline.now(), NodeId::NONE, "everybody comes back".to_owned());
    for node in 0..world.cluster.nodes.len() {
        world.cluster.nodes[node].stays_down =
            world.cluster.nodes[node].has_lost_data && !world.cluster.nodes[node].is_up;
        if world.cluster.nodes[node].stays_down {
            continue;
        }
        if !world.cluster.nodes[node].is_up {
            world.cluster.nodes[node].disk_is_suspect = world.damage.disk_lied(node);
            start_node(world, node)?;
        } else if world.cluster.nodes[node].paused_until > world.timeline.now() {
            resume_node(&mut world.timeline, &mut world.cluster, &mut world.network, &mut world.mesh, node);
        }
    }
    replace_failing_disks(world)
}

/// Restarts nodes that report a failing disk, as their operator would after replacing it. Such a node
/// makes no repairs until then.
fn replace_failing_disks(world: &mut World) -> CheckResult {
    for node in 0..world.cluster.nodes.len() {
        let gave_up = |at| world.cluster.core(CoreAt(at)).is_some_and(|core| core.status().disk_failing);
        if world.cluster.is_participating(world.timeline.now(), node)
            && world.cluster.nodes[node].cores.clone().any(gave_up)
        {
            world.reached.tally("disks given up and replaced");
            stop_node(world, node, Stop::Clean)?;
            world.cluster.nodes[node].disk_is_suspect = world.damage.disk_lied(node);
            start_node(world, node)?;
        }
    }
    Ok(())
}

/// Floods leaders that have lost their quorum but not yet noticed.
pub(super) fn flood_orphans(world: &mut World) -> CheckResult {
    for group in world.cluster.groups() {
        let leader = world.cluster.leader_of(group).filter(|&node| {
            world.cluster.is_participating(world.timeline.now(), node)
                && is_orphaned(world.timeline.now(), &world.cluster, group)
        });
        let Some(leader) = leader else { continue };
        world.reached.tally("groups orphaned with entries");
        for _ in 0..ORPHANED_WRITES {
            ask(world, ClientOpKind::Propose, group, world.cluster.nodes[leader].id)?;
        }
    }
    Ok(())
}
