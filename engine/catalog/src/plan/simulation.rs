//! The policy against a model of a cluster. The catalog, the gauges, the schedule and the planner are the real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_testkit_base::sweep::sweep;

use super::balance::SHIFTED_MAX;
use super::round::EXAMINED_MAX;
use super::{Conditions, Round, Schedule, Situation, round};
use crate::command::{Command, Update};
use crate::keys::{Key, Keys};
use crate::operation::{Change, Operation, Outcome, Phase};
use crate::policy::Policy;
use crate::query::Query;
use crate::record::{GroupRecord, NodeRecord, Stage, Usage};
use crate::reporter::{Gauge, Sample};
use crate::state::Catalog;

mod arrival;
mod rules;
mod splits;

/// The data is this many equal parts that cannot be split.
const CELLS: usize = 8192;
const MIB: u64 = 1 << 20;
const REPLACE_AFTER: Duration = Duration::from_secs(600);

fn key(cell: usize) -> Key {
    if cell == 0 { Key::default() } else { (cell as u32).to_be_bytes()[..].into() }
}

fn cell(key: &Key) -> usize {
    key.iter().fold(0, |cell, byte| cell << 8 | usize::from(*byte))
}

fn catalog(nodes: u32, zones: u32, moves_max: u16) -> Catalog {
    let zone = |node: u32| node.checked_rem(zones).map(|zone| zone.to_string());
    let nodes =
        (1..=nodes).map(|node| (node, Some(NodeRecord { zone: zone(node), ..NodeRecord::default() })));
    let mut catalog = Catalog::default();
    update(
        &mut catalog,
        Update { nodes: nodes.collect(), queues_splits: true, has_keys: true, ..Update::default() },
    );
    let request = crate::Request { moves_max: Some(moves_max), ..catalog.request(1) };
    catalog.execute(Command::Request(request)).unwrap();
    catalog
}

fn update(catalog: &mut Catalog, update: Update) {
    catalog.execute(Command::Update(update)).unwrap();
}

fn running(catalog: &Catalog) -> Vec<Operation> {
    catalog.under_way().filter(|operation| operation.phase == Phase::Running).cloned().collect()
}

/// The largest figure over the smallest.
fn spread(figures: impl Iterator<Item = f64> + Clone) -> f64 {
    figures.clone().fold(0.0, f64::max) / figures.fold(f64::MAX, f64::min)
}

struct Range {
    record: GroupRecord,
    requests: f64,
    gauge: Option<Gauge>,
}

impl Range {
    fn cells(&self) -> std::ops::Range<usize> {
        let keys = self.record.keys.as_ref().unwrap();
        cell(&keys.start)..keys.end.as_ref().map_or(CELLS, cell)
    }

    /// As the engine chooses it.
    fn leader(&self, group: u64) -> u32 {
        let voters = &self.record.voters;
        self.record.preferred_leader.unwrap_or(voters[(group as usize - 1) % voters.len()])
    }
}

struct World {
    policy: Policy,
    catalog: Catalog,
    schedule: Schedule,
    ranges: BTreeMap<u64, Range>,
    /// The sums of the cells before each one.
    bytes: Vec<u64>,
    load: Vec<u64>,
    down: BTreeSet<u32>,
    followers: BTreeSet<u32>,
    /// No merge succeeds. This counts the attempts.
    failed_merges: Option<usize>,
    /// The most bytes that a node can hold.
    capacity: BTreeMap<u32, u64>,
    /// A range splits in the middle of its data, not of its keys.
    halves_bytes: bool,
    /// The time of one step. An interval has ten.
    tick: Duration,
    ticks: u64,
    random: u64,
    done: Vec<Operation>,
}

impl World {
    fn new(nodes: u32, zones: u32, seed: u64) -> World {
        let policy =
            Policy { range_load_max: 1_000, merge_after: Duration::from_secs(60), ..Policy::default() };
        let record =
            GroupRecord { keys: Some(Keys::default()), voters: vec![1, 2, 3], ..GroupRecord::default() };
        World {
            catalog: catalog(nodes, zones, 4),
            schedule: Schedule::new(Some(policy.clone()), REPLACE_AFTER, 1),
            policy,
            ranges: [(1, Range { record, requests: 0.0, gauge: None })].into(),
            bytes: vec![0; CELLS + 1],
            load: vec![0; CELLS + 1],
            down: BTreeSet::new(),
            followers: BTreeSet::new(),
            failed_merges: None,
            capacity: BTreeMap::new(),
            halves_bytes: false,
            tick: Duration::from_secs(1),
            ticks: 0,
            random: seed,
            done: Vec::new(),
        }
    }

