//! The planner.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::node::Placement;
use logdrive_catalog::{Catalog, Command, Goal, Plan, PlanError, place, plan};
use logdrive_shard::GroupId;

use crate::state::catalog;

/// Carries out a plan, and checks that nothing is left to do afterwards.
fn apply(catalog: &mut Catalog, goal: &Goal) -> Plan {
    let made = plan(catalog, goal).unwrap();
    made.moves
        .iter()
        .for_each(|planned| catalog.groups.get_mut(&planned.group).unwrap().voters = planned.to.clone());
    assert_eq!(plan(catalog, goal).unwrap().moves, []);
    made
}

fn spread(counts: &BTreeMap<u32, u64>) -> u64 {
    counts.values().max().unwrap() - counts.values().min().unwrap()
}

fn down(nodes: &[u32]) -> Goal {
    let mut goal = Goal::default();
    goal.down.extend(nodes);
    goal
}

#[test]
fn plan_counts_the_leaders_that_the_engine_prefers() {
    for configured in [0, 100] {
        let (mut catalog, mut goal) = (catalog(5, 0, 100), Goal::default());
        goal.configured_groups = configured;
        let (made, mut leaders) = (apply(&mut catalog, &goal), BTreeMap::new());
        for (id, group) in catalog.data_groups() {
            let turn = Placement::leader_turn(GroupId(id), group.voters.len(), configured).unwrap();
            *leaders.entry(group.voters[turn]).or_default() += 1;
        }
        assert!(made.leaders == leaders && spread(&leaders) <= 2, "{leaders:?}");
    }
}

#[test]
#[ignore = "long"]
fn growing_cluster_is_balanced_with_few_moves() {
    for (nodes, zones, groups) in [
        (3, 3, 64),
        (4, 0, 64),
        (5, 1, 100),
        (6, 3, 12),
        (6, 3, 1_024),
        (8, 4, 256),
        (30, 3, 1_024),
        (30, 0, 256),
    ] {
        let mut catalog = catalog(nodes, zones, groups);
        let made = apply(&mut catalog, &Goal::default());
        assert!(
            spread(&made.replicas) <= 1 && spread(&made.leaders) <= 2,
            "{:?} {:?}",
            made.replicas,
            made.leaders
        );
        for group in catalog.groups.values().filter(|_| zones > 1) {
            assert_eq!(group.voters.iter().map(|node| node % zones).collect::<BTreeSet<_>>().len(), 3);
        }
        catalog.nodes = self::catalog(nodes + zones.max(1), zones, 0).nodes;
        let made = apply(&mut catalog, &Goal::default());
        let copies = made
            .moves
            .iter()
            .flat_map(|planned| planned.to.iter().filter(|node| !planned.from.contains(node)))
            .count() as u64;
        let needed: u64 = made.replicas.range(nodes + 1..).map(|(_, replicas)| replicas).sum();
        println!(
            "{nodes} nodes: {copies} copies for {needed} new replicas, leaders differ by {}",
            spread(&made.leaders)
        );
        assert!(copies <= needed * 3 / 2 && spread(&made.replicas) <= 1 && spread(&made.leaders) <= 2);
    }
}

#[test]
fn plan_respects_weights_drains_and_replica_count() {
    let mut catalog = catalog(7, 0, 70);
    let mut request = catalog.request(1);
    (request.weights, request.draining) = ([(7, 200)].into(), [(1, true)].into());
    catalog.execute(Command::Request(request)).unwrap();
    assert_eq!(
        apply(&mut catalog, &Goal::default()).replicas,
        [(2, 30), (3, 30), (4, 30), (5, 30), (6, 30), (7, 60)].into()
    );
    for replicas in [5, 1] {
        let mut request = catalog.request(1);
        request.replicas = Some(replicas);
        catalog.execute(Command::Request(request)).unwrap();
        apply(&mut catalog, &Goal::default());
        assert!(catalog.groups.values().all(|group| group.voters.len() == usize::from(replicas)));
    }
}

#[test]
fn plan_restores_lost_replicas_first_and_skips_quorumless_groups() {
    let mut catalog = catalog(6, 0, 12);
    catalog.groups.get_mut(&9).unwrap().voters = vec![1, 2, 6];
    catalog.groups.get_mut(&4).unwrap().voters = vec![1, 5, 6];
    let made = apply(&mut catalog, &down(&[5, 6]));
    assert_eq!((made.moves[0].group, made.without_quorum), (9, vec![4]));
    assert!(made.moves.iter().all(|planned| planned.group != 4 && planned.to.iter().all(|node| *node < 5)));
}

#[test]
fn too_few_zones_or_nodes_are_refused() {
    let (mut catalog, mut goal) = (catalog(6, 3, 12), down(&[3, 6]));
    assert_eq!(place(&catalog, &Goal::default()), Ok(vec![4, 5, 6]));
    assert_eq!(plan(&catalog, &down(&[3, 4, 5, 6])), Err(PlanError::TooFewNodes { replicas: 3, nodes: 2 }));
    assert_eq!(plan(&catalog, &goal), Err(PlanError::TooFewZones { replicas: 3, zones: 2, each: 1 }));
    goal.allows_zone_majority = true;
    assert_eq!(apply(&mut catalog, &goal).replicas, [(1, 9), (2, 9), (4, 9), (5, 9)].into());
}

#[test]
fn silent_node_or_stuck_split_does_not_block_repair() {
    let mut catalog = catalog(4, 1, 3);
    catalog.nodes.get_mut(&3).unwrap().zone = None;
    let mut request = catalog.request(1);
    request.changes.push(logdrive_catalog::Change::Split { group: 1, at: 5 });
    catalog.execute(Command::Request(request)).unwrap();
    let made = plan(&catalog, &down(&[3])).unwrap();
    assert_eq!((made.moves.len(), made.busy), (2, vec![1]));
}

#[test]
fn groups_shrunk_to_two_voters_regain_third() {
    let mut catalog = catalog(3, 0, 3);
    catalog.groups.values_mut().for_each(|group| group.voters.truncate(2));
    assert_eq!(apply(&mut catalog, &Goal::default()).replicas[&3], 3);
}

#[test]
fn manually_placed_catalog_keeps_voter_count() {
    let (mut catalog, own) = (catalog(6, 0, 6), logdrive_catalog::CATALOG_GROUPS.start);
    catalog.groups.entry(own).or_default().voters = vec![1, 2, 3, 4, 5];
    catalog.is_pinned = true;
    for (lost, voters) in [(&[][..], &[1, 2, 3, 4, 5][..]), (&[5], &[1, 2, 3, 4, 6])] {
        apply(&mut catalog, &down(lost));
        assert_eq!(catalog.groups[&own].voters, voters);
    }
    apply(&mut catalog, &down(&[5, 6]));
    assert_eq!(catalog.groups[&own].voters, [1, 2, 3, 4], "no more nodes are left");
}
