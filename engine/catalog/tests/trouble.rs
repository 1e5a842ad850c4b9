//! Lost nodes, lost catalogs, and changes that bypass the catalog.

use logdrive::api::GroupOperation;
use logdrive::kv::slots::Split;
use logdrive::node::LEVEL_MAX;
use logdrive::{GroupId, NodeId};
use logdrive_catalog::{CATALOG_GROUPS, Change, Command, Phase};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NODES};

#[test]
fn catalog_picks_up_external_changes_and_follows_group_1() {
    let mut cluster = Cluster::new();
    cluster.check();
    let argument = Split::new(8_192..16_384, 9_000).unwrap().encode();
    cluster.operate(cluster.leader(2).unwrap(), 2, GroupOperation::Split { child: GroupId(50), argument });
    cluster.operate(
        cluster.leader(1).unwrap(),
        1,
        GroupOperation::Move { voters: [2, 4, 5].map(NodeId).into() },
    );
    cluster.until("the catalog to follow", |cluster| cluster.hosts(CATALOG_GROUPS.start) == [2, 4, 5]);
    cluster.check();
    assert_eq!(cluster.perform(Change::Split { group: 50, at: 10_000 }).new_group, Some(51));
}

#[test]
fn catalog_rebuilt_from_groups_supersedes_lost_one() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Split { group: 2, at: 9_000 });
    cluster.perform(Change::Move { group: CATALOG_GROUPS.start, voters: vec![1, 2] });
    cluster.perform(Change::Move { group: 1, voters: vec![3, 4, 5] });
    cluster.check();
    let layout = |cluster: &Cluster| {
        Some(
            cluster
                .catalog()?
                .data_groups()
                .map(|(id, group)| (id, group.slots.clone(), group.voters.clone()))
                .collect::<Vec<_>>(),
        )
    };
    let before = layout(&cluster);
    NODES.into_iter().for_each(|node| cluster.cut_power(node));
    (3..=5).for_each(|node| cluster.start(node));
    (0..300).for_each(|_| cluster.step());
    assert_eq!(cluster.directory(4).group_of(9_000), Some(3), "routing needs no catalog");
    assert_eq!(cluster.directory(4).catalog, None, "no second catalog arises by itself");
    cluster.operate(
        3,
        CATALOG_GROUPS.start + 1,
        GroupOperation::Create { voters: [3, 4, 5].map(NodeId).into() },
    );
    cluster.until("the same index", |cluster| layout(cluster) == before);
    assert_eq!(cluster.perform(Change::Split { group: 3, at: 10_000 }).new_group, Some(1_000_003));
    cluster.start_all();
    cluster.check();
    assert!(cluster.hosts(CATALOG_GROUPS.start).is_empty());
}

#[test]
fn move_to_dead_node_is_cancelled_manually_or_automatically() {
    for (stops, reason) in [(true, "an operator stopped it"), (false, "node 1 is down")] {
        let mut cluster = Cluster::new();
        cluster.check();
        let request = cluster.request(&[Change::Move { group: 2, voters: vec![1, 4, 5] }]);
        let id = cluster.submit(&request)[0].id;
        cluster.until("the learner", |cluster| cluster.hosts(2).contains(&1));
        cluster.cut_power(1);
        if stops {
            cluster.submit(&Command::Stop);
        }
        assert_eq!(cluster.finish(id).phase, Phase::Failed(reason.to_owned()));
        cluster.start_all();
        cluster.check();
        assert_eq!(cluster.hosts(2), [3, 4, 5]);
    }
}

#[test]
fn returning_node_drops_replicas_restored_elsewhere() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Split { group: 2, at: 9_000 });
    cluster.cut_power(5);
    let lacks = |cluster: &Cluster, groups: &[u64]| {
        cluster.directory(1).overview.as_ref().is_some_and(|overview| overview.under_replicated == groups)
    };
    cluster.until("the loss to show", |cluster| lacks(cluster, &[2, 3]));
    for group in [2, 3] {
        cluster.perform(Change::Move { group, voters: vec![2, 3, 4] });
    }
    cluster.until("the repair to show", |cluster| lacks(cluster, &[]));
    cluster.start_all();
    cluster.check();
    assert_eq!([cluster.hosts(2), cluster.hosts(3)], [[2, 3, 4]; 2]);
}

#[test]
fn former_catalog_leader_does_not_revive_finished_move() {
    let mut cluster = Cluster::new();
    cluster.check();
    let request = cluster.request(&[Change::Move { group: 2, voters: vec![4, 5] }]);
    let id = cluster.submit(&request)[0].id;
    cluster.until("the move to be published", |cluster| {
        cluster.directory(4).overview.as_ref().is_some_and(|overview| !overview.running.is_empty())
    });
    let first = cluster.leader(CATALOG_GROUPS.start).unwrap();
    cluster.cut_power(first);
    cluster.finish(id);
    cluster.perform(Change::Move { group: 2, voters: vec![4] });
    cluster.cut_power(cluster.leader(CATALOG_GROUPS.start).unwrap());
    (0..50).for_each(|_| cluster.step());
    // The others hear it before its new bulletin arrives.
    cluster.start(first);
    (0..50).for_each(|_| cluster.step());
    cluster.start_all();
    cluster.check();
    assert_eq!(cluster.hosts(2), [4]);
}

