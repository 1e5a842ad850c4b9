//! Splits, moves and snapshots on nodes that are short of room.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logdrive::api::{Busy, Error, GroupOperation, ReadPolicy, Shortage, StateRoom};
use logdrive::core::{Event, TransferStep};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::{GroupId, Intent, LogIndex, MemberStep, MembershipChange, NodeId};
use logdrive_testkit::simulated::groups::{by_id, create, dynamic, move_to, split};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_wal::{Fault, FaultKind, OpKind};

/// The size of a group's state.
const BYTES: u64 = 10_000;

/// Groups 10 and 20, on nodes 1 to 3.
fn cluster(trailing_entries: u64) -> Cluster {
    let mut setup = Setup { level: LEVEL_WITH_LIMITS, ..dynamic(4) };
    setup.settings.snapshots.every_entries = 1_000_000;
    setup.settings.snapshots.keep_trailing_entries = trailing_entries;
    let mut cluster = Cluster::with_group(setup);
    cluster.operate(1, 20, create(&[1, 2, 3])).unwrap();
    grow(&mut cluster, 10, BYTES);
    grow(&mut cluster, 20, BYTES);
    cluster.run_for(ms(2_000));
    cluster
}

fn grow(cluster: &mut Cluster, group: u64, bytes: u64) {
    // A split gives this key to the child.
    let payload = &[&b"+#"[..], &vec![7; bytes as usize - 2]].concat();
    let propose = |port, token| Event::Propose { port, token, slot: by_id(group), payload };
    cluster.call_leader(group, propose).result.unwrap();
}

/// Gives a node this much room until it restarts, or the result is changed.
fn limit(cluster: &mut Cluster, node: u32, bytes: u64) -> Arc<AtomicU64> {
    let room = Arc::new(AtomicU64::new(bytes));
    let gauge = room.clone();
    cluster.core(node).set_state_room(move || {
        let bytes = gauge.load(Ordering::Relaxed);
        StateRoom::new(bytes, bytes)
    });
    room
}

fn begin(cluster: &mut Cluster, group: u64, operation: GroupOperation) -> (u32, u64) {
    let leader = cluster.leading(group).unwrap();
    (leader, cluster.begin(leader, group, operation))
}

fn snapshot_index(cluster: &Cluster, node: u32, group: u64) -> LogIndex {
    cluster.replica_status(node, group).map_or(LogIndex(0), |status| status.snapshot.index)
}

fn lacks(node: u32, shortage: Shortage, free: u64) -> Result<(), Error> {
    Err(Error::NoRoomForGroup { node: NodeId(node), shortage, needed: BYTES, free })
}

#[test]
fn split_is_refused_while_any_voter_lacks_memory_or_disk() {
    let mut cluster = cluster(1_000);
    for node in [1, 3] {
        let room = limit(&mut cluster, node, BYTES - 1);
        assert_eq!(cluster.operate(1, 10, split(11, 5)), lacks(node, Shortage::Memory, BYTES - 1));
        room.store(BYTES, Ordering::Relaxed);
    }
    cluster.node(2).snapshots.set_capacity(0);
    assert_eq!(cluster.operate(1, 10, split(11, 5)), lacks(2, Shortage::Disk, 0));
    assert_eq!((cluster.intent(1, 10), cluster.hosts(11)), (None, vec![]));
    cluster.node(2).snapshots.set_capacity(256 << 20);
    assert_eq!(cluster.operate(1, 10, split(11, 5)), Ok(()), "a refusal does not use up the id");
}

#[test]
fn splits_that_only_fit_alone_wait_for_each_parent_snapshot() {
    let mut cluster = cluster(1_000);
    (1..=3).for_each(|node| _ = limit(&mut cluster, node, BYTES * 3 / 2));
    let requests = [10, 20].map(|group| begin(&mut cluster, group, split(group + 1, 5)));
    cluster.run_until(ms(5_000), |cluster| {
        let (mut doubled_max, mut finished) = (0, 0);
        for node in 1..=3 {
            let halves =
                [10, 20].map(|group| [group, group + 1].map(|half| snapshot_index(cluster, node, half)));
            doubled_max = doubled_max.max(halves.iter().filter(|[parent, child]| parent < child).count());
            finished += halves.iter().filter(|[parent, child]| parent >= child && child.0 > 0).count();
        }
        assert!(doubled_max <= 1, "a restart would load two whole parents beside their children");
        finished == 6
    });
    for (node, token) in requests {
        cluster.wait(node, token).result.unwrap();
    }
}

