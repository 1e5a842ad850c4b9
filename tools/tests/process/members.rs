//! Nodes that come and go while clients write: a fourth node joins, learns, votes; an old one leaves; nothing acknowledged is lost.

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Addresses, Cluster, Node, RetryingClient, Shape};
use rustix::process::Signal;

use super::admin::{DONE, UNWELL, ask, say, wait_for_groups, wait_for_output};
use super::load::{check_cluster, check_node, under_load, wait_for_writes};

pub(crate) const GROUPS: u64 = 12;
const MISMATCH: i32 = 6;

fn shape() -> Shape {
    Shape { groups: GROUPS, ..Shape::default() }
}

/// Registers and starts another node, which is not yet a member of any group.
pub(crate) fn join_another(cluster: &mut Cluster) {
    let known_to = cluster.nodes.len();
    let at = cluster.add_node();
    let (id, clients, peers) = {
        let node = &cluster.nodes[at];
        (node.id.to_string(), node.clients.clone(), node.peers.clone())
    };
    let words = ["node", "add", &id, "--peers", &peers, "--clients", &clients];
    let (code, added) = ask(cluster, &words);
    assert_eq!((code, added["known_to"].as_array().unwrap().len()), (DONE, known_to), "{added}");
    cluster.nodes[at].spawn_to_join();
    cluster.nodes[at].wait_ready();
}

pub(crate) fn all_done(cluster: &Cluster, words: &[&str]) {
    let (code, outcome) = ask(cluster, words);
    assert_eq!((code, &outcome["done"]), (DONE, &GROUPS.into()), "{words:?}: {outcome}");
}

/// Waits until every group has exactly these voters and no other member.
#[track_caller]
pub(crate) fn wait_for_voters(cluster: &Cluster, expected: &[u64]) {
    wait_for_groups(cluster, "all", |group| {
        let configuration = &group["configuration"];
        let voters: Vec<u64> =
            configuration["voters"].as_array().unwrap().iter().map(|node| node.as_u64().unwrap()).collect();
        voters == expected
            && configuration["settled"] == true
            && configuration["learners"] == serde_json::json!([])
    });
}

#[test]
fn digests_are_compared_while_a_node_has_no_groups() {
    let mut cluster = Cluster::start(shape());
    join_another(&mut cluster);
    let (code, compared) = ask(&cluster, &["group", "digest", "all", "--wait", "60"]);
    assert_eq!((code, &compared["equal"]), (DONE, &GROUPS.into()), "{compared}");
}

#[test]
#[ignore = "long"]
fn clients_that_know_only_a_node_without_groups_find_the_others() {
    let mut cluster = Cluster::start(shape());
    join_another(&mut cluster);
    let (new, port) = (&cluster.nodes[3], cluster.nodes[3].clients.rsplit_once(':').unwrap().1);
    let says = |node: &Node, what: &str| -> String {
        redis::cmd("CLUSTER").arg(what).query(&mut node.connect().unwrap()).unwrap()
    };
    // Until it has heard from a group's leader, it names itself and holds the requests.
    wait_for("the new node to know every leader and to claim no slots", || {
        let nodes = says(new, "NODES");
        let line = nodes.lines().find(|line| line.contains(&format!(":{port}@"))).unwrap();
        (line.ends_with("connected") && says(new, "INFO").contains("cluster_slots_ok:16384")).then_some(())
    });
    let mut connection = RetryingClient::new(&Addresses(vec![format!("redis://{}", new.clients)]));
    for n in 0..10 * GROUPS {
        let () = redis::cmd("SET").arg(format!("key:{n}")).arg(n).query(&mut connection).unwrap();
    }
    let info: String = redis::cmd("INFO").query(&mut new.connect().unwrap()).unwrap();
    assert!(info.contains("answered_clusterdown:0"), "{info}");
}

