//! Copies: learners that follow their group. Group 10 has its voters on nodes 1 to 3, and the keys 1 and 9.

use logdrive::api::{Error, GroupOperation, Shortage, StateRoom, TimingPreset};
use logdrive::core::Event;
use logdrive::levels::REGIONS;
use logdrive::maintenance::{RecoverOptions, plan_recovery, recover};
use logdrive_shard::NodeId;
use logdrive_testkit::simulated::groups::{by_id, create, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_testkit_base::sweep::is_full;

use crate::core_merges::{in_memory, settle, setups, try_hold};

/// A leader on disk keeps this much of its log for a member that is away.
const KEPT_BYTES_MAX: u64 = 32 << 10;

fn copies(nodes: &[u32]) -> GroupOperation {
    GroupOperation::SetCopies { nodes: nodes.iter().copied().map(NodeId).collect() }
}

/// Node 4 has a copy.
fn with_copy(setup: Setup) -> Cluster {
    let mut cluster = Cluster::with_group(Setup { level: REGIONS, ..setup });
    cluster.must_operate(10, copies(&[4]));
    settle(&mut cluster, 10);
    cluster
}

fn with_short_logs(mut setup: Setup) -> Cluster {
    setup.settings.snapshots.group_log_bytes_max = KEPT_BYTES_MAX;
    with_copy(setup)
}

/// Exactly these nodes have a copy, and read the one write of `key` from it.
#[track_caller]
fn assert_copies(cluster: &mut Cluster, group: u64, nodes: &[u32], key: u8) {
    cluster.run_until(ms(30_000), |cluster| nodes.iter().all(|node| cluster.hosts(group).contains(node)));
    settle(cluster, group);
    let members = cluster.replica_status(cluster.leading(group).unwrap(), group).unwrap().raft.membership;
    assert_eq!(Vec::from_iter(members.learning_copies().map(|node| node.0)), nodes);
    assert!(nodes.iter().all(|node| cluster.local_count(*node, group, key) == Ok(1)));
}

fn bytes_sent(cluster: &mut Cluster) -> u64 {
    (1..=3).map(|node| cluster.core(node).transfer_counters().bytes_sent).sum()
}

#[test]
fn copies_need_level_7() {
    assert_eq!(
        Cluster::with_group(Setup { level: 6, ..in_memory(4) }).operate(1, 10, copies(&[4])),
        Err(Error::NeedsLevel { level: 7 })
    );
}

#[test]
fn far_copy_splits_and_merges_without_a_transfer() {
    for setup in setups(4) {
        let mut cluster = with_copy(setup);
        cluster.set_delays_between(4, &[1, 2, 3], ms(20));
        let before = bytes_sent(&mut cluster);
        cluster.must_operate(10, split(11, 5));
        assert_copies(&mut cluster, 10, &[4], 1);
        assert_copies(&mut cluster, 11, &[4], 9);
        cluster.must_operate(10, merge(11));
        cluster.run_until(ms(60_000), |cluster| cluster.hosts(11).is_empty());
        assert_copies(&mut cluster, 10, &[4], 9);
        assert_eq!(bytes_sent(&mut cluster), before);
    }
}

#[test]
fn copy_that_was_down_gets_the_children_of_two_splits() {
    for setup in setups(4) {
        let mut cluster = with_copy(setup);
        cluster.kill(4);
        cluster.must_operate(10, split(11, 5));
        cluster.must_operate(11, split(12, 7));
        cluster.put(11, 6);
        cluster.start(4);
        [(10, 1), (11, 6), (12, 9)]
            .into_iter()
            .for_each(|(group, key)| assert_copies(&mut cluster, group, &[4], key));
    }
}

/// Writes about `kib` KiB to a key.
fn fill(cluster: &mut Cluster, group: u64, key: u8, kib: u32) {
    for _ in 0..kib {
        let payload = &[&[b'#', key][..], &[0; 1_000]].concat();
        let write = |port, token| Event::Propose { port, token, slot: by_id(group), payload };
        cluster.insist(group, |cluster, node| cluster.ask(node, write)).result.unwrap();
    }
}

/// Leaves the home with no entries for a copy that has been away.
fn compact(cluster: &mut Cluster, group: u64) {
    cluster.run_for(ms(500));
    (1..=3).for_each(|node| _ = cluster.snapshot(node, by_id(group)));
}

#[test]
fn copy_that_missed_splits_keeps_their_keys_until_it_has_the_children() {
    for mut setup in setups(4) {
        setup.settings.snapshots.transfer_bytes_per_s = 50_000;
        let mut cluster = with_short_logs(setup);
        cluster.kill(4);
        cluster.must_operate(10, split(11, 5));
        cluster.must_operate(11, split(12, 7));
        [(10, 2, 40), (11, 5, 40), (12, 30, 200)]
            .into_iter()
            .for_each(|(group, key, kib)| fill(&mut cluster, group, key, kib));
        [10, 11, 12].into_iter().for_each(|group| compact(&mut cluster, group));
        let (before, began) = (bytes_sent(&mut cluster), cluster.now);
        cluster.start(4);
        let stale = cluster.replica_status(4, 10).unwrap().raft.last;
        cluster.run_until(ms(60_000), |cluster| {
            let last = |group| cluster.replica_status(4, group).map(|status| status.raft.last);
            let has_left = last(10) > Some(stale.plus(1));
            assert!(!has_left || [11, 12].map(last).iter().all(|last| *last > Some(stale)), "keys are gone");
            has_left
        });
        // The state on disk does not grow with these writes.
        let is_paced = bytes_sent(&mut cluster) > before + 200_000 && cluster.now - began > 2_000 * MS;
        assert!(is_paced || cluster.setup.on_disk.is_some());
        assert_copies(&mut cluster, 10, &[4], 1);
        assert_copies(&mut cluster, 12, &[4], 9);
    }
}

/// Node 4 has returned, but gets no snapshots. Meanwhile, `change` has run, and the home has freed the logs of `groups`.
fn after_missed(mut cluster: Cluster, change: impl Fn(&mut Cluster), groups: &[(u64, u8)]) -> Cluster {
    cluster.run_for(ms(2_000));
    cluster.kill(4);
    change(&mut cluster);
    groups.iter().for_each(|&(group, key)| fill(&mut cluster, group, key, 40));
    groups.iter().for_each(|&(group, _)| compact(&mut cluster, group));
    cluster.lose_snapshots();
    cluster.start(4);
    cluster.run_for(ms(2_000));
    cluster
}

/// Group 10 has absorbed group 11.
fn after_missed_merge(setup: Setup) -> Cluster {
    let mut cluster = with_short_logs(setup);
    cluster.must_operate(10, split(11, 5));
    assert_copies(&mut cluster, 11, &[4], 9);
    after_missed(cluster, |cluster| cluster.insist_on(10, merge(11)), &[(10, 2)])
}

#[test]
fn copy_that_missed_a_merge_stays_until_its_neighbour_has_the_keys() {
    for setup in setups(4) {
        let mut cluster = after_missed_merge(setup);
        assert_eq!((cluster.hosts(11), cluster.local_count(4, 11, 9)), (vec![4], Ok(1)));
        cluster.tamper = None;
        cluster.run_until(ms(60_000), |cluster| cluster.hosts(11).is_empty());
        assert_copies(&mut cluster, 10, &[4], 9);
    }
}

#[test]
fn lagging_copy_takes_the_snapshot_of_a_merged_group_that_a_feed_holds() {
    for setup in setups(4) {
        let mut cluster = with_short_logs(setup);
        cluster.must_operate(10, split(11, 5));
        assert_copies(&mut cluster, 11, &[4], 9);
        let last = |cluster: &Cluster, node| cluster.replica_status(node, 11).unwrap().raft.last;
        cluster.kill(4);
        fill(&mut cluster, 11, 6, 40);
        let end = last(&cluster, 1);
        try_hold(&mut cluster, 11, "index", end.next(), 1 << 20).unwrap();
        cluster.insist_on(10, merge(11));
        compact(&mut cluster, 11);
        cluster.start(4);
        cluster.run_until(ms(10_000), |cluster| last(cluster, 4) > end);
        assert_copies(&mut cluster, 10, &[4], 9);
    }
}

#[test]
fn merged_copy_stays_until_a_child_that_has_absorbed_it_has_arrived() {
    for setup in setups(4) {
        let mut cluster = with_short_logs(setup);
        cluster.must_operate(10, split(12, 7));
        assert_copies(&mut cluster, 12, &[4], 9);
        let change = |cluster: &mut Cluster| {
            cluster.insist_on(10, split(11, 4));
            cluster.insist_on(11, merge(12));
        };
        let mut cluster = after_missed(cluster, change, &[(10, 2), (11, 5)]);
        assert_eq!((cluster.hosts(12), cluster.local_count(4, 12, 9)), (vec![4], Ok(1)));
        cluster.tamper = None;
        cluster.run_until(ms(60_000), |cluster| cluster.hosts(12).is_empty());
        assert_copies(&mut cluster, 11, &[4], 9);
        assert_copies(&mut cluster, 10, &[4], 1);
    }
}

/// Splits two groups off, and takes the first back. So the parent of the second is gone.
fn orphan(cluster: &mut Cluster, group: u64) {
    cluster.insist_on(group, split(21, 7));
    cluster.insist_on(21, split(22, 8));
    cluster.insist_on(group, merge(21));
    cluster.run_until(ms(60_000), |cluster| cluster.hosts(21).is_empty());
}

#[test]
fn copy_waits_for_a_child_whose_parent_was_merged_away() {
    let mut setup = in_memory(4);
    setup.settings.snapshots.transfer_bytes_per_s = 50_000;
    let change = |cluster: &mut Cluster| {
        orphan(cluster, 10);
        fill(cluster, 22, 30, 200);
    };
    let mut cluster = after_missed(with_short_logs(setup), change, &[(10, 2), (22, 31)]);
    let last = |cluster: &Cluster, group| cluster.replica_status(4, group).unwrap().raft.last;
    let stale = last(&cluster, 10);
    cluster.tamper = None;
    cluster.run_until(ms(60_000), |cluster| last(cluster, 10) > stale.plus(1));
    assert!(last(&cluster, 22) > stale, "keys are gone");
}

#[test]
fn copy_does_not_wait_for_an_orphan_of_another_home() {
    let mut cluster = with_short_logs(in_memory(7));
    cluster.must_operate(10, split(11, 5));
    cluster.must_operate(11, move_to(&[5, 6, 7]));
    let mut cluster = after_missed(cluster, |cluster| orphan(cluster, 11), &[(10, 2)]);
    assert!(cluster.hosts(22).contains(&4));
    cluster.kill_each(5..=7);
    cluster.tamper = None;
    cluster.put(10, 3);
    assert_copies(&mut cluster, 10, &[4], 3);
}

#[test]
fn recovery_keeps_the_keys_of_a_copy_that_missed_a_merge() {
    for setup in setups(4) {
        let mut cluster = after_missed_merge(setup);
        cluster.kill_each(1..=3);
        cluster.run_for(ms(2_000));
        let options = RecoverOptions::new(&[1, 2, 3].map(NodeId));
        let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
        let done = recover(&mut cluster.transport(), &options, &plan).unwrap();
        assert_eq!([cluster.count(10, 1), cluster.count(11, 9)], [Ok(1), Ok(1)], "{done:?}");
    }
}

#[test]
fn recovery_plan_names_the_entries_that_a_copy_lacks() {
    let mut setup = in_memory(4);
    setup.settings.snapshots.transfer_bytes_per_s = 20_000;
    let mut cluster = with_copy(setup);
    cluster.kill(4);
    fill(&mut cluster, 10, 30, 200);
    compact(&mut cluster, 10);
    let committed = cluster.replica_status(1, 10).unwrap().applied;
    cluster.start(4);
    cluster.run_for(ms(2_000));
    cluster.kill_each(1..=3);
    cluster.run_for(ms(2_000));
    let options = RecoverOptions::new(&[1, 2, 3].map(NodeId));
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    let copy = plan.groups.iter().find(|planned| planned.group.0 == 10).unwrap();
    assert!(copy.commit == committed && copy.last.plus(200) == committed, "{copy:?}");
}

#[test]
fn split_with_a_copy_survives_a_power_loss_at_any_moment() {
    for events in (0..200).step_by(if is_full() { 1 } else { 13 }) {
        let mut cluster = with_copy(Setup { seed: events, ..in_memory(4) });
        cluster.begin(1, 10, split(11, 5));
        (0..events).for_each(|_| _ = cluster.advance(u64::MAX));
        cluster.power_cycle();
        cluster.must_operate(10, split(11, 5));
        assert_copies(&mut cluster, 11, &[4], 9);
    }
}

#[test]
fn move_keeps_copies_and_leaves_a_voter_that_is_named_as_one() {
    let mut cluster = with_copy(in_memory(5));
    cluster.must_operate(10, copies(&[1, 4]));
    cluster.must_operate(10, move_to(&[2, 3, 5]));
    assert_copies(&mut cluster, 10, &[1, 4], 9);
    cluster.must_operate(10, copies(&[]));
    assert_eq!(cluster.settle_group(10), [2, 3, 5]);
}

#[test]
fn old_copy_stays_until_its_successor_has_caught_up() {
    let mut cluster = with_copy(in_memory(5));
    cluster.core(5).log_disk().set_latency(100 * MS..101 * MS);
    let token = cluster.begin(1, 10, copies(&[5]));
    cluster.run_until(ms(20_000), |cluster| !cluster.hosts(10).contains(&4));
    assert_eq!(cluster.local_count(5, 10, 9), Ok(1));
    cluster.wait(1, token).result.unwrap();
    assert_copies(&mut cluster, 10, &[5], 9);
}

#[test]
#[ignore = "long"]
fn unreachable_copy_neither_slows_writes_nor_keeps_the_log() {
    let mut setup = Setup { keeps: 8, ..in_memory(4) };
    (setup.settings.snapshots, setup.settings.wal.budget_bytes) = (Default::default(), 16 << 20);
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    let mut cluster = with_copy(setup);
    cluster.vanish(4);
    let payload = &[&b"#\x02"[..], &[0; 3_000]].concat();
    let budget = cluster.setup.settings.wal.budget_bytes;
    for _ in 0..2 * budget / 3_000 {
        let began = cluster.now;
        let slot = by_id(10);
        cluster.call(1, |port, token| Event::Propose { port, token, slot, payload }).result.unwrap();
        assert!(cluster.now - began < 50 * MS);
    }
    cluster.start(4);
    cluster.put(10, 3);
    assert_copies(&mut cluster, 10, &[4], 3);
}

#[test]
fn far_copy_does_not_lengthen_a_failover() {
    let mut setup = Setup { measures_round_trips: true, auto_timing: true, ..in_memory(4) };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    let mut cluster = Cluster::new(Setup { level: REGIONS, ..setup });
    cluster.set_delays_between(4, &[1, 2, 3], ms(100));
    cluster.run_for(ms(4_000));
    cluster.operate(1, 10, create(&[1, 2, 3])).unwrap();
    cluster.must_operate(10, copies(&[4]));
    cluster.run_for(ms(5_000));
    assert_eq!([1, 2, 3].map(|node| cluster.core(node).health().election_base_ms), [200; 3]);
    let leader = cluster.leading(10).unwrap();
    cluster.vanish(leader);
    cluster.run_until(ms(400), |cluster| cluster.leading(10).is_some());
}

#[test]
fn copy_without_memory_falls_behind_and_catches_up_later() {
    let mut cluster = with_copy(in_memory(4));
    cluster.core(4).set_state_room(|| StateRoom::new(0, 0));
    cluster.core(4).journal().shortage.set(Some(Shortage::Memory));
    cluster.run_for(ms(500));
    let applied = |cluster: &Cluster| cluster.replica_status(4, 10).unwrap().applied;
    let before = applied(&cluster);
    for _ in 0..10 {
        let grow = |port, token| Event::Propose { port, token, slot: by_id(10), payload: &[b'+'; 1_000] };
        cluster.call(1, grow).result.unwrap();
        cluster.run_for(ms(100));
    }
    assert_eq!(applied(&cluster), before);
    cluster.core(4).set_state_room(|| StateRoom::new(1 << 30, 1 << 30));
    cluster.core(4).journal().shortage.set(None);
    assert_copies(&mut cluster, 10, &[4], 9);
}

#[test]
fn lag_of_a_copy_counts_from_the_loss_of_contact() {
    let mut cluster = with_copy(in_memory(4));
    let lag = |cluster: &mut Cluster| {
        let mut survey = cluster.core(1).begin_survey();
        while cluster.core(1).continue_survey(&mut survey) {}
        survey.copy_lags[&NodeId(4)]
    };
    assert_eq!(lag(&mut cluster), ms(0));
    cluster.kill(4);
    cluster.put(10, 2);
    cluster.run_for(ms(20_000));
    assert!((ms(19_000)..ms(21_000)).contains(&lag(&mut cluster)));
    cluster.start(4);
    assert_copies(&mut cluster, 10, &[4], 2);
    assert_eq!(lag(&mut cluster), ms(0));
}
