//! Leader placement, idle cores, and two bugs seen in other systems.

use std::time::Duration;

use logdrive::api::{Busy, Error, ReadPolicy, TimingPreset};
use logdrive::core::Event;
use logdrive_shard::{LogIndex, MemberStep, MembershipChange, Moment, NodeId};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_wal::{Fault, FaultKind, OpKind};

/// Each group's leader, or 0 if it has none.
fn leaders(cluster: &mut Cluster) -> Vec<u32> {
    let groups = cluster.setup.groups;
    (1..=groups).map(|group| cluster.find_leader(group).unwrap_or(0)).collect()
}

fn misplaced(cluster: &mut Cluster) -> usize {
    let leaders = leaders(cluster);
    leaders.iter().enumerate().filter(|(n, leader)| (*n as u32 + 1) % 3 + 1 != **leader).count()
}

#[test]
fn leaders_rebalance_when_node_returns() {
    let mut cluster = Cluster::elected(Setup { groups: 90, ..Setup::default() });
    cluster.run_until(ms(5_000), |cluster| misplaced(cluster) == 0);
    cluster.kill(2);
    cluster.elect();
    assert_eq!(misplaced(&mut cluster), 30);
    cluster.start(2);
    cluster.elect();
    cluster.run_until(ms(10_000), |cluster| misplaced(cluster) == 0);
    cluster.elect();
    for group in [1, 2, 3] {
        cluster.must_write(group, b"x");
    }
}

/// A member's disk fails slowly at the last step of a snapshot for group 1. Until the leader probes it again,
/// nothing is in flight and the member does not know that it is behind.
#[test]
fn node_with_failed_snapshot_gets_no_leaders_until_caught_up() {
    let mut setup = Setup { groups: 2, ..Setup::default() };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    setup.settings.snapshots.keep_trailing_entries = 0;
    let mut cluster = Cluster::new(setup);
    cluster.run_until(ms(20_000), |cluster| leaders(cluster) == [2, 3]);
    cluster.partition(&[&[1, 2], &[3]]);
    cluster.run_until(ms(20_000), |cluster| leaders(cluster)[1] != 3 && leaders(cluster)[1] != 0);
    if cluster.leader(2) == 1 {
        cluster.transfer(1, 2, 2);
        cluster.run_until(ms(5_000), |cluster| cluster.find_leader(2) == Some(2));
    }
    for _ in 0..20 {
        cluster.must_write(1, b"missed");
    }
    cluster.snapshot(2, Cluster::slot(1));
    let late = Fault::next(OpKind::Rename, FaultKind::Delay(800 * MS));
    cluster.node(3).snapshots.inject_all(&[late, Fault::next(OpKind::SyncDir, FaultKind::Errno(libc::EIO))]);
    cluster.heal();
    cluster.run_until(ms(30_000), |cluster| {
        let is_level = cluster.core(3).snapshot_counters().installed > 0;
        assert!(is_level || !cluster.leads(3, 2), "it has not caught up");
        is_level
    });
    assert!(cluster.core(2).transfer_counters().failed > 0);
    cluster.run_until(ms(30_000), |cluster| leaders(cluster) == [2, 3]);
}

#[test]
fn requested_transfer_moves_leadership_without_losing_proposals() {
    let (mut cluster, old) = unbalanced();
    let to = old % 3 + 1;
    let token = cluster.propose(old, 1, b"in flight");
    let order = cluster.transfer(old, 1, to);
    let during = cluster.propose(old, 1, b"during");
    cluster.run_until(ms(1_000), |cluster| cluster.leads(to, 1));
    assert!(cluster.wait(old, token).result.is_ok(), "it was committed before the successor campaigned");
    assert!(matches!(cluster.wait(old, during).result, Err(Error::Busy { .. })));
    let answer = cluster.wait(old, order);
    assert_eq!((answer.result, answer.reply), (Ok(LogIndex(0)), to.to_le_bytes().to_vec()));
    cluster.elect_and_settle();
}

/// One group on three nodes whose leader stays where it is.
fn unbalanced() -> (Cluster, u32) {
    let mut cluster = Cluster::settled(Setup::unbalanced(1));
    let leader = cluster.leader(1);
    (cluster, leader)
}

