//! Moves and merges of groups whose logs a feed's consumer holds.

use logdrive::api::{Error, GroupOperation};
use logdrive::core::{Event, HOLD_FROM_NOW};
use logdrive_shard::{Intent, LogIndex, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, merge, move_to};
use logdrive_testkit::simulated::{Cluster, Setup, ms};

use crate::core_merges::{halves, settle, try_hold};
use crate::core_merges_jumps::{both_stores, fed_keys, last};

/// Group 10 on nodes 1 to 3, and the position of its hold.
fn held(setup: Setup) -> (Cluster, LogIndex) {
    let mut cluster = Cluster::with_group(setup);
    cluster.put(10, 1);
    settle(&mut cluster, 10);
    (1..=3).for_each(|node| _ = cluster.snapshot(node, by_id(10)));
    let from = last(&cluster, 1, 10).next();
    try_hold(&mut cluster, 10, "index", from, 1 << 30).unwrap();
    (cluster, from)
}

fn snapshot_everywhere(cluster: &mut Cluster) {
    settle(cluster, 10);
    cluster.hosts(10).into_iter().for_each(|node| _ = cluster.snapshot(node, by_id(10)));
}

/// Holds more than a move carries.
fn far_behind() -> (Cluster, LogIndex) {
    let [setup, _] = both_stores();
    let ((mut cluster, from), payload) = (held(setup), &[&b"#\x02"[..], &[0; 3_500]].concat());
    for _ in 0..1_300 {
        cluster
            .call_leader(10, |port, token| Event::Propose { port, token, slot: by_id(10), payload })
            .result
            .unwrap();
    }
    snapshot_everywhere(&mut cluster);
    (cluster, from)
}

fn elections(cluster: &Cluster, count: u32) -> std::time::Duration {
    let config = &cluster.setup.settings.shard;
    (config.election_base + config.election_spread) * count
}

#[test]
fn held_changes_reach_every_new_replica_and_survive_its_restarts() {
    for (mut cluster, from) in both_stores().map(held) {
        let mut keys = Vec::new();
        for (key, voters) in [(2, &[4, 5][..]), (3, &[1, 2, 3])] {
            cluster.put(10, key);
            snapshot_everywhere(&mut cluster);
            let leader = cluster.leading(10).unwrap();
            let moving = cluster.begin(leader, 10, move_to(voters));
            cluster.put(10, 9);
            cluster.wait(leader, moving).result.unwrap();
            keys.extend([key, 9]);
            for _ in 0..2 {
                settle(&mut cluster, 10);
                for node in voters {
                    assert_eq!(fed_keys(&mut cluster, *node, from).as_ref(), Ok(&keys), "node {node}");
                }
                cluster.power_cycle();
                snapshot_everywhere(&mut cluster);
            }
        }
    }
}

#[test]
fn move_keeps_held_changes_when_its_leader_fails_at_any_moment() {
    for (setup, delay) in both_stores().into_iter().flat_map(|it| [2, 8, 15, 25, 40].map(|n| (it.clone(), n)))
    {
        let (mut cluster, from) = held(setup);
        cluster.put(10, 2);
        snapshot_everywhere(&mut cluster);
        let leader = cluster.leading(10).unwrap();
        cluster.begin(leader, 10, move_to(&[4, 5]));
        cluster.run_for(ms(delay));
        cluster.power_loss(leader);
        cluster.start(leader);
        cluster.run_for(elections(&cluster, 10));
        cluster.insist_on(10, move_to(&[4, 5]));
        settle(&mut cluster, 10);
        for node in [4, 5] {
            assert_eq!(fed_keys(&mut cluster, node, from), Ok(vec![2]), "node {node} after {delay} ms");
        }
    }
}

#[test]
#[ignore = "long"]
fn move_waits_for_a_consumer_that_holds_more_than_it_carries() {
    let (mut cluster, from) = far_behind();
    let leader = cluster.leading(10).unwrap();
    let moving = cluster.begin(leader, 10, move_to(&[4, 5]));
    cluster.run_for(elections(&cluster, 125));
    assert_eq!(cluster.wait(leader, moving).result, Err(Error::MoveHeld));
    assert_eq!(fed_keys(&mut cluster, leader, from), Ok(vec![2; 1_300]));

    let moving = cluster.begin(leader, 10, move_to(&[4, 5]));
    cluster.run_for(elections(&cluster, 10));
    assert!(matches!(cluster.intent(leader, 10), Some(Intent::Move { .. })));
    let caught_up = last(&cluster, leader, 10).next();
    try_hold(&mut cluster, 10, "index", caught_up, 1 << 30).unwrap();
    cluster.wait(leader, moving).result.unwrap();
}

