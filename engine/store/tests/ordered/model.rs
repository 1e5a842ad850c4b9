//! A node that lags, loads snapshots and crashes, against a leader and a map.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::api::DiskMachine;
use logdrive_rows::wire::spans::{Bounds, SpanWrite};
use logdrive_rows::{MemoryStore, RequestId, Store, wire};
use logdrive_shard::GroupId;
use logdrive_store::RowStore;
use logdrive_testkit_base::sweep::sweep;

use super::node::Node;
use crate::files::options;
use crate::requests::Random;

#[derive(Clone)]
enum Step {
    Entries(Vec<(u64, Vec<u8>)>),
    Split(u64, Vec<u8>),
    Merge(u64, Vec<u8>),
}

/// A range's steps, and its snapshots before and after each.
#[derive(Default)]
struct Log {
    steps: Vec<Step>,
    states: Vec<Vec<u8>>,
}

struct World<S> {
    random: Random,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    leader: Node<MemoryStore>,
    logs: BTreeMap<u64, Log>,
    follower: Node<S>,
    /// How many steps each of the follower's ranges has taken. Its records say the same.
    positions: BTreeMap<u64, usize>,
    /// The ranges that it has ever had, which no split can give it again.
    seen: BTreeSet<u64>,
}

impl<S: Store> World<S> {
    fn key(&mut self) -> Vec<u8> {
        let length = self.random.below(4);
        (0..length).map(|_| self.random.pick(b"\0ab/\xff")).collect()
    }

    fn log(&mut self, group: u64, step: Option<Step>) {
        let log = self.logs.entry(group).or_default();
        log.steps.extend(step);
        log.states.push(self.leader.snapshot(group).unwrap());
    }

    /// Some commands in one batch.
    fn write(&mut self) {
        let mut keys = Vec::from_iter((0..6).map(|_| self.key()));
        let (group, mut entries) = (self.leader.locate(&keys[0]), Vec::new());
        keys.retain(|key| self.leader.locate(key) == group);
        self.leader.time += self.random.pick(&[1, 1, 1, RequestId::LIFETIME_MS / 3]);
        for key in keys {
            let command =
                self.random.pick(&[&b"=one"[..], b"=", b"+", b"+", b"-", b"clear", b"reset", b"bad"]);
            match (command, key.iter().position(|byte| *byte == b'/')) {
                ([b'=', value @ ..], _) => _ = self.model.insert(key.clone(), value.to_vec()),
                (b"+", _) => self.model.entry(key.clone()).or_default().push(b'+'),
                (b"-", _) => _ = self.model.remove(&key),
                (b"clear", Some(at)) => self.model.retain(|other, _| !other.starts_with(&key[..=at])),
                (b"reset", Some(at)) => {
                    self.model.retain(|other, _| !other.starts_with(&key[..=at]));
                    self.model.insert(key.clone(), command.to_vec());
                }
                _ => {}
            }
            let id = RequestId::from_parts(self.leader.time, self.leader.index.into());
            let id = self.random.pick(&[None, Some(id)]);
            let payload = wire::encode_command(&key, 0, id, command);
            entries.extend((0..=u8::from(id.is_some())).map(|_| self.leader.stamp(payload.clone())));
            if self.random.below(4) == 0 {
                let payload = self.span_write(group, &key);
                entries.extend(payload.iter().cycle().take(2).map(|it| self.leader.stamp(it.clone())));
            }
        }
        self.leader.apply(group, &entries).unwrap();
        self.log(group, Some(Step::Entries(entries)));
    }

    /// A command or delete with an id. It changes the model unless it reaches beyond its range.
    fn span_write(&mut self, group: u64, from: &[u8]) -> Option<Vec<u8>> {
        let (end, command) = (self.key(), self.random.pick(&[None, Some(&b"+"[..])]));
        let bounds =
            Some(Bounds { from, end: (!end.is_empty()).then_some(&end[..]) }).filter(|it| !it.is_empty())?;
        if self.leader.locate(&bounds.key_of_last_range()) == group {
            self.model.retain(|key, value| {
                value.extend(bounds.contains(key).then_some(b'+'));
                command.is_some() || !bounds.contains(key)
            });
        }
        let id = Some(RequestId::from_parts(self.leader.time, self.leader.index.into()));
        Some(SpanWrite { bounds, version: 0, id, command }.encode())
    }

