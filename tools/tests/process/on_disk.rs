//! Nodes that keep their keys on disk.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Addresses, Cluster, Node, Shape, edit, logdrive, text};
use redis::Commands;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;

use super::admin::{REFUSED, UNWELL, wait_for_json, wait_for_output};
use super::catchup::{logs, wait_for_cuts};
use super::doctor::wait_for_no_findings;
use super::load::{Acknowledged, StopGuard, check_cluster, check_node, under_load, wait_for_writes};
use super::members::{join_another, wait_for_voters};

/// The smallest store, and short logs.
pub(crate) const ON_DISK: &str = "[store]\nengine = \"disk\"\nmemory_bytes = \"4 MiB\"\nreserve_bytes = 0\n\
    [log]\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"64 KiB\"\nbudget_bytes = \"16 MiB\"\n\
    [limits]\npayload_bytes = \"128 KiB\"\ncache_bytes = \"1 MiB\"\n\
    [snapshots]\nevery_entries = 60\nkeep_trailing_entries = 5\n";
const BAD_DIRECTORY: i32 = 3;

pub(crate) fn shape(nodes: u32) -> Shape {
    Shape { nodes, groups: 3, more: ON_DISK, ..Shape::default() }
}

pub(crate) fn start(nodes: &mut [Node], bootstrap: bool) {
    nodes.iter_mut().for_each(|node| node.spawn(bootstrap));
    nodes.iter_mut().for_each(Node::wait_ready);
}

fn crash_and_restart(nodes: &mut [Node]) {
    nodes.iter().for_each(|node| node.signal(Signal::KILL));
    nodes.iter_mut().for_each(|node| _ = node.wait_end());
    start(nodes, false);
}

