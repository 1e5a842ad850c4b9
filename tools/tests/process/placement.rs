//! A cluster grows, splits groups, loses zones and shrinks under stock clients.

use std::cell::RefCell;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use logdrive::kv::slots::{SLOTS, slot_of};
use logdrive_testkit_base::wait::{now, rerun_if_disturbed, retry, wait_for};
use logdrive_testkit_processes::{Addresses, Cluster, Node, Shape, edit, logdrive, text};
use redis::{Commands, Connection};
use serde_json::{Value, json};

use super::admin::{DONE, REFUSED, UNWELL, say, wait_for_json};
use super::load::StopGuard;

const GROUPS: u64 = 6;
/// One in each half of each group.
const KEYS: usize = 12;

/// A key in the `n`th of `parts` equal parts of the slots.
pub(super) fn key_in(n: usize, parts: usize) -> String {
    (0..)
        .map(|at| format!("k{at}"))
        .find(|key| usize::from(slot_of(key.as_bytes())) * parts / usize::from(SLOTS) == n)
        .unwrap()
}

/// Nodes 1 and 4 share a zone, and so on.
fn set_zone(node: &Node) {
    edit(
        &node.config,
        &format!("id = {}\n", node.id),
        &format!("id = {}\nzone = \"z{}\"\n", node.id, (node.id - 1) % 3 + 1),
    );
}

pub(super) fn start_in_zones(shape: Shape) -> Cluster {
    let mut cluster = Cluster::prepare(shape);
    cluster.nodes.iter().for_each(set_zone);
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    wait_until_whole(&cluster, 3);
    cluster
}

pub(super) fn grow(cluster: &mut Cluster, nodes: usize) {
    while cluster.nodes.len() < nodes {
        let at = cluster.add_node();
        let node = &cluster.nodes[at];
        set_zone(node);
        done(cluster, &format!("node add {} --peers {} --clients {}", node.id, node.peers, node.clients));
        cluster.nodes[at].spawn_to_join();
        cluster.nodes[at].wait_ready();
    }
    wait_until_whole(cluster, nodes);
}

pub(super) fn restart(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|at| cluster.nodes[*at].spawn(false));
    nodes.iter().for_each(|at| cluster.nodes[*at].wait_ready());
}

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Repeats a command until it succeeds: a node that stalls counts as down for a moment. Returns its JSON.
#[track_caller]
pub(super) fn done(cluster: &Cluster, line: &str) -> Value {
    wait_for_json(cluster, &words(line), |_| true)
}

/// Repeats a command until it exits with `code` and says `expected`.
#[track_caller]
pub(super) fn expect(cluster: &Cluster, line: &str, code: i32, expected: &str) -> String {
    retry(line, || match say(cluster, &words(line)) {
        (exit, said) if exit == code && said.contains(expected) => Ok(said),
        (exit, said) => Err(format!("exit code {exit}: {said}")),
    })
}

/// Waits until the catalog has all nodes with their zones, and every group has a leader and all its replicas.
#[track_caller]
pub(super) fn wait_until_whole(cluster: &Cluster, nodes: usize) -> Value {
    wait_for_json(cluster, &["status"], |status| {
        let placement = &status["placement"];
        let up =
            placement["nodes"].as_object().into_iter().flatten().filter(|(_, node)| node["is_up"] == true);
        up.count() == nodes && placement["is_current"] == true && placement["under_replicated"] == json!([])
    })
}

/// Rebalances until the nodes themselves count these replicas. Returns the last plan.
#[track_caller]
fn rebalance_to(cluster: &Cluster, options: &str, expected: &[(usize, u64)]) -> Value {
    let replicas = |node: &Node| Some(node.count("leaders")? + node.count("followers")?);
    wait_for_json(cluster, &words(&format!("rebalance {options}")), |_| {
        expected.iter().all(|(at, count)| replicas(&cluster.nodes[*at]) == Some(*count))
    })
}