#[test]
fn group_that_just_lost_its_leader_counts_as_leaderless() {
    let (mut cluster, leader) = unbalanced();
    let follower = leader % 3 + 1;
    assert_eq!(cluster.core(follower).status().leaderless, 0);
    cluster.kill(leader);
    cluster.run_for(ms(1));
    // The follower has not noticed yet and still names the old leader.
    assert_eq!(cluster.core(follower).leader_of(Cluster::slot(1)), NodeId(leader));
    assert_eq!(cluster.core(follower).status().leaderless, 1);
    let mut list = Vec::new();
    cluster.core(follower).group_list(&mut list);
    assert_eq!(list[0].leader, NodeId::NONE);
    cluster.elect();
    assert_eq!(cluster.core(follower).status().leaderless, 0);
}

#[test]
fn transfer_to_lagging_node_times_out_and_proposals_resume() {
    let (mut cluster, leader) = unbalanced();
    let (slow, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // Its disk is slower than an election timeout, so it does not acknowledge in time.
    cluster.core(slow).log_disk().set_latency(700 * MS..701 * MS);
    assert!(cluster.write(1, b"not there yet").result.is_ok(), "the other two are a majority");
    let term = cluster.raft(leader, 1).term;
    let (order, begun) = (cluster.transfer(leader, 1, slow), cluster.now);
    let again = cluster.transfer(leader, 1, slow);
    let elsewhere = cluster.transfer(leader, 1, other);
    assert!(matches!(
        cluster.write_at(leader, 1, b"during").result,
        Err(Error::Busy { why: Busy::Transferring, .. })
    ));
    assert!(matches!(
        cluster.wait(leader, elsewhere).result,
        Err(Error::Busy { why: Busy::Transferring, .. })
    ));
    assert_eq!(cluster.answer(leader, order), None);
    let to = NodeId(slow);
    assert_eq!(cluster.wait(leader, order).result, Err(Error::TransferTimedOut { to }));
    assert_eq!(
        cluster.wait(leader, again).result,
        Err(Error::TransferTimedOut { to }),
        "who joined it as well"
    );
    let took = Duration::from_nanos(cluster.now - begun);
    assert!((ms(140)..ms(250)).contains(&took), "one election timeout: {took:?}");
    cluster.must_write(1, b"after");
    assert_eq!(cluster.leader(1), leader);
    assert_eq!(cluster.raft(leader, 1).term, term);
    assert_eq!(cluster.core(leader).requests_waiting(), 0);
    // The best target is the fully caught-up follower.
    assert_eq!(cluster.transfer_at(leader, 1, 0).reply, other.to_le_bytes());
    cluster.core(slow).log_disk().set_latency(100_000..300_000);
    cluster.run_for(ms(1_000));
    cluster.settle();
}

#[test]
fn invalid_transfers_are_refused_and_step_down_ends_pending_one() {
    let (mut cluster, leader) = unbalanced();
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let mut ask = |node, to| cluster.transfer_at(node, 1, to).result;
    assert_eq!(ask(one, other), Err(Error::NotLeader { leader: NodeId(leader) }));
    assert_eq!(ask(leader, 9), Err(Error::BadTransferee { to: NodeId(9) }));
    assert_eq!(ask(leader, leader), Ok(LogIndex(0)), "it leads already");
    // Neither a node that is being drained nor one that is dead is chosen.
    let now = Moment(cluster.now);
    cluster.core(one).handle(now, Event::Drain(true)).expect("only frames are refused");
    cluster.wake(one);
    cluster.run_for(ms(100));
    assert_eq!(cluster.transfer_at(leader, 1, 0).reply, other.to_le_bytes());
    cluster.elect();
    cluster.kill(leader);
    cluster.run_for(ms(100));
    assert_eq!(cluster.transfer_at(other, 1, 0).result, Err(Error::NobodyToTakeOver));
    // It loses its followers and so its leadership, without knowing the successor.
    let lost = cluster.transfer(other, 1, one);
    cluster.kill(one);
    let elsewhere = Error::TransferElsewhere { to: NodeId(one), leader: NodeId::NONE };
    assert_eq!(cluster.wait(other, lost).result, Err(elsewhere));
    assert_eq!(cluster.core(other).requests_waiting(), 0);
}

#[test]
fn cancelled_transfer_answers_all_waiters_and_proposals_resume() {
    let (mut cluster, leader) = unbalanced();
    let slow = leader % 3 + 1;
    let slot = Cluster::slot(1);
    let cancel = |cluster: &mut Cluster, node| {
        cluster.call(node, |port, token| Event::CancelTransfer { port, token, slot })
    };
    let nothing = cancel(&mut cluster, leader);
    assert_eq!((nothing.result, &nothing.reply[..]), (Ok(LogIndex(0)), &[0; 4][..]), "there is none");
    let refused = cancel(&mut cluster, slow).result;
    assert_eq!(refused, Err(Error::NotLeader { leader: NodeId(leader) }));

    cluster.core(slow).log_disk().set_latency(700 * MS..701 * MS);
    cluster.must_write(1, b"not there yet");
    let begun = cluster.now;
    let orders = [cluster.transfer(leader, 1, slow), cluster.transfer(leader, 1, slow)];
    let cancelled = cancel(&mut cluster, leader);
    assert_eq!((cancelled.result, cancelled.reply), (Ok(LogIndex(0)), slow.to_le_bytes().to_vec()));
    for order in orders {
        let to = NodeId(slow);
        assert_eq!(cluster.wait(leader, order).result, Err(Error::TransferCancelled { to }));
    }
    cluster.must_write(1, b"at once");
    assert!(cluster.now - begun < 100 * MS, "nobody waited for the end of the transfer's time");
    assert_eq!(cluster.core(leader).requests_waiting(), 0);
    cluster.core(slow).log_disk().set_latency(100_000..300_000);
    cluster.run_for(ms(2_000));
    assert_eq!(cluster.leader(1), leader, "it was not told to campaign");
    cluster.settle();
}

/// The transfer's target is an outgoing voter. It is unreachable when the joint configuration ends, which
/// removes it.
#[test]
fn removing_transfer_target_cancels_transfer() {
    let mut setup = Setup { nodes: 4, founders: 3, ..Setup::unbalanced(1) };
    // Long enough not to end the transfer first.
    setup.settings.shard.election_base *= 10;
    let mut cluster = Cluster::new(setup);
    cluster.await_leader(1, ms(60_000));
    cluster.must_change(1, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]));
    cluster.run_for(ms(100));
    let leader = cluster.leader(1);
    let (gone, others) = (leader % 3 + 1, (1..=4).filter(|&node| node != leader));
    others.clone().for_each(|other| cluster.hold(other, leader));
    let change = cluster.change(leader, 1, &MembershipChange::replace(NodeId(gone), NodeId(4)));
    let token = cluster.transfer(leader, 1, gone);
    cluster.run_for(ms(5));
    assert!(matches!(
        cluster.write_at(leader, 1, b"meanwhile").result,
        Err(Error::Busy { why: Busy::Transferring, .. })
    ));
    cluster.disconnect(leader, gone);
    others.for_each(|other| cluster.unhold(other, leader));
    assert!(cluster.wait(leader, change).result.is_ok());
    assert_eq!(cluster.wait(leader, token).result, Err(Error::TransferCancelled { to: NodeId(gone) }));
    assert_eq!(cluster.leader(1), leader);
    cluster.must_write(1, b"after");
}

