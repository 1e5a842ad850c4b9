//! Rules in the model. Nodes 1 to 4 are in region `a`, 5 to 8 in `b`, and 9 to 12 in `c`. Each region has four zones.

mod doubt;

use super::*;
use crate::command::Refusal;
use crate::rule::Rule;

const BOUND: usize = CELLS / 3;

fn region(node: u32) -> &'static str {
    ["a", "b", "c"][(node as usize - 1) / 4]
}

fn rule(start: usize, end: Option<usize>, voters: &[&str], copies: &[&str]) -> Rule {
    let copies = copies.iter().map(|region| (*region).to_owned()).collect();
    Rule { copies, ..Rule::for_keys(&key(start), end.map(key).as_deref(), voters) }
}

/// The keys below `BOUND` are at home in `a`, and the others in `b`.
fn ruled(seed: u64) -> World {
    let mut world = World::new(12, 4, seed);
    let place = |(node, it): (&u32, &NodeRecord)| {
        (*node, Some(NodeRecord { region: Some(region(*node).to_owned()), ..it.clone() }))
    };
    let nodes = world.catalog.nodes.iter().map(place).collect();
    update(&mut world.catalog, Update { nodes, ..Update::default() });
    world.set_data(2_000 * MIB);
    world.run(20);
    let rules = vec![rule(0, Some(BOUND), &["a"], &["b", "c"]), rule(BOUND, None, &["b"], &["a"])];
    world.request(|request| request.rules = rules);
    world
}

/// Waits until the planner rests, and checks the regions of each range's voters and copies, below the bound and above it.
#[track_caller]
fn assert_placed(world: &mut World, expected: [(&str, &str); 2]) {
    assert!((0..20).any(|_| world.run(700) == 0), "it does not come to rest: {:?}", world.done.last());
    for range in world.ranges.values() {
        let (cells, GroupRecord { voters, copies, .. }) = (range.cells(), &range.record);
        assert!(cells.end <= BOUND || cells.start >= BOUND, "{cells:?}");
        let regions = |nodes: &[u32]| String::from_iter(nodes.iter().copied().map(region));
        assert_eq!((&*regions(voters), &*regions(copies)), expected[usize::from(cells.start >= BOUND)]);
    }
}

const AT_HOME: [(&str, &str); 2] = [("aaa", "bc"), ("bbb", "a")];

#[test]
#[ignore = "long"]
fn rules_hold_through_growth_a_drain_a_lost_node_and_merges() {
    for seed in 0..sweep(10) {
        let mut world = ruled(seed);
        assert_placed(&mut world, AT_HOME);
        world.set_data(8_000 * MIB);
        world.set_hot_spot(Some(BOUND - 40));
        world.request(|request| _ = request.draining.insert(2, true));
        world.down.insert(5);
        assert_placed(&mut world, AT_HOME);
        assert!(world.ranges.values().flat_map(|it| it.record.members()).all(|node| node != 2 && node != 5));
        world.set_data(0);
        world.set_hot_spot(None);
        assert_placed(&mut world, AT_HOME);
        assert_eq!(world.ranges.len(), 2);
        assert!(world.schedule.findings.iter().all(|found| found.is_met() && found.in_one_zone == 0));
    }
}

#[test]
fn region_that_is_cut_off_keeps_its_replicas_and_is_named() {
    let mut world = ruled(1);
    assert_placed(&mut world, AT_HOME);
    world.down.extend(9..=12);
    assert_eq!(world.run(3 * REPLACE_AFTER.as_secs()), 0);
    let [with_copies, without] = &world.schedule.findings[..] else { panic!("two rules") };
    assert!(without.is_met() && with_copies.problems[0].contains("in region c is down or cut off"));
    world.down.insert(1);
    assert_placed(&mut world, AT_HOME);
    assert!(world.ranges.values().all(|range| !range.record.voters.contains(&1)));
}

#[test]
fn range_that_waits_for_its_split_is_repaired_first() {
    for start in [0, 1] {
        let mut world = ruled(4);
        let record =
            GroupRecord { keys: Some(Keys::default()), voters: vec![1, 2, 3], ..GroupRecord::default() };
        let nodes = world.catalog.nodes.iter().map(|(id, node)| (*id, Some(node.clone()))).collect();
        world.catalog = catalog(0, 0, 4);
        update(&mut world.catalog, Update { nodes, groups: [(1, record)].into(), ..Update::default() });
        world.request(|request| request.rules = vec![rule(start, Some(BOUND), &["a"], &[])]);
        let situation = Situation { down: [1].into(), lost: [1].into(), ..Situation::default() };
        let steps = round(&world.catalog, &situation).steps;
        assert!(matches!(&steps[..], [step] if matches!(step.change, Change::Move { .. })), "{steps:?}");
    }
}

#[test]
fn changed_rule_moves_the_home_and_binds_the_leader() {
    let mut world = ruled(2);
    assert_placed(&mut world, AT_HOME);
    let spread = Rule { leader: Some("c".to_owned()), ..rule(BOUND, None, &["b", "c"], &[]) };
    world.request(|request| request.rules = vec![rule(0, Some(BOUND), &["c"], &["a"]), spread]);
    assert_placed(&mut world, [("ccc", "a"), ("bcc", "")]);
    assert!(world.ranges.iter().all(|(group, range)| region(range.leader(*group)) == "c"));
}

#[test]
fn rule_that_cannot_be_met_says_why_and_moves_nothing_out() {
    let mut world = ruled(3);
    assert_placed(&mut world, AT_HOME);
    world.request(|request| request.draining.extend([(1, true), (2, true)]));
    assert_placed(&mut world, AT_HOME);
    assert!(world.schedule.findings[0].problems[0].contains("it needs 3 nodes in a"));
    let request = crate::Request { rules: vec![rule(0, None, &["d"], &[])], ..world.catalog.request(2) };
    let refusal = world.catalog.execute(Command::Request(request)).unwrap_err();
    assert_eq!(refusal, Refusal::NoSuchRegion { region: "d".to_owned() });
}

#[test]
fn catalog_on_few_nodes_replaces_removed_members() {
    for (nodes, voters_after) in [(4, 3), (2, 1)] {
        let mut catalog = catalog(0, 0, 4);
        let place = |node| {
            (
                node,
                Some(NodeRecord { region: Some(format!("r{node}")), weight: 100, ..NodeRecord::default() }),
            )
        };
        let own = GroupRecord { voters: vec![1], copies: vec![9], ..GroupRecord::default() };
        let first = GroupRecord { keys: Some(Keys::default()), voters: vec![1], ..GroupRecord::default() };
        let groups = [(1, first), (crate::CATALOG_GROUPS.start, own)].into();
        update(&mut catalog, Update { nodes: (1..=nodes).map(place).collect(), groups, ..Update::default() });
        let request = crate::Request { rules: vec![rule(0, None, &["r1"], &[])], ..catalog.request(2) };
        catalog.execute(Command::Request(request)).unwrap();
        let step = round(&catalog, &Situation::default()).steps.remove(0);
        assert!(
            matches!(&step.change, Change::Move { voters, .. } if voters.len() == voters_after),
            "{step:?}"
        );
        assert!(step.copies.is_some_and(|copies| !copies.contains(&9)));
    }
}