/// Appends numbers to a list. Returns those acknowledged, and the longest time between two of them.
fn append(addresses: &Addresses, key: &str, count: &AtomicU64, stop: &AtomicBool) -> (Vec<u64>, Duration) {
    let (mut client, mut acknowledged, mut longest, mut last) =
        (addresses.client(), Vec::new(), Duration::ZERO, now());
    for n in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        if client.rpush::<_, _, u64>(key, n).is_ok() {
            acknowledged.push(n);
            (longest, last) = (longest.max(last.elapsed()), now());
            count.fetch_add(1, Ordering::Relaxed);
        } else {
            client = addresses.client();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    (acknowledged, longest)
}

/// Appends one number with `redis-cli`, which follows redirects. Returns whether that was acknowledged.
fn append_with_cli(address: &str, key: &str, n: u64) -> bool {
    let arguments = ["-c", "-u", address, "RPUSH", key, &n.to_string()];
    let output = Command::new("redis-cli").args(arguments).output().expect("redis-tools is installed");
    text(&output.stdout).trim().parse::<u64>().is_ok()
}

fn grow_and_shrink(cluster: &mut Cluster, all_keys_are_served: impl Fn()) {
    grow(cluster, 6);
    println!("{}", expect(cluster, "rebalance --dry-run", DONE, " to copy, about 1 s at 64 MiB/s"));
    assert_eq!(cluster.nodes[3].count("followers"), Some(0));
    let plan = rebalance_to(cluster, "--moves 6", &[0, 1, 2, 3, 4, 5].map(|at| (at, 3)));
    wait_for("the planned leaders", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.count("leaders") == plan["leaders"][node.id.to_string()].as_u64())
            .then_some(())
    });
    done(cluster, "group split --busiest 2");
    all_keys_are_served();
    for zone in [[0, 3], [1, 4]] {
        wait_until_whole(cluster, 6);
        zone.iter().for_each(|at| cluster.nodes[*at].kill());
        all_keys_are_served();
        restart(cluster, &zone);
    }
    wait_until_whole(cluster, 6);

    // The third zone stays away until its replicas are restored in the other two.
    [2, 5].iter().for_each(|at| cluster.nodes[*at].kill());
    all_keys_are_served();
    println!("{}", expect(cluster, "status", UNWELL, "8 groups with fewer than 3 reachable replicas"));
    expect(cluster, "doctor", UNWELL, "Some groups lack replicas");
    expect(cluster, "rebalance --dry-run", REFUSED, "the 2 usable zones cannot hold 3 replicas");
    rebalance_to(cluster, "--allow-zone-majority", &[0, 1, 3, 4].map(|at| (at, 6)));
    restart(cluster, &[2, 5]);
    let is_empty = |at: &usize| {
        ["leaders", "followers", "candidates"].iter().all(|role| cluster.nodes[*at].count(role) == Some(0))
    };
    wait_for("the returned nodes to drop their replicas", || [2, 5].iter().all(is_empty).then_some(()));
    wait_until_whole(cluster, 6);

    done(cluster, "node drain 3 --replicas --wait");
    done(cluster, "node remove 3");
    cluster.nodes[2].stop();
    wait_until_whole(cluster, 5);
    all_keys_are_served();
    expect(cluster, "node remove 2", REFUSED, "logdrive node drain 2 --replicas");
    rebalance_to(cluster, "--drain 2,4", &[(0, 8), (4, 8), (5, 8)]);
    for node in [2, 4] {
        done(cluster, &format!("node remove {node}"));
        cluster.nodes[node - 1].stop();
    }
    all_keys_are_served();
}

#[test]
#[ignore = "needs redis-cli"]
fn three_nodes_become_six_then_five_then_three_and_lose_nothing() {
    let mut cluster = start_in_zones(Shape { groups: GROUPS, timing: "cross-zone", ..Shape::default() });
    let (addresses, stop) = (cluster.addresses(), AtomicBool::new(false));
    let keys: [_; KEYS] = std::array::from_fn(|n| (key_in(n, KEYS), AtomicU64::new(0)));
    let from_cli = RefCell::new(Vec::new());
    let all_keys_are_served = || {
        for (key, _) in &keys {
            let (key, n) = (format!("{{{key}}}cli"), from_cli.borrow().len() as u64);
            wait_for("redis-cli", || addresses.0.iter().find(|address| append_with_cli(address, &key, n)));
            from_cli.borrow_mut().push((key, n));
        }
        let goals = keys.each_ref().map(|(_, count)| (count, count.load(Ordering::Relaxed) + 2));
        wait_for("writes to all keys", || {
            goals.iter().all(|(count, goal)| count.load(Ordering::Relaxed) >= *goal).then_some(())
        });
    };
    let written = std::thread::scope(|scope| {
        let stop_at_end = StopGuard(&stop);
        let writers =
            keys.each_ref().map(|(key, count)| scope.spawn(|| append(&addresses, key, count, &stop)));
        all_keys_are_served();
        grow_and_shrink(&mut cluster, all_keys_are_served);
        drop(stop_at_end);
        writers.map(|writer| writer.join().unwrap())
    });
    let mut client = cluster.client();
    for ((key, _), (acknowledged, _)) in keys.iter().zip(&written) {
        let found: Vec<u64> = client.lrange(key, 0, -1).unwrap();
        let mut rest = found.iter();
        assert!(
            acknowledged.iter().all(|n| rest.any(|found| found == n)),
            "{key} has {found:?}, not {acknowledged:?}"
        );
    }
    for (key, n) in from_cli.take() {
        assert!(client.lrange::<_, Vec<u64>>(&key, 0, -1).unwrap().contains(&n), "{key} lacks {n}");
    }
    assert_eq!(wait_until_whole(&cluster, 3)["groups"], 8);
    assert_eq!(done(&cluster, "group digest all")["groups"].as_array().unwrap().len(), 8);
    let writes: usize = written.iter().map(|(acknowledged, _)| acknowledged.len()).sum();
    let longest = written.iter().map(|(_, longest)| longest).max().unwrap();
    println!("{writes} acknowledged writes; the longest time without service of any key: {longest:.2?}");
}