#[test]
fn stopping_node_hands_over_all_groups_and_refuses_proposals() {
    let mut cluster = Cluster::elected(Setup::default());
    cluster.run_until(ms(5_000), |cluster| misplaced(cluster) == 0);
    let now = Moment(cluster.now);
    cluster.core(1).handle(now, Event::HandOver).expect("only frames are refused");
    assert!(matches!(cluster.write_at(1, 3, b"x").result, Err(Error::NotLeader { .. })));
    cluster.run_until(ms(1_000), |cluster| cluster.core(1).status().leaders == 0);
    cluster.elect();
    assert!(leaders(&mut cluster).iter().all(|&leader| leader != 1));
    cluster.run_for(ms(2_000));
    assert_eq!(cluster.core(1).status().leaders, 0, "nobody gives them back");
}

#[test]
#[ignore = "long"]
fn ten_thousand_idle_groups_are_not_touched() {
    let mut setup = Setup { groups: 10_000, ..Setup::default() };
    setup.settings.wal.budget_bytes = 128 << 20;
    let mut cluster = Cluster::elected(setup);
    // Counting them after every step would take most of the test's time.
    let is_balanced = (0..600).any(|_| {
        cluster.run_for(ms(100));
        misplaced(&mut cluster) == 0
    });
    assert!(is_balanced);
    cluster.settle();
    cluster.run_for(ms(2_000));
    let steps: Vec<u64> = (1..=3).map(|node| cluster.core(node).counters().steps).collect();
    let frames = cluster.core(1).counters().frames_out;
    cluster.run_for(Duration::from_secs(180));
    let later: Vec<u64> = (1..=3).map(|node| cluster.core(node).counters().steps).collect();
    assert_eq!(steps, later, "steps of idle groups in three minutes");
    let frames = cluster.core(1).counters().frames_out - frames;
    let pulses = 2 * 180_000 / 30;
    assert!(frames <= pulses + 2, "{frames} frames; one pulse per link and interval is {pulses}");
    cluster.must_write(5_000, b"awake");
}