/// The exit code and the message of a start that is refused.
fn refusal(node: &Node) -> (i32, String) {
    let output = logdrive(&["serve", "--config", node.config.to_str().unwrap()]);
    let message = text(&output.stderr).replace('│', "");
    (output.status.code().unwrap(), message.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn key_count(node: &Node) -> Option<u64> {
    redis::cmd("DBSIZE").query(&mut node.connect()?).ok()
}

/// 64 KiB that do not compress.
pub(crate) fn value(n: u64) -> Vec<u8> {
    let words: Vec<_> =
        (1..=8192).map(|at| (n << 16 | at).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes()).collect();
    words.into_flattened()
}

/// Appends ascending numbers to a list, and returns the acknowledged ones. It sends each only once, which a cluster client would not.
fn append(addresses: &Addresses, key: u64, acknowledged: &Acknowledged, stop: &AtomicBool) -> Vec<u64> {
    let (mut done, mut numbers) = (Vec::new(), 0..);
    for url in addresses.0.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        std::thread::sleep(std::time::Duration::from_millis(20));
        let Ok(mut connection) = redis::Client::open(&url[..]).unwrap().get_connection() else { continue };
        for n in numbers.by_ref().take_while(|_| !stop.load(Ordering::Relaxed)) {
            let Ok(()) = connection.rpush(key, format!("{n:0500}")) else { break };
            done.push(n);
            acknowledged.add_one();
        }
    }
    done
}

#[test]
#[ignore = "long"]
fn killed_nodes_apply_no_entry_twice_and_leave_none_out() {
    let mut cluster = Cluster::start(Shape { cores: 2, ..shape(3) });
    let (addresses, acknowledged, stop) =
        (&cluster.addresses(), &Acknowledged::default(), &AtomicBool::new(false));
    let written = std::thread::scope(|scope| {
        let stop_at_end = StopGuard(stop);
        let writers =
            [0, 1, 2, 3, 4, 5].map(|key| scope.spawn(move || append(addresses, key, acknowledged, stop)));
        wait_for_cuts(&cluster, &logs(&cluster));
        for victims in [0..3, 1..2, 0..2, 0..3] {
            crash_and_restart(&mut cluster.nodes[victims]);
            wait_for_writes(acknowledged);
        }
        drop(stop_at_end);
        writers.map(|writer| writer.join().unwrap())
    });
    for (key, written) in written.iter().enumerate() {
        let found: Vec<u64> = cluster.client().lrange(key, 0, -1).unwrap();
        assert!(found.is_sorted_by(|a, b| a < b), "applied twice: {found:?}");
        assert_eq!(written.iter().find(|n| found.binary_search(n).is_err()), None, "acknowledged and lost");
    }
    cluster.wait_for_equal_digests();
}

#[test]
#[ignore = "long"]
fn memory_and_disk_nodes_join_by_snapshot_and_split_under_load() {
    let mut cluster = Cluster::prepare(shape(3));
    edit(&cluster.nodes[0].config, "\"disk\"", "\"memory\"");
    start(&mut cluster.nodes, true);
    let written = under_load(&mut cluster, |cluster, _| {
        wait_for_cuts(cluster, &logs(cluster));
        join_another(cluster);
        // The node in memory leaves and returns, so its snapshots come from disk.
        for (old, new) in [("1", "4"), ("2", "1")] {
            wait_for_json(cluster, &["group", "replace", "all", old, new, "--wait"], |_| true);
        }
        wait_for_voters(cluster, &[1, 3, 4]);
        wait_for_json(cluster, &["group", "split", "2"], |_| true);
    });
    for at in [0, 3] {
        assert!(wait_for("the status", || cluster.nodes[at].count("snapshots_installed")) >= 3);
    }
    crash_and_restart(&mut cluster.nodes[1..]);
    wait_for_json(&cluster, &["status"], |status| status["placement"]["is_current"] == true);
    check_cluster(&cluster.addresses(), &written);
    wait_for_json(&cluster, &["group", "digest", "all"], |_| true);
}

#[test]
fn a_directory_moves_from_memory_to_disk_but_not_back() {
    let mut cluster = Cluster::prepare(shape(1));
    edit(&cluster.nodes[0].config, "\"disk\"", "\"memory\"");
    start(&mut cluster.nodes, true);
    let written = under_load(&mut cluster, |cluster, _| wait_for_cuts(cluster, &logs(cluster)));
    let digests = cluster.digests(0);
    edit(&cluster.nodes[0].config, "\"memory\"", "\"disk\"");
    // The second crash may interrupt the migration.
    (0..2).for_each(|_| crash_and_restart(&mut cluster.nodes));
    wait_for("the same state", || (cluster.digests(0) == digests).then_some(()));
    let node = &mut cluster.nodes[0];
    check_node(node, &written);
    node.stop();
    edit(&node.config, "\"disk\"", "\"memory\"");
    let (code, message) = refusal(node);
    assert!(code == BAD_DIRECTORY && message.contains("keeps its keys on disk"), "{message}");
}

#[test]
#[ignore = "long"]
fn damaged_store_is_refused_and_emptied_one_is_refilled() {
    let mut cluster = Cluster::start(shape(3));
    let written = under_load(&mut cluster, |cluster, _| wait_for_cuts(cluster, &logs(cluster)));
    cluster.nodes[2].stop();
    let store = cluster.nodes[2].dir.join("store");
    std::fs::write(store.join("tree/version"), "junk").unwrap();
    let (code, message) = refusal(&cluster.nodes[2]);
    assert!(code == BAD_DIRECTORY && message.contains("it is damaged"), "{message}");
    std::fs::remove_dir_all(store).unwrap();
    start(&mut cluster.nodes[2..], false);
    cluster.wait_for_equal_digests();
    check_node(&cluster.nodes[2], &written);
}

#[test]
#[ignore = "long"]
fn sole_voter_serves_nothing_from_a_missing_or_older_store() {
    let mut cluster = Cluster::start(Shape { groups: 1, ..shape(1) });
    let outside = tempfile::tempdir().unwrap();
    let store = cluster.nodes[0].dir.join("store");
    let [older, newer] = ["older", "newer"].map(|name| outside.path().join(name));
    let copy = |from, to| assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    for (version, saved) in [(1, &older), (2, &newer)] {
        let mut client = cluster.client();
        (0..70).for_each(|_| retry("a write", || client.set("key", version)));
        wait_for_output(&cluster.nodes[0], &["group", "snapshot", "all"], 0, &[]);
        // This makes the cut of the log durable.
        retry("a write", || client.set::<_, _, ()>("other", 0));
        cluster.nodes[0].stop();
        copy(&store, saved);
        start(&mut cluster.nodes, false);
    }
    for replacement in [None, Some(&older), Some(&newer)] {
        cluster.nodes[0].stop();
        std::fs::remove_dir_all(&store).unwrap();
        replacement.into_iter().for_each(|saved| copy(saved, &store));
        start(&mut cluster.nodes, false);
        if replacement != Some(&newer) {
            assert!(cluster.nodes[0].connect().unwrap().get::<_, Option<u8>>("key").is_err());
            wait_for_output(&cluster.nodes[0], &["status"], UNWELL, &[]);
        }
    }
    assert_eq!(retry("a read", || cluster.client().get::<_, u8>("key")), 2);
}

#[test]
fn a_store_that_would_exceed_the_memory_limit_is_refused() {
    let more = "[store]\nengine = \"disk\"\n[clients]\nmemory_bytes_max = 100000000\n";
    let (code, message) = refusal(&Cluster::prepare(Shape { more, ..shape(1) }).nodes[0]);
    assert!(code == REFUSED && message.contains("`store.memory_bytes` is 512 MiB"), "{message}");
}

#[test]
fn keys_expire_without_being_read_even_after_a_crash() {
    let mut cluster = Cluster::start(shape(1));
    let mut client = cluster.client();
    client.set_ex::<_, _, ()>("stays", 1, 100_000).unwrap();
    (0..50).for_each(|key| client.pset_ex(key, 1, 40 * key + 1).unwrap());
    crash_and_restart(&mut cluster.nodes);
    cluster.wait_for_leaders();
    wait_for("expired keys to be deleted", || key_count(&cluster.nodes[0]).filter(|keys| *keys == 1));
    assert!(cluster.client().ttl::<_, i64>("stays").unwrap() > 90_000);
}

#[test]
#[ignore = "long"]
fn memory_does_not_grow_with_ten_times_as_much_data() {
    let mut cluster = Cluster::start(shape(1));
    let used = |node: &Node| {
        let info: redis::InfoDict =
            retry("INFO", || redis::cmd("INFO").arg("memory").query(&mut node.connect().unwrap()));
        info.get::<u64>("used_memory").unwrap()
    };
    let (empty, mut client) = (used(&cluster.nodes[0]), cluster.client());
    (0..640).for_each(|n| retry("a write", || client.set(n, value(n))));
    // The store has 4 MiB. The rest is for the log's buffers and the entry cache.
    retry("memory within its bound", || match used(&cluster.nodes[0]).saturating_sub(empty) {
        growth if growth < 10 << 20 => Ok(()),
        growth => Err(growth),
    });
    crash_and_restart(&mut cluster.nodes);
    let mut client = cluster.client();
    assert!((0..640).all(|n| client.get::<_, Vec<u8>>(n).unwrap() == value(n)));
}

#[test]
fn below_the_reserve_writes_are_refused_while_reads_and_deletes_continue() {
    let mut cluster = Cluster::start(shape(1));
    cluster.client().set::<_, _, ()>("key", 7).unwrap();
    edit(&cluster.nodes[0].config, "reserve_bytes = 0", "reserve_bytes = \"16384 GiB\"");
    crash_and_restart(&mut cluster.nodes);
    let mut client = cluster.client();
    let error = wait_for("a refusal", || client.set::<_, _, ()>("other", 1).err());
    assert!(error.code() == Some("OUTOFSPACE") && error.to_string().contains("reserve_bytes"), "{error}");
    for command in ["status", "doctor"] {
        wait_for_output(&cluster.nodes[0], &[command], UNWELL, &["store.reserve_bytes"]);
    }
    wait_for_output(&cluster.nodes[0], &["check"], UNWELL, &["on demand"]);
    assert_eq!(client.get("key"), Ok(7));
    client.del::<_, ()>("key").unwrap();
    assert_eq!(client.exists("key"), Ok(false));
    edit(&cluster.nodes[0].config, "reserve_bytes = \"16384 GiB\"", "reserve_bytes = 0");
    crash_and_restart(&mut cluster.nodes);
    wait_for_no_findings(&cluster.nodes[0]);
}

#[test]
fn store_of_another_cluster_with_the_same_id_is_refused() {
    let own = Cluster::prepare(shape(1));
    let mut clusters = [own.prepare_sibling(), own];
    for (value, cluster) in clusters.iter_mut().enumerate() {
        start(&mut cluster.nodes, true);
        cluster.client().set::<_, _, ()>("key", value).unwrap();
        cluster.nodes[0].stop();
    }
    let [a, b] = clusters.each_ref().map(|cluster| cluster.nodes[0].dir.join("store"));
    let swap = || renameat_with(CWD, &a, CWD, &b, RenameFlags::EXCHANGE).unwrap();
    swap();
    let (code, message) = refusal(&clusters[0].nodes[0]);
    assert!(code == BAD_DIRECTORY && message.contains("belongs to another data directory"), "{message}");
    swap();
    for (value, cluster) in clusters.iter_mut().enumerate() {
        start(&mut cluster.nodes, false);
        assert_eq!(cluster.client().get::<_, usize>("key").unwrap(), value);
    }
}
