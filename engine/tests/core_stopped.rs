//! When the state machine panics on an entry, one group stops and everything else keeps running.

use logdrive::api::{Error, ReadPolicy, Retry};
use logdrive::core::{LEVEL_WITH_REPLICAS, Slot};
use logdrive_shard::{LogIndex, MemberStep, MembershipChange, NodeId, SessionOp};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};
use logdrive_wal::{Fault, FaultKind, OpKind};

const BAD: &[u8] = b"the command that nobody has tried";

fn setup(groups: u64) -> Setup {
    Setup { groups, panics_at: Some(BAD), ..Setup::default() }
}

/// Proposes the bad command in group 2, among good ones in all groups, and waits until every node reaches it.
/// Returns its index.
fn propose_bad_command(cluster: &mut Cluster) -> LogIndex {
    let groups = cluster.setup.groups;
    let mut tokens = Vec::new();
    for round in 0..3 {
        for group in 1..=groups {
            let leader = cluster.leader(group);
            tokens.push((group, leader, cluster.propose(leader, group, &payload(round))));
            if (group, round) == (2, 1) {
                let token = cluster.propose(leader, group, BAD);
                tokens.push((group, leader, token));
            }
        }
    }
    for (group, leader, token) in tokens {
        let answer = cluster.wait(leader, token);
        let is_known = group != 2 || answer.result == Err(Error::Indeterminate);
        assert!(answer.result.is_ok() || is_known, "group {group}: {answer:?}");
    }
    let nodes = cluster.running();
    let slot = Cluster::slot(2);
    cluster.run_until(ms(10_000), |cluster| {
        nodes.iter().all(|&node| cluster.core(node).apply_failure(slot).is_some())
    });
    let failure = cluster.core(nodes[0]).apply_failure(slot).unwrap().clone();
    for node in nodes {
        assert_eq!(cluster.core(node).apply_failure(slot), Some(&failure), "on node {node}");
    }
    failure.index
}

/// Checks that all groups except group 2 match on all nodes.
fn others_are_equal(cluster: &mut Cluster) {
    let nodes = cluster.running();
    for group in (1..=cluster.setup.groups).filter(|group| *group != 2) {
        let slot = Cluster::slot(group);
        cluster.run_until(ms(20_000), |cluster| {
            let leader = cluster.leader(group);
            let last = cluster.raft(leader, group).last;
            nodes.iter().all(|&node| cluster.core(node).applied(slot) == last)
        });
        let of = |cluster: &mut Cluster, node| cluster.core(node).journal().entries[slot.0 as usize].clone();
        let first = of(cluster, nodes[0]);
        assert!(first.iter().all(|entry| entry.1 != BAD));
        nodes.iter().for_each(|&node| assert_eq!(of(cluster, node), first, "group {group} on node {node}"));
    }
}

#[test]
fn machine_made_after_a_panic_learns_the_feature_level() {
    let mut cluster = Cluster::elected(Setup { level: LEVEL_WITH_REPLICAS, ..setup(2) });
    propose_bad_command(&mut cluster);
    for node in 1..=3 {
        assert_eq!(cluster.core(node).journal().level, LEVEL_WITH_REPLICAS, "on node {node}");
    }
}

