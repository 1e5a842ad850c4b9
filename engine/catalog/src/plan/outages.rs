//! `replace_after` against nodes that die and return at random. The catalog, the schedule and the planner are the real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{Moment, Random};
use logdrive_testkit_base::sweep::sweep;

use super::{Conditions, Schedule, Situation, round};
use crate::agent::{Agent, Peer};
use crate::command::{Command, Update};
use crate::keys::{Key, Keys};
use crate::operation::{Change, Operation, Outcome, Phase};
use crate::policy::Policy;
use crate::record::{GroupRecord, NodeRecord};
use crate::state::Catalog;
use crate::{CATALOG_GROUPS, Options, Request, Rule};

const GROUPS: u64 = 36;
/// In ticks of one second.
const PATIENCE: u64 = 60;

struct World {
    catalog: Catalog,
    schedule: Schedule,
    policy: Option<Policy>,
    random: Random,
    now: u64,
    /// Since when.
    down: BTreeMap<u32, u64>,
    /// The last tick at which many nodes were missing.
    outage_at: Option<u64>,
    /// How many groups have moved.
    moved: usize,
    /// A group whose moves all fail.
    refused: Option<u64>,
}

impl World {
    /// With hash slots or key ranges, and with or without a policy, by the seed. Neighbouring nodes are in different zones.
    fn new(nodes: u32, zones: u32, seed: u64) -> World {
        let (has_keys, policy) = (seed % 2 == 1, (seed % 4 >= 2).then(Policy::default));
        let node = |id: u32| NodeRecord {
            zone: id.checked_rem(zones).map(|zone| zone.to_string()),
            ..NodeRecord::default()
        };
        let group = |id: u64| {
            let mut voters = Vec::from_iter((0..3).map(|n| (id as u32 + n) % nodes + 1));
            voters.sort_unstable();
            let (start, end) = (id as u16 - 1, id as u16);
            let keys = has_keys.then(|| Keys { start: Key::of_slot(start), end: Some(Key::of_slot(end)) });
            (
                id,
                GroupRecord {
                    voters,
                    keys,
                    slots: if has_keys { 0..0 } else { start..end },
                    ..GroupRecord::default()
                },
            )
        };
        let mut world = World {
            catalog: Catalog::default(),
            schedule: Schedule::new(policy.clone(), Duration::from_secs(PATIENCE), GROUPS),
            policy,
            random: Random::new(seed),
            now: 0,
            down: BTreeMap::new(),
            outage_at: None,
            moved: 0,
            refused: None,
        };
        let (nodes, groups) =
            ((1..=nodes).map(|id| (id, Some(node(id)))).collect(), (1..=GROUPS).map(group).collect());
        world.update(Update { nodes, groups, has_keys, queues_splits: true, ..Update::default() });
        world
    }

    fn moment(&self) -> Moment {
        Moment(0).after(Duration::from_secs(self.now))
    }

    fn update(&mut self, update: Update) {
        self.catalog.execute(Command::Update(update)).unwrap();
        self.schedule.on_catalog(self.moment(), &self.catalog);
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.next_u64().is_multiple_of(count)
    }

    fn kill(&mut self, node: u32) {
        self.down.entry(node).or_insert(self.now);
    }

    fn replicas(&self, node: u32) -> usize {
        self.catalog.groups.values().filter(|group| group.voters.contains(&node)).count()
    }

    fn has_quorum(&self, voters: &[u32]) -> bool {
        2 * voters.iter().filter(|node| !self.down.contains_key(node)).count() > voters.len()
    }

    /// Returns how many groups have moved meanwhile.
    fn run(&mut self, ticks: u64) -> usize {
        let before = self.moved;
        for _ in 0..ticks {
            self.now += 1;
            // A move off a node that has returned is no repair any more. Below feature level 8, repairs queue behind it.
            let is_lost = |node: &u32| self.down.get(node).is_some_and(|since| self.now > since + PATIENCE);
            let repairs = self.catalog.under_way().filter(|it| it.before.voters.iter().any(is_lost)).count();
            let running =
                Vec::from_iter(self.catalog.under_way().filter(|it| it.phase != Phase::Queued).cloned());
            assert!(
                running.len().max(repairs) <= self.catalog.moves_max().into(),
                "more moves than the limit"
            );
            for operation in running {
                assert_eq!(operation.phase, Phase::Running);
                if self.one_in(3) {
                    self.perform(&operation);
                }
            }
            self.plan();
        }
        self.moved - before
    }

