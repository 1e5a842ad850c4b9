//! A leader applies and answers once a quorum has an entry, without waiting for its own disk.

use std::time::Duration;

use logdrive::api::{DiskSettings, Error, ReadPolicy};
use logdrive::core::{Event, Slot};
use logdrive_shard::{LogIndex, MemberStep, MembershipChange, Moment, NodeId, SessionOp, Transition};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms, payload};

const SLOT: Slot = Slot(0);
/// The latency of a slow disk. It is below `disk_stall`.
const SLOW: u64 = 400 * MS;

/// A settled cluster and its leader.
fn settled(setup: Setup) -> (Cluster, u32) {
    let mut cluster = Cluster::new(setup);
    cluster.await_leader(1, ms(5_000));
    cluster.run_for(ms(100));
    let leader = cluster.leader(1);
    (cluster, leader)
}

fn slow_down(cluster: &mut Cluster, node: u32) {
    cluster.core(node).log_disk().set_latency(SLOW..SLOW + 1);
}

/// Writes, and checks that the answer comes before the leader's own copy is durable.
fn write_early(cluster: &mut Cluster, bytes: &[u8]) -> LogIndex {
    let (leader, index) = (cluster.leader(1), cluster.must_write(1, bytes));
    assert!(cluster.raft(leader, 1).durable < index);
    index
}

fn has_applied(cluster: &mut Cluster, node: u32, bytes: &[u8]) -> bool {
    cluster.core(node).journal().entries[0].iter().any(|(_, payload)| payload == bytes)
}

#[test]
fn slow_leader_answers_about_as_fast_as_with_slow_follower() {
    let [leader, follower] = [0, 1].map(|offset| {
        let (mut cluster, leader) = settled(Setup::unbalanced(1));
        let slow = (leader + offset - 1) % 3 + 1;
        cluster.core(slow).log_disk().set_latency(60 * MS..90 * MS);
        let began = cluster.now;
        cluster.write_payloads(1, 0..200);
        (cluster.now - began) / 200
    });
    println!("a write takes {leader} ns with a slow leader, and {follower} ns with a slow follower");
    assert!(leader < follower * 3 / 2, "{leader} ns against {follower} ns");
}

#[test]
fn reads_see_early_writes_without_waiting_for_the_disk() {
    let (mut cluster, leader) = settled(Setup::unbalanced(1));
    slow_down(&mut cluster, leader);
    let index = write_early(&mut cluster, b"early");
    let local = ReadPolicy::Local { min_index: index, max_wait: ms(0) };
    for policy in [ReadPolicy::Linearizable, ReadPolicy::LeaderLease, local] {
        assert_eq!(cluster.read_at(leader, 1, policy).result, Ok(index));
    }
    assert!(cluster.raft(leader, 1).durable < index);
}

#[test]
fn early_answer_survives_the_leaders_power_loss() {
    let (mut cluster, leader) = settled(Setup::unbalanced(1));
    slow_down(&mut cluster, leader);
    let session = cluster.open_session(1);
    let command = SessionOp::Command { session, sequence: 1, answered_below: 0, command: b"once" };
    let first = cluster.session_at(leader, 1, command);
    let index = first.result.unwrap();
    // The batch that is still open never reaches the disk.
    let last = (0..20).map(|n| write_early(&mut cluster, &payload(n))).last().unwrap();
    cluster.power_loss(leader);
    cluster.start_alone(leader);
    let raft = cluster.raft(leader, 1);
    assert!(raft.commit <= raft.last && raft.last < last, "{raft:?}");
    assert!(matches!(
        cluster.read_at(leader, 1, ReadPolicy::Local { min_index: last, max_wait: ms(0) }).result,
        Err(Error::CommitLagging { .. })
    ));

    // One holder is enough.
    cluster.power_loss(leader % 3 + 1);
    cluster.heal();
    cluster.settle();
    assert!(has_applied(&mut cluster, leader, &payload(19)));
    let next = cluster.leader(1);
    assert_eq!(cluster.session_at(next, 1, command), first, "at {index}");
}