#[test]
#[ignore = "long"]
fn fourth_node_replaces_old_one_under_load_and_kills() {
    let mut cluster = Cluster::start(shape());
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        join_another(cluster);
        all_done(cluster, &["group", "add-learner", "all", "4", "--wait"]);
        wait_for_writes(acknowledged);
        // The new node dies as soon as it votes.
        all_done(cluster, &["group", "promote", "all", "4", "--wait"]);
        cluster.nodes[3].kill();
        wait_for_writes(acknowledged);
        cluster.nodes[3].spawn(false);
        cluster.nodes[3].wait_ready();
        // An old one is removed, and killed at once.
        all_done(cluster, &["group", "remove", "all", "3", "--wait"]);
        cluster.nodes[2].signal(Signal::KILL);
        cluster.nodes[2].wait_end();
        wait_for_writes(acknowledged);
        // The new configuration tolerates one failure.
        cluster.nodes[1].kill();
        wait_for_writes(acknowledged);
        cluster.nodes[1].spawn(false);
        cluster.nodes[1].wait_ready();
    });
    wait_for_voters(&cluster, &[1, 2, 4]);
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests_of(&[0, 1, 3]);
    check_cluster(&cluster.addresses(), &written);
    for node in [0, 1, 3] {
        check_node(&cluster.nodes[node], &written);
    }
    // The new node leads its share, and the removed node does no harm when it returns.
    wait_for("leaders on the new node", || cluster.nodes[3].count("leaders").filter(|leaders| *leaders > 0));
    cluster.nodes[2].spawn(false);
    cluster.nodes[2].wait_ready();
    cluster.wait_for_leaders();
    assert_eq!(cluster.nodes[2].count("leaders"), Some(0));
}

#[test]
#[ignore = "long"]
fn a_dead_node_is_replaced_in_one_call() {
    let mut cluster = Cluster::start(shape());
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        join_another(cluster);
        cluster.nodes[1].kill();
        wait_for_writes(acknowledged);
        all_done(cluster, &["group", "replace", "all", "2", "4", "--wait"]);
        // Repeating the command changes nothing.
        all_done(cluster, &["group", "replace", "all", "2", "4"]);
    });
    wait_for_voters(&cluster, &[1, 3, 4]);
    cluster.wait_for_leaders();
    cluster.wait_for_equal_digests_of(&[0, 2, 3]);
    check_cluster(&cluster.addresses(), &written);
    check_node(&cluster.nodes[3], &written);
    wait_for_output(&cluster.nodes[0], &["group", "show", "1"], DONE, &["voters 1 3 4"]);
    // Membership is stored in the logs and survives a restart.
    for node in [0, 2, 3] {
        cluster.nodes[node].stop();
        cluster.nodes[node].spawn(false);
        cluster.nodes[node].wait_ready();
    }
    cluster.wait_for_leaders();
    wait_for_voters(&cluster, &[1, 3, 4]);
}

#[test]
fn changes_that_cannot_be_made_change_nothing() {
    let mut cluster = Cluster::start(Shape::steady(GROUPS));
    join_another(&mut cluster);
    let (code, refused) = ask(&cluster, &["group", "add-learner", "1", "4", "--expect", "5"]);
    let error = &refused["groups"][0]["error"];
    assert_eq!(
        (code, &error["code"], &error["expected"]),
        (MISMATCH, &"MISMATCH".into(), &5.into()),
        "{refused}"
    );
    let index = error["actual"].to_string();
    let (code, done) = ask(&cluster, &["group", "add-learner", "1", "4", "--expect", &index, "--wait"]);
    assert_eq!(
        (code, &done["groups"][0]["configuration"]["learners"]),
        (DONE, &serde_json::json!([4])),
        "{done}"
    );
    // Only a learner can be promoted.
    let (code, refused) = ask(&cluster, &["group", "promote", "2", "4"]);
    assert_eq!((code, &refused["groups"][0]["error"]["code"]), (1, &"BADCHANGE".into()), "{refused}");
    let (code, said) = say(&cluster, &["group", "remove", "1", "4"]);
    assert!(code == DONE && said.contains("voters 1 2 3"), "{said}");
    cluster.nodes[1].kill();
    let (code, added) =
        ask(&cluster, &["node", "add", "5", "--peers", "127.0.0.1:1", "--clients", "127.0.0.1:2"]);
    assert_eq!((code, added["errors"].as_array().unwrap().len()), (UNWELL, 1), "{added}");
}
