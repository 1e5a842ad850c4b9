//! Adding nodes by mistake, replacing them and removing them: the messages and the resulting state.

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape};
use redis::Value;
use rustix::process::Signal;

use super::admin::{DONE, REFUSED, TIMED_OUT, UNWELL, ask, say, wait_for_json, wait_for_output};
use super::members::{GROUPS, all_done, join_another};

fn shape() -> Shape {
    Shape { groups: GROUPS, ..Shape::default() }
}

fn cluster_says(node: &Node, what: &str) -> String {
    redis::cmd("CLUSTER").arg(what).query(&mut node.connect().unwrap()).unwrap()
}

#[track_caller]
fn await_well(cluster: &Cluster) {
    wait_for("a cluster that is well", || (ask(cluster, &["status"]).0 == DONE).then_some(()));
}

#[test]
#[ignore = "long"]
fn a_dead_node_is_replaced_and_then_forgotten_for_good() {
    let mut cluster = Cluster::start(shape());
    join_another(&mut cluster);
    cluster.nodes[1].kill();
    let expected = [
        "node 2 is still a member of group 1, 2, 3, 4, 5 and 7 more",
        "`logdrive group replace all 2 NEW --wait`",
    ];
    wait_for_output(&cluster.nodes[0], &["node", "remove", "2"], REFUSED, &expected);
    all_done(&cluster, &["group", "replace", "all", "2", "4", "--wait"]);
    assert_eq!(ask(&cluster, &["status"]).0, UNWELL);
    let removed = wait_for_json(&cluster, &["node", "remove", "2"], |_| true);
    assert_eq!(removed["forgotten_by"], serde_json::json!([1, 3, 4]), "{removed}");
    await_well(&cluster);
    for node in [0, 2, 3] {
        retry("three healthy nodes", || {
            let nodes = cluster_says(&cluster.nodes[node], "NODES");
            (nodes.lines().count() == 3 && !nodes.contains("fail")).then_some(()).ok_or(nodes)
        });
    }

    // The configuration files still list the removed node.
    cluster.nodes[0].stop();
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    let text = std::fs::read_to_string(&cluster.nodes[0].config).unwrap();
    let line = text.lines().position(|line| line == "id = 2").unwrap() + 1;
    let warning = format!("node-1.toml:{line}:6: node 2 was removed from the cluster");
    assert!(cluster.nodes[0].stderr().contains(&warning), "{}", cluster.nodes[0].stderr());
    await_well(&cluster);

    // The removed node restarts and logs what to do.
    cluster.nodes[1].spawn(false);
    cluster.nodes[1].wait_ready();
    wait_for("node 2 to say why it is alone", || {
        let said = cluster.nodes[1].stderr();
        (said.contains("node 2 was removed from this cluster") && said.contains("logdrive node add"))
            .then_some(())
    });
    await_well(&cluster);
    let (code, said) =
        say(&cluster, &["node", "add", "2", "--peers", "127.0.0.1:1", "--clients", "127.0.0.1:2"]);
    assert!(code == REFUSED && said.contains("ids cannot be reused"), "{said}");
    wait_for_output(&cluster.nodes[0], &["node", "remove", "9"], REFUSED, &["there is no node 9"]);
}

