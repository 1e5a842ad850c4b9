//! What clients see when nodes, links and disks fail.

use logdrive::api::{Busy, Error, ReadPolicy};
use logdrive::core::{Event, Fatal};
use logdrive_shard::{LogIndex, Moment, NodeId};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms, payload};
use logdrive_wal::{Fault, FaultKind, OpKind};

fn one_group() -> Setup {
    Setup { groups: 1, ..Setup::default() }
}

#[test]
fn pending_limit_returns_busy_without_appending_and_recovers() {
    let mut setup = one_group();
    setup.settings.shard.uncommitted_entries_max = 10;
    // The followers are slow but stay in contact.
    setup.settings.shard.election_base = ms(10_000);
    setup.settings.shard.election_spread = ms(1_000);
    let mut cluster = Cluster::elected(setup);
    // Let the preferred leader take over.
    cluster.run_for(ms(1_000));
    cluster.settle();
    let leader = cluster.leader(1);
    cluster.set_delays_between(leader, &[1, 2, 3], ms(1_500));
    let taken: Vec<u64> = (0..10).map(|n| cluster.propose(leader, 1, &payload(n))).collect();
    let last = cluster.raft(leader, 1).last;
    let refused: Vec<u64> = (10..30).map(|n| cluster.propose(leader, 1, &payload(n))).collect();
    cluster.run_for(ms(1));
    for token in refused {
        let answer = cluster.answer(leader, token).expect("refused at once");
        assert!(matches!(answer.result, Err(Error::Busy { why: Busy::GroupUncommitted, .. })), "{answer:?}");
    }
    assert_eq!(cluster.raft(leader, 1).last, last);
    cluster.run_for(ms(2_900));
    assert!(taken.iter().all(|&token| cluster.answer(leader, token).is_none()));
    cluster.run_for(ms(200));
    for token in taken {
        assert!(cluster.answer(leader, token).expect("3 s have passed").result.is_ok());
    }
    assert_eq!(cluster.leader(1), leader);
    cluster.write_at(leader, 1, b"again").result.unwrap();
    cluster.run_for(ms(10_000));
    cluster.settle();
    assert_eq!(cluster.core(leader).journal().entries[0].len(), 11);
}

#[test]
fn core_limits_return_busy_before_append() {
    let mut setup = one_group();
    setup.settings.requests_max = 5;
    setup.settings.request_bytes_max = 1000;
    setup.settings.group_reads_max = 3;
    let mut cluster = Cluster::settled(setup);
    let leader = cluster.leader(1);
    let why = |cluster: &mut Cluster, token| match cluster.answer(leader, token).expect("at once").result {
        Err(Error::Busy { why, .. }) => why,
        other => panic!("{other:?}"),
    };
    let reads: Vec<u64> = (0..4).map(|_| cluster.read(leader, 1, ReadPolicy::Linearizable)).collect();
    let bytes: Vec<u64> = (0..2).map(|_| cluster.propose(leader, 1, &[0; 600])).collect();
    let count: Vec<u64> = (0..2).map(|_| cluster.propose(leader, 1, b"x")).collect();
    let last = cluster.raft(leader, 1).last;
    cluster.run_for(ms(0));
    assert_eq!(why(&mut cluster, reads[3]), Busy::GroupReads);
    assert_eq!(why(&mut cluster, bytes[1]), Busy::CoreBytes);
    assert_eq!(why(&mut cluster, count[1]), Busy::CoreRequests);
    assert_eq!(cluster.core(leader).counters().busy, 3);
    assert_eq!(last, LogIndex(3), "the no-op and two proposals");
    cluster.all_succeed(leader, [reads[0], reads[2], bytes[0], count[0]]);
    assert_eq!(cluster.core(leader).requests_waiting(), 0);
}