    fn set_data(&mut self, total_bytes: u64) {
        // The lower half of the keys has three times the data.
        let of = |cell| total_bytes / CELLS as u64 * if cell < CELLS / 2 { 3 } else { 1 } / 2;
        (0..CELLS).for_each(|cell| self.bytes[cell + 1] = self.bytes[cell] + of(cell));
    }

    /// A hundredth of the keys gets over four times the load of all the others.
    fn set_hot_spot(&mut self, at: Option<usize>) {
        let of = |cell| at.map_or(0, |at| if (at..at + CELLS / 100).contains(&cell) { 450 } else { 1 });
        (0..CELLS).for_each(|cell| self.load[cell + 1] = self.load[cell] + of(cell));
    }

    /// Returns the number of operations.
    fn run(&mut self, ticks: u64) -> usize {
        let before = self.done.len();
        for _ in 0..ticks {
            self.ticks += 1;
            let now = Moment(0).after(self.tick * self.ticks as u32);
            // Operations take a tick or two.
            let due = running(&self.catalog).into_iter().filter(|it| (it.id + self.ticks).is_multiple_of(2));
            Vec::from_iter(due).into_iter().for_each(|operation| self.perform(operation));
            self.report(now);
            let room =
                self.capacity.iter().map(|(node, bytes)| (*node, bytes.saturating_sub(self.held(*node))));
            if let Some(situation) = self.schedule.poll(
                now,
                Conditions {
                    down: self.down.clone(),
                    room: room.collect(),
                    followers: self.followers.clone(),
                    ..Conditions::default()
                },
            ) {
                let planned = round(&self.catalog, situation);
                self.schedule.on_round(Some(&planned));
                if !planned.steps.is_empty() {
                    update(&mut self.catalog, Update { steps: planned.steps, ..Update::default() });
                    self.schedule.on_catalog(now, &self.catalog);
                }
            }
        }
        self.done.len() - before
    }

    fn perform(&mut self, operation: Operation) {
        if let Some(count) = self.failed_merges.as_mut().filter(|_| operation.is_merge()) {
            *count += 1;
            let outcomes = [(operation.id, Outcome::Refused("too far ahead".to_owned()))].into();
            update(&mut self.catalog, Update { outcomes, ..Update::default() });
            return self.schedule.on_catalog(Moment(0).after(self.tick * self.ticks as u32), &self.catalog);
        }
        let absorbed = match operation.change {
            Change::Merge { upper, .. } => self.ranges.remove(&upper),
            _ => None,
        };
        let range = self.ranges.get_mut(&operation.change.group().unwrap()).unwrap();
        (range.record.version.1, range.gauge) = (range.record.version.1 + 1, None);
        let mut child = range.record.clone();
        let keys = range.record.keys.as_mut().unwrap();
        match &operation.change {
            Change::SplitAt { key, .. } => {
                child.keys = Some(Keys { start: key.clone(), end: keys.end.replace(key.clone()) });
                child.preferred_leader = None;
                self.ranges.insert(
                    operation.new_group.unwrap(),
                    Range { record: child, requests: 0.0, gauge: None },
                );
            }
            Change::Merge { .. } => keys.end = absorbed.unwrap().record.keys.unwrap().end,
            Change::Move { voters, .. } => {
                let kept = range.record.preferred_leader.filter(|node| voters.contains(node));
                (range.record.voters, range.record.preferred_leader) =
                    (voters.clone(), operation.leader.or(kept));
                operation.copies.iter().for_each(|copies| range.record.copies.clone_from(copies));
            }
            other => panic!("the policy has planned {other:?}"),
        }
        self.done.push(operation);
    }