#[test]
fn move_ends_if_dead_voter_that_it_keeps_was_replaced_meanwhile() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Move { group: CATALOG_GROUPS.start, voters: vec![1] });
    let request = cluster.request(&[Change::Move { group: 2, voters: vec![1, 4, 5] }]);
    let id = cluster.submit(&request)[0].id;
    [1, 5].into_iter().for_each(|node| cluster.cut_power(node));
    cluster.until("a leader", |cluster| cluster.leader(2).is_some());
    let replacement = GroupOperation::Move { voters: [2, 3, 4].map(NodeId).into() };
    cluster.operate(cluster.leader(2).unwrap(), 2, replacement);
    cluster.until("the new member", |cluster| cluster.hosts(2).contains(&2));
    (0..300).for_each(|_| cluster.step());
    cluster.start(1);
    let phase = cluster.finish(id).phase;
    assert!(matches!(&phase, Phase::Failed(reason) if reason.starts_with("node 5 is down")), "{phase:?}");
}

fn stall_of(cluster: &Cluster, node: u32, group: u64) -> Option<&str> {
    Some(cluster.directory(node).overview.as_ref()?.stalls.get(&group)?)
}

#[test]
fn rebuilt_catalog_ends_stalled_move_to_dead_node() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Move { group: CATALOG_GROUPS.start, voters: vec![1] });
    let request = cluster.request(&[Change::Move { group: 2, voters: vec![1, 4, 5] }]);
    cluster.submit(&request);
    cluster.until("the learner", |cluster| cluster.hosts(2).contains(&1));
    cluster.cut_power(1);
    cluster.operate(
        3,
        CATALOG_GROUPS.start + 1,
        GroupOperation::Create { voters: [2, 3, 4].map(NodeId).into() },
    );
    let reason = Some("it is moving to nodes [1, 4, 5], and node 1 is down");
    cluster.until("the stall to show", |cluster| stall_of(cluster, 2, 2) == reason);
    assert_eq!(cluster.catalog().unwrap().groups[&2].voters, [3, 4, 5]);
    // The split has to wait for the end of the move.
    assert_eq!(cluster.perform(Change::Split { group: 2, at: 9_000 }).phase, Phase::Done);
    cluster.start_all();
    cluster.check();
    assert_eq!(cluster.hosts(2), [3, 4, 5]);
}

#[test]
fn operations_on_leaderless_groups_fail_with_reason() {
    let mut cluster = Cluster::new();
    let [removed, moved] =
        [(); 2].map(|()| cluster.perform(Change::Create { voters: vec![4, 5] }).new_group.unwrap());
    cluster.check();
    [4, 5].into_iter().for_each(|node| cluster.cut_power(node));
    let request = cluster.request(&[
        Change::Split { group: 2, at: 9_000 },
        Change::Remove { group: removed },
        Change::Move { group: moved, voters: vec![1, 2, 3] },
        Change::Create { voters: vec![3, 4, 5] },
    ]);
    let started = cluster.submit(&request);
    cluster.until("the stall to show", |cluster| stall_of(cluster, 1, 2) == Some("the group has no leader"));
    let reasons =
        ["the group has no leader", "the group has no leader", "the group has no leader", "node 4 is down"];
    for (operation, expected) in started.iter().zip(reasons) {
        let phase = cluster.finish(operation.id).phase;
        assert!(matches!(&phase, Phase::Failed(reason) if reason.starts_with(expected)), "{phase:?}");
    }
    cluster.start_all();
    assert_eq!(cluster.perform(Change::Split { group: 2, at: 9_000 }).phase, Phase::Done);
}

#[test]
fn splits_take_turns() {
    let mut cluster = Cluster::new();
    cluster.check();
    let Command::Request(mut request) =
        cluster.request(&[Change::Split { group: 1, at: 5 }, Change::Split { group: 2, at: 9_000 }])
    else {
        unreachable!()
    };
    request.moves_max = Some(1);
    let started = cluster.submit(&Command::Request(request));
    cluster.until("the first split", |cluster| !cluster.hosts(3).is_empty());
    assert_eq!((cluster.catalog().unwrap().phase_of(&started[1]), cluster.hosts(4)), (Phase::Queued, vec![]));
    assert_eq!(cluster.finish(started[1].id).phase, Phase::Done);
}

