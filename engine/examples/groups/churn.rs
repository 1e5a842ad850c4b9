//! Groups come, split, move and go under load, while nodes join, drain and die.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::thread::sleep;
use std::time::{Duration, Instant};

use logdrive_shard::Random;
use logdrive_testkit::launcher::Cluster;

use crate::cluster::{Client, TIMEOUT, add, start};
use crate::node::Request;

const NODES: u32 = 12;
const FIRST_NODES: u32 = 9;
const CLIENTS: u64 = 24;

/// What a group must contain.
struct Expected {
    id: u64,
    voters: Vec<u32>,
    keys: std::ops::Range<u8>,
    values: BTreeMap<u8, u8>,
}

/// A client with groups of its own.
struct Worker {
    client: Client,
    random: Random,
    groups: Vec<Expected>,
    counts: BTreeMap<&'static str, u64>,
    longest_wait: Duration,
}

pub(crate) fn run(groups: u64) {
    let mut cluster = start(NODES, FIRST_NODES);
    let (nodes, next_id, began) = (AtomicU32::new(FIRST_NODES), AtomicU64::new(2), Instant::now());
    let worker = |seed| Worker {
        client: Client::new(&cluster),
        random: Random::new(seed),
        groups: Vec::new(),
        counts: BTreeMap::new(),
        longest_wait: Duration::ZERO,
    };
    let mut workers: Vec<Worker> = (0..CLIENTS).map(worker).collect();
    let (mut admin, mut random, mut kills) = (Client::new(&cluster), Random::new(CLIENTS), 0);
    std::thread::scope(|scope| {
        let threads: Vec<_> = workers
            .iter_mut()
            .map(|worker| {
                scope.spawn(|| {
                    while next_id.load(Relaxed) < 2 + groups {
                        worker.operate(nodes.load(Relaxed), &next_id);
                        (0..3).for_each(|_| worker.write());
                    }
                })
            })
            .collect();
        while !threads.iter().all(|thread| thread.is_finished()) {
            let count = nodes.load(Relaxed);
            let [drained, killed] = [(); 2].map(|()| random.below(count.into()) as u32 + 1);
            admin.call(&[drained], &Request::Drain(true));
            sleep(Duration::from_secs(4));
            admin.call(&[drained], &Request::Drain(false));
            cluster.kill(killed);
            kills += 1;
            sleep(Duration::from_secs(5));
            cluster.spawn(killed, &());
            if count < NODES {
                add(&mut cluster, count + 1);
                nodes.store(count + 1, Relaxed);
            }
        }
    });
    let mut counts = BTreeMap::from([("kills", kills)]);
    for (what, count) in workers.iter().flat_map(|worker| &worker.counts) {
        *counts.entry(what).or_default() += count;
    }
    println!("{counts:?} in {:.0?}", began.elapsed());
    println!(
        "the slowest write or read took {:.2?}",
        workers.iter().map(|worker| worker.longest_wait).max().unwrap_or_default()
    );
    check_after_restart(&mut cluster, nodes.into_inner(), &mut workers);
}

fn check_after_restart(cluster: &mut Cluster, nodes: u32, workers: &mut [Worker]) {
    (1..=nodes).for_each(|id| cluster.kill(id));
    (1..=nodes).for_each(|id| cluster.spawn(id, &()));
    for worker in workers.iter_mut() {
        (0..worker.groups.len()).for_each(|at| worker.check(at));
    }
    let (mut client, began) = (Client::new(cluster), Instant::now());
    for node in 1..=nodes {
        let groups = workers.iter().flat_map(|worker| &worker.groups);
        let mut expected: Vec<u64> =
            groups.filter(|group| group.voters.contains(&node)).map(|group| group.id).collect();
        expected.sort_unstable();
        while client.call(&[node], &Request::List) != expected {
            assert!(began.elapsed() < TIMEOUT, "node {node} has other groups than {expected:?}");
            sleep(Duration::from_millis(100));
        }
    }
    println!("after killing all {nodes} nodes, every value is there, and each node has exactly its groups");
}

impl Worker {
    fn operate(&mut self, nodes: u32, next_id: &AtomicU64) {
        let mut voters: Vec<u32> = (1..=nodes).collect();
        while voters.len() > 3 {
            voters.remove(self.random.below(voters.len() as u64) as usize);
        }
        let at = self.random.below(self.groups.len() as u64) as usize;
        let what = match (self.random.below(6), self.groups.get_mut(at)) {
            (0, Some(group)) => {
                self.client
                    .call(&[&group.voters[..], &voters].concat(), &Request::Move(group.id, voters.clone()));
                group.voters = voters;
                "moves"
            }
            (1, Some(_)) => {
                self.check(at);
                let group = self.groups.swap_remove(at);
                self.client.call(&group.voters, &Request::Remove(group.id));
                "removals"
            }
            (2 | 3, Some(group)) if group.keys.len() > 1 => {
                let (child, key) = (next_id.fetch_add(1, Relaxed), group.keys.start.midpoint(group.keys.end));
                self.client.call(&group.voters, &Request::Split { group: group.id, child, key });
                let keys = key..std::mem::replace(&mut group.keys.end, key);
                let upper = Expected {
                    id: child,
                    voters: group.voters.clone(),
                    keys,
                    values: group.values.split_off(&key),
                };
                self.groups.push(upper);
                "splits"
            }
            _ => {
                let id = next_id.fetch_add(1, Relaxed);
                self.client.call(&voters, &Request::Create(id..id + 1, voters.clone()));
                self.groups.push(Expected { id, voters, keys: 0..255, values: BTreeMap::new() });
                "creations"
            }
        };
        *self.counts.entry(what).or_default() += 1;
    }

    fn write(&mut self) {
        let at = self.random.below(self.groups.len() as u64) as usize;
        let Some(group) = self.groups.get_mut(at) else { return };
        let (key, value) = (
            group.keys.start + self.random.below(group.keys.len() as u64) as u8,
            self.random.next_u64() as u8,
        );
        let (_, took) =
            self.client.timed_call(group.id, &group.voters, &Request::Write { group: group.id, key, value });
        self.longest_wait = self.longest_wait.max(took);
        group.values.insert(key, value);
        *self.counts.entry("writes").or_default() += 1;
    }

    fn check(&mut self, at: usize) {
        let group = &self.groups[at];
        for (&key, &value) in &group.values {
            let (found, took) =
                self.client.timed_call(group.id, &group.voters, &Request::Read { group: group.id, key });
            self.longest_wait = self.longest_wait.max(took);
            assert_eq!(found, [u64::from(value)], "group {}, key {key}", group.id);
        }
    }
}