#[test]
fn bad_command_stops_its_group_until_build_is_fixed() {
    let mut cluster = Cluster::elected(setup(4));
    let index = propose_bad_command(&mut cluster);
    others_are_equal(&mut cluster);
    let slot = Cluster::slot(2);
    let reason = format!(
        "the state machine panicked at entry {index} of group 2: a bug with {}",
        String::from_utf8_lossy(BAD)
    );
    for node in 1..=3 {
        assert_eq!(cluster.core(node).applied(slot), LogIndex(index.0 - 1), "on node {node}");
        let health = cluster.core(node).health();
        assert_eq!((health.stopped, health.stopped_at), (1, vec![reason.clone()]));
    }
    // Requests to the group fail with the reason.
    let leader = cluster.leader(2);
    let linearizable = cluster.read(leader, 2, ReadPolicy::Linearizable);
    for token in
        [cluster.propose(leader, 2, b"more"), linearizable, cluster.session(leader, 2, SessionOp::Open)]
    {
        let error = cluster.wait(leader, token).result.unwrap_err();
        assert!(error.to_string().starts_with(&reason), "{error}");
        assert!(matches!(error.retry(), Retry::After(_)));
    }
    let local = ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) };
    assert_eq!(cluster.read_at(leader, 2, local).result, Ok(LogIndex(index.0 - 1)));
    // The same build stops at the same entry after any restart.
    for node in 1..=3 {
        cluster.restart(node);
        assert_eq!(cluster.core(node).apply_failure(slot).map(|failure| failure.index), None, "not met yet");
        cluster.run_until(ms(10_000), |cluster| cluster.core(node).apply_failure(slot).is_some());
        assert_eq!(cluster.core(node).apply_failure(slot).unwrap().index, index);
    }
    cluster.elect();
    cluster.must_write(3, b"goes on");
    others_are_equal(&mut cluster);

    cluster.setup.panics_at = None;
    for node in 1..=3 {
        cluster.restart(node);
    }
    cluster.elect();
    cluster.replicate(2, b"at last");
    let entries = &cluster.core(1).journal().entries[1];
    assert_eq!(entries.iter().filter(|entry| entry.1 == BAD).count(), 1, "applied, and once");
    assert!(entries.iter().any(|entry| entry.0 == index.0 && entry.1 == BAD));
}

/// Only one node runs a build that can apply the entry. It leads, regardless of the preferred leader.
#[test]
fn leadership_moves_to_member_that_can_apply() {
    for repaired in 1..=3 {
        let mut cluster = Cluster::elected(setup(4));
        propose_bad_command(&mut cluster);
        cluster.kill(repaired);
        cluster.setup.panics_at = None;
        cluster.start(repaired);
        cluster.run_until(ms(30_000), |cluster| {
            let leader = cluster.find_leader(2);
            leader == Some(repaired) && cluster.core(repaired).apply_failure(Cluster::slot(2)).is_none()
        });
        cluster.must_write(2, b"goes on");
        // Leadership does not move back, and transfer attempts do not block writes.
        let mut refused = 0;
        for _ in 0..100 {
            cluster.run_for(ms(100));
            assert_eq!(cluster.find_leader(2), Some(repaired));
            let token = cluster.propose(repaired, 2, b"and on");
            refused += u32::from(cluster.wait(repaired, token).result.is_err());
        }
        assert!(refused < 20, "{refused} of 100 writes met a transfer");
    }
}

/// States and sessions are rebuilt from snapshots and the log, so a retried command still executes once.
#[test]
fn other_groups_recover_from_snapshots_and_logs() {
    let mut setup = setup(3);
    (setup.settings.snapshots.every_entries, setup.settings.snapshots.keep_trailing_entries) = (20, 5);
    let mut cluster = Cluster::elected(setup);
    let session = cluster.open_session(1);
    for n in 0..150 {
        for group in [1, 2, 3] {
            cluster.must_write(group, &payload(n));
        }
    }
    let op = SessionOp::Command { session, sequence: 1, answered_below: 1, command: b"once" };
    let leader = cluster.leader(1);
    let first = cluster.session_at(leader, 1, op);
    assert!(first.result.is_ok());
    propose_bad_command(&mut cluster);
    others_are_equal(&mut cluster);
    let leader = cluster.leader(1);
    assert_eq!(cluster.session_at(leader, 1, op), first, "the reply to it is known");
    let entries = &cluster.core(leader).journal().entries[0];
    assert_eq!(entries.iter().filter(|entry| entry.1 == b"once").count(), 1);
    assert!(entries.len() > 150);
    // Snapshots continue too.
    let before = cluster.core(leader).status().snapshots_written;
    cluster.write_payloads(1, 0..60);
    cluster.run_until(ms(5_000), |cluster| cluster.core(leader).status().snapshots_written > before);
    others_are_equal(&mut cluster);
}

