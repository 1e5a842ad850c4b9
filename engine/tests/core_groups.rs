//! Groups that are created, moved and removed at run time.

use std::collections::BTreeSet;
use std::sync::Arc;

use logdrive::api::GroupOperation::Remove;
use logdrive::api::{Busy, Error, GroupEvent, ReadPolicy};
use logdrive::core::{Event, GROUP_ID_MAX, GroupRegistry, LEVEL_WITH_GROUPS};
use logdrive_shard::{BadChange, GroupId, LogIndex, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, split};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_wal::StreamSlot;

const NOBODY: [u32; 0] = [];

#[test]
fn created_group_exists_only_on_voters_and_survives_power_loss() {
    let mut cluster = Cluster::with_group(dynamic(5));
    assert_eq!(cluster.operate(1, 11, create(&[5, 3, 4])), Ok(()));
    assert_eq!(cluster.operate(1, 12, create(&[2])), Ok(()));
    assert_eq!(cluster.core(1).slot_of(GroupId(11)), None);
    cluster.put(11, 7);
    cluster.put(12, 7);
    cluster.power_cycle();
    assert_eq!(cluster.operate(2, 11, create(&[3, 4, 5])), Ok(()));
    assert_eq!((cluster.count(11, 7), cluster.count(12, 7)), (Ok(1), Ok(1)));
    assert_eq!(cluster.settle_group(11), [3, 4, 5]);
    cluster.run_for(ms(5_000));
    let steps = cluster.core(3).counters().steps;
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.core(3).counters().steps, steps, "idle groups cost nothing");
}

#[test]
fn bad_requests_get_a_clear_error_and_leave_nothing_behind() {
    let mut cluster = Cluster::with_group(dynamic(5));
    for id in [0, 1, GROUP_ID_MAX + 1, u64::MAX] {
        let error = Err(Error::BadGroupId { group: GroupId(id), first: GroupId(2) });
        assert_eq!(cluster.operate(1, id, create(&[1])), error);
        assert_eq!(cluster.operate(1, id, Remove), error);
        assert_eq!(cluster.operate(1, 10, split(id, 5)), error);
    }
    assert_eq!(cluster.operate(1, 11, create(&[])), Err(Error::BadChange(BadChange::NoVoters)));
    assert_eq!(
        cluster.operate(1, 10, move_to(&[2, 2])),
        Err(Error::BadChange(BadChange::NamedTwice { node: NodeId(2) }))
    );
    assert_eq!(
        cluster.operate(4, 10, create(&[3, 4, 5])),
        Err(Error::GroupExists { group: GroupId(10), node: NodeId(3) })
    );
    assert_eq!(cluster.operate(2, 10, Remove), Err(Error::NotLeader { leader: NodeId(1) }));
    assert_eq!(cluster.operate(4, 10, Remove), Err(Error::NoSuchGroup));
    assert_eq!(cluster.operate(1, 10, move_to(&[1, 2, 8])), Err(Error::NodeUnreachable { node: NodeId(8) }));
    cluster.must_operate(10, move_to(&[3, 4, 5]));
    assert_eq!(cluster.settle_group(10), [3, 4, 5]);
    let leader = cluster.leading(10).unwrap();
    let down = if leader == 3 { 4 } else { 3 };
    cluster.kill(down);
    assert_eq!(
        cluster.operate(leader, 10, move_to(&[leader, down])),
        Err(Error::NodeUnreachable { node: NodeId(down) })
    );
}

#[test]
fn move_after_a_start_waits_for_the_first_contact() {
    let mut cluster = Cluster::new(dynamic(3));
    cluster.operate(1, 10, create(&[1])).unwrap();
    cluster.kill(1);
    cluster.start_alone(1);
    cluster.put(10, 1);
    assert_eq!(cluster.operate(1, 10, move_to(&[3])), Err(Error::NodeUnreachable { node: NodeId(3) }));

    let token = cluster.begin(1, 10, move_to(&[2]));
    cluster.run_for(ms(100));
    cluster.connect(1, 2);
    cluster.wait(1, token).result.unwrap();
    assert_eq!(cluster.settle_group(10), [2]);
}