#[test]
fn retry_without_session_after_lost_reply_applies_twice() {
    let mut cluster = Cluster::settled(one_group());
    let leader = cluster.leader(1);
    cluster.hold_to(leader, &[1, 2, 3]);
    let token = cluster.propose(leader, 1, b"once?");
    cluster.run_for(ms(50));
    assert_eq!(cluster.answer(leader, token), None);
    cluster.kill(leader);
    cluster.unhold_to(leader, &[1, 2, 3]);
    cluster.elect();
    // The client does not know the outcome, and has no session.
    cluster.must_write(1, b"once?");
    cluster.start(leader);
    cluster.elect_and_settle();
    let applied = cluster.core(leader).journal().entries[0].clone();
    assert_eq!(applied.iter().filter(|entry| entry.1 == b"once?").count(), 2);
}

#[test]
fn quorum_loss_fails_writes_but_serves_local_reads_until_restart() {
    let mut cluster = Cluster::elected(one_group());
    cluster.replicate(1, b"before");
    let leader = cluster.leader(1);
    let others: Vec<u32> = (1..=3).filter(|&node| node != leader).collect();
    let pending = cluster.propose(leader, 1, b"pending");
    let read = cluster.read(leader, 1, ReadPolicy::Linearizable);
    cluster.kill(others[0]);
    cluster.kill(others[1]);
    assert_eq!(cluster.wait(leader, pending).result, Err(Error::Indeterminate));
    let error = cluster.wait(leader, read).result;
    assert_eq!(error, Err(Error::NotLeader { leader: NodeId::NONE }));
    let error = cluster.write_at(leader, 1, b"refused").result;
    assert_eq!(error, Err(Error::NotLeader { leader: NodeId::NONE }));
    let answer = cluster.read_at(leader, 1, ReadPolicy::Local { min_index: LogIndex(2), max_wait: ms(0) });
    assert_eq!((answer.result, &answer.reply[8..]), (Ok(LogIndex(2)), &b"before"[..]));
    cluster.start(others[0]);
    cluster.elect();
    cluster.must_write(1, b"after");
    cluster.start(others[1]);
    cluster.elect_and_settle();
    let payloads: Vec<_> = cluster.payloads(leader, 1);
    assert_eq!(payloads.first().map(Vec::as_slice), Some(&b"before"[..]));
    assert_eq!(payloads.last().map(Vec::as_slice), Some(&b"after"[..]));
    assert!(!payloads.contains(&b"refused".to_vec()));
}

#[test]
fn partitioned_leader_steps_down_and_loses_uncommitted_entries() {
    let (mut cluster, old, others) = leader_and_others();
    let lost = cluster.propose(old, 1, b"lost");
    cluster.partition(&[&[old], &others]);
    assert_eq!(cluster.wait(old, lost).result, Err(Error::Indeterminate));
    cluster.run_until(ms(10_000), |cluster| others.iter().any(|&node| cluster.leads(node, 1)));
    cluster.must_write(1, b"kept");
    cluster.heal();
    cluster.elect_and_settle();
    assert_eq!(cluster.payloads(old, 1), [b"kept".to_vec()]);
}

/// A settled cluster, its leader, and the other two nodes.
fn leader_and_others() -> (Cluster, u32, Vec<u32>) {
    let mut cluster = Cluster::settled(one_group());
    let old = cluster.leader(1);
    (cluster, old, (1..=3).filter(|&node| node != old).collect())
}

#[test]
fn old_leader_answers_proposal_committed_by_successor() {
    let (mut cluster, old, others) = leader_and_others();
    let token = cluster.propose(old, 1, b"kept");
    // The followers accept the entry, but their replies never arrive.
    cluster.hold_to(old, &others);
    cluster.run_until(ms(10_000), |cluster| others.iter().any(|&node| cluster.leads(node, 1)));
    assert!(!cluster.leads(old, 1));
    assert_eq!(cluster.answer(old, token), None);
    cluster.unhold_to(old, &others);
    let answer = cluster.wait(old, token);
    let entries = cluster.core(old).journal().entries[0].clone();
    assert_eq!(entries, [(answer.result.expect("it was committed").0, b"kept".to_vec())]);
}

