//! Which node and group a fault hits, and whether it may.

use super::traps::blocks::find_outsider;
use crate::clock::Nanos;
use crate::cluster::damage_tracker::DamageTracker;
use crate::cluster::network::Network;
use crate::cluster::state::Cluster;
use crate::plan::fault::{FaultKind, FaultTarget};
use crate::plan::setup::Setup;
use crate::plan::trap::Trap;

/// The fault's target node (0 if it needs none), or `None` if the fault cannot apply now.
pub(super) fn resolve_target(
    setup: &Setup,
    now: Nanos,
    cluster: &Cluster,
    network: &Network,
    damage: &DamageTracker,
    what: &FaultKind,
) -> Option<usize> {
    let nodes = cluster.nodes.len() as u32;
    let resolve = |whom: &FaultTarget| match *whom {
        FaultTarget::Node(node) => Some((node % nodes) as usize),
        FaultTarget::LeaderOf(group) => cluster.leader_of(cluster.group(group)),
    };
    match what {
        FaultKind::Crash { whom, .. }
        | FaultKind::CrashInTurn { whom, .. }
        | FaultKind::CrashInStart { whom, .. }
        | FaultKind::Aside { whom, .. }
        | FaultKind::Straggle { whom, .. }
        | FaultKind::Pause { whom } => resolve(whom).filter(|&node| cluster.nodes[node].is_up),
        FaultKind::CrashSlowLeader { group, .. } => cluster.leader_of(cluster.group(*group)),
        FaultKind::Restore { node } | FaultKind::Wipe { node } => {
            let node = (node % nodes) as usize;
            let is_wipe = matches!(what, FaultKind::Wipe { .. });
            let fits =
                can_do_without(setup, cluster, damage, node) && (!is_wipe || all_have_met(cluster, node));
            fits.then_some(node)
        }
        FaultKind::Bug { node, .. } | FaultKind::Retimed { node, .. } => Some((node % nodes) as usize)
            .filter(|&node| cluster.nodes[node].is_up && !cluster.nodes[node].has_lost_data),
        FaultKind::SlowCore { node, .. }
        | FaultKind::Bridge { node, .. }
        | FaultKind::ClockStep { node, .. }
        | FaultKind::ClockDrift { node, .. }
        | FaultKind::DiskSlow { node, .. }
        | FaultKind::DiskFull { node, .. }
        | FaultKind::DiskGone { node }
        | FaultKind::Rot { node, .. }
        | FaultKind::SnapshotRot { node, .. }
        | FaultKind::SnapshotDeleted { node, .. }
        | FaultKind::SnapshotDisk { node, .. }
        | FaultKind::Snapshots { node, .. }
        | FaultKind::Disk { node, .. } => Some((node % nodes) as usize),
        FaultKind::Transfer { group, .. }
        | FaultKind::Change { group, .. }
        | FaultKind::Trap { group, .. } => {
            cluster.leader_of(cluster.group(*group)).filter(|&node| cluster.nodes[node].responds(now))
        }
        FaultKind::Apart { one: from, other: to, .. }
        | FaultKind::Cut { from, to }
        | FaultKind::Link { from, to, .. }
        | FaultKind::Clog { from, to } => (from % nodes != to % nodes).then_some(0),
        FaultKind::Reset { .. } => (!network.connections().is_empty()).then_some(0),
        FaultKind::Blackout
        | FaultKind::Partition { .. }
        | FaultKind::FatalEntry { .. }
        | FaultKind::WallStep { .. } => Some(0),
    }
}

/// Retargets a trap to the first suitable group with a running leader, starting from the scheduled one.
pub(super) fn choose_trap_group(now: Nanos, cluster: &Cluster, what: &mut FaultKind) {
    let FaultKind::Trap { group, what, .. } = what else { return };
    let groups = || (0..cluster.group_count()).map(|more| group.wrapping_add(more));
    let leader = |group: u32| {
        cluster.leader_of(cluster.group(group)).filter(|&leader| cluster.nodes[leader].responds(now))
    };
    let is_led = |&group: &u32| leader(group).is_some();
    let fits = |&group: &u32| {
        leader(group).is_some_and(|leader| {
            *what != Trap::Doubt || find_outsider(now, cluster, cluster.group(group), leader).is_some()
        })
    };
    if let Some(found) = groups().find(fits).or_else(|| groups().find(is_led)) {
        *group = found;
    }
}

/// Whether every group keeps an intact quorum if this node is lost permanently.
pub(super) fn can_do_without(setup: &Setup, cluster: &Cluster, damage: &DamageTracker, node: usize) -> bool {
    let spoiled = cluster.nodes.iter().filter(|node| node.has_lost_data).count();
    // Groups of three voters tolerate one loss, however their membership changes.
    let others_are_whole =
        (0..cluster.nodes.len()).all(|other| other == node || !damage.holds_damage(cluster, other));
    cluster.nodes.len() >= 3
        && spoiled == 0
        && !cluster.nodes[node].has_lost_data
        && others_are_whole
        && !setup.shape.has_small_groups
}

/// Whether all peers have met a node. One that has not cannot detect that it lost data.
fn all_have_met(cluster: &Cluster, node: usize) -> bool {
    let others = cluster.nodes.iter().filter(|other| other.id != cluster.nodes[node].id);
    others.map(|other| other.memory.of(cluster.nodes[node].id)).all(|known| known.is_some())
}