#[test]
fn group_operations_require_cluster_level() {
    let mut cluster = Cluster::new(Setup { level: LEVEL_WITH_GROUPS - 1, ..dynamic(3) });
    for operation in [create(&[1]), Remove, move_to(&[1]), split(11, 5)] {
        assert_eq!(cluster.operate(1, 10, operation), Err(Error::NeedsLevel { level: LEVEL_WITH_GROUPS }));
    }
}

#[test]
fn a_machine_without_dynamic_groups_can_only_move_configured_ones() {
    let mut cluster = Cluster::with_group(dynamic(4));
    cluster.kill(4);
    cluster.setup.is_dynamic = false;
    cluster.start(4);
    cluster.run_for(ms(500));
    assert_eq!(
        cluster.operate(4, 11, create(&[4])),
        Err(Error::Unsupported { method: "supports_dynamic_groups" })
    );
    assert_eq!(cluster.operate(4, 1, split(11, 5)), Err(Error::Unsupported { method: "supports_splits" }));
    let refused = Err(Error::NodeRefusesGroups { node: NodeId(4) });
    assert_eq!(cluster.operate(1, 11, create(&[2, 3, 4])), refused);
    assert_eq!(cluster.operate(1, 10, move_to(&[2, 3, 4])), refused);
    cluster.must_operate(1, move_to(&[4]));
    cluster.must_operate(1, move_to(&[3, 4]));
    assert_eq!(cluster.settle_group(1), [3, 4]);
}

#[test]
#[should_panic(expected = "group 10 was created at run time")]
fn machine_without_dynamic_groups_refuses_log_containing_one() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.kill(2);
    cluster.setup.is_dynamic = false;
    cluster.start(2);
}

#[test]
fn creation_without_quorum_is_indeterminate_and_retryable() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.partition(&[&[1], &[2, 3]]);
    assert_eq!(cluster.operate(1, 11, create(&[1, 2, 3])), Err(Error::Indeterminate));
    cluster.heal();
    assert_eq!(cluster.operate(1, 11, create(&[1, 2, 3])), Ok(()));
}

#[test]
fn creation_stored_by_one_founder_is_unacknowledged_but_completes() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let token = cluster.begin(1, 11, create(&[1, 2, 3]));
    cluster.run_until(ms(100), |cluster| cluster.hosts(11) == [1]);
    cluster.partition(&[&[1], &[2, 3]]);
    assert_eq!(cluster.wait(1, token).result, Err(Error::Indeterminate));
    cluster.power_cycle();
    cluster.put(11, 1);
    assert_eq!(cluster.settle_group(11), [1, 2, 3]);
}

#[test]
fn only_owning_core_creates_replica() {
    let mut cluster = Cluster::with_group(dynamic(4));
    // Node 4 acts as the first of two cores, and the other one is down.
    cluster.core(4).set_registry(Arc::new(GroupRegistry::new(2, 1)));
    let hosts = [11, 12].map(|group| {
        assert_eq!(cluster.operate(1, group, create(&[1, 2, 4])), Ok(()));
        cluster.run_for(ms(500));
        cluster.hosts(group).len()
    });
    assert!(matches!(hosts, [2, 3] | [3, 2]), "{hosts:?}");
}

#[test]
fn a_node_that_was_down_learns_of_creations_and_removals() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.snapshot(3, by_id(10));
    cluster.kill(3);
    assert_eq!(cluster.operate(1, 11, create(&[1, 2, 3])), Ok(()));
    cluster.put(11, 4);
    cluster.must_operate(10, Remove);
    assert_eq!(cluster.settle_group(10), NOBODY);
    cluster.power_cycle();
    cluster.start(3);
    assert_eq!(cluster.settle_group(11), [1, 2, 3]);
    assert_eq!(cluster.settle_group(10), NOBODY);
    assert_eq!(cluster.operate(3, 10, Remove), Ok(()));
    assert_eq!(cluster.operate(3, 10, create(&[1, 2, 3])), Err(Error::GroupRemoved { group: GroupId(10) }));
}

#[test]
fn a_stale_replica_follows_the_tombstones_to_its_removal() {
    let mut cluster = Cluster::with_group(dynamic(5));
    cluster.kill(3);
    cluster.must_operate(10, move_to(&[3, 4, 5]));
    assert_eq!(cluster.settle_group(10), [4, 5]);
    cluster.must_operate(10, Remove);
    assert_eq!(cluster.settle_group(10), NOBODY);
    cluster.start(3);
    assert_eq!(cluster.settle_group(10), NOBODY);
}

