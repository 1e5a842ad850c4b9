//! Clients, backups and a recovery while groups merge.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logdrive_testkit_base::wait::{eventually, now, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive};
use redis::{Commands, Connection, FromRedisValue, RedisResult, Value};

use super::admin::{DONE, wait_for_json};
use super::load::StopGuard;
use super::placement::{done, key_in, words};
use super::ranges::start;
use super::recovery::{catalog_map, destroy, recover};
use super::restore::{back_up, restore};

/// One key for each group.
const PARTS: usize = 8;
/// The time that the documentation gives a client to ask all nodes.
const ROUND: Duration = Duration::from_secs(3);

/// Eight groups, of which 5 to 8 are the upper halves of 1 to 4. Each has a key whose value is its name.
fn eight_groups() -> (Cluster, Vec<String>) {
    let (cluster, keys) = (start(""), Vec::from_iter((0..PARTS).map(|n| key_in(n, PARTS))));
    let mut client = cluster.client();
    keys.iter().for_each(|key| client.set(key, key).unwrap());
    done(&cluster, "group split 1,2");
    done(&cluster, "group split 1,2,3,4");
    (cluster, keys)
}

#[track_caller]
fn assert_keys(cluster: &Cluster, keys: &[String]) {
    let mut client = cluster.client();
    keys.iter().for_each(|key| assert_eq!(client.get::<_, Option<String>>(key).unwrap().as_ref(), Some(key)));
}

/// Work for another thread.
fn merge_all(cluster: &Cluster) -> impl FnOnce() + Send + use<> {
    let line = format!("group merge all --addr {}", cluster.nodes[0].clients);
    move || wait_for("the merges", || logdrive(&words(&line)).status.success().then_some(()))
}

pub(super) fn connect(cluster: &Cluster) -> Vec<Connection> {
    cluster.nodes.iter().map(|node| node.connect().unwrap()).collect()
}

