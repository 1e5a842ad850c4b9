//! A session command executes once, despite losses, retries, restarts and leader changes.

use std::time::Duration;

use logdrive::api::{Change, Error};
use logdrive::core::FeedRequest;
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::{GroupId, LogIndex, SESSION_REPLY_BYTES_MAX, SESSION_WINDOW, SessionOp};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

pub(crate) fn command(session: u64, sequence: u64, command: &[u8]) -> SessionOp<'_> {
    SessionOp::Command { session, sequence, answered_below: 1, command }
}

fn one_group() -> Cluster {
    Cluster::elected(Setup { groups: 1, preferred: false, ..Setup::default() })
}

/// How often each node applied `payload` in group 1.
fn times_applied(cluster: &mut Cluster, payload: &[u8]) -> Vec<usize> {
    cluster.settle();
    let running = cluster.running();
    running
        .into_iter()
        .map(|node| cluster.core(node).journal().entries[0].iter().filter(|(_, p)| p == payload).count())
        .collect()
}

fn digests(cluster: &mut Cluster) -> Vec<u64> {
    cluster.settle();
    let running = cluster.running();
    running.into_iter().map(|node| cluster.core(node).group_digest(Cluster::slot(1)).digest).collect()
}

#[test]
fn retry_applies_once_with_session_and_twice_without() {
    let mut cluster = one_group();
    let session = cluster.open_session(1);
    let leader = cluster.leader(1);
    // The followers get the entries, but the leader dies before their replies arrive.
    for follower in (1..=3).filter(|&node| node != leader) {
        cluster.hold(follower, leader);
    }
    cluster.session(leader, 1, command(session, 1, b"inside"));
    cluster.propose(leader, 1, b"outside");
    cluster.run_for(ms(20));
    cluster.kill(leader);
    cluster.unhold_to(leader, &[1, 2, 3]);
    cluster.elect();
    let next = cluster.leader(1);
    let first = cluster.session_at(next, 1, command(session, 1, b"inside"));
    assert_eq!(first.reply, b"inside");
    cluster.must_write(1, b"outside");
    assert_eq!(
        cluster.session_at(next, 1, command(session, 1, b"inside")),
        first,
        "the index and the reply of the first execution"
    );
    cluster.start(leader);
    cluster.elect();
    assert_eq!(times_applied(&mut cluster, b"inside"), [1, 1, 1]);
    assert_eq!(times_applied(&mut cluster, b"outside"), [2, 2, 2]);
}

#[test]
fn failed_session_open_keeps_members_identical() {
    let mut cluster = one_group();
    let [leader, others @ ..] = cluster.roles(1);
    for other in others {
        cluster.hold(leader, other);
    }
    cluster.session(leader, 1, SessionOp::Open);
    cluster.await_successor(1, leader, ms(10_000));
    for other in others {
        cluster.lose(leader, other);
        cluster.unhold(leader, other);
    }
    cluster.elect();
    cluster.must_write(1, b"next");
    let digests = digests(&mut cluster);
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:x?}");
}