/// The number of lives of group 10 whose state a node's log keeps.
fn lives_in_log(cluster: &mut Cluster, node: u32) -> usize {
    let log = cluster.core(node).log();
    let streams = (0..log.stream_count()).map(StreamSlot).filter(|stream| log.has_state(*stream));
    let ids = streams.map(|stream| log.stream_id(stream).0).filter(|id| *id as u32 == 10);
    BTreeSet::from_iter(ids.map(|id| (id >> 32) as u16)).len()
}

#[test]
fn returning_replica_leaves_two_lives_in_the_log_from_level_8() {
    for level in [7, 8] {
        let mut cluster = Cluster::with_group(Setup { level, ..dynamic(4) });
        for voters in [[1, 2, 4], [1, 2, 3], [1, 2, 4], [1, 2, 3]] {
            cluster.must_operate(10, move_to(&voters));
            assert_eq!(cluster.settle_group(10), voters);
        }
        let before = lives_in_log(&mut cluster, 3);
        cluster.power_cycle();
        assert_eq!(cluster.count(10, 1), Ok(1));
        assert_eq!(cluster.settle_group(10), [1, 2, 3]);
        for lives in [before, lives_in_log(&mut cluster, 3)] {
            assert!(if level == 8 { lives == 2 } else { lives > 2 }, "{lives} lives at level {level}");
        }
    }
}

#[test]
fn orphaned_replica_stays_until_told_of_removal() {
    let mut cluster = Cluster::with_group(dynamic(4));
    cluster.kill(3);
    cluster.must_operate(10, move_to(&[4]));
    cluster.kill_each([1, 2, 4]);
    cluster.start(3);
    cluster.run_for(ms(30_000));
    assert_eq!(cluster.hosts(10), [3]);
    cluster.start(4);
    assert_eq!(cluster.settle_group(10), [4]);
}

#[test]
fn removing_stale_replica_does_not_affect_live_group() {
    let mut cluster = Cluster::with_group(Setup { level: logdrive::node::LEVEL_WITH_LIMITS, ..dynamic(4) });
    cluster.kill(3);
    cluster.must_operate(10, move_to(&[4]));
    cluster.kill_each([1, 2, 4]);
    cluster.start(3);
    cluster.core(3).set_removed_nodes(vec![NodeId(1), NodeId(2)]);
    cluster.run_for(ms(3_000));
    assert_eq!(cluster.operate(3, 10, Remove), Ok(()));
    cluster.start(4);
    cluster.run_for(ms(3_000));
    // This makes the two nodes talk about the group.
    cluster.begin(4, 10, move_to(&[3, 4]));
    cluster.run_for(ms(10_000));
    assert_eq!(cluster.hosts(10), [4]);
    cluster.put(10, 1);
}

#[test]
fn two_callers_with_the_same_voters_create_one_group() {
    let mut cluster = Cluster::with_group(dynamic(3));
    for (node, token) in [1, 2].map(|node| (node, cluster.begin(node, 11, create(&[1, 2, 3])))) {
        cluster.wait(node, token).result.unwrap();
    }
    assert_eq!(cluster.settle_group(11), [1, 2, 3]);
}

#[test]
fn two_creations_of_one_id_never_mix_and_both_can_be_cleaned_up() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let tokens = [(1, cluster.begin(1, 11, create(&[1, 2]))), (2, cluster.begin(2, 11, create(&[1, 2, 3])))];
    for (node, token) in tokens {
        assert!(matches!(
            cluster.wait(node, token).result,
            Err(Error::GroupExists { .. } | Error::GroupContested { .. })
        ));
    }
    cluster.put(11, 1);
    assert_eq!(cluster.hosts(11), [2, 3], "the creation without a majority is discarded");
    assert_eq!(cluster.operate(1, 11, Remove), Err(Error::NoSuchGroup));
    cluster.must_operate(11, Remove);
    assert_eq!(cluster.settle_group(11), NOBODY);
}