#[test]
fn overwritten_proposal_is_reported_as_not_written() {
    let (mut cluster, old, others) = leader_and_others();
    cluster.partition(&[&[old], &others]);
    let tokens = [cluster.propose(old, 1, b"lost"), cluster.propose(old, 1, b"lost, too")];
    cluster.run_until(ms(10_000), |cluster| others.iter().any(|&node| cluster.leads(node, 1)));
    cluster.must_write(1, b"kept");
    cluster.heal();
    for token in tokens {
        let result = cluster.wait(old, token).result;
        assert!(matches!(result, Err(Error::NotLeader { .. })), "{result:?}");
    }
    cluster.settle();
    assert_eq!(cluster.payloads(old, 1), [b"kept".to_vec()]);
}

/// The re-elected leader's log ends before the indexes of its earlier proposals.
#[test]
fn old_proposals_end_even_if_leader_is_reelected() {
    let (mut cluster, old, others) = leader_and_others();
    cluster.partition(&[&[old], &others]);
    let tokens: Vec<u64> = (0..6).map(|_| cluster.propose(old, 1, b"lost")).collect();
    cluster.run_until(ms(10_000), |cluster| others.iter().any(|&node| cluster.leads(node, 1)));
    cluster.heal();
    cluster.run_until(ms(1_000), |cluster| cluster.raft(old, 1).leader.is_some());
    let leader = cluster.leader(1);
    cluster.transfer(leader, 1, old);
    cluster.run_until(ms(500), |cluster| cluster.leads(old, 1));
    for token in tokens {
        let result = cluster.wait(old, token).result;
        assert!(matches!(result, Err(Error::NotLeader { .. } | Error::Indeterminate)), "{result:?}");
    }
}

#[test]
fn full_log_refuses_proposals_but_allows_reads_and_restart() {
    let mut setup = Setup { groups: 4, ..Setup::default() };
    setup.settings.wal.budget_bytes = 5 << 20;
    let mut cluster = Cluster::elected(setup);
    let leader = cluster.leader(1);
    let mut written = 0_u64;
    loop {
        match cluster.write_at(leader, 1, &vec![1; 20_000]).result {
            Ok(_) => written += 1,
            Err(Error::OutOfSpace { used, budget }) => {
                assert!(used <= budget && budget == 5 << 20, "{used} of {budget}");
                break;
            }
            // A follower may be full first: then nothing more commits.
            Err(error) => panic!("{error}"),
        }
        assert!(written < 1000, "the budget was passed");
    }
    assert!(written > 50, "{written}");
    assert!(cluster.core(leader).status().log_out_of_space);
    let answer = cluster.read_at(leader, 1, ReadPolicy::Linearizable);
    assert!(answer.result.is_ok());
    assert_eq!(answer.reply[..8], written.to_le_bytes());
    // Elections still work, and so do reads at the new leader.
    cluster.kill(leader);
    cluster.elect();
    let next = cluster.leader(1);
    assert_eq!(cluster.read_at(next, 1, ReadPolicy::Linearizable).reply[..8], written.to_le_bytes());
    cluster.start(leader);
    cluster.elect_and_settle();
    assert_eq!(cluster.core(leader).journal().entries[0].len() as u64, written);
}

#[test]
fn full_disk_pauses_writes_until_space_returns() {
    let mut cluster = Cluster::elected(Setup { groups: 2, disk_bytes: 6 << 20, ..Setup::default() });
    let leader = cluster.leader(1);
    let mut refused = None;
    for _ in 0..2000 {
        let token = cluster.propose(leader, 1, &vec![1; 20_000]);
        cluster.run_for(ms(20));
        if let Some(answer) = cluster.answer(leader, token)
            && answer.result.is_err()
        {
            refused = Some(answer.result);
            break;
        }
    }
    assert!(matches!(refused, Some(Err(Error::OutOfSpace { .. }))), "{refused:?}");
    assert!(cluster.read_at(leader, 1, ReadPolicy::Linearizable).result.is_ok());
    for node in 1..=3 {
        cluster.node(node).device.set_capacity(256 << 20);
    }
    cluster.run_for(ms(2_000));
    cluster.elect();
    cluster.replicate(1, b"again");
}