#[test]
fn node_that_missed_a_merge_and_a_split_at_the_same_slot_learns_the_new_group() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Split { group: 2, at: 9_000 });
    cluster.check();
    cluster.cut_power(5);
    assert_eq!(cluster.perform(Change::Merge { group: 2, upper: 3 }).phase, Phase::Done);
    cluster.until("the merge to show", |cluster| cluster.directory(1).group_of(9_000) == Some(2));
    assert_eq!(cluster.perform(Change::Split { group: 2, at: 9_000 }).new_group, Some(4));
    cluster.start_all();
    cluster.check();
    assert_eq!(cluster.directory(5).first_slots, [(0, 1), (8_192, 2), (9_000, 4)].into());
}

#[test]
fn merge_ends_if_its_upper_group_would_have_to_move_to_a_dead_node() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Split { group: 2, at: 12_000 });
    cluster.perform(Change::Move { group: 3, voters: vec![1, 2, 3] });
    cluster.check();
    cluster.cut_power(5);
    let phase = cluster.perform(Change::Merge { group: 2, upper: 3 }).phase;
    assert!(matches!(&phase, Phase::Failed(reason) if reason.starts_with("node 5 is down")), "{phase:?}");
    cluster.start_all();
    cluster.check();
}

#[test]
fn configured_group_is_not_merged_away_or_moved_for_it() {
    let mut cluster = Cluster::new();
    let phase = cluster.perform(Change::Merge { group: 1, upper: 2 }).phase;
    assert!(matches!(&phase, Phase::Failed(reason) if reason.starts_with("group 2 cannot be")), "{phase:?}");
    cluster.check();
    assert_eq!(cluster.hosts(2), [3, 4, 5]);
}

#[test]
fn merge_fails_once_another_split_has_come_between_its_groups() {
    let mut cluster = Cluster::new();
    cluster.perform(Change::Split { group: 2, at: 12_000 });
    cluster.perform(Change::Move { group: 3, voters: vec![1, 2, 3] });
    cluster.check();
    let request = cluster.request(&[Change::Merge { group: 2, upper: 3 }]);
    let id = cluster.submit(&request)[0].id;
    let argument = Split::new(8_192..12_000, 9_000).unwrap().encode();
    cluster.operate(cluster.leader(2).unwrap(), 2, GroupOperation::Split { child: GroupId(50), argument });
    assert_eq!(
        cluster.finish(id).phase,
        Phase::Failed("another split has changed group 2 meanwhile".to_owned())
    );
    cluster.check();
}

#[test]
fn early_move_of_group_1_founds_one_catalog() {
    for (founder_crashes, level) in [(false, LEVEL_MAX), (true, LEVEL_MAX), (false, 6)] {
        let mut cluster = Cluster::unfounded(level);
        cluster.delayed = Some(Vec::new());
        cluster.until("a founder", |cluster| cluster.delayed.as_ref().is_some_and(|it| !it.is_empty()));
        cluster.operate(
            cluster.leader(1).unwrap(),
            1,
            GroupOperation::Move { voters: [4, 5].map(NodeId).into() },
        );
        cluster.until("the move", |cluster| cluster.leader(1) >= Some(4));
        (0..100).for_each(|_| cluster.step());
        let [(founder, creation)] =
            cluster.delayed.take().unwrap().try_into().expect("only one node founds it");
        if founder_crashes {
            cluster.cut_power(founder);
            cluster.start(founder);
        } else {
            cluster.act(founder, creation);
        }
        cluster
            .until("the catalog on the new voters", |cluster| cluster.hosts(CATALOG_GROUPS.start) == [4, 5]);
        cluster.check();
    }
}

#[test]
fn ids_of_removed_groups_take_one_run_from_level_8_and_stay_removed() {
    for level in [7, LEVEL_MAX] {
        let mut cluster = Cluster::unfounded(level);
        cluster.until("a catalog", |cluster| cluster.catalog().is_some_and(|it| it.groups.len() == 3));
        let ids = [(); 5].map(|()| cluster.perform(Change::Create { voters: vec![4, 5] }).new_group.unwrap());
        let before = cluster.catalog().unwrap().groups.clone();
        for at in [2, 0, 1, 4] {
            assert_eq!(cluster.perform(Change::Remove { group: ids[at] }).phase, Phase::Done);
        }
        let mut catalog = cluster.catalog().unwrap().clone();
        let (runs, singles) = match level {
            7 => (Value::Null, json!([ids[0], ids[1], ids[2], ids[4]])),
            _ => (json!({ ids[0].to_string(): ids[2], ids[4].to_string(): ids[4] }), json!([])),
        };
        let stored = json!(catalog);
        assert_eq!((&stored["removed_runs"], &stored["removed"]), (&runs, &singles));

        catalog.apply(format!("LDCATOP1{}", json!({ "update": { "groups": before } })).as_bytes());
        assert_eq!(ids.map(|id| catalog.groups.contains_key(&id)), [false, false, false, true, false]);
    }
}