#[test]
fn nothing_is_accepted_after_the_entry_that_removes_a_group() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.begin(1, 10, Remove);
    cluster.run_until(ms(100), |cluster| cluster.intent(1, 10).is_some());
    for token in [cluster.begin_put(1, 10, 1), cluster.begin_count(1, 10, 1, ReadPolicy::LeaderLease)] {
        assert!(matches!(cluster.wait(1, token).result, Err(Error::Busy { why: Busy::Removing, .. })));
    }
}

#[test]
fn slots_and_log_space_are_reused() {
    let mut setup = dynamic(3);
    setup.settings.wal.budget_bytes = 8 << 20;
    let mut cluster = Cluster::with_group(setup);
    let payload = &vec![7; 100 << 10];
    for group in 11..41 {
        assert_eq!(cluster.operate(1, group, create(&[1, 2, 3])), Ok(()));
        assert_eq!(cluster.core(1).slot_of(GroupId(group)).unwrap().0, 2);
        for _ in 0..4 {
            let ask = |port, token| Event::Propose { port, token, slot: by_id(group), payload };
            cluster.call_leader(group, ask).result.unwrap();
        }
        cluster.must_operate(group, Remove);
        assert_eq!(cluster.settle_group(group), NOBODY);
    }
    cluster.power_cycle();
    assert_eq!(cluster.core(1).status().groups, 2);
    assert!(cluster.core(1).journal().entries.len() < 10, "tombstones take no slots at a start");
    assert_eq!(cluster.operate(1, 11, create(&[1, 2, 3])), Err(Error::GroupRemoved { group: GroupId(11) }));
    assert_eq!(cluster.count(10, 9), Ok(1));
}

#[test]
fn a_slot_is_not_reused_while_its_writes_are_in_flight() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let slot = cluster.core(3).slot_of(GroupId(10));
    cluster.begin(1, 10, Remove);
    cluster.run_until(ms(100), |cluster| {
        cluster
            .replica_status(3, 10)
            .is_some_and(|it| it.raft.membership.is_removal() && it.raft.durable == it.raft.last)
    });
    cluster.core(3).log_disk().set_latency(3_000 * MS..3_001 * MS);
    cluster.run_for(ms(2_000));
    assert_eq!(cluster.hosts(10), NOBODY);
    assert_eq!(cluster.core(3).slot_of(GroupId(10)), slot);
    assert_eq!(cluster.settle_group(10), NOBODY);
}

#[test]
fn late_messages_do_not_reach_next_group_in_slot() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let slot = cluster.core(3).slot_of(GroupId(10));
    cluster.hold(1, 3);
    cluster.put(10, 5);
    cluster.must_operate(10, Remove);
    assert_eq!(cluster.settle_group(10), NOBODY);
    assert_eq!(cluster.operate(2, 11, create(&[1, 2, 3])), Ok(()));
    assert_eq!(cluster.core(3).slot_of(GroupId(11)), slot);
    cluster.unhold(1, 3);
    let token = cluster.begin_put(3, 10, 5);
    assert_eq!(cluster.wait(3, token).result, Err(Error::NoSuchGroup));
    cluster.run_for(ms(1_000));
    assert_eq!(cluster.settle_group(11), [1, 2, 3]);
    assert_eq!(cluster.count(11, 5), Ok(0));
}

/// Zeroes the log of node 2 between two positions, and the next batch, which says what was there.
fn erase_log(cluster: &mut Cluster, from: u64, to: u64) {
    let device = &cluster.node(2).device;
    let (segment, _) = device.list().into_iter().find(|(name, _)| name.ends_with(".seg")).unwrap();
    device.overwrite(&segment, 4096 + from, &vec![0; (to - from) as usize + 4096]);
}

#[test]
fn sole_founder_that_lost_configurations_asks_later_voters() {
    lose_later_configurations(13, false);
    lose_later_configurations(13, true);
}

#[test]
fn group_grown_from_one_voter_survives_lost_configurations() {
    lose_later_configurations(1, true);
}

