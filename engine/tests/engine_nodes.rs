//! Discovery and admission of nodes that are added while others are down.

use futures_lite::future::block_on;
use logdrive::api::Error;
use logdrive::node::LEVEL_MAX;
use logdrive::runtime::{AddNodeError, PeerAddress, RemoveNodeError};
use logdrive_shard::{BadChange, MemberStep, MembershipChange, NodeId};
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, until};

/// Three founders that know only each other; the others join, and are not started.
fn founders_and(joining: u32) -> Cluster {
    let mut cluster = Cluster::new(3 + joining, 1, 2);
    for id in 1..=3 {
        cluster.settings(id).nodes.truncate(3);
    }
    for id in 4..=3 + joining {
        let settings = cluster.settings(id);
        (settings.bootstrap, settings.join) = (false, true);
    }
    cluster.start_each(1..=3);
    cluster.await_leaders();
    cluster.await_links();
    cluster
}

fn address(cluster: &mut Cluster, id: u32) -> PeerAddress {
    cluster.settings(id).nodes.iter().find(|node| node.node.0 == id).unwrap().clone()
}

#[track_caller]
fn await_link(cluster: &Cluster, from: u32, to: u32) {
    eventually("they are connected", || {
        let links =
            |a: u32, b: u32| Some(cluster.engine(a).peers().iter().find(|peer| peer.node == b)?.links);
        (links(from, to)? > 0 && links(to, from)? > 0).then_some(())
    });
}

#[test]
fn offline_node_learns_and_persists_added_node() {
    let mut cluster = founders_and(1);
    cluster.shutdown(3);
    let fourth = address(&mut cluster, 4);
    cluster.engine(1).add_node(fourth).unwrap();
    cluster.start_node(4);
    // The operator did not tell node 2 either.
    await_link(&cluster, 2, 4);
    cluster.start_node(3);
    await_link(&cluster, 3, 4);
    cluster.shutdown(3);
    cluster.shutdown(1);
    cluster.shutdown(2);
    cluster.start_node(3);
    await_link(&cluster, 3, 4);
}

#[test]
fn offline_node_is_found_after_all_peers_are_replaced() {
    let mut cluster = founders_and(2);
    cluster.shutdown(3);
    // The last one knows only one of the others by its configuration.
    cluster.settings(5).nodes.retain(|node| [1, 5].contains(&node.node.0));
    for id in [4, 5] {
        let new = address(&mut cluster, id);
        cluster.engine(1).add_node(new).unwrap();
        cluster.start_node(id);
        await_link(&cluster, 1, id);
    }
    await_link(&cluster, 4, 5);
    cluster.shutdown(1);
    cluster.shutdown(2);
    cluster.start_node(3);
    await_link(&cluster, 3, 4);
    await_link(&cluster, 3, 5);
    // A node that is down and not listed anywhere is not waited for.
    let listed = |id: u32| -> Vec<u32> {
        let mut nodes: Vec<u32> = cluster.engine(id).peers().iter().map(|peer| peer.node).collect();
        nodes.sort_unstable();
        nodes
    };
    assert_eq!((listed(3), listed(5)), (vec![1, 2, 4, 5], vec![1, 3, 4]));
}

#[test]
fn unregistered_node_is_refused() {
    let mut cluster = founders_and(1);
    cluster.start_node(4);
    let refused = |cluster: &Cluster| {
        let peers = cluster.engine(4).peers();
        peers
            .iter()
            .all(|peer| peer.refused.as_ref().is_some_and(|reason| reason.contains("not a member")))
            .then_some(())
    };
    eventually("all refuse it", || refused(&cluster));
    assert!(cluster.engine(1).peers().iter().all(|peer| peer.node != 4));
    // That changes once an operator adds it.
    let fourth = address(&mut cluster, 4);
    cluster.engine(2).add_node(fourth).unwrap();
    for id in 1..=3 {
        await_link(&cluster, id, 4);
    }
}

/// The peers that a node lists.
fn listed(cluster: &Cluster, id: u32) -> Vec<u32> {
    let mut nodes: Vec<u32> = cluster.engine(id).peers().iter().map(|peer| peer.node).collect();
    nodes.sort_unstable();
    nodes
}

#[track_caller]
fn await_level(cluster: &Cluster) {
    until("the highest level", || cluster.running().all(|(_, engine)| engine.level() == LEVEL_MAX));
}