#[test]
fn splits_wait_for_a_voter_that_is_behind_with_their_snapshots() {
    let mut cluster = cluster(1_000);
    let parents = Vec::from_iter((1..=40).map(|number| 100 * number));
    for &group in &parents {
        cluster.operate(1, group, create(&[1, 2, 3])).unwrap();
        grow(&mut cluster, group, 100);
    }
    let slow = Fault { times: u32::MAX, ..Fault::next(OpKind::Write, FaultKind::Delay(5_000 * MS)) };
    cluster.node(3).snapshots.inject(slow);
    let try_split = |cluster: &mut Cluster, group| {
        let (node, token) = begin(cluster, group, split(group + 1, 5));
        cluster.wait(node, token).result.map(drop)
    };
    let waiting = parents.iter().find_map(|&group| Some((group, try_split(&mut cluster, group).err()?)));
    let Some((group, Error::Busy { why: Busy::Room, .. })) = waiting else { panic!("{waiting:?}") };
    assert!(group > 3_000, "{group}");
    cluster.node(3).snapshots.clear_faults();
    cluster.run_for(ms(15_000));
    try_split(&mut cluster, group).unwrap();
}

#[test]
fn parent_snapshot_is_taken_after_early_restart() {
    let mut cluster = cluster(1_000);
    cluster.begin(1, 10, split(11, 5));
    cluster.run_until(ms(1_000), |cluster| snapshot_index(cluster, 3, 11).0 > 0);
    cluster.node(3).snapshots.set_capacity(0);
    cluster.settle_group(10);
    cluster.put(10, 1);
    cluster.put(10, 1);
    assert_eq!(snapshot_index(&cluster, 3, 10), LogIndex(0));
    cluster.kill(3);
    cluster.node(3).snapshots.set_capacity(256 << 20);
    cluster.start(3);
    cluster.run_until(ms(1_000), |cluster| snapshot_index(cluster, 3, 10) > snapshot_index(cluster, 3, 11));
}

#[test]
fn full_node_that_catches_up_writes_parents_before_their_children() {
    let mut cluster = cluster(1_000);
    cluster.kill(3);
    for group in [10, 20] {
        cluster.must_operate(group, split(group + 1, 5));
    }
    cluster.start(3);
    limit(&mut cluster, 3, 0);
    cluster.run_until(ms(10_000), |cluster| {
        let halves = [10, 20].map(|group| [group, group + 1].map(|half| snapshot_index(cluster, 3, half)));
        assert!(halves.iter().all(|[parent, child]| parent >= child), "{halves:?}");
        halves.iter().all(|[_, child]| child.0 > 0)
    });
    assert_eq!(cluster.settle_group(11), [1, 2, 3]);
}

#[test]
fn child_without_its_snapshot_serves_no_local_read() {
    let mut cluster = Cluster::with_group(dynamic(3));
    cluster.node(3).snapshots.set_capacity(0);
    cluster.must_operate(10, split(11, 5));
    let token = cluster.begin_count(3, 11, 9, ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) });
    assert!(matches!(cluster.wait(3, token).result, Err(Error::NotLeader { .. })));
}

#[test]
fn move_is_refused_or_cancelled_when_target_lacks_room() {
    let mut cluster = cluster(0);
    cluster.snapshot(1, by_id(10));
    let room = limit(&mut cluster, 4, BYTES - 1);
    assert_eq!(cluster.operate(1, 10, move_to(&[1, 2, 4])), lacks(4, Shortage::Memory, BYTES - 1));
    room.store(BYTES, Ordering::Relaxed);
    let token = cluster.begin(1, 10, move_to(&[1, 2, 4]));
    cluster.run_until(ms(1_000), |cluster| cluster.intent(1, 10).is_some());
    room.store(5, Ordering::Relaxed);
    assert_eq!(cluster.wait(1, token).result.map(drop), lacks(4, Shortage::Memory, 5));
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
    room.store(2 * BYTES, Ordering::Relaxed);
    cluster.must_operate(10, move_to(&[1, 2, 4]));
}