/// A `now` read before a pause must not validate a lease or round that ended during the pause.
#[test]
fn read_after_pause_needs_fresh_confirmation() {
    let mut cluster = Cluster::elected(Setup::unbalanced(1));
    cluster.replicate(1, b"old");
    let old = cluster.leader(1);
    let others: Vec<u32> = (1..=3).filter(|&node| node != old).collect();
    cluster.set_delays_between(old, &others, ms(2));
    // A first read sends its round; the answers are on their way when the process stops for five seconds.
    let before = cluster.read(old, 1, ReadPolicy::Linearizable);
    cluster.run_for(ms(3));
    assert_eq!(cluster.answer(old, before), None);
    cluster.hold_between(old, &others);
    let stale_now = cluster.now;
    let paused = cluster.node(old).core.take();
    cluster.run_until(ms(5_000), |cluster| others.iter().any(|&node| cluster.leads(node, 1)));
    cluster.must_write(1, b"new");
    cluster.node(old).core = paused;
    // It wakes with a clock read before the pause, takes a read, and finds the old answers in its sockets.
    let after = cluster.token();
    let port = cluster.node(old).port;
    let read = Event::Read {
        port,
        token: after,
        slot: Cluster::slot(1),
        policy: ReadPolicy::Linearizable,
        request: b"all",
    };
    cluster.core(old).handle(Moment(stale_now), read).expect("only frames are refused");
    let now = cluster.now;
    cluster.unhold_to(old, &others);
    cluster.now = stale_now + 300_000;
    cluster.turn(old);
    cluster.now = now;
    cluster.run_for(ms(20));
    for &other in &others {
        cluster.unhold(old, other);
    }
    let first = cluster.wait(old, before);
    assert!(first.result.is_err() || first.reply[8..] == *b"old", "it began before the write: {first:?}");
    let answer = cluster.wait(old, after);
    assert!(matches!(answer.result, Err(Error::NotLeader { .. })), "{answer:?}");
}

/// Two of five nodes campaign unsuccessfully for a long time. The third returns with a shorter log, so only
/// they can win.
#[test]
#[ignore = "long"]
fn election_backoff_resets_when_quorum_returns() {
    for seed in 1..=10 {
        let mut cluster =
            Cluster::elected(Setup { nodes: 5, groups: 3, seed, preferred: false, ..Setup::default() });
        cluster.kill(5);
        cluster.elect();
        assert!((1..=3).all(|group| cluster.write(group, b"more").result.is_ok()));
        cluster.settle();
        cluster.kill_each(1..=2);
        cluster.run_for(ms(60_000));
        cluster.start(5);
        let began = cluster.now;
        cluster.run_until(ms(10_000), |cluster| (1..=3).all(|group| cluster.find_leader(group).is_some()));
        let took = (cluster.now - began) / 1_000_000;
        // Ten election timeouts would be three seconds; a backoff alone may take two and a half.
        assert!(took < 1_200, "seed {seed}: {took} ms");
    }
}

#[test]
fn thousand_groups_fail_over_within_2_2_election_timeouts() {
    for preset in [TimingPreset::Lan, TimingPreset::Default] {
        let mut setup = Setup { groups: 3_000, ..Setup::default() };
        preset.apply_to(&mut setup.settings.shard);
        let timeout = setup.settings.shard.election_base;
        let mut cluster = Cluster::new(setup);
        cluster.run_for(5 * timeout);
        assert_eq!(leaders(&mut cluster).iter().filter(|&&leader| leader == 2).count(), 1_000);
        cluster.kill(2);
        cluster.run_for(timeout * 22 / 10);
        assert_eq!(leaders(&mut cluster).iter().filter(|&&leader| leader == 0).count(), 0, "{preset:?}");
    }
}
