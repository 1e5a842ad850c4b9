//! Groups are created, moved, split and removed at random, under crashes, power losses, partitions, and slow, full or damaged disks.
//!
//! `FIRST=n SEEDS=m` chooses the seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive::api::{Error, GroupOperation, ReadPolicy, StateMachine};
use logdrive::core::{Event, LinkDemand};
use logdrive_shard::{GroupId, Moment, Random, Role, Term};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, split};
use logdrive_testkit::simulated::{Answer, Cluster, MS, Setup, Simulated, ms};
use logdrive_testkit_base::sweep::sweep;

const KEYS: u64 = 16;
const STEPS: u32 = 300;
/// Above this many groups, more are removed than added.
const GROUPS: usize = 6;

/// What the clients know of a group.
#[derive(Clone, Default)]
struct Known {
    /// The group whose keys it has a part of, and the lowest of them.
    root: u64,
    first_key: u8,
    parent: u64,
    exists: bool,
    may_be_removed: bool,
    is_removed: bool,
}

enum Kind {
    Write {
        key: u8,
        payload: Vec<u8>,
    },
    /// `at_least` writes to the key were acknowledged before it began.
    Read {
        at_least: u64,
    },
    Operation(GroupOperation),
}

struct Request {
    node: u32,
    boot: u64,
    token: u64,
    group: u64,
    was_removed: bool,
    kind: Kind,
}

struct Run {
    cluster: Cluster,
    random: Random,
    /// The log of node 1 gets damaged. All groups then have at least three voters.
    has_damage: bool,
    groups: BTreeMap<u64, Known>,
    requests: Vec<Request>,
    /// Group, key and payload.
    acknowledged: Vec<(u64, u8, Vec<u8>)>,
    refused: Vec<Vec<u8>>,
    /// Acknowledged writes by root and key.
    counts: BTreeMap<(u64, u8), u64>,
    leaders: BTreeMap<(GroupId, Term), u32>,
    /// Acknowledged creations, moves, splits and removals.
    done: [u64; 4],
}

impl Run {
    fn new(seed: u64, nodes: u32) -> Run {
        let mut random = Random::new(seed);
        let mut setup = Setup { seed, has_quiet_links: nodes > 9, ..dynamic(nodes) };
        let settings = &mut setup.settings;
        (settings.wal.segment_bytes, settings.wal.budget_bytes, settings.wal.payload_bytes_max) =
            (256 << 10, 8 << 20, 16 << 10);
        settings.snapshots.files.chunk_bytes = 4096;
        settings.snapshots.every_entries = [0, 5, 40][random.below(3) as usize];
        settings.snapshots.keep_trailing_entries = random.below(5);
        if random.below(3) == 0 {
            (settings.apply_bytes_per_turn, settings.snapshots.slice_bytes) = (100, 100);
        }
        Run {
            cluster: Cluster::new(setup),
            has_damage: random.below(4) == 0,
            random,
            groups: [(1, Known { root: 1, exists: true, ..Known::default() })].into(),
            requests: Vec::new(),
            acknowledged: Vec::new(),
            refused: Vec::new(),
            counts: BTreeMap::new(),
            leaders: BTreeMap::new(),
            done: [0; 4],
        }
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        from.get(self.random.below(from.len() as u64) as usize).copied()
    }

    fn any_node(&mut self) -> u32 {
        self.random.below(self.cluster.setup.nodes.into()) as u32 + 1
    }

    fn voters(&mut self) -> Vec<u32> {
        let count = self.pick(if self.has_damage { &[3, 3, 5] } else { &[1, 2, 3, 3, 3, 4] }).unwrap();
        let mut voters = BTreeSet::new();
        while voters.len() < count {
            voters.insert(self.any_node());
        }
        voters.into_iter().collect()
    }

