//! A catalog that was rebuilt, or whose rule cannot be met.

use super::*;
use crate::doubt::{CustodyStep, Heritage};
use crate::{CATALOG_GROUPS, Goal, Request, plan};

const SECOND: u64 = CATALOG_GROUPS.start + 1;

fn step(world: &mut World, step: CustodyStep) {
    update(&mut world.catalog, Update { custody: Some(step), ..Update::default() });
}

/// Cold ranges at home, whose catalog has lost its rules. Returns those too.
fn rebuilt(has_level_8: bool) -> (World, Heritage) {
    let mut world = ruled(1);
    assert_placed(&mut world, AT_HOME);
    let heritage = world.catalog.heritage(CATALOG_GROUPS.start).unwrap();
    world.catalog.rules = None;
    if has_level_8 {
        step(&mut world, CustodyStep::Begin { life: (SECOND, 0), is_blank: true });
    } else {
        let own = GroupRecord { voters: vec![4, 8, 12], copies: vec![3, 7, 11], ..GroupRecord::default() };
        update(&mut world.catalog, Update { groups: [(SECOND, own)].into(), ..Update::default() });
    }
    world.set_data(0);
    (world, heritage)
}

#[test]
fn ranges_with_unknown_rules_are_repaired_and_merged_only_at_home() {
    for has_level_8 in [false, true] {
        let (mut world, Heritage { rules, .. }) = rebuilt(has_level_8);
        assert_eq!(plan(&world.catalog, &Goal::default()).unwrap().moves, []);
        world.down.insert(5);
        assert_placed(&mut world, AT_HOME);
        assert_eq!(world.ranges.len(), 2);
        assert!(world.ranges.values().all(|range| !range.record.voters.contains(&5)));
        for rule in rules {
            assert!(world.catalog.has_doubt() && world.catalog.heritage(SECOND).is_none());
            world.request(|request| request.rules = vec![rule]);
            assert_placed(&mut world, AT_HOME);
        }
        assert!(!world.catalog.has_doubt());
    }
}

#[test]
fn plain_groups_have_no_rules_to_doubt() {
    let nodes = rebuilt(false).0.catalog.nodes.clone();
    for (slots, has_doubt) in [(0..0, false), (0..100, true)] {
        let first = GroupRecord { slots, ..GroupRecord::default() };
        let groups = [(1, first), (SECOND, GroupRecord::default())].into();
        let mut catalog = Catalog::default();
        (catalog.nodes, catalog.groups) = (nodes.clone(), groups);
        assert_eq!(catalog.has_doubt(), has_doubt);
    }
}

#[test]
fn outdated_rule_moves_nothing_until_it_is_confirmed() {
    let (mut world, latest) = rebuilt(true);
    let old = Heritage { source: (CATALOG_GROUPS.start, 0), rules: vec![rule(0, None, &["c"], &[])] };
    step(&mut world, CustodyStep::Inherit(old.clone()));
    assert_placed(&mut world, AT_HOME);
    assert_eq!(
        world.catalog.disputes(0).reasons[0],
        "group 1 has 3 voters in a and copies in b,c, but its rule says 3 voters in c"
    );
    let upper = *world.ranges.keys().last().unwrap();
    let merge = Request { changes: vec![Change::Merge { group: 1, upper }], ..world.catalog.request(2) };
    assert_eq!(world.catalog.execute(Command::Request(merge)), Err(Refusal::AcrossHomes { group: 1, upper }));

    let mut informed = world.catalog.clone();
    for heritage in [latest.clone(), old] {
        update(&mut informed, Update { custody: Some(CustodyStep::Inherit(heritage)), ..Update::default() });
    }
    assert_eq!((informed.rules(), informed.disputes(0).reasons), (&latest.rules[..], vec![]));

    world.request(|request| request.confirms_rules = true);
    world.run(700);
    assert!(world.ranges.values().flat_map(|it| it.record.members()).all(|node| region(node) == "c"));
}

#[test]
fn inherited_rules_yield_to_those_set_since_and_doubt_outlasts_a_restore() {
    let (mut world, heritage) = rebuilt(true);
    let expected = [heritage.rules[0].clone(), rule(BOUND, None, &["c"], &[])];
    world.request(|request| request.rules = expected[1..].to_vec());
    step(&mut world, CustodyStep::Inherit(heritage));
    world.catalog.execute(Command::RestoredWithRules).unwrap();
    let stored = Catalog::decode(&world.catalog.encode()).unwrap();
    assert_eq!((stored.rules(), stored.has_doubt()), (&expected[..], true));
}

#[test]
fn rule_that_cannot_be_met_merges_no_homes() {
    let mut world = ruled(1);
    assert_placed(&mut world, AT_HOME);
    world.request(|request| request.rules = vec![Rule { replicas: 5, ..rule(0, None, &["c"], &[]) }]);
    world.set_data(0);
    assert_placed(&mut world, AT_HOME);
}
