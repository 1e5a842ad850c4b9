//! A node stays down while the rest of the cluster is replaced.

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Shape};

use super::admin::{DONE, UNWELL, ask_node};
use super::load::{check_cluster, check_node, under_load, wait_for_writes};
use super::members::GROUPS;

/// Registers another node with the reachable ones, and starts it.
fn join(cluster: &mut Cluster, by_way_of: usize) -> usize {
    let at = cluster.add_node();
    let node = &cluster.nodes[at];
    let (id, peers, clients) = (node.id.to_string(), node.peers.clone(), node.clients.clone());
    let (code, added) =
        ask_node(&cluster.nodes[by_way_of], &["node", "add", &id, "--peers", &peers, "--clients", &clients]);
    assert_eq!(code, UNWELL, "somebody sleeps and is not told: {added}");
    cluster.nodes[at].spawn_to_join();
    cluster.nodes[at].wait_ready();
    at
}

fn replace(cluster: &Cluster, by_way_of: usize, old: &str, new: &str) {
    let (code, outcome) =
        ask_node(&cluster.nodes[by_way_of], &["group", "replace", "all", old, new, "--wait"]);
    assert_eq!((code, &outcome["done"]), (DONE, &GROUPS.into()), "{outcome}");
}

fn links(cluster: &Cluster, from: usize, to: u64) -> Option<u64> {
    let (_, status) = ask_node(&cluster.nodes[from], &["status"]);
    let id = cluster.nodes[from].id;
    let report = status["nodes"].as_array()?.iter().find(|node| node["report"]["node"] == id)?;
    report["report"]["peers"].as_array()?.iter().find(|peer| peer["node"] == to)?["links"].as_u64()
}

#[test]
#[ignore = "long"]
fn offline_member_rejoins_quorum_after_all_peers_are_replaced() {
    let mut cluster = Cluster::start(Shape { groups: GROUPS, ..Shape::default() });
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        cluster.nodes[2].stop();
        wait_for_writes(acknowledged);
        for (old, new) in [("1", "4"), ("2", "5")] {
            let at = join(cluster, if old == "1" { 0 } else { 3 });
            replace(cluster, at, old, new);
            wait_for_writes(acknowledged);
            cluster.nodes[at - 3].stop();
        }
        // All peers that it knew are gone. Another member is then killed, so the quorum needs it.
        cluster.nodes[2].spawn(false);
        cluster.nodes[2].wait_ready();
        for node in [3, 4] {
            wait_for("the connection", || links(cluster, node, 3).filter(|links| *links > 0));
        }
        cluster.nodes[4].kill();
        wait_for_writes(acknowledged);
    });
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests_of(&[2, 3]);
    check_cluster(&cluster.addresses(), &written);
    check_node(&cluster.nodes[2], &written);
}

#[test]
#[ignore = "long"]
fn replaced_node_does_not_elect_stale_member() {
    let mut cluster = Cluster::start(Shape { groups: GROUPS, ..Shape::default() });
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        cluster.nodes[2].kill();
        let at = join(cluster, 0);
        replace(cluster, at, "2", "4");
        wait_for_writes(acknowledged);
        // The sleeper still counts nodes 2 and 3 as a majority, and meets nobody else for several elections.
        [0, 3].into_iter().for_each(|node| cluster.nodes[node].kill());
        cluster.nodes[2].spawn(false);
        cluster.nodes[2].wait_ready();
        cluster.nodes[2].wait_for_peers(1);
        std::thread::sleep(std::time::Duration::from_secs(2));
        assert_eq!(cluster.leaders(), 0);
        for node in [0, 3] {
            cluster.nodes[node].spawn(false);
            cluster.nodes[node].wait_ready();
        }
    });
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests_of(&[0, 2, 3]);
    check_cluster(&cluster.addresses(), &written);
}