    /// Checks that no term has two leaders, and returns the groups that some running node has.
    fn observe(&mut self) -> Vec<u64> {
        let mut hosted = BTreeSet::new();
        for node in self.cluster.running() {
            let mut list = Vec::new();
            self.cluster.core(node).group_list(&mut list);
            for group in list {
                hosted.insert(group.id.0);
                if group.role == Role::Leader {
                    assert_eq!(
                        *self.leaders.entry((group.id, group.term)).or_insert(node),
                        node,
                        "{group:?}"
                    );
                }
            }
        }
        hosted.into_iter().collect()
    }

    fn request(&mut self, hosted: &[u64]) -> Option<()> {
        let mut group = self.pick(hosted)?;
        let leader = self.cluster.leading(group).filter(|_| self.random.below(5) > 0);
        let node = leader.or(self.pick(&self.cluster.running()))?;
        let Known { root, first_key, .. } = self.groups[&group];
        let key = first_key + self.random.below(KEYS - u64::from(first_key)) as u8;
        let (token, kind) = match self.random.below(12) {
            0 => {
                let operation = self.operation(&mut group, key, hosted.len());
                (self.cluster.begin(node, group, operation.clone()), Kind::Operation(operation))
            }
            1..5 => {
                let policy =
                    self.pick(&[ReadPolicy::Linearizable, ReadPolicy::LeaderLease, ReadPolicy::Follower])?;
                (
                    self.cluster.begin_count(node, group, key, policy),
                    Kind::Read { at_least: *self.counts.entry((root, key)).or_default() },
                )
            }
            _ => {
                // The root's low byte must not follow the key: 33 is the `!` that makes a node ignore the write.
                let payload =
                    [&[b'#', key][..], &root.to_be_bytes(), &self.cluster.token().to_le_bytes()].concat();
                (
                    self.cluster.ask(node, |port, token| Event::Propose {
                        port,
                        token,
                        slot: by_id(group),
                        payload: &payload,
                    }),
                    Kind::Write { key, payload },
                )
            }
        };
        let (boot, was_removed) = (self.cluster.node(node).boot, self.groups[&group].is_removed);
        self.requests.push(Request { node, boot, token, group, was_removed, kind });
        Some(())
    }

    fn operation(&mut self, group: &mut u64, key: u8, hosted: usize) -> GroupOperation {
        let next = self.groups.len() as u64 + 1;
        match self.random.below(6) {
            0..3 if hosted > GROUPS => {
                self.groups.get_mut(group).unwrap().may_be_removed = *group > 1;
                GroupOperation::Remove
            }
            0 => {
                *group = next;
                self.groups.insert(next, Known { root: next, ..Known::default() });
                create(&self.voters())
            }
            1..4 => {
                self.groups.insert(
                    next,
                    Known {
                        root: self.groups[group].root,
                        first_key: key,
                        parent: *group,
                        ..Known::default()
                    },
                );
                split(next, key)
            }
            _ => move_to(&self.voters()),
        }
    }

    fn collect_answers(&mut self) {
        for request in std::mem::take(&mut self.requests) {
            match self.cluster.answer(request.node, request.token) {
                Some(answer) => self.on_answer(request, answer),
                None if self.cluster.node(request.node).boot == request.boot => self.requests.push(request),
                None => self.maybe_repeat(request),
            }
        }
    }

    fn maybe_repeat(&mut self, request: Request) {
        let node = self.cluster.leading(request.group).unwrap_or(request.node);
        if let Kind::Operation(operation) = &request.kind
            && self.cluster.is_up(node)
            && self.random.below(2) == 0
        {
            let token = self.cluster.begin(node, request.group, operation.clone());
            self.requests.push(Request { node, boot: self.cluster.node(node).boot, token, ..request });
        }
    }

