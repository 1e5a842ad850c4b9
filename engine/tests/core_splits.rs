//! Splitting groups. Group 10 starts with the keys 1 and 9, and gives the keys from 5 on to group 11.

use logdrive::api::GroupOperation::Remove;
use logdrive::api::{Busy, DiskSettings, Error, GroupOperation, ReadPolicy};
use logdrive::core::Event;
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_shard::{GroupId, Intent, LogIndex, MemberStep, MembershipChange, Moment, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, replica_slot, split};
use logdrive_testkit::simulated::{Answer, Cluster, MS, Setup, Simulated, ms};
use logdrive_testkit_base::sweep::is_full;

const MOVED: Error = Error::Moved { group: GroupId(11) };

#[track_caller]
fn assert_split(cluster: &mut Cluster) {
    cluster.settle_group(10);
    cluster.settle_group(11);
    assert_eq!((cluster.count(10, 1), cluster.count(10, 9)), (Ok(1), Err(MOVED)));
    assert_eq!((cluster.count(11, 1), cluster.count(11, 9)), (Ok(0), Ok(1)));
}

/// Runs until the leader has appended the entry that cuts the state.
fn begin_split(cluster: &mut Cluster) -> u64 {
    let token = cluster.begin(1, 10, split(11, 5));
    cluster.run_until(ms(1_000), |cluster| matches!(cluster.intent(1, 10), Some(Intent::Split { .. })));
    token
}

fn snapshot(cluster: &mut Cluster, node: u32) -> u64 {
    cluster.ask(node, |port, token| Event::Snapshot { port, token, slot: by_id(10) })
}

#[test]
fn split_divides_keys_within_one_election_without_snapshot() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let began = cluster.now;
    cluster.must_operate(10, split(11, 5));
    assert!(cluster.now - began < 150 * MS, "{} ms", (cluster.now - began) / MS);
    assert_split(&mut cluster);
    assert!((1..=3).all(|node| cluster.core(node).transfer_counters().bytes_sent == 0));
    cluster.power_cycle();
    cluster.must_operate(10, split(11, 5));
    assert_split(&mut cluster);
    for (operation, error) in [
        (split(12, 7), Error::BadSplit),
        (split(11, 3), Error::GroupExists { group: GroupId(11), node: NodeId(1) }),
    ] {
        cluster.run_until(ms(10_000), |cluster| cluster.leading(10) == Some(1));
        assert_eq!(cluster.operate(1, 10, operation), Err(error));
    }
}

#[test]
fn long_argument_is_refused_without_ordered_rows() {
    let mut cluster = Cluster::with_group(Setup { level: 8, ..dynamic(3) });
    let long = GroupOperation::Split { child: GroupId(11), argument: vec![5; 257] };
    assert_eq!(cluster.operate(1, 10, long), Err(Error::PayloadTooLarge { bytes: 257, limit: 256 }));
}

#[test]
fn split_waits_until_majority_has_durably_bound_child() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.kill(3);
    cluster.begin(1, 10, split(11, 5));
    cluster.run_until(ms(1_000), |cluster| {
        cluster
            .replica_status(1, 10)
            .is_some_and(|it| it.raft.membership.intent().is_some() && it.raft.commit == it.raft.last)
    });
    cluster.core(2).log_disk().set_latency(100 * MS..101 * MS);
    cluster.run_for(ms(90));
    assert_eq!(cluster.hosts(11), [1, 2]);
    assert!(matches!(cluster.intent(1, 10), Some(Intent::Reserve { .. })));
    assert_split(&mut cluster);
}

#[test]
fn a_write_ordered_after_the_split_changes_nothing() {
    let mut cluster = Cluster::with_group(dynamic(3));

    cluster.kill(3);
    begin_split(&mut cluster);
    let (moved, kept) = (cluster.begin_put(1, 10, 9), cluster.begin_put(1, 10, 2));
    // The leader sends the split again with the writes, and commits all three at once.
    cluster.lose(1, 2);
    assert_eq!(cluster.wait(1, moved).result, Err(MOVED));
    cluster.wait(1, kept).result.unwrap();
    cluster.kill(2);
    cluster.start(3);
    assert_split(&mut cluster);
    cluster.start(2);
    cluster.power_cycle();
    assert_split(&mut cluster);
}

