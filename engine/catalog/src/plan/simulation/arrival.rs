//! After any faults and commands, a cluster with enough healthy nodes reaches full replication, its rules and balance within a bound.
//! Until then, the planner names what is missing.
//!
//! The model has the catalog's own group, and moves that stall or fail as the engine's do. Node `n` is in region `n % 3`.

use logdrive_shard::Random;

use super::*;
use crate::account::{Hold, Lack};
use crate::plan::{Goal, plan};
use crate::{CATALOG_GROUPS, Request, Rule};

const GROUPS: u64 = 24;
const OWN: u64 = CATALOG_GROUPS.start;
/// These are in ticks of one second. A longest pause takes 300.
const PATIENCE: u64 = 40;
const STALL_MAX: u64 = 30;
const BOUND: u64 = 250;

fn region(node: u32) -> &'static str {
    ["a", "b", "c"][node as usize % 3]
}

struct Model {
    catalog: Catalog,
    schedule: Schedule,
    policy: Option<Policy>,
    has_level_8: bool,
    has_zones: bool,
    random: Random,
    now: u64,
    last_node: u32,
    down: BTreeSet<u32>,
    full: BTreeSet<u32>,
    /// Groups that put their moves off.
    stuck: BTreeSet<u64>,
    /// By group: since when its operation has made no progress.
    stalls: BTreeMap<u64, u64>,
}

impl Model {
    /// Twelve nodes, of which the first three have everything.
    fn new(seed: u64) -> Model {
        let policy = seed.is_multiple_of(2).then(Policy::default);
        let mut model = Model {
            catalog: catalog(0, 0, 4),
            schedule: Schedule::new(policy.clone(), Duration::from_secs(PATIENCE), 1),
            policy,
            has_level_8: seed % 8 < 6,
            has_zones: seed % 3 == 2,
            random: Random::new(seed),
            now: 0,
            last_node: 0,
            down: BTreeSet::new(),
            full: BTreeSet::new(),
            stuck: BTreeSet::new(),
            stalls: BTreeMap::new(),
        };
        (0..12).for_each(|_| model.add_node());
        let usage = Usage { leader: 1, bytes: 40 * MIB, stage: Stage::Measured, ..Usage::default() };
        let own = GroupRecord { voters: vec![1, 2, 3], ..GroupRecord::default() };
        let range = |id: u64| {
            let keys =
                Some(Keys { start: key(id as usize - 1), end: (id < GROUPS).then(|| key(id as usize)) });
            (id, GroupRecord { keys, usage: model.policy.as_ref().map(|_| usage.clone()), ..own.clone() })
        };
        let groups = (1..=GROUPS).map(range).chain([(OWN, own.clone())]).collect();
        model.update(Update { groups, ..Update::default() });
        model.request(|request| request.replicas = Some(3));
        model
    }

    fn moment(&self) -> Moment {
        Moment(0).after(Duration::from_secs(self.now))
    }

    fn update(&mut self, change: Update) {
        update(&mut self.catalog, change);
        self.schedule.on_catalog(self.moment(), &self.catalog);
    }

    /// The catalog may refuse it.
    fn request(&mut self, edit: impl FnOnce(&mut Request)) {
        let mut request = self.catalog.request(1);
        edit(&mut request);
        let _ = self.catalog.execute(Command::Request(request));
        self.update(Update::default());
    }

    fn edit(&mut self, group: u64, edit: impl FnOnce(&mut GroupRecord)) {
        let mut record = self.catalog.groups[&group].clone();
        edit(&mut record);
        record.preferred_leader.take_if(|node| !record.voters.contains(node));
        record.version.1 += 1;
        self.update(Update { groups: [(group, record)].into(), ..Update::default() });
    }

    fn add_node(&mut self) {
        self.last_node += 1;
        let (zone, region) = ((self.last_node / 3 % 3).to_string(), Some(region(self.last_node).to_owned()));
        let record = NodeRecord { region, zone: self.has_zones.then_some(zone), ..NodeRecord::default() };
        self.update(Update { nodes: [(self.last_node, Some(record))].into(), ..Update::default() });
    }

    fn is_up(&self, node: &u32) -> bool {
        self.catalog.nodes.contains_key(node) && !self.down.contains(node)
    }