    fn on_answer(&mut self, request: Request, answer: Answer) {
        let group = request.group;
        let known = self.groups.get_mut(&group).unwrap();
        match (&request.kind, answer.result) {
            (Kind::Write { .. } | Kind::Read { .. }, Ok(_)) if request.was_removed => {
                panic!("group {group} serves after its removal")
            }
            (Kind::Write { key, payload }, Ok(_)) => {
                assert_eq!(answer.reply, *payload, "the answer belongs to another request");
                *self.counts.entry((known.root, *key)).or_default() += 1;
                self.acknowledged.push((group, *key, payload.clone()));
            }
            (Kind::Write { payload, .. }, Err(error)) if error != Error::Indeterminate => {
                self.refused.push(payload.clone())
            }
            (Kind::Read { at_least }, Ok(_)) => assert!(
                u64::from_le_bytes(answer.reply.try_into().unwrap()) >= *at_least,
                "a stale read in group {group}"
            ),
            (Kind::Operation(operation), Ok(_)) => {
                let kind = match operation {
                    GroupOperation::Create { .. } => {
                        known.exists = true;
                        0
                    }
                    GroupOperation::Move { .. } => 1,
                    GroupOperation::Split { child, .. } => {
                        self.groups.get_mut(&child.0).unwrap().exists = true;
                        2
                    }
                    _ => {
                        known.is_removed = true;
                        3
                    }
                };
                self.done[kind] += 1;
            }
            (_, Err(_)) => self.maybe_repeat(request),
        }
    }

    fn fault(&mut self) {
        let (node, nodes) = (self.any_node(), self.cluster.setup.nodes);
        let other = (node + self.random.below(u64::from(nodes) - 1) as u32) % nodes + 1;
        let (cluster, random) = (&mut self.cluster, &mut self.random);
        if !cluster.is_up(node) {
            if random.below(3) == 0 {
                cluster.start(node);
            }
            return;
        }
        match random.below(100) {
            0..2 => cluster.kill(node),
            2..4 => cluster.power_loss(node),
            4 if random.below(2) == 0 => cluster.power_cycle(),
            4 => {
                cluster.node(node).core.take().unwrap().close(Moment(cluster.now)).unwrap();
                cluster.kill(node);
            }
            5..9 => cluster.disconnect(node, other),
            9 => (1..=nodes).for_each(|other| cluster.disconnect(node, other)),
            10..13 => cluster.hold(node, other),
            13..16 => cluster.set_delay(node, other, Duration::from_micros(random.below(20_000))),
            16..18 => cluster.core(node).log_disk().set_latency(1..2 + random.below(30 * MS)),
            18..20 => cluster.core(node).snapshots_disk().set_latency(1..2 + random.below(100 * MS)),
            20 => cluster.node(node).snapshots.set_capacity(0),
            30..33 if self.has_damage && cluster.is_up(1) => self.damage(),
            22..30 => self.heal(),
            _ => {}
        }
    }

    /// Stops node 1, and flips a bit in one batch of its log or deletes one of its snapshots.
    fn damage(&mut self) {
        self.cluster.node(1).core.take().unwrap().close(Moment(self.cluster.now)).unwrap();
        self.cluster.kill(1);
        let snapshots = self.cluster.node(1).snapshots.list();
        if let Some((name, _)) = snapshots.get(self.random.below(2 * snapshots.len() as u64) as usize) {
            self.cluster.node(1).snapshots.remove(name);
            return;
        }
        let device = &self.cluster.node(1).device;
        let segments: Vec<_> = device.list().into_iter().filter(|(name, _)| name.ends_with(".seg")).collect();
        let (name, bytes) = &segments[self.random.below(segments.len() as u64) as usize];
        device.flip(name, 4096 * (1 + self.random.below(bytes / 4096 - 1)) + 64 + self.random.below(128), 1);
    }

    fn heal(&mut self) {
        self.cluster.heal();
        for node in 1..=self.cluster.setup.nodes {
            self.cluster.node(node).snapshots.set_capacity(256 << 20);
            (1..=self.cluster.setup.nodes).for_each(|other| self.cluster.unhold(node, other));
        }
    }

    /// Heals everything, and waits until unused links are quiet.
    fn rest(&mut self) {
        self.start_all();
        self.cluster.run_for(ms(6_500));
        self.collect_answers();
        let nodes = self.cluster.setup.nodes;
        let is_quiet = |(from, to)| {
            let link = self.cluster.link(from, to);
            self.cluster.core(from).link_demand(link) == LinkDemand::Quiet
        };
        let mut pairs = (1..=nodes).flat_map(|from| (1..from).map(move |to| (from, to)));
        assert!(pairs.any(is_quiet), "no link is quiet");
    }