#[test]
fn a_poisoned_log_ends_the_core_and_nothing_more_is_acknowledged() {
    let mut cluster = Cluster::settled(one_group());
    let leader = cluster.leader(1);
    let mut fault = Fault::next(OpKind::Write, FaultKind::Errno(libc::EIO));
    fault.durable = Some(true);
    cluster.node(leader).device.inject(fault);
    cluster.hold_to(leader, &[1, 2, 3]);
    let token = cluster.propose(leader, 1, b"never acknowledged by this node");
    cluster.run_until(ms(1_000), |cluster| cluster.node(leader).fatal.is_some());
    let Some(Fatal::LogPoisoned { error, .. }) = cluster.node(leader).fatal.clone() else {
        panic!("the log is poisoned")
    };
    assert_eq!(error.errno, libc::EIO);
    assert_eq!(cluster.answer(leader, token), None);
}

#[test]
fn frames_for_another_boot_or_group_are_ignored_and_counted() {
    let mut cluster = Cluster::settled(Setup::default());
    // A frame from node 1 to node 2, delivered after node 2 restarts.
    cluster.stuffed.insert((1, 2));
    cluster.run_for(ms(50));
    let mut stale = Vec::new();
    let link = cluster.link(1, 2);
    assert!(cluster.core(1).take_frames(link, &mut stale));
    cluster.stuffed.clear();
    cluster.restart(2);
    let ignored = cluster.core(2).counters().ignored;
    let now = cluster.now;
    cluster.receive(2, 1, &stale, now);
    assert_eq!(cluster.core(2).counters().ignored, ignored + 1);
    // An invalid frame is an error, so that the caller closes the connection.
    let link = cluster.link(2, 1);
    let last = stale.len() - 1;
    stale[last] ^= 1;
    let garbage = Event::Frame { link, bytes: &stale };
    assert!(cluster.core(2).handle(Moment(now), garbage).is_err());
    cluster.elect_and_settle();
}

#[test]
fn group_recreated_with_same_id_is_not_joined() {
    let mut cluster = Cluster::settled(one_group());
    let [leader, other, _] = cluster.roles(1);
    cluster.disconnect(leader, other);
    let mut hello = cluster.core(other).hello();
    hello.groups[0].history ^= 2;
    let now = Moment(cluster.now);
    let ignored = cluster.core(leader).counters().ignored;
    cluster.core(leader).handle(now, Event::LinkUp { hello: &hello }).expect("only frames are refused");
    assert_eq!(cluster.core(leader).counters().ignored, ignored + 1);
}

#[test]
fn a_slow_peer_neither_holds_back_others_nor_grows_memory() {
    let mut setup = Setup { groups: 8, ..Setup::default() };
    setup.settings.outbox_bytes_max = 200_000;
    setup.settings.shard.election_base = ms(60_000);
    setup.settings.shard.election_spread = ms(1_000);
    let mut cluster = Cluster::settled(setup);
    let slow = 3;
    for from in 1..=2 {
        cluster.stuffed.insert((from, slow));
    }
    let mut proposed = 0;
    for round in 0..50 {
        for group in 1..=8 {
            let leader = cluster.leader(group);
            if leader == slow {
                continue;
            }
            let token = cluster.propose(leader, group, &vec![round; 5_000]);
            proposed += 1;
            assert!(cluster.wait(leader, token).result.is_ok(), "the other follower is enough");
        }
    }
    for from in 1..=2 {
        let link = cluster.link(from, slow);
        assert!(cluster.core(from).counters().held_back > 0);
        cluster.stuffed.remove(&(from, slow));
        let mut bytes = Vec::new();
        assert!(cluster.core(from).take_frames(link, &mut bytes));
        assert!(bytes.len() < 400_000, "{} bytes were queued", bytes.len());
        let now = cluster.now;
        cluster.receive(slow, from, &bytes, now);
    }
    cluster.settle();
    let applied: usize = cluster.core(slow).journal().entries.iter().map(Vec::len).sum();
    assert_eq!(applied, proposed);
}