    fn report(&mut self, now: Moment) {
        let mut groups = BTreeMap::new();
        for (&group, range) in &mut self.ranges {
            let (cells, leader) = (range.cells(), range.leader(group));
            let mut random = || {
                self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (self.random >> 40) as f64 / f64::from(1 << 24)
            };
            let (load, tick) = (self.load[cells.end] - self.load[cells.start], self.tick.as_secs_f64());
            range.requests += match tick < 1.0 {
                true => (0..load).filter(|_| random() < tick).count() as f64,
                false => load as f64 * (0.8 + 0.4 * random()),
            };
            let bytes = self.bytes[cells.end] - self.bytes[cells.start];
            let sample = Sample { at: now, bytes, requests: range.requests as u64 };
            let middle = (cells.len() > 1).then(|| match self.halves_bytes {
                true => key(self.bytes.partition_point(|sum| *sum < self.bytes[cells.start] + bytes / 2)),
                false => key(cells.start.midpoint(cells.end)),
            });
            let is_news = range.gauge.as_mut().is_none_or(|gauge| {
                (self.ticks + group).is_multiple_of(10) && gauge.measure(&self.policy, sample, middle, true)
            });
            let gauge = range.gauge.get_or_insert_with(|| Gauge::new(leader, sample));
            groups.extend(
                is_news.then(|| {
                    (group, GroupRecord { usage: Some(gauge.usage.clone()), ..range.record.clone() })
                }),
            );
        }
        if !groups.is_empty() {
            update(&mut self.catalog, Update { groups, ..Update::default() });
            self.schedule.on_catalog(now, &self.catalog);
        }
    }

    fn sum(&self, of: &[u64], counts: impl Fn(u64, &Range) -> bool) -> u64 {
        let counted = self.ranges.iter().filter(|(group, range)| counts(**group, range));
        counted.map(|(_, range)| of[range.cells().end] - of[range.cells().start]).sum()
    }

    fn held(&self, node: u32) -> u64 {
        self.sum(&self.bytes, |_, range| range.record.voters.contains(&node))
    }

    /// Waits for the last operation, and checks the result against the true figures. Returns the number of ranges.
    #[track_caller]
    fn settle(&mut self) -> usize {
        assert!(
            (0..20).any(|_| self.run(200) == 0),
            "it does not come to rest: {:?}",
            self.done.last_chunk::<4>()
        );
        assert_eq!(self.run(1_000), 0, "it moves again: {:?}", self.done.last());
        assert_eq!(
            self.catalog.index().starts.values().collect::<BTreeSet<_>>(),
            self.ranges.keys().collect()
        );
        for (group, range) in &self.ranges {
            let [bytes, load] =
                [&self.bytes, &self.load].map(|of| of[range.cells().end] - of[range.cells().start]);
            assert!(
                !self.policy.wants_split(bytes, load * 9 / 10),
                "group {group}: {bytes} bytes, load {load}"
            );
            let zones: BTreeSet<_> =
                range.record.voters.iter().map(|node| &self.catalog.nodes[node].zone).collect();
            assert!(zones.len() == 3 || zones.contains(&None), "group {group}: {:?}", range.record.voters);
        }
        self.ranges.len()
    }

    #[track_caller]
    fn assert_even(&self) {
        let nodes = || self.catalog.nodes.iter().filter(|(id, it)| !it.draining && !self.down.contains(id));
        let bytes = spread(nodes().map(|(node, it)| self.held(*node) as f64 / f64::from(it.weight)));
        let led = |node: &u32| self.sum(&self.load, |group, range| range.leader(group) == *node) as f64;
        let load = spread(nodes().map(|(node, it)| led(node) / f64::from(it.weight)));
        let copies = self
            .done
            .iter()
            .filter(|it| matches!(&it.change, Change::Move { voters, .. } if *voters != it.before.voters));
        let (ranges, operations, copies) = (self.ranges.len(), self.done.len(), copies.count());
        println!(
            "{ranges} ranges after {operations} operations, {copies} of them copies: bytes differ by {bytes:.2}, load by {load:.2}"
        );
        // A node keeps a range that would only move the excess to another.
        let shares =
            || nodes().map(|(node, it)| (*node, led(node) / f64::from(it.weight), f64::from(it.weight)));
        let (_, idlest, idlest_weight) = shares().min_by(|a, b| a.1.total_cmp(&b.1)).unwrap();
        for (node, share, weight) in shares().filter(|it| it.1 >= 1.2 * idlest) {
            let cells = self.ranges.iter().filter(|it| it.1.leader(*it.0) == node).map(|it| it.1.cells());
            let least = cells.map(|cells| self.load[cells.end] - self.load[cells.start]).min().unwrap();
            let shifted = least as f64 * weight.recip().midpoint(idlest_weight.recip());
            assert!(shifted > SHIFTED_MAX * (share - idlest), "node {node} keeps a load of {least}");
        }
        assert!(bytes < 1.2 && load < 1.3);
    }

