//! Upgrading from an older version: its data is intact, and the level rises once all nodes run this version.

use std::path::{Path, PathBuf};
use std::process::Command;

use logdrive::node::LEVEL_MAX;
use logdrive_testkit_base::wait::{now, until, wait_for};
use logdrive_testkit_processes::{Cluster, Shape, edit};

use super::admin::{DONE, REFUSED, UNWELL, ask, say};
use super::placement::{done, expect, wait_until_whole};

/// The highest level that this version supports.
const HIGHEST: u64 = LEVEL_MAX as u64;
/// Keys in one pipeline.
const PIPELINE: usize = 500;

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/cluster-251487c.tar.gz")
}

/// A stopped cluster written by the first release. See the fixtures' README.
fn released() -> Cluster {
    let cluster = Cluster::prepare(Shape {
        groups: 8,
        more: "[log]\nsegment_bytes = \"4 MiB\"\nbudget_bytes = \"64 MiB\"\n[snapshots]\nevery_entries = 100\n",
        ..Shape::default()
    });
    for node in &cluster.nodes {
        edit(&node.config, "cluster = 7\n", "cluster = 251487\n");
    }
    let unpacked = Command::new("tar")
        .arg("xzf")
        .arg(fixture())
        .arg("-C")
        .arg(cluster.nodes[0].dir.parent().unwrap())
        .args(["node-1", "node-2", "node-3"])
        .status();
    assert!(unpacked.unwrap().success());
    cluster
}

/// Every key that the fixture was written with, deleted ones included.
fn expected() -> Vec<(String, Option<Vec<u8>>)> {
    let value = |n: usize| {
        (!n.is_multiple_of(7)).then(|| format!("value {n} {}", "é\0\r\n".repeat(n % 5)).into_bytes())
    };
    let values = (0..3000).map(|n| (format!("key:{n}"), value(n)));
    let counts = (0..50).map(|n| (format!("count:{n}"), Some((n + 1).to_string().into_bytes())));
    let others = [("empty".to_owned(), Some(Vec::new())), ("big".to_owned(), Some(vec![b'B'; 100_000]))];
    values.chain(counts).chain(others).collect()
}

#[track_caller]
fn check(cluster: &Cluster) {
    for part in expected().chunks(PIPELINE) {
        let mut pipe = redis::cluster::cluster_pipe();
        for (key, _) in part {
            pipe.get(key);
        }
        // A pipeline of this client does not follow a leader that has moved; a new client knows it.
        let found: Vec<Option<Vec<u8>>> =
            wait_for("the keys", || pipe.query(&mut cluster.addresses().client()).ok());
        for ((key, expected), found) in part.iter().zip(found) {
            assert_eq!(&found, expected, "{key}");
        }
    }
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.nodes[*node].spawn(false));
    nodes.iter().for_each(|node| cluster.nodes[*node].wait_ready());
}

fn levels(cluster: &Cluster) -> (u64, Vec<u64>) {
    let (_, status) = ask(cluster, &["status"]);
    let nodes = status["nodes"].as_array().unwrap().iter();
    let levels = nodes.filter_map(|node| node["report"]["level"].as_u64()).collect();
    (status["level"].as_u64().unwrap(), levels)
}

#[test]
fn survivor_of_a_released_cluster_is_upgraded_and_recovered() {
    let mut cluster = released();
    start(&mut cluster, &[0]);
    let (code, said) = say(&cluster, &["recover", "--lost", "2,3", "--yes"]);
    assert!(code == REFUSED && said.contains("cluster upgrade --without"), "{said}");
    // `cluster upgrade` sends this, and then waits in vain for a catalog.
    let mut upgrade = redis::cmd("LOGDRIVE");
    upgrade
        .arg(&["CLUSTER", "UPGRADE", "WITHOUT", "2", "3"])
        .exec(&mut cluster.nodes[0].connect().unwrap())
        .unwrap();
    let (code, said) = say(&cluster, &["recover", "--lost", "2,3", "--yes"]);
    assert!(code == DONE && said.contains("every group has 3 replicas"), "{said}");
    check(&cluster);
}

