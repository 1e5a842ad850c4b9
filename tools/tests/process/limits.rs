//! Clusters that their own data fills, with the largest commands, splits and crashes. They are emptied and filled again.

use std::collections::BTreeMap;

use logdrive_shard::Random;
use logdrive_testkit_base::mounting_tests;
use logdrive_testkit_base::wait::{now, patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Mounted, Node, RetryingClient, Shape};
use redis::{Cmd, Commands, cmd};
use rustix::process::Signal;

use super::admin::say;
use super::placement::{done, key_in};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 160 * MIB;
const MEMORY_BYTES_MAX: u64 = 256 * MIB;
/// The cluster counts as full once it has refused this many writes in a row.
const REFUSALS: u32 = 12;
/// The items of a collection that one command adds, and their size. Together they nearly fill a request.
const ITEMS: u64 = 100;
const ITEM_BYTES: usize = 10_000;

/// What an acknowledged key must hold.
#[derive(Clone, Copy, Debug)]
enum Held {
    /// The [`noise`] of this seed.
    Value(u64),
    /// This command must reply with this length.
    Length(&'static str, u64),
}

/// Bytes that do not compress.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut random = Random::new(seed);
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        bytes.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

struct Filler {
    client: RetryingClient,
    random: Random,
    /// With the approximate size of each.
    acknowledged: BTreeMap<String, (Held, u64)>,
    /// Every key that was tried. A write that timed out may have taken effect.
    tried: Vec<String>,
}

impl Filler {
    /// A command that may be repeated, its key, and what that holds afterwards.
    fn next_command(&mut self) -> (Cmd, String, Held, u64) {
        let seed = self.random.next_u64();
        let key = format!("{{{}}}{seed}", seed >> 60);
        let items = || (0..ITEMS).map(|n| noise(seed ^ n, ITEM_BYTES));
        let is_source = |(other, (held, _)): &(&String, &(Held, u64))| {
            other[..3] == key[..3] && matches!(held, Held::Length("SCARD", _))
        };
        let (command, held, bytes) = match (seed % 7, self.acknowledged.iter().find(is_source)) {
            (0, _) => {
                let command = cmd("SETRANGE").arg(&key).arg(3 * MIB).arg(noise(seed, 1_000_000)).clone();
                (command, Held::Length("STRLEN", 3 * MIB + 1_000_000), 4 * MIB)
            }
            (1, _) => {
                let pairs: Vec<_> = (0..).zip(items()).collect::<Vec<(u32, _)>>();
                (cmd("HSET").arg(&key).arg(pairs).clone(), Held::Length("HLEN", ITEMS), MIB)
            }
            (2, _) => {
                let members: Vec<_> = items().collect();
                (cmd("SADD").arg(&key).arg(members).clone(), Held::Length("SCARD", ITEMS), MIB)
            }
            (3, Some((source, _))) => {
                (cmd("SUNIONSTORE").arg(&key).arg(source).clone(), Held::Length("SCARD", ITEMS), MIB)
            }
            (4, _) => {
                let script = "return redis.call('setrange', KEYS[1], 2000000, 'x')";
                (cmd("EVAL").arg(script).arg(1).arg(&key).clone(), Held::Length("STRLEN", 2_000_001), 2 * MIB)
            }
            _ => (cmd("SET").arg(&key).arg(noise(seed, 1_000_000)).clone(), Held::Value(seed), MIB),
        };
        (command, key, held, bytes)
    }

    /// Writes until the cluster refuses with `code`. Returns the bytes that it holds then.
    fn fill(&mut self, code: &str) -> u64 {
        let (mut refusals, mut progress_at) = (0, now());
        while refusals < REFUSALS {
            let (command, key, held, bytes) = self.next_command();
            self.tried.push(key.clone());
            match command.exec(&mut self.client) {
                Ok(()) => {
                    self.acknowledged.insert(key, (held, bytes));
                    (refusals, progress_at) = (0, now());
                }
                Err(error) if error.code() == Some(code) => {
                    refusals += 1;
                    std::thread::sleep(std::time::Duration::from_millis(100));
                }
                // A request may time out on a busy machine.
                Err(error) => assert!(now() < progress_at + patience(), "{error}"),
            }
            assert!(self.tried.len() < 2_000, "nothing limits the data");
        }
        self.acknowledged.values().map(|(_, bytes)| bytes).sum()
    }

    fn check(&mut self) {
        for (key, (held, _)) in &self.acknowledged {
            match *held {
                Held::Value(seed) => {
                    let value: Vec<u8> = self.client.get(key).unwrap();
                    assert!(value == noise(seed, 1_000_000), "{key}");
                }
                Held::Length(command, len) => {
                    assert_eq!(cmd(command).arg(key).query::<u64>(&mut self.client).unwrap(), len, "{key}");
                }
            }
        }
    }

