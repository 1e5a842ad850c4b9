//! Whether the cluster has come to rest: members agree, requests are answered and operations have finished.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, Intent, LogIndex, NodeId};

use crate::clock::Nanos;
use crate::cluster::directory::Stage;
use crate::cluster::quorums::{groups_with_quorum, waits_for_lost_voter};
use crate::cluster::state::Cluster;
use crate::cluster::stores::{replica_counter, replica_digest};
use crate::plan::setup::Setup;
use crate::workload::history::RequestHistory;
use crate::workload::mesh::SimMesh;

/// Why the cluster has not converged, and in which group; `None` if it has.
pub(crate) fn why_unsettled(
    setup: &Setup,
    now: Nanos,
    cluster: &Cluster,
    mesh: &SimMesh,
    history: &RequestHistory,
    late_moves: &BTreeMap<u64, (usize, Vec<NodeId>)>,
) -> Option<(Option<GroupId>, String)> {
    let down = cluster.nodes.iter().find(|node| !node.is_up && !node.stays_down);
    if let Some(node) = down {
        return Some((None, format!("node {} is down", node.id)));
    }
    // A group that was absorbed stays for as long as a feed holds its log, and its members must agree as well.
    let lingering = cluster.directory.ids().filter(|&group| {
        cluster.directory[group].stage == Stage::Merged && participating_members(now, cluster, group).is_ok()
    });
    let why_unsettled = groups_with_quorum(now, cluster)
        .chain(lingering)
        .find_map(|group| why_group_unsettled(now, cluster, group).map(|why| (Some(group), why)));
    let why_unsettled = why_unsettled.or_else(|| unfinished_operation(setup, now, cluster));
    let why_unsettled =
        why_unsettled.or_else(|| waiting_requests(now, cluster, late_moves).map(|why| (None, why)));
    let mut well = (0..cluster.nodes.len()).filter(|&node| cluster.is_participating(now, node));
    why_unsettled.or_else(|| well.find_map(|node| mesh.why_unsettled(cluster, history, node)))
}

/// The leader of a group, and the participating members of its configuration.
fn participating_members(
    now: Nanos,
    cluster: &Cluster,
    group: GroupId,
) -> Result<(usize, Vec<usize>), String> {
    let Some(leader) = cluster.leader_of(group).filter(|&leader| cluster.is_participating(now, leader))
    else {
        return Err(format!("group {group} has no leader"));
    };
    let Some((at, slot)) = cluster.live_home(leader, group) else {
        return Err(format!("group {group}: the leader is down"));
    };
    let Some(core) = cluster.core(at) else { return Err(format!("group {group}: the leader is down")) };
    let status = core.group_status(slot);
    let members = status.raft.membership.members().map(|node| node.0 as usize - 1);
    let members = members
        .filter(|&node| cluster.is_participating(now, node) && !waits_for_lost_voter(cluster, node, group));
    Ok((leader, members.collect()))
}

pub(crate) fn why_group_unsettled(now: Nanos, cluster: &Cluster, group: GroupId) -> Option<String> {
    let (leader, members) = match participating_members(now, cluster, group) {
        Ok(found) => found,
        Err(why) => return Some(why),
    };
    let mut first = None;
    for node in members {
        let (at, slot) = cluster.home(node, group);
        let Some(core) = cluster.core(at).filter(|_| (slot.0 as usize) < cluster.summaries(at).len()) else {
            return Some(format!("node {} has no running replica", cluster.nodes[node].id));
        };
        let id = cluster.nodes[node].id;
        // A summary is renewed only when a group steps, which hearing a late pulse need not cause.
        let followed = Some(core.leader_of(slot)).filter(|&known| known == id || core.hears(known));
        if followed != Some(cluster.nodes[leader].id) {
            return Some(format!("node {id} follows {}", followed.unwrap_or(NodeId::NONE)));
        }
        let status = core.group_status(slot);
        let state = (
            status.applied,
            status.raft.last,
            replica_digest(cluster, at, slot),
            replica_counter(cluster, at, slot).count,
        );
        if state.0 != state.1 {
            return Some(format!("node {id} applied {} of {}", state.0, state.1));
        }
        // A replica that has passed its rows to its neighbour may have no digest.
        let is_merged = cluster.directory[group].stage == Stage::Merged;
        match first {
            None => first = Some((id, state)),
            Some((_, (applied, _, digest, count)))
                if is_merged && digest.and(state.2).is_none() && (applied, count) == (state.0, state.3) => {}
            Some((other, expected)) if expected != state => {
                return Some(format!("node {other} has {expected:?}, node {id} has {state:?}"));
            }
            Some(_) => {}
        }
    }
    None
}

/// Describes a core with unanswered requests. Requests must complete on removed members too.
fn waiting_requests(
    now: Nanos,
    cluster: &Cluster,
    late_moves: &BTreeMap<u64, (usize, Vec<NodeId>)>,
) -> Option<String> {
    cluster.cores().find_map(|at| {
        let node = cluster.cores[at.0].node;
        let waiting = cluster.core(at).filter(|_| cluster.is_participating(now, node))?.requests_waiting();
        // The catalog keeps repeating a move to an absent node, so two such requests may never be answered at the same time.
        // But every request that was waiting when the faults ended must be answered.
        let is_absent = |node: &NodeId| !cluster.is_participating(now, node.0 as usize - 1);
        let blocked =
            late_moves.values().filter(|(core, nodes)| *core == at.0 && nodes.iter().any(is_absent));
        (waiting > blocked.count())
            .then(|| format!("node {}: {waiting} requests are unanswered", cluster.nodes[node].id))
    })
}

/// Describes an operation that could finish, but has not.
fn unfinished_operation(setup: &Setup, now: Nanos, cluster: &Cluster) -> Option<(Option<GroupId>, String)> {
    if !setup.shape.is_dynamic {
        return None;
    }
    if let Some(child) =
        cluster.directory.ids().find(|group| cluster.directory[*group].stage == Stage::CutOff)
    {
        return Some((Some(child), "the child has not committed an entry".to_owned()));
    }
    cluster.groups().find_map(|group| {
        let (core, slot) = cluster.replica(cluster.leader_of(group)?, group)?;
        let is_absent = |voter: &NodeId| {
            let node = voter.0 as usize - 1;
            !cluster.is_participating(now, node) || waits_for_lost_voter(cluster, node, group)
        };
        match core.membership(slot).0.intent()? {
            Intent::Move { voters } if voters.iter().any(is_absent) => None,
            intent => Some((Some(group), format!("{intent:?} is unfinished"))),
        }
    })
}

/// The applied index of each participating member. Heavy runs never change membership.
pub(crate) fn applied_by_members(
    now: Nanos,
    cluster: &Cluster,
    group: GroupId,
) -> impl Iterator<Item = LogIndex> {
    let members = cluster.founders(group).iter().map(|node| node.0 as usize - 1);
    members.filter(move |&node| cluster.is_participating(now, node)).filter_map(move |node| {
        let (at, slot) = cluster.home(node, group);
        Some(cluster.core(at)?.applied(slot))
    })
}