    fn start_all(&mut self) {
        self.cluster.start_missing();
        self.heal();
    }

    /// Without faults, every request ends, every operation finishes by itself, and only members keep anything of a group.
    fn settle(&mut self) {
        self.start_all();
        let limit = self.cluster.now + 120_000 * MS;
        loop {
            self.cluster.run_for(ms(1_000));
            self.collect_answers();
            let open = self.groups.keys().find(|group| !self.cluster.is_settled(**group));
            if open.is_none() && self.requests.is_empty() {
                return;
            }
            let group = open.copied().unwrap_or_else(|| self.requests[0].group);
            assert!(
                self.cluster.now < limit,
                "group {group} does not settle:\n{}",
                self.cluster.describe(group)
            );
        }
    }

    /// Whether a key of a group may have ended up in a removed one.
    fn may_be_gone(&self, group: u64, key: u8) -> bool {
        let mut children =
            self.groups.iter().filter(|(_, known)| known.parent == group && known.first_key <= key);
        (self.groups[&group].may_be_removed && self.cluster.hosts(group).is_empty())
            || children.any(|(child, _)| self.may_be_gone(*child, key))
    }

    /// Every acknowledged write is in exactly one group, which owns its key, and no refused write is in any.
    fn check_writes(&mut self) {
        let mut found = BTreeSet::new();
        for (&group, known) in &self.groups {
            let Some(leader) = self.cluster.leading(group) else {
                assert!(known.may_be_removed || !known.exists, "group {group} is lost");
                continue;
            };
            assert!(!known.is_removed, "group {group} is back");
            let core = self.cluster.core(leader);
            let slot = core.resolve(by_id(group)).unwrap().0;
            for (_, payload) in core.journal().entries[slot as usize].iter().filter(|entry| entry.0 > 0) {
                let is_owner = payload[2..10] == known.root.to_be_bytes()
                    && payload[1] >= known.first_key
                    && core.journal().entry_moved(slot, payload).is_none();
                assert!(is_owner, "group {group} has a write of another group");
                assert!(found.insert(payload.clone()), "a write in group {group} exists twice");
            }
        }
        for (group, key, payload) in &self.acknowledged {
            assert!(
                found.contains(payload) || self.may_be_gone(*group, *key),
                "a write to group {group} is lost"
            );
        }
        assert!(!self.refused.iter().any(|payload| found.contains(payload)), "a refused write was applied");
    }
}

fn run(seed: u64, nodes: u32) -> [u64; 4] {
    let mut run = Run::new(seed, nodes);
    for step in 0..STEPS {
        if run.cluster.setup.has_quiet_links && step % 100 == 0 {
            run.rest();
        }
        let hosted = run.observe();
        for _ in 0..run.random.below(10) {
            run.request(&hosted);
        }
        let micros = if run.random.below(5) == 0 { 400_000 } else { 8_000 };
        run.cluster.run_for(Duration::from_micros(run.random.below(micros)));
        run.collect_answers();
        run.fault();
    }
    run.settle();
    run.check_writes();
    run.cluster.power_cycle();
    run.settle();
    run.check_writes();
    run.done
}

#[test]
fn random_operations_keep_each_write_in_exactly_one_group() {
    run_seeds(5, sweep(30));
}

#[test]
fn groups_are_created_and_removed_over_quiet_links() {
    run_seeds(12, sweep(10));
}

fn run_seeds(nodes: u32, seeds: u64) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let (first, seeds) = (number("FIRST").unwrap_or(1), number("SEEDS").unwrap_or(seeds));
    let (mut total, mut failed) = ([0; 4], Vec::new());
    for seed in first..first + seeds {
        match std::panic::catch_unwind(|| run(seed, nodes)) {
            Ok(done) => total = std::array::from_fn(|kind| total[kind] + done[kind]),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
    println!("creations, moves, splits and removals: {total:?}");
    assert!(total.iter().all(|count| *count >= seeds / 2), "too few operations succeed: {total:?}");
}