    /// Deletes all keys, and waits until writes are accepted again.
    fn empty(&mut self) {
        for key in self.tried.drain(..) {
            self.client.del::<_, ()>(&key).unwrap();
        }
        self.acknowledged.clear();
        retry("a write", || self.client.set::<_, _, ()>("small", 1));
    }
}

fn start(cluster: &mut Cluster, bootstrap: bool) {
    cluster.nodes.iter_mut().for_each(|node| node.spawn(bootstrap));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
}

/// Fills and empties a cluster twice. `inspect` sees each process before it is killed.
fn fill_twice(cluster: &mut Cluster, code: &str, least_bytes: u64, inspect: impl Fn(&Node)) {
    start(cluster, true);
    cluster.wait_for_leaders();
    let mut filler = Filler {
        client: cluster.client(),
        random: Random::new(1),
        acknowledged: BTreeMap::new(),
        tried: Vec::new(),
    };
    for round in 0..2 {
        // Space returns in the background.
        wait_for(&format!("room for {least_bytes} bytes"), || {
            (filler.fill(code) >= least_bytes).then_some(())
        });
        // Splits that do not fit are refused, and the others must not exhaust a node.
        let (_, said) = say(cluster, &["group", "split", ["all", "1"][round], "--wait", "60"]);
        assert!(!said.contains("timed out"), "{said}");
        filler.check();
        cluster.nodes.iter().for_each(&inspect);
        cluster.nodes.iter().for_each(|node| node.signal(Signal::KILL));
        for node in &mut cluster.nodes {
            assert_eq!(node.wait_end().code(), None, "node {} had exited: {}", node.id, node.stderr());
        }
        start(cluster, false);
        filler.check();
        filler.empty();
    }
    cluster.nodes.iter().for_each(inspect);
    cluster.nodes.iter_mut().for_each(Node::stop);
}

fn on_small_disks(more: &'static str, least_bytes: u64) {
    let mut cluster = Cluster::prepare(Shape { groups: 8, timing: "default", more, ..Shape::default() });
    let _disks: Vec<_> = cluster.nodes.iter().map(|node| Mounted::new(&node.dir, DISK_BYTES)).collect();
    fill_twice(&mut cluster, "OUTOFSPACE", least_bytes, |_| {});
}

mounting_tests!(keys_in_memory_fill_small_disks, keys_on_disk_fill_small_disks);

fn keys_in_memory_fill_small_disks() {
    on_small_disks("[log]\n", DISK_BYTES / 3);
}

fn keys_on_disk_fill_small_disks() {
    on_small_disks("[log]\n[store]\nengine = \"disk\"\nmemory_bytes = \"16 MiB\"\n", DISK_BYTES / 4);
}

#[test]
#[ignore = "long"]
fn keys_in_memory_fill_the_memory_limit() {
    let more = "[clients]\nmemory_bytes_max = \"256 MiB\"\n";
    let mut cluster = Cluster::prepare(Shape { groups: 8, timing: "default", more, ..Shape::default() });
    fill_twice(&mut cluster, "OOM", MEMORY_BYTES_MAX / 3, |node| {
        let peak = node.peak_resident_bytes();
        assert!(peak <= MEMORY_BYTES_MAX * 115 / 100, "node {} took {} MiB", node.id, peak / MIB);
    });
}

#[test]
#[ignore = "long"]
fn restart_fits_after_groups_took_turns_at_filling_the_memory() {
    let more = "[clients]\nmemory_bytes_max = \"256 MiB\"\n";
    let mut cluster = Cluster::start(Shape { nodes: 1, groups: 4, more, ..Shape::default() });
    let mut client = cluster.client();
    let mut fill = |group: usize| {
        retry("a flush", || cmd("FLUSHALL").exec(&mut client));
        for n in 0..40 {
            let key = format!("{{{}}}{n}", key_in(group, 4));
            retry("room", || client.setrange::<_, _, ()>(&key, 4 * MIB as isize - 1, "x"));
        }
    };
    // Two groups have their peak in a snapshot. The third has it in the log, three times.
    for group in 0..2 {
        fill(group);
        done(&cluster, &format!("group snapshot {}", group + 1));
    }
    [2, 2, 2].into_iter().for_each(fill);
    cluster.nodes[0].signal(Signal::KILL);
    cluster.nodes[0].wait_end();
    start(&mut cluster, false);
    assert_eq!(retry("a count", || cmd("DBSIZE").query::<u64>(&mut cluster.client())), 40);
    let peak = cluster.nodes[0].peak_resident_bytes();
    assert!(peak <= MEMORY_BYTES_MAX * 115 / 100, "the restart took {} MiB", peak / MIB);
}