    fn is_healthy(&self, node: &u32) -> bool {
        self.is_up(node) && !self.full.contains(node) && !self.catalog.nodes[node].draining
    }

    fn has_quorum(&self, voters: &[u32]) -> bool {
        2 * voters.iter().filter(|node| self.is_up(node)).count() > voters.len()
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now += 1;
            let begun = self.catalog.under_way().filter(|it| it.phase != Phase::Queued);
            Vec::from_iter(begun.cloned()).iter().for_each(|operation| self.perform(operation));
            let first = self.catalog.groups[&1].voters.clone();
            if self.catalog.follows_first() && first != self.catalog.groups[&OWN].voters {
                self.edit(OWN, |own| own.voters = first);
            }
            self.plan();
        }
    }

    fn perform(&mut self, operation: &Operation) {
        let Change::Move { group, voters } = &operation.change else { panic!("{operation}") };
        let now = &self.catalog.groups[group];
        let copies = operation.copies.as_ref().unwrap_or(&now.copies).clone();
        let drops = now.copies.iter().any(|node| !copies.contains(node));
        let awaited = copies.iter().filter(|node| drops || !now.copies.contains(node));
        let named = voters.iter().filter(|_| *voters != now.voters).chain(operation.copies.iter().flatten());
        let can_move = self.has_quorum(&now.voters)
            && voters.iter().filter(|it| !now.voters.contains(it)).chain(awaited).all(|it| self.is_up(it))
            && named.clone().all(|node| self.catalog.nodes.contains_key(node));
        let lacks_room =
            named.clone().any(|node| self.full.contains(node) && now.members().all(|it| it != *node));
        let since = self.stalls.remove(group).unwrap_or(self.now);
        let outcome = if operation.phase != Phase::Running {
            Outcome::Cancelled
        } else if lacks_room || (!can_move && self.now >= since + STALL_MAX) {
            Outcome::Refused("a node is full or down".to_owned())
        } else if !can_move || self.stuck.contains(group) {
            self.stalls.insert(*group, since);
            return;
        } else {
            return self.edit(*group, |it| {
                (it.voters, it.copies) = (voters.clone(), copies);
                it.preferred_leader = operation.leader.or(it.preferred_leader);
            });
        };
        self.update(Update { outcomes: [(operation.id, outcome)].into(), ..Update::default() });
    }

    fn plan(&mut self) {
        let conditions = Conditions {
            down: self.down.clone(),
            room: self.full.difference(&self.down).map(|node| (*node, 0)).collect(),
            stalled: self.stalls.keys().copied().collect(),
            has_level_8: self.has_level_8,
            ..Conditions::default()
        };
        self.schedule.set_paused(self.catalog.is_paused);
        let Some(situation) = self.schedule.poll(self.moment(), conditions) else { return };
        let planned = round(&self.catalog, situation);
        self.schedule.on_round(Some(&planned));
        let named: u64 = planned.waits.iter().filter(|it| it.lack <= Lack::Rule).map(|it| it.groups).sum();
        let misplaced = self.misplaced();
        assert!(named >= misplaced.len() as u64, "{misplaced:?}, but it names {:?}", planned.waits);
        if !planned.steps.is_empty() || !planned.called_off.is_empty() {
            self.update(Update { steps: planned.steps, stalled: planned.called_off, ..Update::default() });
        }
    }

    /// The groups that lack healthy replicas, or break their rule.
    fn misplaced(&self) -> Vec<(&u64, &GroupRecord)> {
        let regions = |nodes: &[u32]| BTreeSet::from_iter(nodes.iter().map(|node| region(*node).to_owned()));
        let is_placed = |group: u64, record: &GroupRecord| {
            let wanted = if group == OWN { self.catalog.nodes.len().min(3) } else { 3 };
            record.voters.iter().filter(|node| self.is_healthy(node)).count() >= wanted
                && self.catalog.rule_of(record).is_none_or(|rule| {
                    record.members().all(|node| self.is_healthy(&node))
                        && regions(&record.voters) == rule.voters.iter().cloned().collect()
                        && regions(&record.copies) == rule.copies.iter().cloned().collect()
                })
        };
        self.catalog.groups.iter().filter(|(group, record)| !is_placed(**group, record)).collect()
    }

    fn any_node(&mut self) -> u32 {
        let at = self.random.below(self.catalog.nodes.len() as u64);
        *self.catalog.nodes.keys().nth(at as usize).unwrap()
    }

    fn disturb(&mut self) {
        let (node, is_on) = (self.any_node(), self.random.below(3) > 0);
        match self.random.below(16) {
            0 | 1 => _ = self.down.insert(node),
            2 => self.down.extend(self.catalog.nodes.keys().filter(|it| region(**it) == region(node))),
            3 => self.down.retain(|it| is_on && region(*it) != region(node)),
            4 => self.recover(),
            5 => _ = self.full.insert(node),
            6 => self.request(|request| _ = request.draining.insert(node, is_on)),
            7 => self.request(|request| request.is_paused = Some(!is_on)),
            8 => self.add_node(),
            9 => self.rebalance(),
            10 => {
                let group = if is_on { 1 + self.random.below(GROUPS) } else { OWN };
                let voters = Vec::from_iter(BTreeSet::from([node, self.any_node(), self.any_node()]));
                self.request(|request| request.changes.push(Change::Move { group, voters }));
            }
            11 => {
                self.schedule = Schedule::new(self.policy.clone(), Duration::from_secs(PATIENCE), 1);
                self.update(Update::default());
            }
            _ => {
                let regions = [0, 1, 2].map(|n| region(node + n));
                let (voters, others) = regions.split_at([0, 1, 1, 1, 2, 3][self.random.below(6) as usize]);
                let (start, end) =
                    [(0, None), (0, Some(key(12))), (12, None)][self.random.below(3) as usize].clone();
                let mut rule = Rule::for_keys(&key(start), end.as_deref(), voters);
                rule.copies.extend(others.iter().filter(|_| !voters.is_empty()).map(|it| (*it).to_owned()));
                rule.leader = rule.voters.first().filter(|_| !is_on).cloned();
                self.request(|request| request.rules.push(rule));
            }
        }
    }

    /// Removes the nodes that are down. A group that has kept its majority still lists them.
    fn recover(&mut self) {
        let Some(spare) = self.catalog.nodes.keys().copied().find(|node| self.is_up(node)) else { return };
        let lost = std::mem::take(&mut self.down);
        self.update(Update { nodes: lost.iter().map(|node| (*node, None)).collect(), ..Update::default() });
        for (group, record) in self.catalog.groups.clone() {
            if !self.has_quorum(&record.voters) {
                let survivor = record.members().find(|node| self.is_up(node)).unwrap_or(spare);
                self.edit(group, |it| (it.voters, it.copies) = (vec![survivor], Vec::new()));
            }
        }
        self.request(|request| request.lost_nodes = lost);
    }

    fn rebalance(&mut self) {
        let goal = Goal { down: self.down.clone(), full: self.full.clone(), ..Goal::default() };
        let moves = plan(&self.catalog, &goal).unwrap_or_default().moves.into_iter();
        self.request(|it| it.changes.extend(moves.map(|it| Change::Move { group: it.group, voters: it.to })));
    }

    /// Does only what the waits advise, until there are none.
    #[track_caller]
    fn arrive(&mut self) {
        for _ in 0..BOUND {
            self.run(1);
            let waits = self.schedule.waits.clone().unwrap();
            let is_left = |record: &GroupRecord| record.members().any(|node| self.down.contains(&node));
            if waits.is_empty() && !self.catalog.groups.values().any(is_left) {
                return;
            }
            let Some(wait) = waits.iter().find(|it| !it.hold.ends_by_itself() && it.hold != Hold::NodeDown)
            else {
                continue;
            };
            match wait.hold {
                Hold::NoQuorum => self.recover(),
                Hold::Paused => self.request(|request| request.is_paused = Some(false)),
                Hold::Outage => {
                    self.request(|it| it.draining.extend(wait.nodes.iter().map(|it| (*it, true))))
                }
                Hold::Command => self.rebalance(),
                _ => {}
            }
        }
        panic!("it still waits: {:#?}, after {:#?}", self.schedule.waits, self.catalog.operations.last());
    }

    fn count(&self, node: u32) -> usize {
        self.catalog.data_groups().filter(|(_, record)| record.members().any(|it| it == node)).count()
    }

    /// Two healthy nodes of one region and zone can take each other's replicas.
    #[track_caller]
    fn assert_even(&self) {
        let healthy = self.catalog.nodes.iter().filter(|(node, _)| self.is_healthy(node));
        for (a, b) in healthy.clone().flat_map(|a| healthy.clone().map(move |b| (a, b))) {
            let counts = [a.0, b.0].map(|node| self.count(*node));
            assert!(a.1 != b.1 || counts[0] <= counts[1] + 2, "{a:?} and {b:?} have {counts:?}");
        }
    }
}