#[test]
fn duplicates_in_one_turn_execute_once_and_get_same_reply() {
    let mut cluster = one_group();
    let (one, other) = (cluster.open_session(1), cluster.open_session(1));
    let leader = cluster.leader(1);
    let before = cluster.propose(leader, 1, b"before");
    let copies: Vec<u64> = (0..3).map(|_| cluster.session(leader, 1, command(one, 1, b"a"))).collect();
    let between = cluster.propose(leader, 1, b"between");
    let again = cluster.session(leader, 1, command(one, 1, b"a"));
    let stranger = cluster.session(leader, 1, command(other, 1, b"b"));
    let closed = cluster.session(leader, 1, SessionOp::Close { session: other });
    let late = cluster.session(leader, 1, command(other, 2, b"c"));
    cluster.session_at(leader, 1, SessionOp::KeepAlive { session: one });
    let first = cluster.answer(leader, copies[0]).unwrap();
    assert_eq!(first.reply, b"a");
    for token in [copies[1], copies[2], again] {
        assert_eq!(cluster.answer(leader, token).unwrap(), first);
    }
    for (token, reply) in [(before, &b"before"[..]), (between, b"between"), (stranger, b"b"), (closed, b"")] {
        let answer = cluster.answer(leader, token).unwrap();
        assert!(answer.result.is_ok());
        assert_eq!(answer.reply, reply);
    }
    let late = cluster.answer(leader, late).unwrap();
    assert_eq!(late.result, Err(Error::UnknownSession { session: other }));
    for (payload, times) in [(&b"a"[..], 1), (b"b", 1), (b"c", 0), (b"between", 1)] {
        assert_eq!(times_applied(&mut cluster, payload), [times; 3]);
    }
    assert_eq!(cluster.core(leader).requests_waiting(), 0);
}

#[test]
fn a_restart_replays_the_sessions_with_their_replies() {
    let mut cluster = one_group();
    let session = cluster.open_session(1);
    let leader = cluster.leader(1);
    let mut answers = Vec::new();
    for sequence in 1..=5 {
        let payload = [sequence as u8; 40];
        let token = cluster.session(leader, 1, command(session, sequence, &payload));
        answers.push(cluster.wait(leader, token));
    }
    let before = digests(&mut cluster);
    assert!(before.iter().all(|&digest| digest == before[0]));
    cluster.power_cycle();
    cluster.elect();
    let after = digests(&mut cluster);
    assert!(after.iter().all(|&digest| digest == after[0]));
    let leader = cluster.leader(1);
    for sequence in 1..=5 {
        let payload = [sequence as u8; 40];
        assert_eq!(
            cluster.session_at(leader, 1, command(session, sequence, &payload)),
            answers[sequence as usize - 1]
        );
        assert_eq!(times_applied(&mut cluster, &payload), [1; 3]);
    }
    assert_eq!(cluster.core(leader).group_status(Cluster::slot(1)).sessions, 1);
}

#[test]
fn invalid_session_commands_get_specific_errors() {
    let mut cluster = one_group();
    let session = cluster.open_session(1);
    let leader = cluster.leader(1);
    let token = cluster.session(leader, 1, command(session, SESSION_WINDOW + 1, b"far"));
    let refused = Error::SessionSequence { sequence: SESSION_WINDOW + 1, from: 1 };
    assert_eq!(cluster.wait(leader, token).result, Err(refused));
    assert_eq!(
        cluster.session_at(leader, 1, command(session + 7, 1, b"stranger")).result,
        Err(Error::UnknownSession { session: session + 7 })
    );
    let follower = leader % 3 + 1;
    let answer = cluster.session_at(follower, 1, command(session, 1, b"elsewhere"));
    assert!(matches!(answer.result, Err(Error::NotLeader { leader: node }) if node.0 == leader));
    assert!(cluster.core(leader).journal().entries[0].is_empty());
}

#[test]
fn sessions_expire_by_log_time_across_leader_changes() {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    setup.settings.session_expiry = Duration::from_secs(10);
    let mut cluster = Cluster::elected(setup);
    let (idle, busy) = (cluster.open_session(1), cluster.open_session(1));
    // Leader changes do not reset the expiry clocks.
    for round in 1..=4_u64 {
        cluster.run_for(ms(4_000));
        let leader = cluster.leader(1);
        assert!(cluster.session_at(leader, 1, command(busy, round, b"busy")).result.is_ok());
        cluster.kill(leader);
        cluster.elect();
        cluster.start(leader);
        cluster.elect();
    }
    let leader = cluster.leader(1);
    assert_eq!(
        cluster.session_at(leader, 1, command(idle, 1, b"idle")).result,
        Err(Error::UnknownSession { session: idle })
    );
    assert!(cluster.session_at(leader, 1, command(busy, 5, b"busy")).result.is_ok());
    let all = digests(&mut cluster);
    assert!(all.iter().all(|&digest| digest == all[0]));
}