fn lose_later_configurations(group: u64, keeps_first: bool) {
    let mut cluster = Cluster::with_group(dynamic(3));
    let mut from = cluster.core(2).log().durable_end();
    if group > 1 {
        assert_eq!(cluster.operate(2, group, create(&[2])), Ok(()));
    }
    if keeps_first {
        cluster.must_operate(group, move_to(&[2]));
        cluster.run_for(ms(2_000));
        from = cluster.core(2).log().durable_end();
    }
    cluster.must_operate(group, move_to(&[1, 2, 3]));
    cluster.run_for(ms(2_000));
    cluster.kill(3);
    cluster.put(group, 4);
    let to = cluster.core(2).log().durable_end();
    (0..3).for_each(|_| cluster.put(10, 1));
    cluster.kill_each(1..=2);
    erase_log(&mut cluster, from, to);
    cluster.start_each(2..=3);
    for _ in 0..2 {
        cluster.run_for(ms(5_000));
        assert_eq!(cluster.leading(group), None);
        cluster.power_cycle();
    }
    cluster.start(1);
    assert_eq!(cluster.count(group, 4), Ok(1));
    assert_eq!(cluster.settle_group(group), [1, 2, 3]);
}

#[test]
fn a_founder_whose_disk_lost_the_whole_group_elects_no_empty_leader() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.kill(3);
    let from = cluster.core(2).log().durable_end();
    assert_eq!(cluster.operate(1, 13, create(&[1, 2, 3])), Ok(()));
    cluster.put(13, 4);
    cluster.run_for(ms(100));
    let to = cluster.core(2).log().durable_end();
    (0..3).for_each(|_| cluster.put(10, 1));
    // Node 3 hears of the group from node 2, and gets no entries.
    cluster.kill(1);
    cluster.start(3);
    cluster.run_for(ms(20));
    assert_eq!(cluster.replica_status(3, 13).unwrap().raft.last, LogIndex(0));
    cluster.kill(2);
    erase_log(&mut cluster, from, to);
    cluster.start(2);
    assert_eq!(cluster.hosts(13), [3]);
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.leading(13), None);
    cluster.start(1);
    assert_eq!(cluster.count(13, 4), Ok(1));
    assert_eq!(cluster.settle_group(13), [1, 2, 3]);
}

#[test]
fn member_in_doubt_hears_removed_node_named_by_stale_peer() {
    let mut cluster = Cluster::with_group(dynamic(4));
    cluster.must_operate(1, move_to(&[1, 2, 3, 4]));
    cluster.settle_group(1);
    cluster.kill(3);
    cluster.must_operate(1, move_to(&[1, 2, 3]));
    (0..3).for_each(|_| cluster.put(1, 4));
    cluster.settle_group(1);
    let from = cluster.core(2).log().durable_end();
    let leader = cluster.leading(1).unwrap();
    cluster.ask(leader, |port, token| Event::Transfer {
        port,
        token,
        slot: by_id(1),
        to: NodeId(3 - leader),
    });
    cluster.run_for(ms(2_000));
    cluster.put(1, 4);
    let to = cluster.core(2).log().durable_end();
    (0..3).for_each(|_| cluster.put(10, 1));
    cluster.kill_each(1..=2);
    erase_log(&mut cluster, from, to);
    cluster.start_each(2..=3);
    cluster.run_for(ms(5_000));
    assert!(cluster.replica_status(2, 1).unwrap().raft.lost.state);
    cluster.start(1);
    assert_eq!(cluster.settle_group(1), [1, 2, 3]);
}

#[test]
fn a_group_moves_to_other_nodes_and_back() {
    let mut cluster = Cluster::with_group(dynamic(6));
    for group in [1, 10] {
        for voters in [&[4, 5, 6][..], &[1], &[1, 2, 3], &[1, 2, 3]] {
            cluster.put(group, 5);
            cluster.must_operate(group, move_to(voters));
            assert_eq!(cluster.settle_group(group), voters);
            cluster.power_cycle();
        }
        assert_eq!(cluster.count(group, 5), Ok(4));
    }
}

/// Starts to move group 10 to nodes 2 to 4, and stops node 4 before it catches up.
fn stalled_move() -> (Cluster, u64) {
    let mut cluster = Cluster::with_group(dynamic(4));
    let token = cluster.begin(1, 10, move_to(&[2, 3, 4]));
    cluster.run_until(ms(100), |cluster| cluster.intent(2, 10).is_some());
    cluster.kill(4);
    (cluster, token)
}