    /// As in the engine, a move needs the group's quorum and the new voter.
    fn perform(&mut self, operation: &Operation) {
        let Change::Move { group, voters } = &operation.change else { panic!("{operation}") };
        let mut record = self.catalog.groups[group].clone();
        let mut new = voters.iter().filter(|node| !record.voters.contains(node));
        if self.refused == Some(*group)
            || !self.has_quorum(&record.voters)
            || new.any(|node| self.down.contains_key(node))
        {
            let outcomes = [(operation.id, Outcome::Refused("a node is down".to_owned()))].into();
            return self.update(Update { outcomes, ..Update::default() });
        }
        (record.voters, record.version.1, self.moved) =
            (voters.clone(), record.version.1 + 1, self.moved + 1);
        self.update(Update { groups: [(*group, record)].into(), ..Update::default() });
    }

    fn plan(&mut self) {
        let missing = self.down.keys().filter(|node| self.replicas(**node) > 0).count();
        if missing >= 2 && 3 * missing >= missing + self.catalog.nodes.len() - self.down.len() {
            self.outage_at = Some(self.now);
        }
        let conditions = Conditions { down: self.down.keys().copied().collect(), ..Conditions::default() };
        let Some(situation) = self.schedule.poll(self.moment(), conditions) else { return };
        let planned = round(&self.catalog, situation);
        self.schedule.on_round(Some(&planned));
        planned.steps.iter().for_each(|step| self.check(&step.change));
        if !planned.steps.is_empty() {
            self.update(Update { steps: planned.steps, ..Update::default() });
        }
    }

    fn check(&self, change: &Change) {
        let Change::Move { group, voters } = change else { panic!("{change:?}") };
        let before = &self.catalog.groups[group].voters;
        let said = format!("at {}: {before:?} to {voters:?}, with {:?} down", self.now, self.down);
        assert!(self.has_quorum(before) && voters.len() == before.len(), "{said}");
        assert!(voters.iter().all(|node| !self.down.contains_key(node)), "{said}");
        for node in before.iter().filter(|node| !voters.contains(node)) {
            let since = self.down.get(node).unwrap_or_else(|| panic!("a healthy voter leaves {said}"));
            assert!(self.now >= since.max(&self.outage_at.unwrap_or(0)) + PATIENCE, "too early {said}");
        }
        let zones = BTreeSet::from_iter(voters.iter().map(|node| &self.catalog.nodes[node].zone));
        assert!(zones.len() == 3 || zones.contains(&None), "{said}");
    }
}

#[test]
#[ignore = "long"]
fn random_outages_never_cost_a_quorum_and_the_moves_end() {
    let mut moved = 0;
    for seed in 0..sweep(200) {
        let (nodes, zones) = [(4, 0), (5, 0), (6, 3), (9, 3), (12, 0)][seed as usize % 5];
        let mut world = World::new(nodes, zones, seed);
        for _ in 0..40 {
            let node = (world.random.next_u64() % u64::from(nodes)) as u32 + 1;
            match world.random.next_u64() % 8 {
                0..3 => world.kill(node),
                3 => (1..=nodes).filter(|other| other % 3 == node % 3).for_each(|other| world.kill(other)),
                4 | 5 => _ = world.down.pop_first(),
                6 => world.down.clear(),
                // The catalog has a new leader.
                _ => {
                    world.schedule =
                        Schedule::new(world.policy.clone(), Duration::from_secs(PATIENCE), GROUPS)
                }
            }
            let ticks = 1 + world.random.next_u64() % (2 * PATIENCE);
            moved += world.run(ticks);
        }
        // One node stays dead. Each of its replicas moves once, and only those that were under way besides.
        world.down.clear();
        world.run(PATIENCE);
        let victim = (1..=nodes).max_by_key(|node| world.replicas(*node)).unwrap();
        let replicas = world.replicas(victim);
        world.kill(victim);
        assert_eq!((world.run(600), world.replicas(victim)), (replicas, 0), "seed {seed}");
        assert_eq!(world.run(200), 0, "seed {seed}");
        world.down.clear();
        assert_eq!(world.run(200), 0, "seed {seed}");
    }
    assert!(moved as u64 > 10 * sweep(200), "only {moved} moves");
}