#[test]
fn bytes_in_flight_to_peer_are_bounded() {
    let mut setup = Setup { groups: 8, ..Setup::default() };
    setup.settings.peer_inflight_bytes_max = 200_000;
    setup.settings.shard.election_base = ms(60_000);
    setup.settings.shard.election_spread = ms(1_000);
    let mut cluster = Cluster::settled(setup);
    let leader = cluster.leader(1);
    cluster.set_delays_between(leader, &[1, 2, 3], ms(20));
    let mut tokens = Vec::new();
    for n in 0..200_u8 {
        tokens.push(cluster.propose(leader, 1, &vec![n; 5_000]));
        cluster.run_for(std::time::Duration::from_micros(100));
    }
    assert!(cluster.core(leader).counters().held_back > 0);
    cluster.all_succeed(leader, tokens);
}

#[test]
fn core_with_stuck_disk_counts_as_dead() {
    let mut setup = one_group();
    setup.settings.disk_stall = ms(300);
    let mut cluster = Cluster::settled(setup);
    let leader = cluster.leader(1);
    // Its writes now hang, but its loop keeps running.
    cluster.core(leader).log_disk().set_latency(100_000 * MS..100_001 * MS);
    let token = cluster.propose(leader, 1, b"stuck here, durable elsewhere");
    cluster.run_until(ms(5_000), |cluster| (1..=3).any(|node| node != leader && cluster.leads(node, 1)));
    assert!(!cluster.leads(leader, 1));
    // Its followers had committed the entry before it stepped down.
    assert!(cluster.answer(leader, token).is_some_and(|answer| answer.result.is_ok()));
    cluster.must_write(1, b"without it");
}

/// Terms and no-ops that do not fit even in the log's reserve are not acknowledged. A larger budget restores
/// progress.
#[test]
#[ignore = "long"]
fn exhausted_reserve_acknowledges_nothing_until_budget_grows() {
    let mut setup = Setup { groups: 200, preferred: false, ..Setup::default() };
    setup.settings.wal.budget_bytes = 5 << 20;
    setup.settings.balance_leaders = false;
    let mut cluster = Cluster::elected(setup);
    let leader = cluster.leader(1);
    let mut written = 0;
    while cluster.write_at(leader, 1, &vec![1; 20_000]).result.is_ok() {
        written += 1;
    }
    let refused = |cluster: &mut Cluster| (1..=3).any(|node| cluster.core(node).holds_unwritten());
    let mut rounds = 0;
    while !refused(&mut cluster) {
        for group in 1..=200 {
            let Some(from) = cluster.find_leader(group) else { continue };
            cluster.transfer(from, group, from % 3 + 1);
        }
        cluster.run_for(ms(20));
        rounds += 1;
        assert!(rounds < 2_000, "the reserve lasts for ever");
    }
    cluster.run_for(ms(5_000));
    cluster.setup.settings.wal.budget_bytes = 64 << 20;
    for node in 1..=3 {
        cluster.restart(node);
    }
    cluster.elect();
    cluster.replicate(1, b"again");
    assert_eq!(cluster.core(1).journal().entries[0].len(), written + 1);
}

/// Operations wait for a node that is heard, and the catalog counts it as up.
#[test]
fn peer_that_freezes_before_its_first_pulse_is_not_heard_for_good() {
    let mut cluster = Cluster::elected(Setup::default());
    cluster.hold_between(3, &[1, 2]);
    cluster.connect(1, 3);
    assert!(cluster.core(1).hears(NodeId(3)));
    cluster.run_for(ms(5_000));
    assert!(!cluster.core(1).hears(NodeId(3)));
    cluster.unhold_between(3, &[1, 2]);
    cluster.run_until(ms(5_000), |cluster| cluster.core(1).hears(NodeId(3)));
}