#[test]
fn the_next_leader_finishes_a_move() {
    let (mut cluster, token) = stalled_move();
    assert_eq!(cluster.wait(1, token).result, Err(Error::Indeterminate));
    cluster.kill(1);
    cluster.start(4);
    assert_eq!(cluster.settle_group(10), [2, 3, 4]);
    cluster.start(1);
    assert_eq!(cluster.settle_group(10), [2, 3, 4]);
}

#[test]
fn move_off_the_leader_leaves_no_write_in_doubt() {
    for voters in [&[2, 3][..], &[2, 3, 4], &[4]] {
        let mut cluster = Cluster::with_group(dynamic(4));
        cluster.set_delays_between(1, &[2, 3, 4], ms(3));
        cluster.begin(1, 10, move_to(voters));
        let mut tokens = Vec::new();
        while cluster.leading(10) == Some(1) {
            assert!(tokens.len() < 5_000, "{}", cluster.describe(10));
            tokens.push(cluster.begin_put(1, 10, 7));
            cluster.run_for(ms(1));
        }
        let mut written = 0;
        for token in tokens {
            match cluster.wait(1, token).result {
                Ok(_) => written += 1,
                Err(Error::Busy { why: Busy::Transferring, .. } | Error::NotLeader { .. }) => {}
                Err(error) => panic!("move to {voters:?}: {error}"),
            }
        }
        assert_eq!(cluster.settle_group(10), voters);
        assert_eq!(cluster.count(10, 7), Ok(written));
    }
}

#[test]
fn a_move_to_the_current_voters_cancels_a_move() {
    let (mut cluster, token) = stalled_move();
    assert!(matches!(cluster.operate(1, 10, split(11, 5)), Err(Error::Busy { why: Busy::Moving, .. })));
    cluster.must_operate(10, move_to(&[1, 2, 3]));
    assert_eq!(cluster.wait(1, token).result, Err(Error::MoveSuperseded));
    cluster.start(4);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
}

#[test]
fn events_and_counters_track_replica_lifecycle() {
    let mut cluster = Cluster::with_group(dynamic(4));
    let group = GroupId(10);
    let slot = cluster.core(1).slot_of(group).unwrap();
    assert_eq!(cluster.core(1).group_counters(slot).writes, 0, "nobody had asked");
    cluster.put(10, 1);
    assert_eq!(cluster.count(10, 1), Ok(2));
    let counters = cluster.core(1).group_counters(slot);
    assert_eq!((counters.writes, counters.write_bytes, counters.reads), (1, 2, 1));

    assert_eq!(cluster.core(4).take_group_events(), []);
    cluster.must_operate(10, move_to(&[1, 2, 3, 4]));
    cluster.settle_group(10);
    let mut events = cluster.core(4).take_group_events();
    events.retain(|event| !matches!(event, GroupEvent::LeaderInTerm { .. }));
    let [added, GroupEvent::Members { membership: first, .. }, GroupEvent::Members { membership: last, .. }] =
        &events[..]
    else {
        panic!("{events:?}")
    };
    assert_eq!(*added, GroupEvent::Added { group });
    assert_eq!(first.to_string(), "voters 1 2 3, learners 4, moving to 1 2 3 4");
    assert_eq!(last.to_string(), "voters 1 2 3 4");
    cluster.must_operate(10, Remove);
    cluster.settle_group(10);
    assert_eq!(
        cluster.core(4).take_group_events().pop(),
        Some(GroupEvent::Dropped { group, is_removed: true })
    );
}

#[test]
fn a_move_that_removes_the_leader_needs_no_election_timeout() {
    let mut cluster = Cluster::with_group(dynamic(6));
    for voters in [[4, 5, 6], [1, 2, 3], [4, 5, 6]] {
        cluster.must_operate(10, move_to(&voters));
        cluster.run_for(ms(50));
        assert!(
            cluster.leading(10).is_some_and(|leader| voters.contains(&leader)),
            "{}",
            cluster.describe(10)
        );
        cluster.settle_group(10);
    }
}

#[test]
fn new_voters_stop_following_the_leader_that_a_move_removed() {
    let mut cluster = Cluster::with_group(dynamic(6));
    cluster.must_operate(10, move_to(&[4, 5, 6]));
    cluster.run_for(ms(5));
    for node in 4..=6 {
        assert_ne!(cluster.replica_status(node, 10).unwrap().raft.leader.0, 1, "on node {node}");
    }
}