    fn request(&mut self, edit: impl FnOnce(&mut crate::Request)) {
        let mut request = self.catalog.request(1);
        edit(&mut request);
        self.catalog.execute(Command::Request(request)).unwrap();
        self.schedule.on_catalog(Moment(0), &self.catalog);
    }
}

#[test]
#[ignore = "long"]
fn ranges_follow_a_wandering_hot_spot_and_data_that_grows_and_is_deleted() {
    for seed in 0..sweep(20) {
        let (nodes, zones) = [(5, 0), (9, 3), (4, 0), (12, 0)][seed as usize % 4];
        let mut world = World::new(nodes, zones, seed);
        world.set_data(2_000 * MIB);
        let small = world.settle();
        for step in 1..=10 {
            world.set_data(step * 2_000 * MIB);
            world.set_hot_spot(Some((step as usize * 700 + seed as usize * 37) % (CELLS * 9 / 10)));
            world.run(150);
        }
        let large = world.settle();
        world.assert_even();
        world.set_data(2_000 * MIB);
        let shrunk = world.settle();
        world.assert_even();
        world.set_data(0);
        world.set_hot_spot(None);
        assert!(large > 7 * small && shrunk < large / 2, "{small}, {large} and {shrunk} ranges");
        assert_eq!(world.settle(), 1);
        assert!(world.done.iter().all(|operation| operation.reason.is_some()));
    }
}

/// Each range gets a dozen requests in an interval, at random.
#[test]
fn noise_of_a_light_load_does_not_keep_ranges_moving() {
    for seed in 0..sweep(20) {
        let mut world = World::new(4, 0, seed);
        world.tick = Duration::from_millis(60);
        (world.policy.interval, world.policy.merge_after) = (world.tick * 10, world.tick * 30);
        world.policy.range_load_max = 60;
        world.schedule = Schedule::new(Some(world.policy.clone()), REPLACE_AFTER, 1);
        world.set_data(4_000 * MIB);
        (0..CELLS).for_each(|cell| {
            world.load[cell + 1] = world.load[cell] + if (1_000..1_400).contains(&cell) { 3 } else { 0 }
        });
        world.run(2_000);
        world.settle();
        world.assert_even();
    }
}

#[test]
fn one_hot_key_is_isolated_once() {
    let mut world = World::new(5, 0, 1);
    world.set_data(1_000 * MIB);
    world.settle();
    (3_001..=CELLS).for_each(|cell| world.load[cell] = 50_000);
    world.run(2_000);
    assert!(world.ranges.values().any(|range| range.cells() == (3_000..3_001)));
    assert_eq!(world.run(2_000), 0);
}

#[test]
#[ignore = "long"]
fn policy_follows_weights_drains_and_lost_nodes_but_not_a_restart() {
    let mut world = World::new(7, 0, 2);
    world.set_data(10_000 * MIB);
    world.set_hot_spot(Some(100));
    world.settle();
    world.request(|request| (request.weights, request.draining) = ([(7, 150)].into(), [(1, true)].into()));
    world.settle();
    world.assert_even();
    assert_eq!(world.held(1), 0);
    world.down.insert(2);
    assert_eq!(world.run(590), 0);
    world.settle();
    world.assert_even();
    assert_eq!(world.held(2), 0);
    assert!(world.done.iter().any(|operation| operation.reason.as_deref() == Some("node 2 is down")));
}

#[test]
fn node_of_low_priority_gets_bytes_but_is_never_made_leader() {
    let mut world = World::new(5, 0, 4);
    world.followers.insert(5);
    world.set_data(5_000 * MIB);
    world.set_hot_spot(Some(100));
    world.settle();
    assert!(spread((1..=5).map(|node| world.held(node) as f64)) < 1.2);
    let chosen: BTreeSet<u32> = world.done.iter().filter_map(|operation| operation.leader).collect();
    assert_eq!(chosen, [1, 2, 3, 4].into());
}

#[test]
fn merge_that_keeps_failing_is_tried_ever_more_rarely() {
    let mut world = World::new(3, 0, 5);
    world.set_data(70 * MIB);
    assert_eq!(world.settle(), 2);
    world.failed_merges = Some(0);
    world.set_data(0);
    world.run(20_000);
    assert_eq!(world.failed_merges, Some(6));
}