    fn split(&mut self) {
        let (key, child) = (self.key(), self.logs.len() as u64 + 1);
        let group = self.leader.locate(&key);
        if self.leader.ask(group, |machine, range| machine.accepts_split(range, &key)) {
            self.leader.split(group, child, &key).unwrap();
            self.log(group, Some(Step::Split(child, key)));
            self.log(child, None);
        }
    }

    fn merge(&mut self) {
        let key = self.key();
        let left = self.leader.locate(&key);
        let Some(right) = self.leader.ask(left, |machine, range| machine.key_range(range)?.next()) else {
            return;
        };
        let state = self.leader.snapshot(right.0).unwrap();
        self.leader.merge(left, right.0);
        self.log(left, Some(Step::Merge(right.0, state)));
    }

    /// Stages the record of a range. Without a position, its data is incomplete.
    fn record(&mut self, group: u64, position: Option<usize>) {
        let value = position.map_or(Vec::new(), |position| position.to_le_bytes().to_vec());
        self.follower.records.push((record_key(group), Some(value)));
        self.positions.remove(&group);
        self.positions.extend(position.map(|position| (group, position)));
        self.seen.insert(group);
    }

    /// Returns false if the range is up to date, or not on the follower.
    fn follow(&mut self, group: u64) -> bool {
        let Some(&position) = self.positions.get(&group) else { return false };
        let Some(step) = self.logs[&group].steps.get(position).cloned() else { return false };
        self.record(group, Some(position + 1));
        // Unlike its leader, it moves most deleted spans to new spaces.
        self.follower.machine.set_tombstones_max(self.random.pick(&[0, 0, 2]));
        match step {
            Step::Entries(entries) => _ = self.follower.apply(group, &entries).unwrap(),
            Step::Split(child, key) if self.seen.contains(&child) => self
                .follower
                .call(group, |machine, range| machine.split(range, GroupId(child), &key))
                .unwrap(),
            Step::Split(child, key) => {
                self.record(child, Some(0));
                self.follower.split(group, child, &key).unwrap();
            }
            Step::Merge(right, state) => {
                let is_frozen = self.positions.get(&right) == Some(&self.logs[&right].steps.len());
                let may_stay = is_frozen && self.random.below(4) > 0;
                let in_place = may_stay.then(|| self.follower.state_in_place(right)).flatten();
                self.follower.absorb(group, right, &in_place.unwrap_or(state));
            }
        }
        true
    }

    fn destroy(&mut self, group: u64) {
        self.record(group, None);
        self.follower.machine.commit(&mut [], &std::mem::take(&mut self.follower.records)).unwrap();
        self.follower.destroy(group);
    }

    fn install(&mut self, group: u64, is_whole: bool) {
        self.destroy(group);
        let (position, state) =
            (self.logs[&group].steps.len(), self.logs[&group].states.last().unwrap().clone());
        let end = if is_whole { state.len() } else { self.random.below(state.len()) };
        self.follower.load(group, &state[..end], 1 + self.random.below(200)).unwrap();
        if is_whole {
            self.record(group, Some(position));
            self.follower.call(group, |machine, range| machine.finish_load(range)).unwrap();
        }
    }

    fn crash(mut self, reopen: &impl Fn() -> S) -> World<S> {
        drop(self.follower);
        self.follower = Node::new(reopen());
        let records = self.follower.machine.records(&[]).unwrap().into_iter();
        let records = Vec::from_iter(
            records.map(|(key, value)| (u64::from_be_bytes(key[2..].try_into().unwrap()), value)),
        );
        self.seen = records.iter().map(|(group, _)| *group).chain([1]).collect();
        let position =
            |(group, value): (u64, Vec<u8>)| Some((group, usize::from_le_bytes(value.try_into().ok()?)));
        self.positions = records.into_iter().filter_map(position).collect();
        self
    }

