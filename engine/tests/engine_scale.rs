//! Large clusters of real engines.

use futures_lite::future::block_on;
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::eventually;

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
    eventually(&format!("node {from} has {links} links to node {to}"), || {
        cluster.engine(from).peers().iter().any(|peer| (peer.node, peer.links) == (to, links)).then_some(())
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
    eventually("the list arrives", || (cluster.engine(70).peers().len() == 69).then_some(()));
    cluster.crash(1);
    cluster.crash(70);
    cluster.start_node(70);
    assert_eq!(cluster.engine(70).peers().len(), 69);
}

#[test]
fn spare_links_close_and_a_new_group_opens_them_again() {
    let mut cluster = founded(10);
    (cluster.settings(9).cores, cluster.settings(10).cores) = (2, 3);
    (2..=10).for_each(|id| cluster.start_node(id));
    let mut lasted = 0;
    eventually("only the standing links are left", || {
        let links =
            |engine: &logdrive::runtime::Engine| engine.peers().iter().map(|peer| peer.links).sum::<u32>();
        // The count also passes this value while the links first open.
        lasted = if links(cluster.engine(10)) == 9 * 3 { lasted + 1 } else { 0 };
        (lasted == 200).then_some(())
    });
    // Node 10 does not dial. Some of these groups live on cores without a standing link between them.
    for group in 2..8 {
        create(&cluster, 10, group, &[9, 10]);
        cluster.set(group, "key", "value");
    }
    await_links(&cluster, 9, 10, 6);
}
