//! Merges with a range whose log is far ahead. The cluster is that of `merges`.

use logdrive::api::{ChangesError, Request};
use logdrive::core::{DiskStore, Event, FeedRequest};
use logdrive::maintenance::{RecoverOptions, plan_recovery, recover};
use logdrive::runtime::Route;
use logdrive::wire::maintenance::Question;
use logdrive::wire::maintenance::recovery::Refound;
use logdrive_rows::{RowMachine, Store, wire};
use logdrive_shard::{GroupId, LogIndex, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::{by_id, merge, move_to};
use logdrive_testkit::simulated::ms;

use super::merges::Halves;
use super::node::{Fault, Watched};
use super::spans::Layer;

/// Only group 2 has been recovered.
fn far_apart(level: u16) -> Halves {
    let mut halves = Halves::at_level(level, 1);
    let (cluster, options) = (&mut halves.cluster, RecoverOptions::new(&[NodeId(4)]));
    cluster.must_operate(2, move_to(&[3, 4]));
    cluster.kill(4);
    cluster.run_for(ms(3_000));
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    recover(&mut cluster.transport(), &options, &plan).unwrap();
    cluster.insist_on(2, move_to(&[1, 2, 3]));
    halves.count_anew();
    halves
}

fn last(halves: &Halves, node: u32, group: u64) -> LogIndex {
    halves.cluster.replica_status(node, group).unwrap().raft.last
}

/// That of group 1.
fn record_index(store: &Watched) -> u64 {
    let head = [&[0, 0][..], &1u64.to_be_bytes(), &[0]].concat();
    u64::from_le_bytes(store.records(&head).unwrap()[0].1[16..24].try_into().unwrap())
}

/// Runs until node 3 has applied the entry that asks for the jump, but has not moved its record.
fn close_before_jump(halves: &mut Halves) {
    halves.cluster.begin(1, 1, merge(2));
    let has_applied =
        |it: logdrive::core::GroupStatus| it.raft.membership.is_closed() && it.applied == it.raft.last;
    halves.cluster.run_until(ms(1_000), |cluster| has_applied(cluster.replica_status(3, 1).unwrap()));
    assert!(record_index(&halves.stores[2]) < 1_000);
}

/// Runs until node 3 has moved its record, but not its log.
fn jump_halfway(halves: &mut Halves) {
    let store = halves.stores[2].clone();
    halves.cluster.begin(1, 1, merge(2));
    halves.cluster.run_until(ms(1_000), |_| record_index(&store) > 1 << 39);
    assert!(last(halves, 3, 1).0 < 1_000);
}

fn hold_a_change(halves: &mut Halves) -> LogIndex {
    let from = last(halves, 1, 1).next();
    let request = Request::hold_changes("feed", from, 1 << 20);
    let kind = Route::of(GroupId(1), &request).kind().unwrap();
    halves.cluster.call(1, |port, token| kind.event(port, token, by_id(1), b"feed")).result.unwrap();
    halves.put(1, b"b".to_vec());
    from
}

fn count_changes(halves: &mut Halves, from: LogIndex) -> Result<usize, ChangesError> {
    let (sender, batch) = std::sync::mpsc::channel();
    let reply = Box::new(move |result| _ = sender.send(result));
    halves.cluster.core(3).request_changes(FeedRequest { group: GroupId(1), from, reply });
    halves.cluster.wake(3);
    halves.cluster.run_for(ms(100));
    batch.try_recv().unwrap().map(|(changes, _)| changes.len())
}

#[test]
fn jump_reads_and_writes_no_rows_and_goes_no_further_than_needed() {
    for level in [7, 8] {
        let mut halves = far_apart(level);
        let right = last(&halves, 1, 2);
        halves.cluster.begin(1, 1, merge(2));
        halves.reach(3, 1, "Jump");
        // The others elect a leader before this member has followed.
        halves.cluster.workers(3).stalled.insert(1);
        halves
            .cluster
            .run_until(ms(3_000), |cluster| cluster.replica_status(1, 1).unwrap().raft.commit > right);
        halves.cluster.run_for(ms(20));
        halves.cluster.workers(3).stalled.clear();
        halves.cluster.insist_on(1, merge(2));
        halves.cluster.run_for(ms(3_000));
        assert_eq!((halves.stores.each_ref().map(|it| it.watch().read), halves.written()), ([0; 4], [0; 4]));
        assert_eq!(last(&halves, 1, 1) < right.plus(30), level == 8);
        halves.assert_whole(&[1]);
    }
}

#[test]
fn power_loss_between_record_and_log_keeps_rows_and_held_changes() {
    let mut halves = far_apart(8);
    let from = hold_a_change(&mut halves);
    jump_halfway(&mut halves);
    (1..=3).for_each(|node| halves.power_loss(node));
    halves.cluster.start_each(1..=3);
    halves.cluster.insist_on(1, merge(2));
    halves.assert_whole(&[1]);
    assert_eq!(halves.written()[2], 1);
    assert_eq!(count_changes(&mut halves, from).unwrap(), 1);
}

#[test]
fn machine_without_feeds_jumps_at_once() {
    let mut halves = far_apart(8);
    halves.cluster.kill_each([1, 2, 3]);
    for (node, store) in (1..=3).zip(halves.stores.clone()) {
        let machine = move || DiskStore::new(RowMachine::<Layer, Watched>::new(store.clone(), Layer));
        halves.cluster.node(node).machine = Some(Box::new(machine));
        halves.cluster.start(node);
    }
    halves.cluster.run_for(ms(5_000));
    assert_eq!(count_changes(&mut halves, LogIndex(1)), Err(ChangesError::Refused));
    let (leader, store) = (halves.cluster.leading(1).unwrap(), halves.stores[2].clone());
    halves.cluster.begin(leader, 1, merge(2));
    halves.reach(3, 1, "Jump");
    // A log that cannot be read holds it up for five election timeouts.
    halves.cluster.run_until(ms(400), |_| record_index(&store) > 1 << 39);
}

#[test]
fn jump_is_repeated_after_a_failed_sync() {
    for fault in [Fault::Sync, Fault::LossySync] {
        let mut halves = far_apart(8);
        halves.cluster.begin(1, 1, merge(2));
        halves.reach(3, 1, "Jump");
        halves.stores[..3].iter().for_each(|store| store.watch().struck = Some(fault));
        halves.cluster.insist_on(1, merge(2));
        halves.assert_whole(&[1]);
        assert_eq!(halves.written(), [0; 4], "{fault:?}");
    }
}

#[test]
fn recovery_takes_back_a_record_that_has_jumped() {
    let mut halves = far_apart(8);
    close_before_jump(&mut halves);
    // The job that moves the record runs only once the replica is fenced.
    halves.cluster.workers(3).stalled.insert(1);
    halves.cluster.kill_each([1, 2]);
    halves.cluster.run_for(ms(3_000));
    let (mut transport, options) = (halves.cluster.transport(), RecoverOptions::new(&[1, 2, 4].map(NodeId)));
    let plan = plan_recovery(&mut transport, &options).unwrap();
    transport.intercept = Box::new(|cluster, _, kind| {
        if kind == Refound::KIND && cluster.workers(3).stalled.remove(&1) {
            assert!(cluster.replica_status(3, 1).unwrap().raft.last.0 < 1_000);
        }
        true
    });
    recover(&mut transport, &options, &plan).unwrap();
    drop(transport);
    halves.assert_whole(&[1, 2]);
}

#[test]
fn stores_that_stay_full_cost_the_held_changes_but_do_not_keep_the_range_closed() {
    for (full_ms, has_jumped) in [(3_000, false), (15_000, true)] {
        let mut halves = far_apart(8);
        let from = hold_a_change(&mut halves);
        halves.stores.iter().for_each(|store| store.watch().refuses_large_records = true);
        halves.cluster.begin(1, 1, merge(2));
        halves.cluster.run_for(ms(full_ms));
        assert_eq!(last(&halves, 3, 1).0 > 1 << 39, has_jumped);
        halves.stores.iter().for_each(|store| store.watch().refuses_large_records = has_jumped);
        halves.cluster.insist_on(1, merge(2));
        halves.put(1, b"c".to_vec());
        halves.assert_whole(&[1]);
        match count_changes(&mut halves, from) {
            Ok(count) => assert!(count > 0 && !has_jumped),
            Err(error) => assert!(has_jumped && matches!(error, ChangesError::Compacted { .. }), "{error}"),
        }
    }
}

#[test]
fn large_sessions_pass_a_jump_on_full_stores() {
    let mut halves = far_apart(8);
    let session = halves.cluster.open_session(1);
    let append = |halves: &mut Halves, sequence| {
        let command = &wire::encode_command(if sequence == 1 { b"a" } else { b"b" }, 0, None, b"+");
        let (slot, op) = (by_id(1), SessionOp::Command { session, sequence, answered_below: 1, command });
        let answer = halves.cluster.insist(1, |cluster, node| {
            cluster.ask(node, |port, token| Event::Session { port, token, slot, op })
        });
        wire::decode_reply(answer.reply).unwrap().len()
    };
    assert_eq!([1, 2].map(|sequence| append(&mut halves, sequence)), [100_001, 1]);
    halves.count_anew();
    close_before_jump(&mut halves);
    halves.stores[2].watch().refuses_large_records = true;
    // The jump first gives up the latest changes, which are as large.
    halves.cluster.run_until(ms(15_000), |it| it.replica_status(3, 1).unwrap().raft.last.0 > 1 << 39);
    (1..=3).for_each(|node| halves.power_loss(node));
    halves.stores.iter().for_each(|store| store.watch().refuses_large_records = false);
    halves.cluster.start_each(1..=3);
    halves.cluster.insist_on(1, merge(2));
    assert_eq!([1, 2, 3].map(|sequence| append(&mut halves, sequence)), [100_001, 1, 2]);
}

/// A restore ends in the same way on each of its members.
#[test]
fn refounding_that_nobody_copies_writes_no_rows_and_survives_a_power_loss() {
    for loses_power in [false, true] {
        let mut halves = Halves::at_level(8, 1);
        halves.cluster.kill_each([1, 2, 4]);
        halves.cluster.run_for(ms(3_000));
        let store = halves.stores[2].clone();
        let (mut transport, options) =
            (halves.cluster.transport(), RecoverOptions::new(&[1, 2, 4].map(NodeId)));
        let plan = plan_recovery(&mut transport, &options).unwrap();
        let (mut is_due, mut has_asked) = (loses_power, false);
        transport.intercept = Box::new(move |cluster, _, kind| {
            if has_asked && std::mem::take(&mut is_due) {
                cluster.run_until(ms(1_000), |_| record_index(&store) > 1 << 39);
                cluster.run_for(ms(2));
                assert!(cluster.replica_status(3, 1).unwrap().raft.last.0 < 1_000);
                cluster.power_loss(3);
                store.inner.crash();
                cluster.start(3);
            }
            has_asked |= kind == Refound::KIND;
            true
        });
        if recover(&mut transport, &options, &plan).is_err() {
            assert!(loses_power);
            let plan = plan_recovery(&mut transport, &options).unwrap();
            recover(&mut transport, &options, &plan).unwrap();
        }
        drop(transport);
        assert_eq!(halves.written(), [0; 4]);
        halves.put(1, b"b".to_vec());
        halves.assert_whole(&[1, 2]);
    }
}
