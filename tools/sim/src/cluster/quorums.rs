//! Which groups and members can be expected to make progress.

use logdrive_shard::{GroupId, NodeId};

use super::state::Cluster;
use crate::clock::Nanos;

/// Whether a group need not be available: it has lost one of its two voters.
pub(crate) fn is_orphaned(now: Nanos, cluster: &Cluster, group: GroupId) -> bool {
    let is_lost = |voter: &NodeId| !cluster.is_participating(now, voter.0 as usize - 1);
    let homes = (0..cluster.nodes.len())
        .filter(|&node| cluster.is_participating(now, node))
        .filter_map(|node| cluster.replica(node, group));
    let known = homes.map(|(core, slot)| core.membership(slot));
    let voters = known
        .max_by_key(|(membership, index)| (*index, !membership.is_empty()))
        .map_or(&[][..], |newest| newest.0.voters());
    voters.len() == 2 && voters.iter().any(is_lost)
}

pub(crate) fn groups_with_quorum(now: Nanos, cluster: &Cluster) -> impl Iterator<Item = GroupId> {
    cluster.groups().filter(move |&group| !is_orphaned(now, cluster, group))
}

/// Whether a member may have lost its vote while another voter has lost its data. It needs a report from
/// every voter, so it waits until the operator replaces that one.
pub(crate) fn waits_for_lost_voter(cluster: &Cluster, node: usize, group: GroupId) -> bool {
    let Some(leader) = cluster.leader_of(group) else { return false };
    let Some((core, slot)) = cluster.replica(leader, group) else { return false };
    let membership = core.group_status(slot).raft.membership;
    let is_gone = |voter: NodeId| membership.is_voter(voter) && cluster.has_lost_data(voter.0 as usize - 1);
    membership.members().any(is_gone)
        && cluster.replica(node, group).is_some_and(|(core, slot)| core.group_status(slot).raft.lost.state)
}