#[test]
#[ignore = "long"]
fn placement_arrives_after_any_faults_and_commands() {
    for seed in 0..sweep(1_000) {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..16 {
            model.disturb();
            let ticks = [0, 1, 3, 20, 2 * PATIENCE][model.random.below(5) as usize];
            model.run(ticks);
        }
        // Each zone gets a healthy node, and the faults stay.
        (0..9).for_each(|_| model.add_node());
        model.request(|request| request.is_paused = Some(false));
        model.arrive();
        assert_eq!(model.misplaced(), []);
        let catalog = model.catalog.clone();
        assert!(catalog.groups.values().flat_map(GroupRecord::members).all(|node| model.is_healthy(&node)));
        if model.policy.is_some() || catalog.data_groups().all(|(_, it)| catalog.rule_of(it).is_some()) {
            model.assert_even();
        }
        model.run(2 * BOUND);
        assert_eq!((model.misplaced(), model.catalog.under_way().next()), (vec![], None));
    }
}

#[test]
fn copies_and_voters_spread_within_their_regions() {
    for seed in [0, 1] {
        let mut model = Model::new(seed);
        let rule = Rule { copies: vec!["b".to_owned()], ..Rule::for_keys(&[], None, &["a"]) };
        model.request(|request| request.rules.push(rule));
        model.arrive();
        (0..3).for_each(|_| model.add_node());
        model.arrive();
        model.assert_even();
        assert_eq!((model.misplaced(), model.count(14)), (vec![], 0));
    }
}