#[test]
fn many_missing_nodes_keep_their_replicas_and_may_return_one_by_one() {
    for seed in 0..4 {
        let mut world = World::new(6, 0, seed);
        [1, 4].into_iter().for_each(|node| world.kill(node));
        assert_eq!(world.run(10 * PATIENCE), 0);
        world.down.remove(&1);
        assert_eq!(world.run(PATIENCE - 1), 0);
        assert_eq!(world.run(PATIENCE), 18);
        let counts = [1, 2, 3, 5, 6].map(|node| world.replicas(node));
        assert!(counts.iter().all(|count| (21..=23).contains(count)), "{counts:?}");
        // The first dead node is not missed any more.
        world.kill(2);
        world.run(3 * PATIENCE);
        assert_eq!(world.replicas(2), 0);
    }
}

#[test]
fn failing_move_tries_other_nodes_and_pauses_until_something_changes() {
    let changes: [fn(&mut World); 3] = [
        |world| world.schedule = Schedule::new(None, Duration::from_secs(PATIENCE), GROUPS),
        |world| {
            world.update(Update { nodes: [(7, Some(NodeRecord::default()))].into(), ..Update::default() })
        },
        |world| {
            world.kill(2);
            world.run(1);
            world.down.remove(&2);
        },
    ];
    for change in changes {
        let mut world = World::new(6, 0, 0);
        world.refused = Some(5);
        world.kill(1);
        world.run(PATIENCE + 300);
        let failed = world.catalog.operations.iter().filter(|it| matches!(it.phase, Phase::Failed(_)));
        let attempts = Vec::from_iter(failed.map(|it| format!("{:?}", it.change)));
        assert_eq!((attempts.len(), BTreeSet::from_iter(&attempts[..3]).len()), (5, 3), "{attempts:?}");
        world.refused = None;
        assert_eq!((world.run(PATIENCE), world.replicas(1)), (0, 1));
        change(&mut world);
        world.update(Update::default());
        world.run(PATIENCE + 20);
        assert_eq!(world.replicas(1), 0);
    }
}

#[test]
fn operators_failed_move_does_not_delay_a_repair() {
    for seed in 0..4 {
        let mut world = World::new(6, 0, seed);
        let changes = vec![Change::Move { group: 5, voters: vec![1, 2, 3] }];
        let request = Request { changes, ..world.catalog.request(1) };
        world.catalog.execute(Command::Request(request)).unwrap();
        let id = world.catalog.under_way().next().unwrap().id;
        let outcomes = [(id, Outcome::Refused("no room".to_owned()))].into();
        world.update(Update { outcomes, ..Update::default() });
        world.kill(1);
        world.run(3 * PATIENCE);
        assert_eq!(world.replicas(1), 0, "seed {seed}");
    }
}

#[test]
fn without_a_spare_node_nothing_moves() {
    let mut world = World::new(3, 0, 0);
    world.kill(3);
    assert_eq!(world.run(10 * PATIENCE), 0);
    world.update(Update { nodes: [(4, Some(NodeRecord::default()))].into(), ..Update::default() });
    assert_eq!(world.run(2 * PATIENCE), GROUPS as usize);
}

#[test]
fn pinned_catalog_is_restored_and_a_drain_is_left_to_the_operator() {
    let (mut world, own) = (World::new(6, 0, 0), CATALOG_GROUPS.start);
    let record = GroupRecord { voters: vec![1, 2, 3], ..GroupRecord::default() };
    world.update(Update { groups: [(own, record)].into(), ..Update::default() });
    let request = Request { draining: [(6, true)].into(), ..world.catalog.request(1) };
    world.catalog.execute(Command::Request(request)).unwrap();
    world.catalog.is_pinned = true;
    world.kill(3);
    world.run(3 * PATIENCE);
    assert_eq!((world.replicas(3), world.replicas(6), world.catalog.groups[&own].voters.len()), (0, 18, 3));
}

