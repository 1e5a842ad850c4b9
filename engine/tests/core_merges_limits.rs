//! Merges that meet a limit: of programs, indexes, sessions or consumers. The groups are those of `core_merges`.

use logdrive::api::{Busy, Error, MergeRefusal, Retry};
use logdrive::core::Event;
use logdrive_shard::{CONSUMERS_MAX, LogIndex, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::{by_id, create, merge, split};
use logdrive_testkit::simulated::{Cluster, Simulated, ms};

use crate::core_merges::{
    MOVED, assert_apart, assert_merged, freeze, halves, hide_from_3, in_memory, refused, release, setups,
    try_hold, why_busy,
};

#[test]
fn merge_is_refused_while_a_voter_in_contact_cannot_merge() {
    let mut cluster = halves(in_memory(3));
    cluster.operate(1, 12, create(&[1, 2, 3])).unwrap();
    cluster.core(3).journal().cannot_split.set(true);
    for right in [11, 12] {
        assert_eq!(
            cluster.operate(1, 10, merge(right)),
            refused(MergeRefusal::NodeCannotMerge { node: NodeId(3) })
        );
    }
    assert_apart(&mut cluster);
    cluster.kill(3);
    cluster.must_operate(10, merge(11));
}

#[test]
fn repeated_attempts_reach_a_group_that_is_far_ahead() {
    let [_, mut on_disk] = setups(3);
    on_disk.settings.snapshots.group_log_bytes_max = 256 << 10;
    let mut cluster = halves(on_disk);
    for _ in 0..32 {
        let tokens: Vec<_> = (0..500).map(|_| cluster.begin_put(2, 11, 8)).collect();
        cluster.all_succeed(2, tokens);
        cluster.run_for(ms(100));
    }
    let (shard, merging) = (cluster.setup.settings.shard.clone(), cluster.begin(1, 10, merge(11)));
    let lead = |cluster: &Cluster| {
        let [left, right] = [10, 11].map(|group| cluster.replica_status(1, group).unwrap().raft.last.0);
        right - left
    };
    // The left leader's store is so slow that the right group stays ahead.
    cluster.workers(1).stalled.insert(10);
    for _ in 0..12 {
        cluster.run_for((shard.election_base + shard.election_spread) * 3);
        let before = lead(&cluster);
        cluster.workers(1).stalled.clear();
        if cluster.intent(1, 10).is_none() {
            break;
        }
        cluster.run_until(ms(1_000), |cluster| lead(cluster) < before);
        cluster.workers(1).stalled.insert(10);
    }
    let error = cluster.wait(1, merging).result.unwrap_err();
    assert!(matches!(error, Error::MergeRefused { why: MergeRefusal::TooFarAhead { .. } }), "{error}");
    assert!(matches!(error.retry(), Retry::After(_)));
    assert!(lead(&cluster) < 10_000);
    assert_apart(&mut cluster);
    cluster.must_operate(10, merge(11));
    assert_merged(&mut cluster, 2);
}

#[test]
fn merge_ends_only_the_session_whose_command_was_forgotten() {
    for setup in setups(3) {
        let mut cluster = Cluster::with_group(setup);
        let [busy, forgotten] = [(); 2].map(|()| cluster.in_session(10, SessionOp::Open).unwrap());
        cluster.must_operate(10, split(11, 5));
        let run = |cluster: &mut Cluster, group, session, sequence, command| {
            let op = SessionOp::Command { session, sequence, answered_below: sequence, command };
            cluster
                .call_leader(group, |port, token| Event::Session { port, token, slot: by_id(group), op })
                .result
        };
        for session in [busy, forgotten] {
            run(&mut cluster, 11, session, 1, b"#\x06").unwrap();
            let close = |port, token| Event::Session {
                port,
                token,
                slot: by_id(11),
                op: SessionOp::Close { session },
            };
            cluster.call_leader(11, close).result.unwrap();
        }
        let index = run(&mut cluster, 10, busy, 2, b"#\x02").unwrap();
        cluster.power_cycle();
        cluster.insist_on(10, merge(11));
        assert_eq!(run(&mut cluster, 10, busy, 2, b"#\x02"), Ok(index));
        assert_eq!(
            run(&mut cluster, 10, forgotten, 1, b"#\x06"),
            Err(Error::UnknownSession { session: forgotten })
        );
    }
}

fn consumers(cluster: &mut Cluster, group: u64) -> Vec<String> {
    let core = cluster.core(1);
    let slot = logdrive_testkit::simulated::groups::replica_slot(core, group).unwrap();
    core.consumers(slot).iter().map(|consumer| consumer.name.clone()).collect()
}

#[test]
fn holds_of_a_frozen_or_merged_group_can_only_advance() {
    for mut cluster in setups(3).map(halves) {
        let change = |cluster: &mut Cluster| {
            try_hold(cluster, 11, "index", LogIndex(2), 1 << 20).unwrap();
            [("late", 1 << 20), ("index", 0), ("index", 1)]
                .map(|(name, bytes_max)| try_hold(cluster, 11, name, LogIndex(2), bytes_max))
        };
        try_hold(&mut cluster, 11, "index", LogIndex(1), 1 << 20).unwrap();
        let merging = freeze(&mut cluster);
        assert_eq!(change(&mut cluster).map(why_busy), [Some(Busy::Merging); 3]);
        release(&mut cluster);
        cluster.wait(1, merging).result.unwrap();
        assert_eq!(change(&mut cluster), [Err(MOVED); 3]);
        cluster.run_for(ms(100));
        assert_eq!(consumers(&mut cluster, 10), ["index"]);
    }
}

#[test]
fn merge_is_refused_until_the_consumers_of_both_groups_fit() {
    for mut cluster in setups(3).map(halves) {
        for n in 0..=CONSUMERS_MAX as u64 {
            try_hold(&mut cluster, 10 + n % 2, &n.to_string(), LogIndex(1), 1 << 20).unwrap();
        }
        assert_eq!(cluster.operate(1, 10, merge(11)), refused(MergeRefusal::TooManyConsumers));
        assert_apart(&mut cluster);
        cluster.power_cycle();
        assert_apart(&mut cluster);
        try_hold(&mut cluster, 11, "1", LogIndex(0), 0).expect("the group has thawed");
        cluster.must_operate(10, merge(11));
        cluster.run_for(ms(100));
        assert_eq!(consumers(&mut cluster, 10).len(), CONSUMERS_MAX);
    }
}

#[test]
fn follower_takes_a_hold_in_one_batch_with_the_thaw() {
    for mut cluster in setups(3).map(halves) {
        for n in 0..=CONSUMERS_MAX as u64 {
            try_hold(&mut cluster, 10 + n % 2, &n.to_string(), LogIndex(1), 1 << 20).unwrap();
        }
        let merging = freeze(&mut cluster);
        let frozen_at = cluster.replica_status(2, 11).unwrap().raft.last;
        cluster.run_until(ms(1_000), |cluster| cluster.replica_status(3, 11).unwrap().applied >= frozen_at);
        hide_from_3(&mut cluster, 11);
        release(&mut cluster);
        cluster.wait(1, merging).result.unwrap_err();
        cluster.run_until(ms(1_000), |cluster| cluster.intent(2, 11).is_none());
        try_hold(&mut cluster, 11, "late", LogIndex(1), 1 << 20).unwrap();
        cluster.tamper = None;
        assert_apart(&mut cluster);
    }
}