#[test]
fn clean_stop_keeps_what_was_applied_early() {
    let (mut cluster, leader) = settled(Setup::unbalanced(1));
    slow_down(&mut cluster, leader);
    let index = write_early(&mut cluster, b"early");
    let now = Moment(cluster.now);
    cluster.node(leader).core.take().unwrap().close(now).unwrap();
    cluster.power_loss(leader);
    cluster.start_alone(leader);
    assert_eq!(cluster.core(leader).applied(SLOT), index);
}

#[test]
fn snapshot_waits_for_the_log_while_writes_go_on() {
    let (mut cluster, leader) = settled(Setup::unbalanced(1));
    slow_down(&mut cluster, leader);
    let index = write_early(&mut cluster, b"covered");
    let order = cluster.ask(leader, |port, token| Event::Snapshot { port, token, slot: SLOT });
    cluster.run_for(ms(100));
    write_early(&mut cluster, b"not covered");
    assert_eq!(cluster.core(leader).snapshot_status(SLOT).index, LogIndex(0));
    assert_eq!(cluster.wait(leader, order).result, Ok(index));
    assert!(cluster.raft(leader, 1).durable >= index);
    cluster.power_cycle_node(leader);
    cluster.settle();
}

#[test]
fn follower_waits_for_its_own_disk() {
    let (mut cluster, leader) = settled(Setup::unbalanced(1));
    let follower = leader % 3 + 1;
    slow_down(&mut cluster, follower);
    let index = cluster.must_write(1, b"first");
    cluster.must_write(1, b"carries the commit index");
    cluster.run_for(ms(50));
    let status = cluster.core(follower).group_status(SLOT);
    assert!(status.raft.commit >= index && status.applied < index, "{status:?}");
}

#[test]
fn leader_that_needs_its_own_copy_waits_for_it() {
    let (mut cluster, leader) = settled(Setup::unbalanced(1));
    cluster.kill(leader % 3 + 1);
    slow_down(&mut cluster, leader);
    let index = cluster.must_write(1, b"one other copy");
    assert!(cluster.raft(leader, 1).durable >= index);
}

#[test]
fn configuration_and_later_entries_wait_for_the_leaders_disk() {
    let (mut cluster, leader) = settled(Setup { nodes: 4, founders: 3, ..Setup::unbalanced(1) });
    slow_down(&mut cluster, leader);
    let before = write_early(&mut cluster, b"before");
    let change = cluster.change(leader, 1, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]));
    let after = cluster.propose(leader, 1, b"after");
    cluster.run_for(ms(100));
    let status = cluster.core(leader).group_status(SLOT);
    assert_eq!((status.raft.commit, status.applied), (before.plus(2), before));
    assert_eq!(cluster.wait(leader, change).result, Ok(before.next()));
    assert_eq!(cluster.wait(leader, after).result, Ok(before.plus(2)));
}

#[test]
fn joint_leader_needs_a_quorum_of_both_halves() {
    let (mut cluster, leader) = settled(Setup { nodes: 4, founders: 3, ..Setup::unbalanced(1) });
    cluster.must_change(1, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]));
    cluster.run_for(ms(100));
    let mut replace = MembershipChange::replace(NodeId(leader % 3 + 1), NodeId(4));
    replace.transition = Transition::JointUntilLeft;
    cluster.must_change(1, &replace);
    assert!(cluster.core(leader).membership(SLOT).0.is_joint());
    slow_down(&mut cluster, leader);
    write_early(&mut cluster, b"both halves");
    cluster.kill(4);
    let index = cluster.must_write(1, b"only the old half");
    assert!(cluster.raft(leader, 1).durable >= index);
}

