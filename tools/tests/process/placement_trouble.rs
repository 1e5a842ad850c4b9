//! Placing groups when the catalog is down, operators compete, or a request makes no sense.

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, text};
use redis::Commands;
use serde_json::json;

use super::admin::{DONE, REFUSED, TIMED_OUT, UNWELL, wait_for_json, wait_for_output, wait_for_status};
use super::placement::{done, expect, grow, key_in, restart, start_in_zones, wait_until_whole, words};

const ANOTHER_OPERATOR: i32 = 6;

fn shape(groups: u64) -> Shape {
    Shape { groups, timing: "cross-zone", ..Shape::default() }
}

/// Waits until a node sends a client to another one, which has the key's name as its value.
fn is_redirected_once(cluster: &Cluster, from: &Node, key: &str) {
    wait_for("a redirect to the leader", || {
        let moved = from.connect()?.get::<_, String>(key).err()?;
        let (address, _) = moved.redirect_node()?;
        let leader = cluster.nodes.iter().find(|node| node.clients == address)?;
        assert_eq!(leader.connect()?.get::<_, Option<String>>(key).ok()?.as_deref(), Some(key));
        Some(())
    });
}

#[test]
#[ignore = "long"]
fn keys_are_served_without_catalog_and_it_can_be_rebuilt() {
    let mut cluster = start_in_zones(shape(2));
    grow(&mut cluster, 6);
    done(&cluster, "group split all");
    done(&cluster, "group move --catalog --to 1,2,3");
    done(&cluster, "group move all --to 4,5,6");
    // These commands find groups that the first node does not have.
    for line in ["group show 4", "group transfer 4 --wait", "group snapshot 4", "group digest all"] {
        done(&cluster, line);
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    restart(&mut cluster, &[0]);
    let refused =
        redis::cmd("LOGDRIVE").arg("CATALOG").arg("REBUILD").exec(&mut cluster.nodes[0].connect().unwrap());
    assert_eq!(refused.unwrap_err().code(), Some("MINORITY"));
    restart(&mut cluster, &[3, 4, 5]);
    let mut client = cluster.client();
    for key in [0, 1, 2, 3].map(|n| key_in(n, 4)) {
        let () = client.set(&key, &key).unwrap();
        is_redirected_once(&cluster, &cluster.nodes[0], &key);
    }
    let replicas: u64 =
        redis::cmd("WAIT").arg(5).arg(0).query(&mut cluster.nodes[0].connect().unwrap()).unwrap();
    assert_eq!(replicas, 1, "a majority of three voters, not of six nodes");
    expect(&cluster, "status", UNWELL, "4 groups, 0 without a leader");
    expect(&cluster, "doctor", UNWELL, "The catalog has no leader");
    expect(&cluster, "group split 1 --timeout-ms 300", UNWELL, "the catalog has no reachable leader");

    expect(&cluster, "node remove 2", UNWELL, "may need node 2");
    expect(&cluster, "cluster rebuild-catalog", DONE, "the new catalog has 4 groups");
    assert_eq!(done(&cluster, "group split 1")["operations"][0]["new_group"], 1_000_003);
    restart(&mut cluster, &[1, 2]);
    assert_eq!(wait_until_whole(&cluster, 6)["groups"], 5);
    super::doctor::wait_for_no_findings(&cluster.nodes[0]);
    is_redirected_once(&cluster, &cluster.nodes[1], &key_in(3, 4));
}

#[test]
#[ignore = "long"]
fn rebalance_excludes_second_operator_and_can_stop_and_resume() {
    const SLOW: &str = "transfer_bytes_per_s = 1024";
    let more = format!("[snapshots]\nkeep_trailing_entries = 0\n{SLOW}\n").leak();
    let mut cluster = start_in_zones(Shape { more, ..shape(4) });
    let (mut client, mut noise) = (cluster.client(), vec![0; 900_000]);
    std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom").unwrap(), &mut noise).unwrap();
    (0..4).for_each(|n| client.set(key_in(n, 4), &noise).unwrap());
    cluster.wait_for_equal_digests();
    done(&cluster, "group snapshot all");
    grow(&mut cluster, 4);
    let plan = wait_for_json(&cluster, &["rebalance", "--moves", "1", "--wait", "0"], |plan| {
        plan["moves"] != json!([])
    });
    assert!(plan["bytes"].as_u64() > Some(1_800_000) && plan["seconds"].as_u64() > Some(1_750), "{plan}");
    println!("{}", expect(&cluster, "status", DONE, "1 operation under way"));
    expect(&cluster, "rebalance", ANOTHER_OPERATOR, "another command's moves are under way");
    expect(
        &cluster,
        &format!("group split {}", plan["moves"][0]["group"]),
        ANOTHER_OPERATOR,
        "is already part of operation 1",
    );
    expect(&cluster, "rebalance --stop", DONE, "an operator stopped it");
    super::members::wait_for_voters(&cluster, &[1, 2, 3]);

    // The next plan survives a restart of all nodes, which lifts the limit.
    done(&cluster, "rebalance --drain 1 --wait 0");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter().for_each(|node| edit(&node.config, SLOW, ""));
    restart(&mut cluster, &[0, 1, 2, 3]);
    assert_eq!(done(&cluster, "rebalance --resume")["moves"], json!([]));
    super::members::wait_for_voters(&cluster, &[2, 3, 4]);
    println!("{}", expect(&cluster, "node list", DONE, "up, draining"));
    done(&cluster, "node weight 1 300");
    wait_for_json(&cluster, &["rebalance", "--dry-run"], |plan| {
        done(&cluster, "node drain 1 --undo");
        plan["replicas"] == json!({ "1": 3, "2": 4, "3": 4, "4": 1 })
    });
}

#[test]
#[ignore = "long"]
fn groups_are_created_and_removed_and_single_slot_cannot_split() {
    let cluster = Cluster::start(Shape { cores: 2, ..shape(2) });
    let () = cluster.client().set("b", "b").unwrap();
    println!("{}", expect(&cluster, "group create --slots 3300 --on 2,3", DONE, "move group 3"));
    is_redirected_once(&cluster, &cluster.nodes[0], "b");
    expect(&cluster, "group split 3", REFUSED, "group 3 is too small to split");
    expect(&cluster, "group split 2 --at 5", REFUSED, "choose a slot from 8193 to 16383");
    expect(&cluster, "group create --slots 3000-4000", REFUSED, "more than one group");
    expect(&cluster, "group move 2 --to 1,9", REFUSED, "no node 9");
    expect(&cluster, "group remove 3", REFUSED, "group 3 holds hash slots");
    expect(&cluster, "rebalance --replicas 5", REFUSED, "5 replicas need as many nodes");
    expect(&cluster, "group create", DONE, "create group 5 on nodes [1, 2, 3]: done");
    println!("{}", expect(&cluster, "group list", DONE, "2,3     3300-3300"));
    expect(&cluster, "doctor", UNWELL, "The digests of 5 groups were compared and are equal");
    expect(&cluster, "group remove 5", DONE, "remove group 5: done");
    done(&cluster, "group add-voter 3 1 --wait");
    assert_eq!(wait_until_whole(&cluster, 3)["groups"], 4);
    assert_eq!(done(&cluster, "group create")["operations"][0]["new_group"], 6, "an id is not reused");
}

#[test]
fn clients_are_offered_only_the_voters_of_a_group_as_its_replicas() {
    let mut cluster = Cluster::prepare(shape(2));
    let ports = [(); 3].map(|()| free_port());
    for node in &cluster.nodes {
        for (id, port) in (1..).zip(ports) {
            edit(
                &node.config,
                &format!("id = {id}\n"),
                &format!("id = {id}\nreplicas = \"127.0.0.1:{port}\"\n"),
            );
        }
    }
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    wait_until_whole(&cluster, 3);
    done(&cluster, "group move 2 --to 1,2");
    for node in &cluster.nodes {
        wait_for("the followers of both groups", || {
            let runs: Vec<Vec<redis::Value>> =
                redis::cmd("CLUSTER").arg("SLOTS").query(&mut node.connect()?).ok()?;
            // A run has its first and last slot, and its leader, before the replicas.
            runs.iter().map(|run| run.len() - 3).eq([2, 1]).then_some(())
        });
    }
}

#[test]
#[ignore = "long"]
fn command_that_loses_catalog_reports_that_split_continues() {
    let mut cluster = Cluster::start(shape(2));
    done(&cluster, "group move 2 --to 3");
    cluster.nodes[2].kill();
    wait_for_output(&cluster.nodes[0], &["node", "list"], UNWELL, &["down"]);
    let line = format!("group split 2 --timeout-ms 3000 --addr {}", cluster.nodes[0].clients);
    let split = std::thread::spawn(move || logdrive(&words(&line)));
    expect(&cluster, "status", UNWELL, "1 operation under way");
    cluster.nodes[1].kill();
    let output = split.join().unwrap();
    assert_eq!(output.status.code(), Some(TIMED_OUT), "{output:?}");
    assert!(text(&output.stderr).contains("before you repeat"), "{output:?}");
    restart(&mut cluster, &[1, 2]);
    expect(&cluster, "group list", DONE, "12288-16383");
}

#[test]
#[ignore = "long"]
fn replica_of_a_removed_group_whose_peers_have_left_can_be_removed() {
    let mut cluster = start_in_zones(shape(1));
    grow(&mut cluster, 5);
    let group = done(&cluster, "group create --on 3,4,5")["operations"][0]["new_group"].clone();
    let replicas = |cluster: &Cluster| cluster.nodes[2].count("groups");
    wait_for("the third replica", || (replicas(&cluster) == Some(2)).then_some(()));
    cluster.nodes[2].stop();
    done(&cluster, &format!("group remove {group}"));
    for at in [3, 4] {
        cluster.nodes[at].stop();
        expect(&cluster, &format!("node remove {}", at + 1), UNWELL, "was removed");
    }
    restart(&mut cluster, &[2]);
    expect(&cluster, &format!("group remove {group}"), DONE, "was left behind on nodes 3");
    wait_for("the replica to go", || (replicas(&cluster) == Some(1)).then_some(()));
    expect(&cluster, &format!("group remove {group}"), REFUSED, "the catalog has no group");
}

/// Node 4 leads the catalog, and has only heard of node 2 from the others.
#[test]
#[ignore = "long"]
fn stopped_node_stays_in_a_catalog_whose_leader_does_not_list_it() {
    let mut cluster = Cluster::start(shape(1));
    let at = cluster.add_node();
    let Node { peers, clients, .. } = &cluster.nodes[1];
    let entry = format!("[[nodes]]\nid = 2\nclients = \"{clients}\"\npeers = \"{peers}\"\n");
    edit(&cluster.nodes[at].config, &entry, "");
    let Node { peers, clients, .. } = &cluster.nodes[at];
    done(&cluster, &format!("node add 4 --peers {peers} --clients {clients}"));
    cluster.nodes[at].spawn_to_join();
    wait_until_whole(&cluster, 4);
    done(&cluster, "group move --catalog --to 4");
    wait_for_status(&cluster, |status| status["placement"]["leader"] == 4);
    wait_until_whole(&cluster, 4);

    cluster.nodes[1].kill();
    done(&cluster, "group split 1");
    wait_for_status(&cluster, |status| {
        let node = &status["placement"]["nodes"]["2"];
        node["is_up"] == false && node["replicas"] == 2
    });
    done(&cluster, "group move 1,2 --to 1,3,4");
    wait_for_status(&cluster, |status| {
        status["placement"]["nodes"].as_object().is_some_and(|nodes| !nodes.contains_key("2"))
    });
}