#[test]
fn no_read_policy_serves_a_key_that_has_moved() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.must_operate(10, split(11, 5));
    let local = ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) };
    for (node, policy) in [(1, ReadPolicy::LeaderLease), (2, ReadPolicy::Follower), (2, local)] {
        let token = cluster.begin_count(node, 10, 9, policy);
        assert_eq!(cluster.wait(node, token).result, Err(MOVED));
    }
}

#[test]
fn a_session_command_executes_once_across_a_split() {
    fn call(cluster: &mut Cluster, group: u64, op: SessionOp<'_>) -> Answer {
        cluster.call_leader(group, |port, token| Event::Session { port, token, slot: by_id(group), op })
    }
    let mut cluster = Cluster::with_group(dynamic(3));
    let open = |cluster: &mut Cluster, group| {
        u64::from_le_bytes(call(cluster, group, SessionOp::Open).reply.try_into().unwrap())
    };
    let session = open(&mut cluster, 10);
    let command = |sequence, command| SessionOp::Command { session, sequence, answered_below: 1, command };
    let first = call(&mut cluster, 10, command(1, b"#\x07"));
    cluster.must_operate(10, split(11, 5));
    assert_eq!(call(&mut cluster, 10, command(1, b"#\x07")).result, Err(MOVED));
    assert_eq!(call(&mut cluster, 11, command(1, b"#\x07")), first);
    call(&mut cluster, 11, command(2, b"#\x07")).result.unwrap();
    call(&mut cluster, 10, command(3, b"#\x02")).result.unwrap();
    assert_eq!(cluster.count(11, 7), Ok(2));

    // Both logs use the same indexes from the split on.
    let later: Vec<u64> = (0..8).map(|_| open(&mut cluster, 11)).collect();
    let session = open(&mut cluster, 10);
    cluster.power_cycle();
    let command = |session| SessionOp::Command { session, sequence: 1, answered_below: 1, command: b"#\x07" };
    call(&mut cluster, 11, command(later[0])).result.unwrap();
    assert_eq!(call(&mut cluster, 11, command(session)).result, Err(Error::UnknownSession { session }));
}

#[test]
fn a_split_survives_a_power_loss_at_any_moment() {
    for events in (0..160).step_by(if is_full() { 1 } else { 7 }) {
        let mut cluster = Cluster::with_group(Setup { seed: events, ..dynamic(3) });
        cluster.begin(1, 10, split(11, 5));
        for _ in 0..events {
            cluster.advance(u64::MAX);
        }
        cluster.power_cycle();
        cluster.must_operate(10, split(11, 5));
        assert_split(&mut cluster);
    }
}

/// A split that cannot finish, because the child's snapshots cannot be written.
fn stalled_split() -> Cluster {
    let mut cluster = Cluster::with_group(dynamic(4));
    (1..=3).for_each(|node| cluster.node(node).snapshots.set_capacity(0));
    begin_split(&mut cluster);
    cluster.run_for(ms(1_000));
    cluster
}

#[test]
fn a_parent_keeps_its_members_until_its_child_is_safe() {
    let mut cluster = stalled_split();
    assert_eq!(cluster.leading(11), None);
    for operation in [Remove, move_to(&[4]), split(12, 3)] {
        assert!(matches!(cluster.operate(1, 10, operation), Err(Error::Busy { why: Busy::Splitting, .. })));
    }
    let change = &MembershipChange::of(&[MemberStep::Remove(NodeId(3))]);
    assert!(matches!(
        cluster.call(1, |port, token| Event::Change { port, token, slot: by_id(10), change }).result,
        Err(Error::Busy { .. })
    ));
    cluster.put(10, 2);
    (1..=3).for_each(|node| cluster.node(node).snapshots.set_capacity(256 << 20));
    assert_split(&mut cluster);
}

