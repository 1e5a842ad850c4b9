//! Checks that only a group's members keep anything of it.

use logdrive::core::Slot;
use logdrive_shard::GroupId;

use crate::check::Violation;
use crate::clock::Nanos;
use crate::cluster::damage_tracker::DamageTracker;
use crate::cluster::directory::Stage;
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::machine::journal::lock;
use crate::plan::setup::Setup;

pub(crate) fn find_remains(
    setup: &Setup,
    now: Nanos,
    cluster: &Cluster,
    damage: &DamageTracker,
) -> Option<Box<Violation>> {
    let mut groups = cluster
        .directory
        .ids()
        .filter(|&group| cluster.is_dynamic(group) && !cluster.directory[group].is_contested);
    groups.find_map(|group| {
        cluster.cores().find_map(|at| {
            let (node, is_damaged) = (cluster.node_of(at), damage.disk_lied(cluster.node_of(at)));
            let broken = if cluster.home(node, group).0 != at {
                let file =
                    file_on(cluster, at, group, is_damaged).filter(|_| cluster.is_participating(now, node));
                Violation::new("nothing remains of a group that left a core", file?)
            } else if must_forget(setup, now, cluster, damage, node, group) {
                Violation::new(
                    "nothing remains of a group that left a node",
                    remains_on(cluster, node, group, is_damaged)?,
                )
            } else {
                return None;
            };
            Some(broken.in_group(group).on_node(cluster.nodes[node].id))
        })
    })
}

/// Whether a group was removed, was never cut off, or lives on other nodes. A damaged log may have lost the group's origin,
/// which a node needs to ask about it.
fn must_forget(
    setup: &Setup,
    now: Nanos,
    cluster: &Cluster,
    damage: &DamageTracker,
    node: usize,
    group: GroupId,
) -> bool {
    let record = &cluster.directory[group];
    let leader = || cluster.replica(cluster.leader_of(group)?, group);
    let is_gone = match record.stage {
        Stage::Requested => record.parent.is_some(),
        // A program's hold may keep its log for minutes.
        Stage::Merged => !setup.shape.has_programs && !setup.shape.has_rows,
        Stage::Removed => true,
        _ => leader().is_some_and(|(core, slot)| !core.membership(slot).0.contains(cluster.nodes[node].id)),
    };
    let is_intact = cluster.replica(node, group).is_some_and(|(core, slot)| {
        core.replica(slot).0.is_some() && !core.group_status(slot).raft.lost.is_any()
    });
    is_gone && cluster.is_participating(now, node) && (is_intact || !damage.disk_lied(node))
}

fn remains_on(cluster: &Cluster, node: usize, group: GroupId, is_damaged: bool) -> Option<String> {
    if let Some((_, Slot(slot))) = cluster.replica(node, group) {
        return Some(format!("slot {slot} of a group that is {:?}", cluster.directory[group].stage));
    }
    if lock(&cluster.nodes[node].journal).groups.contains_key(&group) {
        return Some("its data in the store".to_owned());
    }
    file_on(cluster, cluster.home(node, group).0, group, is_damaged)
}

fn file_on(cluster: &Cluster, at: CoreAt, group: GroupId, is_damaged: bool) -> Option<String> {
    let prefix = format!("{:016x}-", group.0);
    let device = &cluster.cores[at.0].snapshots;
    // Damage to another group's snapshot may keep a bundle from being rewritten.
    let is_bundled = |name: &str| {
        !is_damaged
            && name.ends_with(".bundle")
            && device.read_file(name).is_some_and(|bundle| lists(&bundle, group))
    };
    // Only the operator removes a state that was set aside.
    device
        .list()
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| !name.ends_with(".evidence"))
        .find(|name| name.starts_with(&prefix) || is_bundled(name))
}

/// Whether the index of a bundle names a group. See `engine/formats/src/snapshot/FORMAT.md`.
fn lists(bundle: &[u8], group: GroupId) -> bool {
    let mut rows = bundle.chunks_exact(32);
    let count = rows.next().map_or(0, |fixed| usize::from(fixed[24]));
    rows.take(count).any(|entry| entry.starts_with(&group.0.to_le_bytes()))
}