    fn check(&mut self, group: u64) {
        let Some(&position) = self.positions.get(&group) else { return };
        let holdings = self.follower.ask(group, |machine, range| machine.holdings(range));
        if holdings == (logdrive::api::Holdings::Absorbed { has_snapshot: false }) {
            return assert!(!self.leader.ranges.contains_key(&group), "group {group} has lost its rows");
        }
        let state = self.follower.snapshot(group).unwrap();
        assert!(state == self.logs[&group].states[position], "group {group} at {position}");
    }
}

fn record_key(group: u64) -> Vec<u8> {
    [&[0, 0][..], &group.to_be_bytes()].concat()
}

/// `reopen` gives the store as a crash has left it.
fn run<S: Store>(seed: u64, reopen: impl Fn() -> S) {
    println!("seed {seed}");
    let mut world = World {
        random: Random::new(seed),
        model: BTreeMap::new(),
        leader: Node::new(MemoryStore::default()),
        logs: BTreeMap::new(),
        follower: Node::new(reopen()),
        positions: [(1, 0)].into(),
        seen: [1].into(),
    };
    world.log(1, None);
    for _ in 0..300 {
        let live = Vec::from_iter(world.leader.ranges.keys().copied());
        let (group, any) = (world.random.pick(&live), 1 + world.random.below(world.logs.len()) as u64);
        match world.random.below(100) {
            0..30 => world.write(),
            30..40 => world.split(),
            40..48 => world.merge(),
            48..58 => _ = world.follow(any),
            58..66 => while world.follow(group) {},
            // The right side of a merge goes first, so that its rows change their owner.
            66..72 => (1..=world.logs.len() as u64).rev().for_each(|group| while world.follow(group) {}),
            72..80 => world.install(group, true),
            80..82 => world.install(group, false),
            82..85 => world.destroy(any),
            85..94 if world.positions.contains_key(&any) => {
                world.follower.call(any, |machine, range| machine.tidy(range)).unwrap()
            }
            94..98 => world.follower.machine.sync().unwrap(),
            98.. => world = world.crash(&reopen),
            _ => world.leader.tidy(group),
        }
        [group, any].into_iter().for_each(|group| world.check(group));
    }
    let (all, live) = (1..=world.logs.len() as u64, Vec::from_iter(world.leader.ranges.keys().copied()));
    for group in all.clone() {
        while world.follow(group) {}
        world.check(group);
    }
    for group in all {
        match (live.contains(&group), world.positions.contains_key(&group)) {
            (true, true) => world.check(group),
            (true, false) => world.install(group, true),
            (false, _) => world.destroy(group),
        }
    }
    assert_eq!(world.follower.scan(b"", None, 3), Vec::from_iter(world.model.clone()));
    let (from, end) = (world.key(), world.key());
    let part = world.model.clone().into_iter().filter(|(key, _)| (&from..&end).contains(&key));
    assert_eq!(world.follower.scan(&from, Some(&end), 2), Vec::from_iter(part));
    (world.follower.index, world.follower.time) =
        (world.leader.index, world.leader.time + 2 * RequestId::LIFETIME_MS);
    for &group in &live {
        world.follower.propose(group, world.leader.machine.time_entry().to_vec());
        world.follower.tidy(group);
    }
    assert_eq!(world.follower.stored_rows(), world.model.len(), "no ids, and no rows without an owner");
    let bytes = world.model.iter().map(|(key, value)| (key.len() + value.len() + 16) as u64).sum::<u64>();
    assert_eq!(live.iter().map(|group| world.follower.bytes(*group)).sum::<u64>(), bytes);
    live.into_iter().for_each(|group| world.destroy(group));
    assert_eq!(
        world.follower.machine.store().range(vec![1]..vec![3]).unwrap().count()
            + world.follower.stored_rows(),
        0
    );
}

#[test]
#[ignore = "long"]
fn ranges_in_memory_match_their_leader() {
    for seed in 0..sweep(300) {
        let store = MemoryStore::default();
        run(seed, || {
            store.crash();
            store.clone()
        });
    }
}

#[test]
#[ignore = "long"]
fn ranges_on_disk_match_their_leader() {
    for seed in 0..sweep(30) {
        let dir = tempfile::tempdir().unwrap();
        run(1_000 + seed, || RowStore::from(options(dir.path())));
    }
}