#[test]
fn child_state_survives_loss_of_only_node_that_wrote_it() {
    let mut cluster = stalled_split();
    cluster.node(1).snapshots.set_capacity(256 << 20);
    let token = snapshot(&mut cluster, 1);
    cluster.run_for(ms(5_000));
    assert_eq!(
        cluster.answer(1, token),
        None,
        "a snapshot of the parent could replace the log of another member"
    );
    cluster.kill(1);
    (2..=3).for_each(|node| cluster.node(node).snapshots.set_capacity(256 << 20));
    cluster.power_cycle();
    assert_split(&mut cluster);
}

#[test]
fn member_that_missed_split_gets_both_halves_as_snapshots() {
    let mut setup = dynamic(3);
    setup.settings.snapshots.keep_trailing_entries = 0;
    let mut cluster = Cluster::with_group(setup);
    cluster.kill(3);
    begin_split(&mut cluster);
    cluster.run_for(ms(2));
    let token = snapshot(&mut cluster, 1);
    cluster.wait(1, token).result.unwrap();
    cluster.start(3);
    assert_split(&mut cluster);
    assert_eq!(cluster.core(3).snapshot_counters().installed, 2);
}

#[test]
fn replayed_split_leaves_advanced_moved_or_removed_child_alone() {
    let mut cluster = Cluster::with_group(dynamic(4));
    cluster.must_operate(10, split(11, 5));
    cluster.put(11, 8);
    for (operation, hosts) in
        [(move_to(&[1, 2, 3]), &[1, 2, 3][..]), (move_to(&[1, 2, 4]), &[1, 2, 4]), (Remove, &[])]
    {
        assert_eq!(cluster.count(11, 8), Ok(1));
        cluster.must_operate(11, operation);
        cluster.must_operate(10, move_to(&[1, 2]));
        cluster.settle_group(11);
        let installed = cluster.core(3).snapshot_counters().installed;
        // The new replica on node 3 applies the parent's whole log.
        cluster.must_operate(10, move_to(&[1, 2, 3]));
        cluster.run_for(ms(1_000));
        assert_eq!(cluster.core(3).snapshot_counters().installed, installed);
        assert_eq!(cluster.settle_group(11), hosts);
    }
}

#[test]
fn child_that_has_left_stays_for_the_keys_of_its_late_parent() {
    let mut cluster = Cluster::with_group(Setup { level: 8, ..dynamic(4) });
    let token = begin_split(&mut cluster);
    cluster.tamper = Some(Box::new(|_, (_, to), frame| {
        let view = FrameView::parse(&frame, VERSION_MAX).unwrap();
        let has_data = view.appends().count() + view.snapshot_offers().count() > 0;
        if to == 3 && has_data { Vec::new() } else { vec![frame] }
    }));
    cluster.lose(1, 3);
    cluster.wait(1, token).result.unwrap();
    cluster.must_operate(11, move_to(&[4]));
    cluster.run_for(ms(30_000));
    assert_eq!(cluster.hosts(11), [3, 4]);
    cluster.tamper = None;
    cluster.kill(4);
    cluster.put(10, 1);
    cluster.run_for(ms(10_000));
    assert!(cluster.replica_status(3, 11).unwrap().applied > LogIndex(0));
    cluster.start(4);
    assert_eq!(cluster.settle_group(11), [4]);
}

#[test]
fn split_is_cancelled_if_child_id_is_taken() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let token = cluster.begin(1, 10, split(11, 5));
    cluster.begin(2, 11, create(&[2, 3]));
    assert!(matches!(cluster.wait(1, token).result, Err(Error::GroupExists { .. })));
    assert_eq!(cluster.settle_group(11), [2, 3]);
    assert_eq!(cluster.count(10, 9), Ok(1));
    cluster.must_operate(10, split(12, 5));
}

