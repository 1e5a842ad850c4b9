//! Merges with a group whose log is far ahead, so that the left group's index jumps. The groups are those of `core_merges`.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use logdrive::api::{Busy, Change, ChangesError, Error, MergeRefusal};
use logdrive::core::{ChangeBatch, Event, FeedRequest};
use logdrive::maintenance::{BackupOptions, RecoverOptions, archive, backup, plan_recovery, recover};
use logdrive::node::LEVEL_MAX;
use logdrive_shard::{GroupId, LogIndex, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::{by_id, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};

use crate::core_merges::{
    assert_apart, assert_merged, halves, reach, refused, settle, setups, try_hold, why_busy,
};

pub(crate) fn both_stores() -> [Setup; 2] {
    setups(5).map(|setup| Setup { level: LEVEL_MAX, ..setup })
}

fn lose(cluster: &mut Cluster, nodes: &[u32]) {
    cluster.running().into_iter().filter(|node| nodes.contains(node)).for_each(|node| cluster.kill(node));
    cluster.run_for(ms(3_000));
    let options = RecoverOptions::new(&Vec::from_iter(nodes.iter().copied().map(NodeId)));
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    recover(&mut cluster.transport(), &options, &plan).unwrap();
}

/// Recovers only group 11, and brings it back to the nodes of group 10.
fn recover_right(cluster: &mut Cluster) {
    cluster.must_operate(11, move_to(&[3, 4, 5]));
    lose(cluster, &[4, 5]);
    cluster.insist_on(11, move_to(&[1, 2, 3]));
    assert_apart(cluster);
    assert!(last(cluster, 1, 11).0 > last(cluster, 1, 10).0 + (1 << 39));
}

fn far_apart(setup: Setup) -> Cluster {
    let mut cluster = halves(setup);
    recover_right(&mut cluster);
    cluster
}

pub(crate) fn last(cluster: &Cluster, node: u32, group: u64) -> LogIndex {
    cluster.replica_status(node, group).unwrap().raft.last
}

fn begin_merge(cluster: &mut Cluster) -> (u32, u64) {
    let leader = cluster.leading(10).unwrap();
    (leader, cluster.begin(leader, 10, merge(11)))
}

fn ask_feed(cluster: &mut Cluster, node: u32, from: LogIndex) -> Arc<OnceLock<ChangeBatch>> {
    let batch = Arc::new(OnceLock::new());
    let answer = Arc::clone(&batch);
    let reply = Box::new(move |result| _ = answer.set(result));
    cluster.core(node).request_changes(FeedRequest { group: GroupId(10), from, reply });
    cluster.wake(node);
    batch
}

/// The keys that a node's feed of group 10 delivers from an index on, with 0 for a merge.
pub(crate) fn fed_keys(
    cluster: &mut Cluster,
    node: u32,
    mut from: LogIndex,
) -> Result<Vec<u8>, ChangesError> {
    let mut keys = Vec::new();
    while from <= cluster.replica_status(node, 10).unwrap().applied {
        let batch = ask_feed(cluster, node, from);
        cluster.run_until(ms(1_000), |_| batch.get().is_some());
        let (changes, next) = batch.get().unwrap().clone()?;
        let key = |change| if let Change::Write { payload, .. } = change { payload[1] } else { 0 };
        keys.extend(changes.into_iter().map(key));
        from = next;
    }
    Ok(keys)
}

#[test]
fn group_that_was_recovered_alone_is_absorbed_in_a_few_entries() {
    for mut cluster in both_stores().map(far_apart) {
        let writes = |cluster: &mut Cluster| {
            let slot = cluster.core(3).slot_of(GroupId(10)).unwrap();
            cluster.core(3).group_counters(slot).writes
        };
        let (before, right_end, began) = (writes(&mut cluster), last(&cluster, 1, 11), cluster.now);
        let (leader, merging) = begin_merge(&mut cluster);
        cluster.wait(leader, merging).result.unwrap();
        assert!(cluster.now - began < 1_000 * MS, "{} ms", (cluster.now - began) / MS);
        assert!(writes(&mut cluster) - before < 30 && last(&cluster, leader, 10) > right_end);
        assert_merged(&mut cluster, 2);
        cluster.power_cycle();
        assert_merged(&mut cluster, 2);
    }
}

#[test]
#[ignore = "long"]
fn busy_group_is_absorbed_without_an_entry_for_each_of_its_writes() {
    let [setup, _] = both_stores();
    let mut cluster = halves(setup);
    while last(&cluster, 2, 11).0 < 70_000 {
        let tokens: Vec<_> = (0..1_000).map(|_| cluster.begin_put(2, 11, 8)).collect();
        cluster.all_succeed(2, tokens);
    }
    let slot = cluster.core(1).slot_of(GroupId(10)).unwrap();
    let before = cluster.core(1).group_counters(slot).writes;
    cluster.must_operate(10, merge(11));
    assert!(cluster.core(1).group_counters(slot).writes - before < 1_000);
    assert_merged(&mut cluster, 2);
}

#[test]
fn groups_that_want_to_absorb_each_other_do_not_jump_in_turns() {
    let [setup, _] = both_stores();
    let mut cluster = far_apart(setup);
    let (leader, right_end) = (cluster.leading(11).unwrap(), last(&cluster, 1, 11));
    cluster.begin(leader, 11, merge(10));
    begin_merge(&mut cluster);
    cluster.run_for(ms(10_000));
    assert!(last(&cluster, 1, 10) < right_end.plus(2 << 20));
    assert_eq!(cluster.intent(1, 10), None);
    cluster.put(10, 2);
}

#[test]
fn group_refuses_writes_and_holds_until_it_has_jumped() {
    for mut cluster in both_stores().map(far_apart) {
        let (leader, merging) = begin_merge(&mut cluster);
        reach(&mut cluster, leader, 10, "Jump");
        let write = cluster.begin_put(leader, 10, 1);
        assert_eq!(why_busy(cluster.wait(leader, write).result), Some(Busy::Merging));
        assert_eq!(why_busy(try_hold(&mut cluster, 10, "late", LogIndex(1), 1 << 20)), Some(Busy::Merging));
        cluster.wait(leader, merging).result.unwrap();
        assert_merged(&mut cluster, 2);
    }
}

#[test]
fn feeds_and_holds_cross_the_jump_on_every_replica() {
    for mut cluster in both_stores().map(far_apart) {
        let from = last(&cluster, 1, 10).next();
        try_hold(&mut cluster, 10, "index", from, 1 << 20).unwrap();
        [2, 3, 4].into_iter().for_each(|key| cluster.put(10, key));
        let (leader, merging) = begin_merge(&mut cluster);
        reach(&mut cluster, leader, 10, "Jump");
        let after_jump = last(&cluster, leader, 10).next();
        let waiting = ask_feed(&mut cluster, leader, after_jump);
        cluster.wait(leader, merging).result.unwrap();
        assert!(matches!(waiting.get(), Some(Ok((changes, next))) if changes.is_empty() && next.0 > 1 << 39));
        cluster.put(10, 7);
        for _ in 0..3 {
            settle(&mut cluster, 10);
            for node in 1..=3 {
                cluster.snapshot(node, by_id(10));
                assert_eq!(fed_keys(&mut cluster, node, from), Ok(vec![2, 3, 4, 0, 7]), "node {node}");
            }
            cluster.power_cycle();
        }
        settle(&mut cluster, 10);
        try_hold(&mut cluster, 10, "index", from, 0).unwrap();
        settle(&mut cluster, 10);
        cluster.snapshot(1, by_id(10));
        assert!(matches!(fed_keys(&mut cluster, 1, from), Err(ChangesError::Compacted { .. })));
    }
}

#[test]
fn jump_waits_for_a_hold_that_keeps_more_than_it_carries() {
    let [setup, _] = both_stores();
    let mut cluster = far_apart(setup);
    let (from, payload) = (last(&cluster, 1, 10).next(), &[&b"#\x02"[..], &[0; 3_500]].concat());
    try_hold(&mut cluster, 10, "index", from, 1 << 30).unwrap();
    for _ in 0..1_300 {
        let write = |port, token| Event::Propose { port, token, slot: by_id(10), payload };
        cluster.call_leader(10, write).result.unwrap();
    }
    let (leader, merging) = begin_merge(&mut cluster);
    assert_eq!(cluster.wait(leader, merging).result.map(drop), refused(MergeRefusal::OtherHistory));
    let from = from.plus(1_001);
    try_hold(&mut cluster, 10, "index", from, 1 << 30).unwrap();
    cluster.must_operate(10, merge(11));
    assert_eq!(fed_keys(&mut cluster, leader, from), Ok([vec![2; 300], vec![0]].concat()));
}

#[test]
#[ignore = "long"]
fn jump_ends_after_a_crash_at_any_moment() {
    for (setup, delay) in
        both_stores().into_iter().flat_map(|it| [0, 2, 5, 9, 14, 20, 30].map(|n| (it.clone(), n)))
    {
        let mut cluster = far_apart(setup);
        let (leader, _) = begin_merge(&mut cluster);
        reach(&mut cluster, leader, 10, "Jump");
        cluster.run_for(ms(delay));
        if delay % 2 == 0 {
            cluster.power_loss(leader);
            cluster.insist_on(10, merge(11));
            cluster.start(leader);
        } else {
            cluster.power_cycle();
            cluster.insist_on(10, merge(11));
        }
        assert_merged(&mut cluster, 2);
    }
}

#[test]
fn recovery_overrides_a_jump_that_has_not_ended() {
    for mut cluster in both_stores().map(far_apart) {
        let (leader, _) = begin_merge(&mut cluster);
        let survivor = leader % 3 + 1;
        reach(&mut cluster, survivor, 10, "Jump");
        lose(&mut cluster, &Vec::from_iter((1..=5).filter(|node| *node != survivor)));
        assert_apart(&mut cluster);
        cluster.insist_on(10, merge(11));
        assert_merged(&mut cluster, 2);
    }
}

#[test]
fn command_that_ran_before_a_recovery_does_not_run_again_after_the_jump() {
    for setup in both_stores() {
        let mut cluster = Cluster::with_group(setup);
        let shared = cluster.in_session(10, SessionOp::Open).unwrap();
        cluster.must_operate(10, split(11, 5));
        let own = cluster.in_session(10, SessionOp::Open).unwrap();
        let run = |cluster: &mut Cluster, group, session, command| {
            let op = SessionOp::Command { session, sequence: 1, answered_below: 1, command };
            cluster
                .call_leader(group, |port, token| Event::Session { port, token, slot: by_id(group), op })
                .result
        };
        run(&mut cluster, 11, shared, b"#\x09").unwrap();
        let index = run(&mut cluster, 10, own, b"#\x02").unwrap();
        recover_right(&mut cluster);
        cluster.must_operate(10, merge(11));
        assert_eq!(run(&mut cluster, 10, shared, b"#\x09"), Err(Error::UnknownSession { session: shared }));
        assert_eq!(run(&mut cluster, 10, own, b"#\x02"), Ok(index));
        assert_eq!([9, 2].map(|key| cluster.count(10, key)), [Ok(2), Ok(1)]);
    }
}

#[test]
fn backups_follow_each_other_across_the_jump() {
    for mut cluster in both_stores().map(far_apart) {
        let (dir, mut options) = (tempfile::tempdir().unwrap(), BackupOptions::default());
        (options.patience, options.skips_syncs) = (ms(10_000), true);
        let take = |cluster: &mut Cluster| {
            backup(&mut cluster.transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(()))
                .unwrap();
            let reader = archive::Reader::open(dir.path(), None).unwrap();
            reader.groups().iter().find(|group| group.key.group == GroupId(10)).unwrap().cut().index
        };
        assert!(take(&mut cluster).0 < 1_000);
        cluster.run_for(ms(5_000));
        let (leader, _) = begin_merge(&mut cluster);
        reach(&mut cluster, leader, 10, "Jump");
        let during = take(&mut cluster);
        cluster.insist_on(10, merge(11));
        cluster.put(10, 7);
        assert!(during.0 > 1 << 39 && take(&mut cluster) > during);
        assert_eq!(archive::verify(dir.path(), None, &mut |_, _| {}).unwrap().intact.len(), 3);
    }
}