#[test]
fn catalog_with_more_voters_than_the_ranges_is_restored_in_two_zones() {
    let (mut world, own) = (World::new(4, 2, 3), CATALOG_GROUPS.start);
    let record = GroupRecord { voters: vec![1, 2, 4], ..GroupRecord::default() };
    world.update(Update { groups: [(own, record)].into(), nodes: [(4, None)].into(), ..Update::default() });
    (world.catalog.is_pinned, world.catalog.replicas) = (true, Some(2));
    let steps = round(&world.catalog, &Situation::default()).steps;
    assert_eq!(steps[0].change, Change::Move { group: own, voters: vec![1, 2, 3] });
}

#[test]
fn stalled_drain_gives_its_slots_to_a_queued_repair() {
    let mut world = World::new(6, 0, 1);
    let request = Request { draining: [(1, true)].into(), ..world.catalog.request(1) };
    world.catalog.execute(Command::Request(request)).unwrap();
    let mut situation = Situation { only_replaces: true, ..Situation::default() };
    let steps = round(&world.catalog, &situation).steps;
    situation.stalled.extend(steps.iter().filter_map(|step| step.change.group()));
    world.update(Update { steps, ..Update::default() });
    let changes = vec![Change::Move { group: 1, voters: vec![2, 3, 5] }];
    world.catalog.execute(Command::Request(Request { changes, ..world.catalog.request(2) })).unwrap();
    assert!(round(&world.catalog, &situation).called_off.is_empty());

    situation.down.insert(4);
    let stalled = round(&world.catalog, &situation).called_off;
    assert_eq!(world.catalog.operations.last().unwrap().phase, Phase::Queued);
    world.update(Update { stalled, ..Update::default() });
    assert_eq!(world.catalog.operations.last().unwrap().phase, Phase::Running);
}

#[test]
fn held_moves_of_an_operator_give_way_to_a_repair_below_level_8() {
    let mut world = World::new(6, 0, 1);
    let others = world.catalog.groups.iter().filter(|(_, it)| !it.voters.contains(&4));
    let changes = others.map(|(group, _)| Change::Move { group: *group, voters: vec![1, 3, 5] }).collect();
    world.catalog.execute(Command::Request(Request { changes, ..world.catalog.request(1) })).unwrap();
    let mut situation =
        Situation { only_replaces: true, down: [4].into(), lost: [4].into(), ..Situation::default() };
    world.update(Update { steps: round(&world.catalog, &situation).steps, ..Update::default() });
    let running = |world: &World| {
        Vec::from_iter(world.catalog.under_way().filter(|it| it.phase == Phase::Running).cloned())
    };
    for held in running(&world) {
        assert!(round(&world.catalog, &situation).called_off.is_empty());
        situation.stalled.extend(held.groups());
    }
    world.update(Update { stalled: round(&world.catalog, &situation).called_off, ..Update::default() });
    let repairs = running(&world).iter().filter(|it| it.before.voters.contains(&4)).count();
    assert_eq!(repairs, usize::from(world.catalog.moves_max()));
}

#[test]
fn balance_by_number_spares_a_relieved_node_for_ever_longer() {
    let mut world = World::new(3, 0, 1);
    let node = NodeRecord { region: Some("a".to_owned()), ..NodeRecord::default() };
    world.update(Update { nodes: (1..=4).map(|id| (id, Some(node.clone()))).collect(), ..Update::default() });
    let request = Request { rules: vec![Rule::for_keys(&[], None, &["a"])], ..world.catalog.request(1) };
    world.catalog.execute(Command::Request(request)).unwrap();
    for replace_after in [None, Some(Duration::from_secs(60))] {
        let mut agent =
            Agent::new(Options { node: 4, region: node.region.clone(), replace_after, ..Options::default() });
        agent.set_nodes([(4, Peer::new("", true))].into());
        let first = [(0, true, true), (1, false, false), (30, true, false), (31, true, true)];
        let second = [(40, false, false), (99, true, false), (100, true, true)];
        for (seconds, has_room, is_filled) in first.into_iter().chain(second) {
            agent.set_room(Moment(0).after(Duration::from_secs(seconds)), u64::from(has_room) << 40);
            let mut schedule = Schedule::new(None, Duration::MAX, 1);
            let situation = schedule.poll(Moment(0), agent.node_conditions()).unwrap();
            assert_eq!(!round(&world.catalog, situation).steps.is_empty(), is_filled);
        }
    }
}