#[test]
fn a_panic_in_a_split_stops_only_the_parent_until_the_program_is_fixed() {
    let mut cluster = Cluster::with_group(Setup { panics_at: Some(&[5]), ..dynamic(3) });
    cluster.put(1, 8);
    cluster.must_operate(1, split(12, 7));
    begin_split(&mut cluster);
    for _ in 0..2 {
        cluster.run_for(ms(2_000));
        assert!((1..=3).all(|node| cluster.has_stopped(node, 10)));
        assert_eq!(
            (cluster.count(1, 8), cluster.count(12, 8)),
            (Err(Error::Moved { group: GroupId(12) }), Ok(1))
        );
        cluster.power_cycle();
    }
    cluster.setup.panics_at = None;
    cluster.power_cycle();
    assert_split(&mut cluster);
}

#[test]
fn a_panic_while_routing_fails_one_read_or_stops_one_group() {
    let mut cluster = Cluster::with_group(Setup { panics_at: Some(b"#\x03"), ..dynamic(3) });
    assert_eq!(cluster.count(10, 3), Err(Error::QueryFailed));
    cluster.begin_put(1, 10, 3);
    for _ in 0..3 {
        cluster.run_for(ms(2_000));
        assert!((1..=3).all(|node| cluster.has_stopped(node, 10)));
        cluster.put(1, 1);
        let leader = cluster.leading(10).unwrap();
        assert!(cluster.operate(leader, 10, split(11, 5)).is_err());
        assert_eq!(cluster.intent(leader, 10), None, "a stopped group begins no split");
        cluster.power_cycle();
    }
}

#[test]
fn split_is_cancelled_if_a_voter_cannot_split() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.core(3).journal().cannot_split.set(true);
    assert_eq!(cluster.operate(1, 10, split(11, 5)), Err(Error::SplitCancelled { child: GroupId(11) }));
    assert_eq!(cluster.count(10, 9), Ok(1));
}

#[test]
fn cancelled_split_is_not_retried_without_voter_that_bound_child() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let set_unable = |cluster: &mut Cluster, is_unable| {
        [2, 3].into_iter().for_each(|node| cluster.core(node).journal().cannot_split.set(is_unable))
    };
    set_unable(&mut cluster, true);
    assert_eq!(cluster.operate(1, 10, split(11, 5)), Err(Error::SplitCancelled { child: GroupId(11) }));
    cluster.run_for(ms(500));
    set_unable(&mut cluster, false);
    cluster.kill(1);
    cluster.run_until(ms(5_000), |cluster| cluster.leading(10).is_some());
    cluster.run_for(ms(500));
    let leader = cluster.leading(10).unwrap();
    assert_eq!(cluster.operate(leader, 10, split(11, 5)), Err(Error::GroupRemoved { group: GroupId(11) }));
}

#[test]
fn child_survives_unreadable_snapshot_with_or_without_other_copies() {
    for voters in [&[1][..], &[1, 2, 3]] {
        let mut setup = dynamic(4);
        setup.settings.snapshots.keep_trailing_entries = 0;
        let mut cluster = Cluster::with_group(setup);
        cluster.must_operate(10, move_to(&[1]));
        cluster.must_operate(10, split(11, 5));
        cluster.must_operate(11, move_to(voters));
        // A learner is not a copy that could restore the group.
        let change = &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]);
        cluster
            .call_leader(11, |port, token| Event::Change { port, token, slot: by_id(11), change })
            .result
            .unwrap();
        cluster.settle_group(11);
        // Otherwise the two logs would be enough.
        cluster.snapshot(1, by_id(11));
        cluster.put(11, 8);
        cluster.put(10, 2);
        cluster.kill(1);
        let backup = cluster.node(1).snapshots.copy(1);
        for (name, _) in backup.list() {
            cluster.node(1).snapshots.remove(&name);
        }
        cluster.start(1);
        cluster.run_for(ms(2_000));
        if voters == [1] {
            assert_eq!(cluster.core(1).status().damaged, 1);
            assert_eq!(cluster.leading(11), None);
            cluster.kill(1);
            cluster.node(1).snapshots = backup;
            cluster.start(1);
        }
        assert_eq!(cluster.settle_group(11), [voters, &[4]].concat());
        assert_eq!((cluster.count(11, 8), cluster.count(11, 9)), (Ok(1), Ok(1)));
    }
}