#[test]
#[ignore = "long"]
fn released_directories_upgrade_with_all_keys() {
    let mut cluster = released();
    start(&mut cluster, &[0, 1, 2]);
    cluster.wait_for_leaders();
    check(&cluster);
    assert_eq!(levels(&cluster), (1, vec![1, 1, 1]));
    let (_, said) = say(&cluster, &["status"]);
    assert!(said.contains(&format!("at level 1 of {LEVEL_MAX}: `logdrive cluster upgrade`")), "{said}");
    let (code, said) = say(&cluster, &["node", "remove", "3"]);
    assert!(
        code == REFUSED && said.contains("is at level 1") && said.contains("logdrive cluster upgrade"),
        "{said}"
    );
    expect(&cluster, "group split 1", REFUSED, "no catalog yet: run `logdrive cluster upgrade`");
    // Until the upgrade, a rollback to the released version is possible.
    assert_eq!(identity_version(&cluster, 0), 2);

    let set_for_a_minute = |cluster: &Cluster| -> redis::RedisResult<i64> {
        let mut client = cluster.client();
        let () = redis::cmd("SET").arg("count:3").arg(4).arg("EX").arg(60).query(&mut client)?;
        redis::cmd("TTL").arg("count:3").query(&mut client)
    };
    let refused = set_for_a_minute(&cluster).unwrap_err().to_string();
    assert!(refused.contains("logdrive cluster upgrade"), "{refused}");

    // The version of a stopped node is unknown.
    cluster.nodes[2].stop();
    cluster.nodes[..2].iter().for_each(|node| node.wait_for_peers(1));
    let (code, held) = ask(&cluster, &["cluster", "upgrade"]);
    assert_eq!(
        (code, &held["level"], &held["held_back_by"][0]["node"]),
        (UNWELL, &1.into(), &3.into()),
        "{held}"
    );
    let (code, said) = say(&cluster, &["cluster", "upgrade"]);
    assert!(code == UNWELL && said.contains("node 3 is not connected: start it with this version"), "{said}");
    let (code, said) = say(&cluster, &["cluster", "upgrade", "--without", "9"]);
    assert!(code == REFUSED && said.contains("there is no node 9"), "{said}");
    assert_eq!(levels(&cluster), (1, vec![1, 1]));

    let (code, done) = ask(&cluster, &["cluster", "upgrade", "--without", "3"]);
    assert_eq!(
        (code, &done["level"], levels(&cluster)),
        (DONE, &HIGHEST.into(), (HIGHEST, vec![HIGHEST; 2])),
        "{done}"
    );
    // The upgrade has created the catalog.
    expect(&cluster, "group split 1", DONE, "split group 9 off group 1 at slot 1024: done");
    cluster.shape.groups += 1;
    // It adopts the level when it returns.
    start(&mut cluster, &[2]);
    wait_for("node 3 to follow", || (levels(&cluster).1 == [HIGHEST; 3]).then_some(()));
    let (code, again) = ask(&cluster, &["cluster", "upgrade"]);
    assert_eq!((code, &again["level"]), (DONE, &HIGHEST.into()), "{again}");
    check(&cluster);

    // The level survives a restart.
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    (0..3).for_each(|node| assert_eq!(identity_version(&cluster, node), 3));
    start(&mut cluster, &[0, 1, 2]);
    cluster.wait_for_leaders();
    assert_eq!(levels(&cluster), (HIGHEST, vec![HIGHEST; 3]));
    check(&cluster);
    let started = now();
    let left = set_for_a_minute(&cluster).unwrap();
    assert!((59 - started.elapsed().as_secs() as i64..=60).contains(&left), "{left}");
}

#[test]
#[ignore = "long"]
fn upgraded_cluster_gets_catalog_and_moves_keys_to_new_node() {
    let mut cluster = released();
    start(&mut cluster, &[0, 1, 2]);
    expect(&cluster, "rebalance", REFUSED, "no catalog yet");
    done(&cluster, "cluster upgrade");
    expect(&cluster, "group list", DONE, "1,2,3   14336-16383");
    done(&cluster, "group split 1-4");
    let at = cluster.add_node();
    let node = &cluster.nodes[at];
    edit(&node.config, "cluster = 7\n", "cluster = 251487\n");
    done(&cluster, &format!("node add 4 --peers {} --clients {}", node.peers, node.clients));
    cluster.nodes[at].spawn_to_join();
    wait_until_whole(&cluster, 4);
    done(&cluster, "node drain 3 --replicas --wait");
    done(&cluster, "node remove 3");
    cluster.nodes[2].stop();
    assert_eq!(wait_until_whole(&cluster, 3)["placement"]["nodes"]["4"]["replicas"], 12);
    done(&cluster, "group digest all");
    check(&cluster);
}

