//! A node whose log is a day ahead: what the tools report, and `logdrive cluster correct-time`.

use std::time::{Duration, UNIX_EPOCH};

use logdrive::GroupId;
use logdrive::api::StateMachine;
use logdrive::kv::{AnyCommand, Condition, DigestMachine, Expiry, KvMachine};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive_shard::NodeId;
use logdrive_testkit_base::wait::{now, patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive, text};
use redis::FromRedisValue;

const DAY_MS: u64 = 86_400_000;
/// In the first of two groups, and in the second.
const AHEAD: &str = "{b}";
const UNTOUCHED: &str = "{a}";

fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Creates the node's directory, with an entry in group 1 that was stamped a day from now.
fn write_ahead(node: &Node) {
    let config = std::fs::read_to_string(&node.config).unwrap();
    let cluster = config.lines().find_map(|line| line.strip_prefix("cluster = ")).unwrap().parse().unwrap();
    let nodes = vec![PeerAddress { node: NodeId(1), peer: node.peers.clone(), client: node.clients.clone() }];
    let mut settings =
        NodeSettings::new(cluster, NodeId(1), &node.dir, "127.0.0.1:0".parse().unwrap(), nodes, 2);
    (settings.bootstrap, settings.cores, settings.core.wal.segment_bytes) = (true, 2, 4 << 20);
    // This machine has no field for the time, so the engine leaves the stamp as it is.
    let engine = Engine::start(settings, |_| DigestMachine::default(), Vec::new()).unwrap();
    let (key, expiry, mut payload) = (AHEAD.as_bytes(), Expiry::After(3_600_000), Vec::new());
    AnyCommand::SetFor { key, value: b"v", condition: Condition::Always, get: false, expiry }
        .encode(&mut payload);
    let at = KvMachine::new().time_at(&payload).unwrap();
    payload[at..at + 8].copy_from_slice(&(unix_ms() + DAY_MS).to_le_bytes());
    futures_lite::future::block_on(engine.client(GroupId(1)).propose_by(payload, now() + patience()))
        .unwrap();
    engine.shutdown().unwrap();
}

fn ask<T: FromRedisValue>(node: &Node, command: &str) -> T {
    let mut words = command.split(' ');
    let mut request = redis::cmd(words.next().unwrap());
    request.arg(words.collect::<Vec<_>>());
    retry(command, || request.query(&mut node.connect().unwrap()))
}

fn run(node: &Node, command: &str) -> (Option<i32>, String) {
    let output =
        logdrive(&[&command.split(' ').collect::<Vec<_>>()[..], &["--addr", &node.clients]].concat());
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

fn check_expiry(node: &Node) {
    for key in [AHEAD, UNTOUCHED] {
        let left: u64 = ask(node, &format!("TTL {key}"));
        assert!((3_000..=3_600).contains(&left), "{key} has {left} s left");
        let (before, end) = (unix_ms() - 1_000, unix_ms() + 600_000);
        ask::<()>(node, &format!("SET {key}session v PXAT {end}"));
        assert_eq!(ask::<u64>(node, &format!("PEXPIRETIME {key}session")), end);
        ask::<()>(node, &format!("SET {key}lock v PX 50"));
        wait_for("the end of a lock", || (!ask::<bool>(node, &format!("EXISTS {key}lock"))).then_some(()));
        for command in ["TIME".to_owned(), format!("EVAL return(redis.call('TIME')) 1 {key}")] {
            let (seconds, micros): (u64, u32) = ask(node, &command);
            let time = Duration::new(seconds, micros * 1_000).as_millis() as u64;
            assert!((before..unix_ms() + 1_000).contains(&time), "{command}: {time}");
        }
    }
}

fn report_and_correct(more: &'static str) {
    let mut cluster = Cluster::prepare(Shape { nodes: 1, groups: 2, cores: 2, more, ..Shape::default() });
    let node = &mut cluster.nodes[0];
    write_ahead(node);
    node.spawn(false);
    node.wait_ready();
    ask::<()>(node, &format!("SET {UNTOUCHED} v EX 3600"));
    ask::<()>(node, &format!("SET {AHEAD}session v PXAT {}", unix_ms() + 600_000));
    assert!(!ask::<bool>(node, &format!("EXISTS {AHEAD}session")), "the group is a day ahead");

    let problem = "node 1: the time of 1 group is up to 24.0 h ahead";
    for command in ["status", "doctor"] {
        let (_, output) = run(node, command);
        assert!(output.contains(problem) && output.contains("logdrive cluster correct-time"), "{output}");
    }
    wait_for("a warning", || node.stderr().contains("groups are ahead of the cluster's time").then_some(()));

    let (code, output) = run(node, "cluster correct-time");
    assert!(code == Some(0) && output.contains(problem) && !output.contains("still"), "{output}");
    assert!(!ask::<bool>(node, &format!("EXISTS {AHEAD}session")), "an expired key has returned");
    check_expiry(node);

    assert_eq!(run(node, "group snapshot all").0, Some(0));
    node.kill();
    node.spawn(false);
    node.wait_ready();
    check_expiry(node);
    let (_, output) = run(node, "status");
    assert!(output.contains("the cluster's time is 2") && !output.contains("correct-time"), "{output}");
    super::doctor::wait_for_no_findings(node);
}

#[test]
fn a_group_that_is_a_day_ahead_is_reported_and_corrected_in_memory() {
    report_and_correct("");
}

#[test]
fn a_group_that_is_a_day_ahead_is_reported_and_corrected_on_disk() {
    report_and_correct("[store]\nengine = \"disk\"\nmemory_bytes = \"4 MiB\"\nreserve_bytes = 0\n");
}

#[test]
fn correction_requires_all_nodes_not_declared_stopped() {
    let mut cluster = Cluster::start(Shape::steady(1));
    cluster.nodes[2].kill();
    let (code, output) = run(&cluster.nodes[0], "cluster correct-time");
    assert!(code == Some(5) && output.contains("node 3") && output.contains("--without"), "{output}");
    let (code, output) = run(&cluster.nodes[0], "cluster correct-time --without 3");
    assert!(code == Some(0) && output.contains("the cluster's time is"), "{output}");
}