#[test]
fn retried_split_finds_child_after_parent_moved() {
    let mut cluster = Cluster::with_group(dynamic(4));
    cluster.must_operate(10, split(11, 5));
    cluster.must_operate(10, move_to(&[4]));
    assert_eq!(cluster.settle_group(10), [4]);
    assert_eq!(cluster.operate(4, 10, split(11, 5)), Ok(()));
    assert!(matches!(cluster.operate(4, 10, split(11, 3)), Err(Error::GroupExists { .. })));
    assert_eq!(cluster.settle_group(11), [1, 2, 3]);
}

#[test]
fn split_succeeds_even_if_child_is_removed_before_answer() {
    let mut cluster = Cluster::with_group(dynamic(3));
    let first = begin_split(&mut cluster);
    let watcher = cluster.begin(3, 10, split(11, 5));
    (1..=2).for_each(|node| cluster.disconnect(node, 3));
    cluster.wait(1, first).result.unwrap();
    cluster.must_operate(11, Remove);
    cluster.heal();
    assert_eq!(cluster.wait(3, watcher).result, Ok(LogIndex(0)));
}

#[test]
fn failed_seed_write_falls_back_to_later_snapshot() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.node(3).snapshots.set_capacity(0);
    cluster.must_operate(10, split(11, 5));
    cluster.run_for(ms(40_000));
    assert_eq!(cluster.core(3).snapshot_counters().failed, 4);
    cluster.node(3).snapshots.set_capacity(256 << 20);
    assert_split(&mut cluster);
}

#[test]
fn only_member_rebuilds_a_lost_snapshot_of_a_child_from_the_log_of_its_parent() {
    let mut cluster = Cluster::new(Setup { founders: 1, ..dynamic(1) });
    cluster.elect();
    cluster.operate(1, 10, create(&[1])).unwrap();
    cluster.put(10, 9);
    cluster.must_operate(10, split(11, 5));
    (0..3).for_each(|_| [(10, 1), (11, 9)].into_iter().for_each(|(group, key)| cluster.put(group, key)));
    for round in 0..2 {
        cluster.kill(1);
        let disk = cluster.node(1).snapshots.clone();
        assert!(disk.list().iter().filter(|file| disk.remove(&file.0)).count() > 0);
        cluster.start(1);
        cluster.put(11, 9);
        cluster.power_cycle();
        assert_eq!(cluster.count(11, 9), Ok(5 + round));
    }
}

#[test]
fn survivor_keeps_the_keys_of_a_child_that_it_could_not_store() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.node(3).snapshots.set_capacity(0);
    cluster.must_operate(10, split(11, 5));
    (0..3).for_each(|_| cluster.put(10, 2));
    cluster.run_for(ms(10));
    (1..=2).for_each(|node| cluster.kill(node));
    cluster.run_for(ms(5_000));
    let token = snapshot(&mut cluster, 3);
    cluster.run_for(ms(120_000));
    assert_eq!(cluster.answer(3, token), None, "the parent must not even try a snapshot");
    assert_eq!(cluster.replica_status(3, 11).unwrap().applied, LogIndex(0));
    cluster.kill(3);
    cluster.node(3).snapshots.set_capacity(256 << 20);
    cluster.start(3);
    cluster.run_for(ms(2_000));
    assert!(cluster.replica_status(3, 11).unwrap().applied > LogIndex(0));
    let token = snapshot(&mut cluster, 3);
    cluster.wait(3, token).result.unwrap();
    (1..=2).for_each(|node| cluster.start(node));
    assert_split(&mut cluster);
}