#[test]
fn move_waits_for_the_room_that_another_has_leased() {
    let mut cluster = cluster(0);
    cluster.snapshot(1, by_id(10));
    limit(&mut cluster, 4, BYTES * 3 / 2);
    cluster.lose_snapshots();
    cluster.begin(1, 10, move_to(&[1, 2, 4]));
    cluster.run_until(ms(1_000), |cluster| matches!(cluster.intent(1, 10), Some(Intent::Move { .. })));
    let (leader, token) = begin(&mut cluster, 20, move_to(&[1, 2, 4]));
    assert!(matches!(cluster.wait(leader, token).result, Err(Error::Busy { why: Busy::Room, .. })));
    cluster.must_operate(10, move_to(&[1, 2, 3]));
    cluster.must_operate(20, move_to(&[1, 2, 4]));
}

/// Node 3 has a state of group 10 and this much room, and needs a snapshot that is larger by `growth`.
fn lagging(room: u64, growth: u64) -> (Cluster, Arc<AtomicU64>) {
    let mut cluster = cluster(0);
    cluster.snapshot(3, by_id(10));
    cluster.kill(3);
    grow(&mut cluster, 10, growth);
    cluster.put(10, 1);
    cluster.snapshot(1, by_id(10));
    cluster.start(3);
    let room = limit(&mut cluster, 3, room);
    (cluster, room)
}

fn entries(cluster: &mut Cluster) -> usize {
    let slot = cluster.core(3).slot_of(GroupId(10)).unwrap();
    cluster.core(3).journal().entries[slot.0 as usize].len()
}

#[test]
fn snapshot_too_large_for_second_copy_loads_in_place() {
    for (room, replaced) in [(2 * BYTES, 3), (BYTES / 2, 0)] {
        let (mut cluster, _) = lagging(room, 100);
        assert_eq!(cluster.settle_group(10), [1, 2, 3]);
        assert_eq!(cluster.core(3).journal().replaced, replaced, "the entries held beside the new state");
    }
}

#[test]
fn failed_load_in_place_restores_the_state() {
    let (mut cluster, _) = lagging(BYTES / 2, 100);
    cluster.core(3).journal().refuses.set(1);
    cluster.run_until(ms(5_000), |cluster| cluster.core(3).snapshot_counters().installs_failed == 1);
    assert_eq!(entries(&mut cluster), 3);
    // The leader needs something new for another snapshot.
    cluster.put(10, 2);
    assert_eq!((cluster.settle_group(10), cluster.settle_group(20)), (vec![1, 2, 3], vec![1, 2, 3]));
}

#[test]
fn snapshot_that_does_not_fit_at_all_is_refused_until_there_is_room() {
    let (mut cluster, room) = lagging(BYTES / 2, BYTES);
    cluster.run_until(ms(5_000), |cluster| {
        cluster.replica_status(1, 10).unwrap().transfers.iter().any(|it| it.step == TransferStep::Refused)
    });
    let failure = cluster.replica_status(3, 10).unwrap().snapshot.failure.unwrap();
    assert!(failure.contains("bytes of memory, and this node has 15000"), "{failure}");
    assert_eq!((entries(&mut cluster), cluster.core(3).transfer_counters().bytes_taken), (3, 0));
    room.store(3 * BYTES, Ordering::Relaxed);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
}

#[test]
fn member_is_added_only_if_it_has_room() {
    let mut cluster = cluster(1_000);
    let (room, _) = (limit(&mut cluster, 4, BYTES - 1), limit(&mut cluster, 1, 0));
    let change = &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]);
    let add = |cluster: &mut Cluster| {
        cluster.call(1, |port, token| Event::Change { port, token, slot: by_id(10), change }).result.map(drop)
    };
    assert_eq!(add(&mut cluster), lacks(4, Shortage::Memory, BYTES - 1));
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
    room.store(BYTES, Ordering::Relaxed);
    assert_eq!(add(&mut cluster), Ok(()));
    assert_eq!(cluster.settle_group(10), [1, 2, 3, 4]);
}