#[test]
fn interrupted_upgrade_without_a_node_is_finished_by_repeating_it() {
    let mut cluster = released();
    start(&mut cluster, &[0, 1]);
    cluster.nodes[0].wait_for_peers(1);
    // The command's first step.
    let mut raise = redis::cmd("LOGDRIVE");
    raise
        .arg(&["CLUSTER", "UPGRADE", "WITHOUT", "3"])
        .exec(&mut cluster.nodes[0].connect().unwrap())
        .unwrap();
    done(&cluster, "cluster upgrade --without 3");
    expect(&cluster, "group split 1", DONE, "split group 9 off group 1 at slot 1024: done");
}

/// The format version of a node's `identity` file, which makes older versions refuse the directory.
fn identity_version(cluster: &Cluster, node: usize) -> u16 {
    let bytes = std::fs::read(cluster.nodes[node].dir.join("identity")).unwrap();
    u16::from_le_bytes([bytes[8], bytes[9]])
}

/// The released cluster in three regions, at the level of 0.1.3. No command raises it only that far.
fn at_level_7() -> Cluster {
    let mut cluster = released();
    start(&mut cluster, &[0, 1, 2]);
    for node in &mut cluster.nodes {
        node.stop();
        (1..=3).for_each(|id| {
            edit(&node.config, &format!("id = {id}\n"), &format!("id = {id}\nregion = \"r{id}\"\n"))
        });
        let path = node.dir.join("identity");
        let mut bytes = std::fs::read(&path).unwrap();
        let end = 16 + usize::from(bytes[12]);
        (bytes[8], bytes[12], bytes[end]) = (3, bytes[12] + 2, 7);
        let crc = crc32c::crc32c(&bytes[8..end + 2]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        std::fs::write(path, bytes).unwrap();
    }
    start(&mut cluster, &[0, 1, 2]);
    wait_until_whole(&cluster, 3);
    cluster
}

#[test]
#[ignore = "long"]
fn advice_ends_the_doubt_of_a_catalog_that_is_rebuilt_at_level_7() {
    let (mut cluster, rule) = (at_level_7(), " --voters r1,r2,r3");
    done(&cluster, &format!("rule set{rule}"));
    for (command, options) in [("rule set", rule), ("cluster upgrade", "")] {
        done(&cluster, "rebalance --pause");
        done(&cluster, "group move --catalog --to 3");
        cluster.nodes[2].kill();
        expect(&cluster, "cluster rebuild-catalog", DONE, "the new catalog has 8 groups");
        start(&mut cluster, &[2]);
        let findings = expect(&cluster, "doctor --json", UNWELL, "Give all keys their rules again");
        let mut advised =
            findings.split('`').filter_map(|it| it.strip_prefix("logdrive ")?.split(" --addr").next());
        done(&cluster, &(advised.find(|it| it.starts_with(command)).unwrap().to_owned() + options));
        until("the finding to go", || !say(&cluster, &["doctor", "--json"]).1.contains("rules_unconfirmed"));
        assert_eq!(done(&cluster, "rule list")["rules"][0]["rule"]["voters"][2], "r3");
    }
}

#[test]
fn new_cluster_starts_at_highest_level_and_joiners_adopt_it() {
    let mut cluster = Cluster::start(Shape { groups: 4, ..Shape::default() });
    wait_for("the level of a new cluster", || {
        (levels(&cluster) == (HIGHEST, vec![HIGHEST; 3])).then_some(())
    });
    super::members::join_another(&mut cluster);
    wait_for("the new node to know the level", || (levels(&cluster).1 == [HIGHEST; 4]).then_some(()));
    let (code, said) = say(&cluster, &["cluster", "upgrade"]);
    assert!(code == DONE && said.contains(&format!("the cluster is at level {HIGHEST}")), "{said}");
}