#[test]
#[ignore = "long"]
fn invalid_new_node_is_refused_before_any_change() {
    let mut cluster = Cluster::start(shape());
    let add = |cluster: &Cluster, node: &str, peers: &str, clients: &str| {
        say(cluster, &["node", "add", node, "--peers", peers, "--clients", clients])
    };
    let (peers, clients) = (cluster.nodes[1].peers.clone(), cluster.nodes[1].clients.clone());
    for (peers, clients) in [(peers.as_str(), "127.0.0.1:2"), ("127.0.0.1:1", clients.as_str())] {
        let (code, said) = add(&cluster, "6", peers, clients);
        assert!(code == REFUSED && said.contains("node 2 already uses one of these addresses"), "{said}");
    }
    for (node, peers) in [("0", "127.0.0.1:1"), ("6", "127.0.0.1"), ("6", "127.0.0.1:2")] {
        let (code, said) = add(&cluster, node, peers, "127.0.0.1:2");
        assert_eq!(code, REFUSED, "{node} {peers}: {said}");
    }
    for words in [
        &["group", "replace", "all", "3", "9"][..],
        &["group", "add-voter", "1", "9", "--wait"],
        &["group", "add-learner", "1", "9"],
    ] {
        let (code, said) = say(&cluster, words);
        assert!(code == REFUSED && said.contains("there is no node 9"), "{said}");
        assert!(said.contains("`logdrive node add 9 --peers HOST:PORT"), "{said}");
    }
    // The nodes validate this themselves, without relying on the CLI.
    wait_for("the leader to refuse it", || {
        let refusals = cluster.nodes.iter().map(|node| {
            let mut connection = node.connect().unwrap();
            let order = redis::cmd("LOGDRIVE").arg(&["GROUP", "ADD-LEARNER", "1", "9"]).exec(&mut connection);
            order.unwrap_err().to_string()
        });
        refusals.into_iter().all(|said| said.contains("there is no node 9")).then_some(())
    });

    // A registered node never starts. The partial change can be undone.
    let at = cluster.add_node();
    let (peers, clients) = (cluster.nodes[at].peers.clone(), cluster.nodes[at].clients.clone());
    assert_eq!(add(&cluster, "4", &peers, &clients).0, DONE);
    let expected = ["node 4 stays a learner of the group", "`logdrive group remove 1 4`"];
    wait_for_output(
        &cluster.nodes[0],
        &["group", "replace", "1", "3", "4", "--wait", "1"],
        TIMED_OUT,
        &expected,
    );
    let (code, said) = say(&cluster, &["group", "remove", "1", "4", "--wait"]);
    assert!(code == DONE && said.contains("voters 1 2 3"), "{said}");
    wait_for_output(&cluster.nodes[0], &["node", "remove", "4"], DONE, &[]);
    await_well(&cluster);
}

#[test]
fn frozen_node_is_reported_as_unresponsive() {
    let cluster = Cluster::start(shape());
    cluster.nodes[2].signal(Signal::STOP);
    // The other nodes may miss the short timeout too.
    retry("node 3 to be the first unreachable node", || {
        let (code, said) = say(&cluster, &["status", "--timeout-ms", "1000"]);
        assert_eq!(code, UNWELL, "{said}");
        let row = said.lines().find(|line| line.contains("unreachable")).unwrap_or_default();
        (row.starts_with("3 ") && row.ends_with("unreachable: timed out")).then_some(()).ok_or(said)
    });
    cluster.nodes[2].signal(Signal::CONT);
}

/// By slot, the address that CLUSTER SLOTS names.
fn owners(node: &Node) -> Vec<(i64, i64, u16)> {
    let slots: Value = redis::cmd("CLUSTER").arg("SLOTS").query(&mut node.connect().unwrap()).unwrap();
    let run = |run: &Value| {
        let run = run.as_sequence().unwrap();
        let port = run[2].as_sequence().unwrap()[1].clone();
        let number = |value: &Value| redis::from_redis_value::<i64>(value.clone()).unwrap();
        (number(&run[0]), number(&run[1]), redis::from_redis_value(port).unwrap())
    };
    slots.as_sequence().unwrap().iter().map(run).collect()
}

#[test]
fn node_without_groups_reports_cluster_state_from_members() {
    let mut cluster = Cluster::start(shape());
    join_another(&mut cluster);
    wait_for("the same leaders on both", || {
        (owners(&cluster.nodes[3]) == owners(&cluster.nodes[0])).then_some(())
    });
    wait_for("leaders on all three", || {
        let ports: std::collections::BTreeSet<u16> =
            owners(&cluster.nodes[3]).iter().map(|run| run.2).collect();
        (ports.len() == 3).then_some(())
    });
    wait_for("a cluster that is up", || {
        cluster_says(&cluster.nodes[3], "INFO").contains("cluster_state:ok\r\n").then_some(())
    });
    // With one of three members left, no group has a leader.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let is_down = |cluster: &Cluster| {
        let info = cluster_says(&cluster.nodes[3], "INFO");
        (info.contains("cluster_state:fail\r\n") && info.contains("cluster_slots_ok:0\r\n")).then_some(())
    };
    wait_for("a cluster that is down", || is_down(&cluster));
    cluster.nodes[2].kill();
    assert_eq!(wait_for("nobody is heard", || is_down(&cluster)), ());
    cluster.nodes[..3].iter_mut().for_each(|node| node.spawn(false));
    cluster.nodes[..3].iter_mut().for_each(Node::wait_ready);
    wait_for("a cluster that is up again", || {
        cluster_says(&cluster.nodes[3], "INFO").contains("cluster_slots_ok:16384\r\n").then_some(())
    });
}