/// A configuration after the bad entry must not appear in a stopped replica's snapshot, even if it was known
/// at startup.
#[test]
fn snapshots_of_a_stopped_group_are_readable_and_lose_nothing() {
    for has_snapshot in [false, true] {
        let mut setup = Setup { nodes: 4, founders: 3, level: 1, ..setup(2) };
        setup.settings.snapshots.every_entries = 0;
        let mut cluster = Cluster::new(setup);
        cluster.run_until(ms(60_000), |cluster| (1..=2).all(|group| cluster.find_leader(group).is_some()));
        cluster.must_change(2, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]));
        cluster.write_payloads(2, 0..50);
        let slot = Cluster::slot(2);
        if has_snapshot {
            all_have_the_last(&mut cluster, slot);
            (1..=4).for_each(|node| _ = cluster.snapshot(node, slot));
        }
        let index = propose_bad_command(&mut cluster);
        // The configuration is rewritten with replica numbers.
        cluster.setup.level = LEVEL_WITH_REPLICAS;
        for node in 1..=4 {
            cluster.core(node).set_level(LEVEL_WITH_REPLICAS);
            cluster.wake(node);
        }
        cluster.run_for(ms(2_000));
        let raft = cluster.raft(1, 2);
        assert!(raft.commit > index && raft.membership.is_numbered(), "{raft:?}");
        // After the first round, the logs record everything as committed, so startup hits the entry first.
        for is_last in [false, true] {
            for node in 1..=4 {
                cluster.restart(node);
                cluster.run_until(ms(10_000), |cluster| cluster.core(node).apply_failure(slot).is_some());
                cluster.run_for(ms(1_000));
                if is_last {
                    assert_eq!(cluster.snapshot(node, slot), LogIndex(index.0 - 1));
                }
            }
        }
        cluster.setup.panics_at = None;
        for node in 1..=4 {
            cluster.restart(node);
            let found = cluster.core(node).group_status(slot).snapshot.index;
            assert_eq!(found, LogIndex(index.0 - 1), "node {node} reads it");
        }
        cluster.await_leader(2, ms(60_000));
        cluster.must_write(2, b"at last");
        all_have_the_last(&mut cluster, slot);
        for node in 1..=4 {
            let entries = &cluster.core(node).journal().entries[1];
            assert!((0..50).all(|n| entries.iter().any(|entry| entry.1 == payload(n))), "on node {node}");
        }
    }
}

fn all_have_the_last(cluster: &mut Cluster, slot: Slot) {
    cluster.run_until(ms(20_000), |cluster| {
        let leader = cluster.leader(2);
        let last = cluster.core(leader).group_status(slot).raft.last;
        (1..=4).all(|node| cluster.core(node).applied(slot) == last)
    });
}

#[test]
fn rebuild_without_descriptors_resumes_once_they_are_back() {
    for nodes in [1, 3] {
        let mut setup = Setup { nodes, preferred: false, ..setup(2) };
        let snapshots = &mut setup.settings.snapshots;
        (snapshots.every_entries, snapshots.keep_trailing_entries) = (64, 10);
        snapshots.files.space_reserve_bytes = 0;
        let (mut cluster, slot) = (Cluster::elected(setup), Cluster::slot(1));
        cluster.make_leader(1, 1);
        cluster.write_payloads(1, 0..200);
        cluster.run_for(ms(2_000));
        let before = cluster.core(1).journal().entries[0].clone();
        let lack = Fault { times: u32::MAX, ..Fault::next(OpKind::Open, FaultKind::Errno(libc::EMFILE)) };
        cluster.node(1).snapshots.inject(lack);
        let leader = cluster.leader(2);
        cluster.propose(leader, 2, BAD);
        // Long enough for further attempts to fail.
        cluster.run_for(ms(12_000));
        assert!(cluster.core(1).apply_failure(slot).unwrap().message.ends_with("the node keeps trying"));
        assert_eq!(cluster.write(1, b"meanwhile").result.is_ok(), nodes == 3);
        cluster.node(1).snapshots.clear_faults();
        cluster.run_for(ms(7_000));
        assert_eq!(cluster.core(1).apply_failure(slot), None);
        assert!(cluster.core(1).apply_failure(Cluster::slot(2)).is_some());
        for _ in 0..2 {
            cluster.must_write(1, b"later");
            others_are_equal(&mut cluster);
            assert_eq!(cluster.core(1).journal().entries[0][..before.len()], before);
            cluster.restart(1);
            cluster.run_for(ms(3_000));
        }
    }
}