#[test]
fn splitting_busiest_group_keeps_pipeline_order() {
    rerun_if_disturbed(|| {
        let cluster = Cluster::start(Shape { nodes: 1, cores: 2, ..Shape::steady(4) });
        let (mut connection, keys) = (cluster.nodes[0].connect().unwrap(), [key_in(4, 8), key_in(5, 8)]);
        let mut pipeline = redis::pipe();
        (0..16).for_each(|n| _ = pipeline.incr(&keys[n % 2], 1));
        let output = std::thread::scope(|scope| {
            let address = &cluster.nodes[0].clients;
            let split = scope.spawn(move || {
                logdrive(&words(&format!(
                    "group split --busiest 1 --json --timeout-ms 60000 --addr {address}"
                )))
            });
            for round in (0..).take_while(|_| !split.is_finished()) {
                let counts: Vec<u64> = pipeline.query(&mut connection).map_err(|error| error.to_string())?;
                assert!(counts.iter().copied().eq((0..16).map(|n| round * 8 + n / 2 + 1)), "{counts:?}");
            }
            Ok::<_, String>(split.join().unwrap())
        })?;
        assert!(output.status.success(), "{output:?}");
        let outcome: Value = serde_json::from_slice(&output.stdout).unwrap();
        if outcome["operations"][0]["change"] != json!({ "split": { "group": 3, "at": 10_240 } }) {
            return Err(format!("the writer was idle: {outcome}"));
        }
        assert_eq!(retry("KEYS", || connection.keys::<_, Vec<String>>("*")), keys);
        retry("FLUSHALL", || redis::cmd("FLUSHALL").exec(&mut connection));
        assert_eq!(retry("DBSIZE", || redis::cmd("DBSIZE").query::<u64>(&mut connection)), 0);
        Ok(())
    });
}

/// Increments a counter as a simple client does, which remembers the last redirect. Returns the value and the number of redirects.
fn increment(cluster: &Cluster, connection: &mut Connection, key: &str) -> Result<(u64, u32), String> {
    for redirects in 0.. {
        let error = match connection.incr(key, 1) {
            Ok(value) => return Ok((value, redirects)),
            Err(error) => error,
        };
        let (address, _) = error.redirect_node().ok_or(error.to_string())?;
        *connection = cluster.nodes.iter().find(|node| node.clients == address).unwrap().connect().unwrap();
    }
    unreachable!()
}

#[test]
#[ignore = "long"]
fn split_costs_client_at_most_one_redirect() {
    rerun_if_disturbed(|| {
        // With many groups, an election is quicker than the news of a split.
        const GROUPS: usize = 2_048;
        let cluster =
            Cluster::start(Shape { groups: GROUPS as u64, timing: "cross-zone", ..Shape::default() });
        let mut connection = cluster.nodes[0].connect().unwrap();
        // Each child prefers another leader than its parent.
        for group in 1..=5 {
            let key = key_in(2 * group - 1, 2 * GROUPS);
            let (mut expected, _) = increment(&cluster, &mut connection, &key)?;
            let line = format!("group split {group} --timeout-ms 60000 --addr {}", cluster.nodes[0].clients);
            let split = std::thread::spawn(move || logdrive(&words(&line)));
            while !split.is_finished() {
                let (value, redirects) = increment(&cluster, &mut connection, &key)?;
                expected += 1;
                assert_eq!(value, expected);
                if redirects > 1 {
                    return Err(format!("{redirects} redirects at the split of group {group}"));
                }
            }
            assert!(split.join().unwrap().status.success());
        }
        Ok(())
    });
}
