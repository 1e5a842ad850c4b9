//! Large clusters of real engines.

use std::collections::BTreeSet;

use futures_lite::future::block_on;
use logdrive::api::Error;
use logdrive::core::GroupRegistry;
use logdrive::kv::slots::Split;
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, until};

/// Node 1 has founded a cluster and added all other nodes, which are not started.
fn founded(nodes: u32) -> Cluster {
    let mut cluster = Cluster::steady(nodes, 1, 1);
    let addresses = cluster.settings(1).nodes.clone();
    for id in 1..=nodes {
        let settings = cluster.settings(id);
        settings.nodes.retain(|node| [1, id].contains(&node.node.0));
        (settings.bootstrap, settings.join) = (id == 1, id > 1);
        settings.core.shard.heartbeat_interval = std::time::Duration::from_millis(250);
    }
    cluster.start_node(1);
    addresses.into_iter().skip(1).for_each(|node| cluster.engine(1).add_node(node).unwrap());
    cluster
}

#[track_caller]
fn await_links(cluster: &Cluster, from: u32, to: u32, links: u32) {
    until(&format!("node {from} has {links} links to node {to}"), || {
        cluster.engine(from).peers().iter().any(|peer| (peer.node, peer.links) == (to, links))
    });
}

fn create(cluster: &Cluster, at: u32, group: u64, voters: &[u32]) {
    let voters: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
    eventually("the group is created", || {
        block_on(cluster.engine(at).create_group(GroupId(group), &voters)).ok()
    });
}

#[test]
fn more_than_64_added_nodes_are_gossiped_and_survive_a_restart() {
    let mut cluster = founded(70);
    cluster.start_node(70);
    until("the list arrives", || cluster.engine(70).peers().len() == 69);
    cluster.crash(1);
    cluster.crash(70);
    cluster.start_node(70);
    assert_eq!(cluster.engine(70).peers().len(), 69);
}

#[test]
#[ignore = "long"]
fn large_cluster_has_standing_links_until_groups_need_more() {
    let mut cluster = founded(10);
    (cluster.settings(9).cores, cluster.settings(10).cores) = (2, 3);
    cluster.start_each(2..=10);
    let mut lasted = 0;
    until("only the standing links are left", || {
        let links =
            |engine: &logdrive::runtime::Engine| engine.peers().iter().map(|peer| peer.links).sum::<u32>();
        // The count also passes this value while the links first open.
        lasted = if links(cluster.engine(10)) == 9 * 3 { lasted + 1 } else { 0 };
        lasted == 200
    });
    // Node 10 does not dial. Some of these groups live on cores without a standing link between them.
    for group in 2..8 {
        create(&cluster, 10, group, &[9, 10]);
        cluster.set(group, "key", "value");
    }
    let standing = [(0, 0), (1, 1), (0, 2)];
    let pairs: BTreeSet<_> = (2..8).map(|group| (home(group, 2), home(group, 3))).chain(standing).collect();
    assert!(pairs.len() > standing.len());
    await_links(&cluster, 9, 10, pairs.len() as u32);
}

fn home(group: u64, cores: u16) -> u16 {
    GroupRegistry::new(cores, 1).core_of(GroupId(group)).0
}

/// The ids of dynamic groups that belong on core `a` of two, and on core `b` of three.
fn groups_on(a: u16, b: u16) -> impl Iterator<Item = u64> {
    (2..).filter(move |group| (home(*group, 2), home(*group, 3)) == (a, b))
}

#[test]
fn link_of_a_dynamic_group_opens_survives_restarts_and_closes() {
    let mut cluster = Cluster::new(2, 2, 1);
    cluster.settings(2).cores = 3;
    let mut cluster = cluster.run();
    await_links(&cluster, 1, 2, 3);
    // One is asked for by the node that dials, and one by the other.
    let groups = [(1, 0), (0, 1)].map(|(a, b)| groups_on(a, b).next().unwrap());
    create(&cluster, 1, groups[0], &[1, 2]);
    create(&cluster, 2, groups[1], &[1, 2]);
    for node in [1, 2] {
        cluster.crash(node);
        cluster.start_node(node);
        groups.into_iter().for_each(|group| cluster.set(group, "key", "value"));
        await_links(&cluster, 1, 2, 5);
    }
    for group in groups.map(GroupId) {
        eventually("the group is removed", || {
            cluster.running().find_map(|(_, engine)| block_on(engine.remove_group(group)).ok())
        });
    }
    await_links(&cluster, 1, 2, 3);
}

#[test]
fn stale_replica_finds_its_group_on_an_unlinked_core_of_a_stranger() {
    let mut cluster = Cluster::new(4, 1, 1);
    (cluster.settings(1).cores, cluster.settings(4).cores) = (2, 3);
    let mut cluster = cluster.run();
    let group = GroupId(groups_on(1, 0).next().unwrap());
    create(&cluster, 1, group.0, &[1, 2, 3]);
    eventually("node 1 has a replica", || cluster.engine(1).group(group).ok());
    cluster.shutdown(1);
    eventually("the group has moved", || {
        cluster.running().find_map(|(_, engine)| block_on(engine.move_group(group, &[NodeId(4)])).ok())
    });
    cluster.set(group.0, "key", "value");
    (2..=3).for_each(|node| cluster.crash(node));
    cluster.start_node(1);
    eventually("the replica is discarded", || cluster.engine(1).group(group).err());
}

#[test]
fn id_that_a_peer_has_on_an_unlinked_core_is_refused() {
    let cluster = Cluster::steady(2, 2, 1).run();
    let (parent, child) = (groups_on(0, 0).next().unwrap(), GroupId(groups_on(1, 1).next().unwrap()));
    create(&cluster, 2, parent, &[2]);
    let split = Split::new(0..16_384, 100).unwrap().encode();
    eventually("the group is split", || {
        block_on(cluster.engine(2).split_group(GroupId(parent), child, &split)).ok()
    });
    let created = block_on(cluster.engine(1).create_group(child, &[NodeId(1), NodeId(2)]));
    assert_eq!(created, Err(Error::GroupExists { group: child, node: NodeId(2) }));
}