#[test]
fn long_backlog_makes_clients_wait_instead_of_refusing_them() {
    let mut setup = Setup::unbalanced(1);
    setup.settings.log_backlog_bytes_max = 256 << 10;
    let (mut cluster, leader) = settled(setup);
    slow_down(&mut cluster, leader);
    let ahead = (0..80).map(|_| {
        let index = cluster.must_write(1, &[7; 10_000]);
        index.0 - cluster.raft(leader, 1).durable.0.min(index.0)
    });
    let most = ahead.max().unwrap();
    // Four batches of 64 KiB in flight, and half of the backlog's limit of 128 KiB.
    assert!((2..=5 * (64 << 10) / 10_000).contains(&most), "{most} entries ahead");
}

#[test]
fn deposed_leader_keeps_what_it_applied_early() {
    let (mut cluster, old) = settled(Setup::unbalanced(1));
    cluster.core(old).log_disk().set_latency(900 * MS..901 * MS);
    let index = write_early(&mut cluster, b"kept");
    cluster.partition(&[&[old], &[old % 3 + 1, (old + 1) % 3 + 1]]);
    cluster.await_successor(1, old, ms(800));
    cluster.must_write(1, b"of the next leader");
    cluster.heal();
    cluster.run_for(ms(20));
    let status = cluster.core(old).group_status(SLOT);
    assert!(status.raft.durable < index && index < status.raft.commit, "{status:?}");
    assert_eq!(status.applied, index);
    cluster.settle();
}

#[test]
fn rebuild_after_panic_replays_entries_that_are_not_durable_yet() {
    let (mut cluster, leader) = settled(Setup { panics_at: Some(b"bad"), ..Setup::unbalanced(1) });
    slow_down(&mut cluster, leader);
    let index = write_early(&mut cluster, b"good");
    cluster.propose(leader, 1, b"bad");
    cluster.run_until(ms(100), |cluster| cluster.core(leader).panics() > 0);
    assert!(cluster.raft(leader, 1).durable < index);
    cluster.run_for(ms(3_000));
    assert_eq!(cluster.core(leader).apply_failure(SLOT).unwrap().index, index.next());
    assert_eq!(cluster.core(leader).applied(SLOT), index);
    assert!(has_applied(&mut cluster, leader, b"good"));
}

/// A store may make a commit durable at any time, so it waits for the log even on a leader that commits through its followers.
#[test]
fn leader_with_store_does_not_apply_beyond_its_durable_log() {
    let mut cluster =
        Cluster::elected(Setup { groups: 1, on_disk: Some(DiskSettings::default()), ..Setup::default() });
    cluster.run_for(ms(100));
    let leader = cluster.leader(1);
    cluster.core(leader).log_disk().set_latency(500 * MS..501 * MS);
    let token = cluster.propose(leader, 1, b"#1");
    cluster.run_for(ms(100));
    let status = cluster.core(leader).group_status(Cluster::slot(1));
    assert_eq!(status.raft.commit, LogIndex(2), "both followers have it");
    assert_eq!((status.raft.durable, status.applied), (LogIndex(1), LogIndex(1)));
    assert_eq!(cluster.answer(leader, token), None);
    cluster.run_for(ms(500));
    assert_eq!(cluster.answer(leader, token).expect("durable here too").result, Ok(LogIndex(2)));
    assert_eq!(cluster.core(leader).applied(Cluster::slot(1)), LogIndex(2));
}

#[test]
fn leader_is_never_ahead_of_a_log_that_waits_for_disk_space() {
    let mut setup = Setup::unbalanced(1);
    setup.settings.snapshots.every_entries = 0;
    let segment_bytes = setup.settings.wal.segment_bytes;
    let (mut cluster, leader) = settled(setup);
    let device = cluster.core(leader).log_disk().device();
    device.set_capacity(device.list().iter().map(|(_, bytes)| bytes).sum());
    cluster.core(leader).log_disk().set_latency(20 * MS..21 * MS);
    for _ in 0..4 * segment_bytes / 8_000 {
        cluster.propose(leader, 1, &[7; 8_000]);
        cluster.run_for(Duration::from_micros(200));
    }
    cluster.run_for(ms(1_000));
    let status = cluster.core(leader).group_status(SLOT);
    assert!(cluster.core(leader).wal().is_disk_full());
    assert!(status.applied <= status.raft.durable, "{status:?}");
}