#[test]
fn small_node_gets_only_what_it_has_room_for() {
    let mut world = World::new(5, 0, 3);
    world.capacity.insert(5, 1_000 * MIB);
    world.set_data(5_000 * MIB);
    world.set_hot_spot(Some(100));
    world.settle();
    assert!((800 * MIB..=1_000 * MIB).contains(&world.held(5)), "{}", world.held(5) / MIB);
    assert!(spread((1..=4).map(|node| world.held(node) as f64)) < 1.2);
}

/// 100 nodes, one of them new. Some ranges are too large, and some can be merged. A short sweep has a tenth of the ranges.
#[test]
#[ignore = "long"]
#[allow(clippy::disallowed_methods, reason = "the time is printed, not checked")]
fn rounds_stay_small_with_a_million_ranges() {
    let (count, mut catalog) = (sweep(1_000_000) as usize, catalog(100, 0, 64));
    for first in (0..count).step_by(128) {
        let record = |at: usize| {
            let (voters, bytes) =
                ([0, 33, 66].map(|n| (at as u32 % 33 + n) + 1), [100, 1, 1, 40][(at % 1_000).min(3)] * MIB);
            let stage = if bytes == MIB { Stage::Quiet } else { Stage::Measured };
            let split_key = (bytes == 100 * MIB).then(|| key(2 * at + 1));
            let usage = Some(Usage {
                leader: voters[at / 33 % 3],
                bytes,
                load: 3,
                stage,
                split_key,
                hindrance: None,
            });
            let keys = Some(Keys { start: key(2 * at), end: (at + 1 < count).then(|| key(2 * at + 2)) });
            (at as u64 + 1, GroupRecord { keys, voters: voters.into(), usage, ..GroupRecord::default() })
        };
        update(
            &mut catalog,
            Update { groups: (first..count.min(first + 128)).map(record).collect(), ..Update::default() },
        );
    }
    let (mut situation, mut times) = (Situation { configured: 1, ..Situation::default() }, Vec::new());
    let (mut kinds, mut idle_rounds, mut reply_bytes_max) = ([0; 3], 0, 0);
    while idle_rounds <= count / EXAMINED_MAX + 1 {
        let began = std::time::Instant::now();
        let reply = catalog.query(&Query::Plan(Box::new(situation.clone())).encode());
        times.push(began.elapsed());
        let Round { steps, cursor, is_balancing, .. } = serde_json::from_slice(&reply).unwrap();
        (situation.cursor, situation.is_balancing, situation.seed) =
            (cursor, is_balancing, situation.seed + 1);
        idle_rounds = if steps.is_empty() { idle_rounds + 1 } else { 0 };
        reply_bytes_max = reply_bytes_max.max(reply.len());
        update(&mut catalog, Update { steps, ..Update::default() });
        let mut groups = BTreeMap::new();
        for operation in running(&catalog) {
            let mut record = operation.before.clone();
            let (keys, usage) = (record.keys.as_mut().unwrap(), record.usage.as_mut().unwrap());
            match &operation.change {
                Change::SplitAt { key, .. } => {
                    (usage.bytes, usage.split_key) = (usage.bytes / 2, None);
                    let upper = Some(Keys { start: key.clone(), end: keys.end.replace(key.clone()) });
                    groups
                        .insert(operation.new_group.unwrap(), GroupRecord { keys: upper, ..record.clone() });
                }
                Change::Merge { upper, .. } => keys.end = catalog.groups[upper].keys.clone().unwrap().end,
                Change::Move { voters, .. } => {
                    (record.voters, record.preferred_leader) = (voters.clone(), operation.leader)
                }
                other => panic!("the policy has planned {other:?}"),
            }
            kinds[usize::from(operation.is_merge()) + 2 * usize::from(operation.is_move())] += 1;
            groups.insert(operation.change.group().unwrap(), record);
        }
        update(&mut catalog, Update { groups, ..Update::default() });
    }
    times.sort();
    let (median, slow) = (times[times.len() / 2], times[times.len() * 99 / 100]);
    println!(
        "{count} ranges: {} rounds, median {median:?}, p99 {slow:?}; splits, merges and moves: {kinds:?}",
        times.len()
    );
    assert_eq!(kinds[..2], [count / 1_000; 2]);
    // The new node's share, and no more.
    assert!((count / 50..count / 25).contains(&kinds[2]));
    let nodes = catalog.ranges_overview().nodes;
    assert_eq!(nodes.len(), 100);
    assert!(spread(nodes.values().map(|node| node.bytes as f64)) < 1.2);
    assert!(reply_bytes_max < 32 << 10 && catalog.query(&Query::Excerpt.encode()).len() < 64 << 10);
}