#[test]
fn idle_group_never_expires_sessions() {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    setup.settings.session_expiry = Duration::from_secs(60);
    let mut cluster = Cluster::elected(setup);
    let session = cluster.open_session(1);
    cluster.run_for(ms(50_000));
    let leader = cluster.leader(1);
    assert!(matches!(cluster.session_at(leader, 1, command(session, 1, b"a")).result, Ok(LogIndex(_))));
}

/// The leader's level decides, so members that have not heard of the new one yet do the same.
#[test]
fn excess_replies_end_other_sessions_only_below_level_6() {
    for level in [LEVEL_WITH_LIMITS - 1, LEVEL_WITH_LIMITS] {
        let mut cluster = one_group();
        let leader = cluster.leader(1);
        cluster.core(leader).set_level(level);
        let (modest, greedy) = (cluster.open_session(1), cluster.open_session(1));
        let call = |cluster: &mut Cluster, op| {
            let leader = cluster.leader(1);
            cluster.session_at(leader, 1, op)
        };
        let (first, large) = (call(&mut cluster, command(modest, 1, b"small")), vec![7; 100_000]);
        (1..=11).for_each(|n| assert_eq!(call(&mut cluster, command(greedy, n, &large)).reply, large));
        // One node starts from a snapshot, and the others from their logs.
        cluster.snapshot(1, Cluster::slot(1));
        cluster.setup.level = LEVEL_WITH_LIMITS;
        cluster.power_cycle();
        cluster.elect();
        let retries =
            [command(modest, 1, b"small"), command(greedy, 1, &large)].map(|op| call(&mut cluster, op));
        if level == LEVEL_WITH_LIMITS {
            let dropped = Error::ReplyTooLarge { bytes: 100_000, limit: SESSION_REPLY_BYTES_MAX };
            assert!(dropped.to_string().contains("sessions share 1048576 bytes"), "{dropped}");
            assert_eq!((&retries[0], retries[1].result), (&first, Err(dropped)));
            assert_eq!(call(&mut cluster, command(greedy, 11, &large)).reply, large);
        } else {
            assert_eq!(retries[0].result, Err(Error::UnknownSession { session: modest }));
        }
        assert_eq!(times_applied(&mut cluster, &large), [11; 3]);
        assert!(digests(&mut cluster).windows(2).all(|pair| pair[0] == pair[1]));
    }
}

/// Which writes a feed confirms after a restart, of a command that was sent twice before the last snapshot.
fn confirmed_after_restart(level: u16) -> Vec<bool> {
    let mut cluster = Cluster::elected(Setup { nodes: 1, groups: 1, level, ..Setup::default() });
    let session = cluster.open_session(1);
    for _ in 0..2 {
        let op = SessionOp::Command { session, sequence: 1, answered_below: 1, command: b"once" };
        cluster.session_at(1, 1, op).result.unwrap();
    }
    cluster.snapshot(1, Cluster::slot(1));
    cluster.power_cycle();
    cluster.elect();
    let (sender, batches) = std::sync::mpsc::channel();
    let reply = Box::new(move |batch| sender.send(batch).unwrap());
    cluster.core(1).request_changes(FeedRequest { group: GroupId(1), from: LogIndex(1), reply });
    cluster.wake(1);
    cluster.run_for(ms(100));
    let (changes, _) = batches.try_recv().unwrap().unwrap();
    changes.iter().map(|change| matches!(change, Change::Write { is_confirmed: true, .. })).collect()
}

#[test]
fn a_feed_knows_of_duplicates_before_a_snapshot_from_level_6() {
    assert_eq!([5, 6].map(confirmed_after_restart), [vec![false, false], vec![true]]);
}