#[test]
fn small_copies_spread_by_number_under_a_policy() {
    let mut model = Model::new(0);
    (1..=GROUPS).for_each(|group| model.edit(group, |it| it.usage.as_mut().unwrap().bytes = 100));
    let rule = Rule { copies: vec!["b".to_owned()], ..Rule::for_keys(&[], None, &["a"]) };
    model.request(|request| request.rules.push(rule));
    model.arrive();
    (0..3).for_each(|_| model.add_node());
    model.arrive();
    let far = model.catalog.nodes.iter().filter(|(_, it)| it.region.as_deref() == Some("b"));
    let counts = Vec::from_iter(far.map(|(node, _)| model.count(*node)));
    assert!(counts.iter().all(|count| counts.iter().all(|other| *count <= other + 2)), "{counts:?}");
}

#[test]
fn full_nodes_are_relieved_by_the_policy_or_on_request() {
    for seed in [0, 1] {
        let mut model = Model::new(seed);
        model.rebalance();
        model.arrive();
        model.full.extend([1, 2]);
        model.arrive();
        assert_eq!([1, 2].map(|node| model.count(node)), [0, 0]);
    }
}

#[test]
fn repair_passes_stalled_and_queued_moves() {
    let mut model = Model::new(1);
    (13..=GROUPS).for_each(|group| model.edit(group, |it| it.voters = vec![4, 5, 6]));
    model.stuck.extend(1..=12);
    // The last of these keeps the node that will die.
    let voters = |group| if group == 13 { vec![4, 5, 7] } else { vec![1, 2, 7] };
    model
        .request(|it| it.changes.extend((1..=13).map(|group| Change::Move { group, voters: voters(group) })));
    model.down.insert(4);
    model.run(PATIENCE + 10);
    assert_eq!((model.count(4), model.catalog.under_way().count()), (0, 12));
}

#[test]
fn stalled_moves_leave_their_slots_to_a_drain() {
    let mut model = Model::new(1);
    model.stuck.extend(1..=4);
    model.request(|request| _ = request.draining.insert(1, true));
    model.run(10);
    assert_eq!(model.count(1), 4);
}