#[test]
fn stopped_voters_learn_of_cancelled_split_from_peer() {
    let mut cluster = Cluster::with_group(Setup { panics_at: Some(b"#\x03"), ..dynamic(3) });
    cluster.kill(2);
    cluster.setup.panics_at = None;
    cluster.start(2);
    // If node 2 took over before the split is called off, it would complete it.
    cluster.ask(2, |_, _| Event::Drain(true));
    cluster.run_for(ms(3_000));
    cluster.begin(1, 10, split(11, 5));
    cluster.run_until(ms(1_000), |cluster| cluster.intent(1, 10).is_some());
    // This write stops the group on nodes 1 and 3, before the entry that calls the split off.
    cluster.begin_put(1, 10, 3);
    cluster.run_until(ms(1_000), |cluster| cluster.hosts(11).contains(&3));
    cluster.run_until(ms(1_000), |cluster| cluster.intent(1, 10).is_none());
    cluster.ask(2, |_, _| Event::Drain(false));
    cluster.run_until(ms(5_000), |cluster| cluster.hosts(11).is_empty());
}

/// Runs until a leader has appended the cancellation of a split, which no replica can apply. Returns that leader too.
fn cancel_split_of_stopped_parent() -> (Cluster, u32) {
    let mut cluster = Cluster::with_group(Setup { panics_at: Some(b"#\x03"), ..dynamic(3) });
    cluster.begin(1, 10, split(11, 5));
    cluster.run_until(ms(1_000), |cluster| cluster.intent(1, 10).is_some());
    // This write stops the group before the entry that calls the split off.
    cluster.begin_put(1, 10, 3);
    cluster.run_until(ms(2_000), |cluster| {
        cluster.leading(10).is_some_and(|leader| cluster.intent(leader, 10).is_none())
    });
    let leader = cluster.leading(10).unwrap();
    (cluster, leader)
}

#[test]
fn removal_of_stopped_parent_leaves_no_cancelled_child() {
    let (mut cluster, leader) = cancel_split_of_stopped_parent();
    assert!(cluster.hosts(11).contains(&leader));
    cluster.run_for(ms(2_000));
    cluster.must_operate(10, Remove);
    assert!(cluster.settle_group(11).is_empty());
}

#[test]
fn split_cancellation_seen_only_in_recovery_leaves_no_child() {
    let (mut cluster, leader) = cancel_split_of_stopped_parent();
    // The leader restarts before it sees the cancellation committed.
    let others: Vec<u32> = (1..=3).filter(|node| *node != leader).collect();
    cluster.hold_to(leader, &others);
    cluster.run_for(ms(20));
    cluster.kill(leader);
    cluster.unhold_to(leader, &others);
    cluster.start(leader);
    cluster.run_for(ms(2_000));
    assert_eq!((cluster.intent(1, 10), cluster.hosts(11), cluster.leading(11)), (None, vec![1, 2, 3], None));
    for node in 1..=3 {
        cluster.node(node).core.take().unwrap().close(Moment(cluster.now)).unwrap();
        cluster.kill(node);
    }
    cluster.setup.panics_at = None;
    cluster.start_each(1..=3);
    assert!(cluster.settle_group(11).is_empty());
    assert_eq!(cluster.count(10, 9), Ok(1));
}

/// The leader ends its transfer without a word. A reception that stayed would keep the replica from moving to another core.
#[test]
fn child_that_is_seeded_late_drops_the_snapshot_that_it_was_offered() {
    let mut cluster = Cluster::with_group(Setup { on_disk: Some(DiskSettings::default()), ..dynamic(3) });
    cluster.workers(3).stalled.insert(10);
    let version = cluster.setup.frame_version;
    cluster.tamper = Some(Box::new(move |_, _, frame| {
        let has_part = FrameView::parse(&frame, version).unwrap().snapshot_parts().next().is_some();
        if has_part { Vec::new() } else { vec![frame] }
    }));
    let receives = |cluster: &mut Cluster| {
        let core = cluster.core(3);
        replica_slot(core, 11).is_some_and(|slot| !core.transfer_status(slot).is_empty())
    };
    cluster.begin(1, 10, split(11, 5));
    cluster.run_until(ms(20_000), receives);
    cluster.workers(3).stalled.clear();
    assert_split(&mut cluster);
    assert!(receives(&mut cluster), "the child has caught up from its log");
    cluster.run_for(200 * cluster.setup.settings.shard.heartbeat_interval);
    assert!(!receives(&mut cluster));
}