#[test]
fn removed_node_is_forgotten_and_refused_even_by_offline_peers() {
    let mut cluster = founders_and(1);
    await_level(&cluster);
    let fourth = address(&mut cluster, 4);
    cluster.engine(1).add_node(fourth.clone()).unwrap();
    cluster.start_node(4);
    (1..=3).for_each(|id| await_link(&cluster, id, 4));
    cluster.shutdown(3);
    let itself = cluster.engine(4).remove_node(NodeId(4));
    assert_eq!(itself, Err(RemoveNodeError::Itself { node: NodeId(4) }));
    assert_eq!(
        cluster.engine(1).remove_node(NodeId(9)),
        Err(RemoveNodeError::NoSuchNode { node: NodeId(9) })
    );
    assert_eq!(cluster.engine(1).remove_node(NodeId(4)), Ok(()));
    assert_eq!((cluster.engine(1).remove_node(NodeId(4)), listed(&cluster, 1)), (Ok(()), vec![2, 3]));
    until("node 2 has heard of it", || listed(&cluster, 2) == [1, 3]);
    let is_refused = |cluster: &Cluster, by: &[u32]| {
        let peers = cluster.engine(4).peers();
        let mut by = peers.iter().filter(|peer| by.contains(&peer.node));
        let said =
            |reason: &String| reason.contains("removed from this cluster") && reason.contains("new node");
        by.all(|peer| peer.links == 0 && peer.refused.as_ref().is_some_and(said)).then_some(())
    };
    eventually("it is told why", || is_refused(&cluster, &[1, 2]));
    // The node that was down still knows it, and the two connect immediately.
    cluster.start_node(3);
    until("node 3 has heard of it", || listed(&cluster, 3) == [1, 2]);
    cluster.shutdown(4);
    (1..=3).for_each(|id| cluster.shutdown(id));
    cluster.start_each(1..=4);
    eventually("all refuse it", || is_refused(&cluster, &[1, 2, 3]));
    for id in 1..=3 {
        assert_eq!((cluster.engine(id).removed_nodes(), listed(&cluster, id).len()), (vec![NodeId(4)], 2));
    }
    assert_eq!(cluster.engine(3).add_node(fourth), Err(AddNodeError::Removed { node: NodeId(4) }));
}

#[test]
fn group_member_cannot_be_removed_and_removal_overrides_config() {
    let mut cluster = founders_and(0);
    await_level(&cluster);
    let leaders = [cluster.leader(1), cluster.leader(2)];
    let gone = (1..=3).find(|id| !leaders.contains(id)).unwrap();
    let refused = cluster.engine(leaders[0]).remove_node(NodeId(gone));
    assert!(
        matches!(&refused, Err(RemoveNodeError::Member { groups, .. }) if !groups.is_empty()),
        "{refused:?}"
    );
    let leader = NodeId(leaders[0]);
    let refused = cluster.engine(gone).remove_node(leader);
    assert!(matches!(refused, Err(RemoveNodeError::Member { .. })), "by one that leads nothing: {refused:?}");
    for group in [1, 2] {
        eventually("it is no member", || {
            let change = MembershipChange::of(&[MemberStep::Remove(NodeId(gone))]);
            let result = block_on(cluster.group(cluster.leader(group), group).change_membership(change));
            // An earlier attempt that ended as `Indeterminate` may have removed it.
            matches!(result, Ok(_) | Err(Error::BadChange(BadChange::WrongKind { .. }))).then_some(())
        });
    }
    let stays: Vec<u32> = (1..=3).filter(|id| *id != gone).collect();
    cluster.shutdown(gone);
    eventually("the node is removed", || cluster.engine(stays[0]).remove_node(NodeId(gone)).ok());
    // They list it in their configurations.
    stays.iter().for_each(|id| cluster.shutdown(*id));
    stays.iter().for_each(|id| cluster.start_node(*id));
    cluster.await_links();
    for id in &stays {
        until("it is forgotten", || listed(&cluster, *id).len() == 1);
    }
}

#[test]
fn taken_address_is_refused_with_its_owner() {
    let mut cluster = founders_and(1);
    let (second, fourth) = (address(&mut cluster, 2), address(&mut cluster, 4));
    let (node, owner) = (NodeId(4), NodeId(2));
    let taken = PeerAddress { node, ..second };
    let refused = cluster.engine(1).add_node(taken);
    assert_eq!(refused, Err(AddNodeError::Taken { node, owner }));
    assert!(refused.unwrap_err().to_string().contains("node 2 already uses one of these addresses"));
    assert_eq!((cluster.engine(1).add_node(fourth), listed(&cluster, 1)), (Ok(()), vec![2, 3, 4]));
}

#[test]
fn node_removal_requires_level() {
    let mut cluster = Cluster::new(2, 1, 1);
    let settings = cluster.settings(1);
    (settings.bootstrap, settings.join) = (false, true);
    cluster.start_node(1);
    let refused = cluster.engine(1).remove_node(NodeId(2));
    assert_eq!(refused, Err(RemoveNodeError::Level { level: 1 }));
    assert!(refused.unwrap_err().to_string().contains("logdrive cluster upgrade"));
}