#[test]
#[ignore = "long"]
fn moves_of_one_core_share_the_room_for_held_changes() {
    let [mut setup, _] = both_stores();
    setup.settings.cache_bytes_max = 4 << 20;
    let (mut cluster, payload) = (Cluster::with_group(setup), &[&b"#\x02"[..], &[0; 3_500]].concat());
    cluster.operate(1, 13, create(&[1, 2, 3])).unwrap();
    let from = last(&cluster, 1, 10).next();
    for group in [10, 13] {
        cluster.settle_group(group);
        try_hold(&mut cluster, group, "index", HOLD_FROM_NOW, 1 << 30).unwrap();
        for _ in 0..700 {
            let write = |port, token| Event::Propose { port, token, slot: by_id(group), payload };
            cluster.call_leader(group, write).result.unwrap();
        }
        settle(&mut cluster, group);
        (1..=3).for_each(|node| _ = cluster.snapshot(node, by_id(group)));
        cluster.must_operate(group, GroupOperation::PreferLeader { node: NodeId(1) });
        cluster.run_until(ms(60_000), |cluster| cluster.leading(group) == Some(1));
    }
    let moves = [10, 13].map(|group| cluster.begin(1, group, move_to(&[4, 5])));
    cluster.run_for(elections(&cluster, 125));
    let results = moves.map(|moving| cluster.wait(1, moving).result.map(drop));
    assert!(results.contains(&Ok(())) && results.contains(&Err(Error::MoveHeld)), "{results:?}");
    cluster.must_operate(if results[0].is_ok() { 13 } else { 10 }, move_to(&[4, 5]));
    settle(&mut cluster, 10);
    assert_eq!(fed_keys(&mut cluster, 4, from), Ok(vec![2; 700]));
}

#[test]
fn dead_voter_is_replaced_whatever_is_held() {
    let (mut cluster, from) = far_behind();
    cluster.kill(3);
    cluster.run_for(elections(&cluster, 3));
    cluster.must_operate(10, move_to(&[1, 2, 4]));
    assert_eq!(fed_keys(&mut cluster, 1, from), Ok(vec![2; 1_300]));
    assert!(fed_keys(&mut cluster, 4, from).is_err());
}

#[test]
#[ignore = "long"]
fn held_move_names_its_consumer_and_makes_way_for_repairs() {
    let (mut cluster, from) = far_behind();
    let leader = cluster.leading(10).unwrap();
    let (dead, leaving) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let moving = cluster.begin(leader, 10, move_to(&[leader, dead, 4]));
    cluster.run_for(elections(&cluster, 10));
    let mut survey = cluster.core(leader).begin_survey();
    while cluster.core(leader).continue_survey(&mut survey) {}
    let [hold] = &survey.holds[..] else { panic!("{:?}", survey.holds) };
    assert!(hold.delays_move && hold.entries > 1_300 && hold.bytes > 4 << 20, "{hold:?}");

    cluster.kill(dead);
    cluster.run_for(elections(&cluster, 6));
    assert!(cluster.intent(leader, 10).is_none());
    assert_eq!(cluster.wait(leader, moving).result, Err(Error::MoveHeld));
    // With a voter too few, even a move that drops a healthy one is a repair.
    cluster.must_operate(10, move_to(&[leader, leaving]));
    cluster.must_operate(10, move_to(&[leader, 4, 5]));
    assert_eq!(fed_keys(&mut cluster, leader, from), Ok(vec![2; 1_300]));
}

#[test]
#[ignore = "long"]
fn merged_group_stays_for_an_absent_consumer_until_it_is_released_or_removed() {
    for is_released in [true, false] {
        let [setup, _] = both_stores();
        let mut cluster = halves(setup);
        let from = last(&cluster, 2, 11).next();
        try_hold(&mut cluster, 11, "index", from, 1 << 20).unwrap();
        cluster.put(11, 6);
        cluster.must_operate(10, merge(11));
        cluster.run_for(elections(&cluster, 310));
        assert_eq!(cluster.hosts(11), [1, 2, 3]);
        match is_released {
            true => try_hold(&mut cluster, 10, "index", from, 0).unwrap(),
            false => cluster.must_operate(11, GroupOperation::Remove),
        }
        cluster.run_until(ms(60_000), |cluster| cluster.hosts(11).is_empty());
    }
}

#[test]
fn merged_group_that_has_lost_a_voter_stays_only_until_its_consumer_has_gone_on() {
    let [setup, _] = both_stores();
    let mut cluster = halves(setup);
    let from = last(&cluster, 2, 11).next();
    try_hold(&mut cluster, 11, "index", from, 1 << 20).unwrap();
    cluster.put(11, 6);
    cluster.must_operate(10, merge(11));
    cluster.kill(3);
    [1, 2].into_iter().for_each(|node| cluster.core(node).set_removed_nodes(vec![NodeId(3)]));
    cluster.run_for(elections(&cluster, 20));
    assert_eq!(cluster.hosts(11), [1, 2]);
    cluster.put(10, 1);
    let past_the_merge = last(&cluster, 2, 10).next();
    try_hold(&mut cluster, 10, "index", past_the_merge, 1 << 20).unwrap();
    cluster.run_for(elections(&cluster, 20));
    assert!(cluster.hosts(11).is_empty());
}
