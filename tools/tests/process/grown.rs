//! A cluster with a large state. Snapshots catch up a node that missed many overwrites, and a new empty node, while clients
//! write. Every key ends up the same on all nodes.
//!
//! `LOGDRIVE_GROWN_MIB` (16 in a full sweep) sets the total size of the 1 KiB values, half of which are overwritten while the node is
//! down. `LOGDRIVE_GROWN_GROUPS` (32) sets the number of groups. Each step prints its duration and may take up to
//! `LOGDRIVE_PATIENCE_S`.

use logdrive_shard::Random;
use logdrive_testkit_base::sweep::sweep;
use logdrive_testkit_base::wait::{now, wait_for};
use logdrive_testkit_processes::{Addresses, Cluster, Shape};

use super::admin::{DONE, ask};
use super::catchup::{logs, wait_for_cuts};
use super::load::{check_cluster, check_node, under_load, wait_for_writes};
use super::members::{join_another, wait_for_voters};

const VALUE_BYTES: usize = 1024;
/// Keys in one pipeline.
const PIPELINE: u64 = 256;
/// Threads that write and read in bulk.
const THREADS: u64 = 4;

fn from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

struct Size {
    groups: u64,
    keys: u64,
}

impl Size {
    fn get() -> Size {
        let mib = from_environment("LOGDRIVE_GROWN_MIB", sweep(16).max(4));
        Size {
            groups: from_environment("LOGDRIVE_GROWN_GROUPS", sweep(32).max(8)),
            keys: mib * (1 << 20) / VALUE_BYTES as u64,
        }
    }

    /// A group takes a snapshot after a fifth of its data, so the overwrites compact its log past what the stopped node has.
    fn shape(&self) -> Shape {
        let every = (self.keys * VALUE_BYTES as u64 / self.groups / 5).max(4096);
        let more =
            format!("[snapshots]\nevery_entries = 0\nevery_bytes = {every}\nkeep_trailing_entries = 5\n");
        Shape { groups: self.groups, more: more.leak(), ..Shape::default() }
    }
}

fn key(n: u64) -> String {
    format!("grown:{n}")
}

/// A poorly compressible value that identifies its key and version.
fn value(n: u64, version: u64) -> String {
    let mut text = format!("{n} {version} ");
    let mut random = Random::new(n ^ (version << 40));
    while text.len() < VALUE_BYTES {
        let state = random.next_u64();
        text.push_str(&format!("{:016x}", state ^ (state >> 29)));
    }
    text.truncate(VALUE_BYTES);
    text
}

/// Splits the keys into pipelines and processes them on several threads. `work` is idempotent and is retried on failure.
fn in_bulk(
    addresses: &Addresses,
    keys: std::ops::Range<u64>,
    work: impl Fn(&mut redis::cluster::ClusterConnection, std::ops::Range<u64>) -> redis::RedisResult<()> + Sync,
) {
    let run = |thread: u64| {
        let mut client = addresses.client();
        let mut first = keys.start + thread * PIPELINE;
        while first < keys.end {
            let part = first..(first + PIPELINE).min(keys.end);
            wait_for("a pipeline to be answered", || match work(&mut client, part.clone()) {
                Ok(()) => Some(()),
                Err(error) => {
                    eprintln!("keys {part:?}: {error}");
                    client = addresses.client();
                    None
                }
            });
            first += THREADS * PIPELINE;
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|thread| _ = scope.spawn(move || run(thread))));
}

fn write(addresses: &Addresses, keys: std::ops::Range<u64>, version: u64) {
    in_bulk(addresses, keys, |client, part| {
        let mut pipe = redis::cluster::cluster_pipe();
        for n in part {
            pipe.set(key(n), value(n, version)).ignore();
        }
        pipe.query(client)
    });
}

fn check(addresses: &Addresses, keys: std::ops::Range<u64>, version: u64) {
    in_bulk(addresses, keys, |client, part| {
        let mut pipe = redis::cluster::cluster_pipe();
        for n in part.clone() {
            pipe.get(key(n));
        }
        let values: Vec<Option<String>> = pipe.query(client)?;
        for (n, found) in part.zip(values) {
            assert_eq!(found, Some(value(n, version)), "acknowledged and lost: {}", key(n));
        }
        Ok(())
    });
}

/// Runs `work` and prints its duration.
fn timed<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let begin = now();
    let result = work();
    println!("{:8.1} s  {what}", begin.elapsed().as_secs_f64());
    result
}

/// Waits until the node has installed as many snapshots as there are groups.
fn wait_until_brought_up(cluster: &Cluster, node: usize) {
    let groups = cluster.shape.groups;
    wait_for("every group to be brought up by a snapshot", || {
        cluster.nodes[node].count("snapshots_installed").filter(|installed| *installed >= groups)
    });
}

#[test]
#[ignore = "long"]
fn lagging_and_new_nodes_catch_up_by_snapshots_under_writes() {
    let size = Size::get();
    let mut cluster = Cluster::start(size.shape());
    let addresses = cluster.addresses();
    println!("{} groups, {} keys of {VALUE_BYTES} bytes", size.groups, size.keys);
    timed("all keys are written", || write(&addresses, 0..size.keys, 0));
    let anew = 0..size.keys / 2;
    let written = under_load(&mut cluster, |cluster, acknowledged| {
        cluster.nodes[2].kill();
        let before = logs(cluster);
        timed("half of them are rewritten while node 3 is away", || write(&addresses, anew.clone(), 1));
        timed("all logs are cut beyond its end", || wait_for_cuts(cluster, &before));
        cluster.nodes[2].spawn(false);
        timed("node 3 starts", || cluster.nodes[2].wait_ready());
        timed("node 3 is brought up", || wait_until_brought_up(cluster, 2));
        wait_for_writes(acknowledged);
        join_another(cluster);
        cluster.nodes[1].kill();
        timed("node 4 replaces node 2", || {
            let (code, outcome) = ask(cluster, &["group", "replace", "all", "2", "4", "--wait"]);
            assert_eq!((code, &outcome["done"]), (DONE, &size.groups.into()), "{outcome}");
        });
        wait_until_brought_up(cluster, 3);
        wait_for_writes(acknowledged);
    });
    wait_for_voters(&cluster, &[1, 3, 4]);
    cluster.wait_for_leaders();
    timed("the digests of all groups are equal", || cluster.wait_for_equal_digests_of(&[0, 2, 3]));
    timed("every key is read back", || {
        check(&addresses, anew.clone(), 1);
        check(&addresses, anew.end..size.keys, 0);
    });
    check_cluster(&addresses, &written);
    check_node(&cluster.nodes[2], &written);
    check_node(&cluster.nodes[3], &written);
}