#[test]
fn new_member_keeps_its_room_until_it_has_caught_up() {
    let mut cluster = cluster(0);
    cluster.snapshot(1, by_id(10));
    (1..=3).for_each(|node| _ = limit(&mut cluster, node, 0));
    limit(&mut cluster, 4, BYTES * 3 / 2);
    cluster.lose_snapshots();
    let change = |cluster: &mut Cluster, group, step| {
        let (leader, change) = (cluster.leading(group).unwrap(), &MembershipChange::of(&[step]));
        cluster
            .call(leader, |port, token| Event::Change { port, token, slot: by_id(group), change })
            .result
            .map(drop)
    };
    let add = MemberStep::AddLearner(NodeId(4));
    assert_eq!(change(&mut cluster, 10, add), Ok(()));
    assert!(matches!(change(&mut cluster, 20, add), Err(Error::Busy { why: Busy::Room, .. })));
    assert_eq!(change(&mut cluster, 10, MemberStep::Remove(NodeId(4))), Ok(()));
    assert_eq!(change(&mut cluster, 20, add), Ok(()));
}

/// Node 3 has three entries and this much room. It has missed one that adds nothing, and `count` that each add `BYTES`.
fn behind_in_log(count: u64, room: u64) -> (Cluster, Arc<AtomicU64>) {
    let mut cluster = cluster(1_000);
    cluster.kill(3);
    cluster.put(10, 1);
    (0..count).for_each(|_| grow(&mut cluster, 10, BYTES));
    cluster.start(3);
    let room = limit(&mut cluster, 3, room);
    (cluster, room)
}

#[test]
fn full_member_takes_committed_entries_only_up_to_the_first_that_grows() {
    let (mut cluster, room) = behind_in_log(2, 0);
    cluster.run_for(ms(5_000));
    assert_eq!(entries(&mut cluster), 4);
    cluster.put(10, 2);
    room.store(1, Ordering::Relaxed);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
}

#[test]
fn member_catches_up_in_steps_that_fit_and_without_pauses() {
    let (mut cluster, _) = behind_in_log(12, 4 * 16 * BYTES);
    let mut turns = Vec::new();
    cluster.run_until(ms(5_000), |cluster| entries(cluster) > 3);
    // Less than the time after which a leader resends by itself.
    cluster.run_until(2 * cluster.setup.settings.shard.heartbeat_interval, |cluster| {
        let status = cluster.replica_status(3, 10).unwrap();
        turns.push(status.raft.last.0 - status.applied.0);
        entries(cluster) == 4 + 12
    });
    assert!(turns.iter().all(|unapplied| *unapplied <= 2), "{turns:?}");
}

#[test]
fn node_far_above_its_limit_loads_a_state_that_takes_no_more() {
    let (mut cluster, _) = lagging(0, 100);
    // As if the limit had been lowered. The old state makes up for the new one.
    cluster.core(3).journal().overdraft_permille.set(500);
    cluster.core(3).journal().extra_bytes.set(BYTES);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
    assert_eq!(cluster.core(3).snapshot_counters().installs_failed, 0);
}

#[test]
fn entries_that_replace_a_divergent_tail_need_room_too() {
    let mut cluster = cluster(1_000);
    cluster.partition(&[&[1], &[2, 3, 4]]);
    (0..5).for_each(|_| _ = cluster.begin_put(1, 10, 1));
    let elected = |cluster: &Cluster| {
        [2, 3]
            .into_iter()
            .find(|node| cluster.replica_status(*node, 10).unwrap().raft.leader == NodeId(*node))
    };
    cluster.run_until(ms(10_000), |cluster| elected(cluster).is_some());
    let leader = elected(&cluster).unwrap();
    let payload = &[&b"+#"[..], &[7; BYTES as usize]].concat();
    let index = cluster
        .call(leader, |port, token| Event::Propose { port, token, slot: by_id(10), payload })
        .result
        .unwrap();
    limit(&mut cluster, 1, 0);
    cluster.heal();
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.replica_status(1, 10).unwrap().applied.next(), index);
}