/// Repeats `step` on each node in turn until `stop`. A node that does not lead answers with an error.
pub(super) fn on_each_node(
    mut connections: Vec<Connection>,
    stop: &AtomicBool,
    mut step: impl FnMut(&mut Connection),
) {
    while !stop.load(Ordering::Relaxed) {
        connections.iter_mut().for_each(&mut step);
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The answers of all nodes, unless one is an error or they took too long.
fn ask_all<T: FromRedisValue>(cluster: &Cluster, command: &[&str]) -> Option<Vec<T>> {
    let (began, ask) = (now(), |node: &Node| redis::Cmd::new().arg(command).query(&mut node.connect()?).ok());
    cluster.nodes.iter().map(ask).collect::<Option<_>>().filter(|_| began.elapsed() < ROUND)
}

/// Appends rising numbers in pipelines. Returns those acknowledged, each with the length of the list after it.
fn append(nodes: Vec<Connection>, stop: &AtomicBool, list: &str) -> Vec<(u64, usize)> {
    let (mut acknowledged, mut numbers) = (Vec::new(), 0..);
    on_each_node(nodes, stop, |connection| {
        let (batch, mut pipeline) = (Vec::from_iter(numbers.by_ref().take(4)), redis::pipe());
        batch.iter().for_each(|number| _ = pipeline.rpush(list, number));
        connection.send_packed_command(&pipeline.get_packed_pipeline()).unwrap();
        for number in batch {
            if let Value::Int(length) = connection.recv_response().unwrap() {
                acknowledged.push((number, length as usize));
            }
        }
    });
    acknowledged
}

/// Increments a counter under WATCH. Returns the values that it has committed.
fn increment(nodes: Vec<Connection>, stop: &AtomicBool, counter: &str) -> Vec<u64> {
    let mut committed = Vec::new();
    on_each_node(nodes, stop, |connection| {
        let mut attempt = || -> RedisResult<Option<u64>> {
            redis::cmd("UNWATCH").exec(connection)?;
            redis::cmd("WATCH").arg(counter).exec(connection)?;
            let next = connection.get::<_, u64>(counter)? + 1;
            Ok(redis::pipe().atomic().set(counter, next).query::<Option<Value>>(connection)?.map(|_| next))
        };
        committed.extend(attempt().ok().flatten());
    });
    committed
}

#[test]
#[ignore = "long"]
fn pipelines_transactions_and_commands_on_all_keys_stay_right_during_merges() {
    let ((cluster, mut keys), stop) = (eight_groups(), AtomicBool::new(false));
    // The last group is merged into another, and that one again.
    let [list, counter] = ["list", "counter"].map(|name| format!("{{{}}}{name}", keys[PARTS - 1]));
    let mut client = cluster.client();
    client.rpush::<_, _, ()>(&list, 0).and_then(|()| client.set::<_, _, ()>(&counter, 0)).unwrap();
    let all = BTreeSet::from_iter(keys.iter().chain([&list, &counter]).cloned());
    let (appended, mut committed) = std::thread::scope(|scope| {
        let guard = StopGuard(&stop);
        let [first, others @ ..] = [(); 3].map(|()| connect(&cluster));
        let appender = scope.spawn(|| append(first, &stop, &list));
        let rivals = others.map(|nodes| scope.spawn(|| increment(nodes, &stop, &counter)));
        let merges = scope.spawn(merge_all(&cluster));
        wait_for("the merges, and then both answers", || {
            let has_ended = merges.is_finished();
            let count = ask_all::<usize>(&cluster, &["DBSIZE"]);
            count.iter().for_each(|counts| assert_eq!(counts.iter().sum::<usize>(), all.len()));
            let listed = ask_all::<Vec<String>>(&cluster, &["KEYS", "*"]);
            listed.iter().for_each(|listed| assert_eq!(BTreeSet::from_iter(listed.concat()), all));
            count.and(listed).filter(|_| has_ended)
        });
        drop(guard);
        (appender.join().unwrap(), rivals.map(|rival| rival.join().unwrap()).concat())
    });
    let stored: Vec<u64> = client.lrange(&list, 0, -1).unwrap();
    assert!(stored[1..].is_sorted_by(|a, b| a < b), "{stored:?}");
    assert!(!appended.is_empty() && appended.iter().all(|(number, length)| stored[length - 1] == *number));
    committed.sort_unstable();
    assert!(committed.is_sorted_by(|a, b| a < b), "two transactions have read the same value");
    assert!(client.get::<_, u64>(&counter).unwrap() >= *committed.last().unwrap());
    assert_keys(&cluster, &keys);

    done(&cluster, "group split 1,2");
    done(&cluster, "group merge 9,10 --wait 0");
    wait_for("all nodes to flush", || ask_all::<()>(&cluster, &["FLUSHALL"]));
    wait_for_json(&cluster, &["status"], |status| status["groups"] == 2);
    keys.retain(|key| client.exists(key).unwrap());
    assert_eq!(keys, [""; 0]);
}

#[test]
#[ignore = "long"]
fn backups_during_merges_restore_every_key() {
    let (cluster, keys) = eight_groups();
    let (dir, mut backups) = (cluster.nodes[0].dir.with_file_name("backups"), 0);
    std::thread::scope(|scope| {
        let merges = scope.spawn(merge_all(&cluster));
        wait_for("the merges", || {
            let has_ended = merges.is_finished();
            back_up(&cluster.nodes[0].clients, &dir, "0");
            backups += 1;
            has_ended.then_some(())
        });
    });
    for number in BTreeSet::from([1, backups / 2 + 1, backups]) {
        let shape = Shape { nodes: 1, groups: 2, ..Shape::default() };
        let restored = restore(&dir, shape, &["--backup", &number.to_string()]);
        assert_keys(&restored, &keys);
        let map = catalog_map(&restored);
        assert!(map.is_sorted_by(|lower, upper| lower.1 == upper.0), "backup {number}: {map:?}");
        assert!(number < backups || map.len() == 2, "{map:?}");
    }
}

#[test]
#[ignore = "long"]
fn recovery_during_merges_keeps_every_key_and_merges_go_on() {
    let (mut cluster, keys) = eight_groups();
    done(&cluster, "group digest all");
    done(&cluster, "group merge 5,6,7,8 --wait 0");
    let mut survivor = cluster.nodes[0].connect().unwrap();
    eventually("the survivor to end an upper group", || {
        let mut show = |group| redis::cmd("LOGDRIVE").arg(&["GROUP", "SHOW"]).arg(group).exec(&mut survivor);
        (5..=8).any(|group| show(group).is_err()).then_some(())
    });
    destroy(&mut cluster, &[1, 2]);
    recover(&cluster, "--lost 2,3", DONE);
    assert_keys(&cluster, &keys);
    done(&cluster, "group merge all");
    assert_eq!(catalog_map(&cluster), [(0, 8_192, 1), (8_192, 16_384, 2)]);
    assert_keys(&cluster, &keys);
}
