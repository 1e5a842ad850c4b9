//! Reads under leases and on followers, through whole cores: real pulses, real links.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive_shard::NodeId;
use logdrive_testkit::simulated::{Answer, Cluster, MS, Setup, ms};

fn one_group() -> Setup {
    Setup { groups: 1, preferred: false, ..Setup::default() }
}

/// A settled cluster and its leader, which holds a lease.
fn leased() -> (Cluster, u32) {
    let mut cluster = Cluster::elected(one_group());
    cluster.replicate(1, b"first");
    let leader = cluster.leader(1);
    lease_read(&mut cluster, leader).result.unwrap();
    (cluster, leader)
}

fn lease_read(cluster: &mut Cluster, node: u32) -> Answer {
    cluster.read_at(node, 1, ReadPolicy::LeaderLease)
}

fn served_by_lease(cluster: &mut Cluster, node: u32) -> u64 {
    cluster.core(node).counters().lease_reads
}

#[test]
fn first_read_needs_a_round_and_later_reads_use_lease() {
    let (mut cluster, leader) = leased();
    assert_eq!(served_by_lease(&mut cluster, leader), 0, "the first one brought the lease");
    cluster.run_for(ms(200));
    for n in 1..=50 {
        let started = cluster.now;
        let Answer { result, reply } = lease_read(&mut cluster, leader);
        assert!(result.is_ok() && reply[8..] == *b"first");
        assert_eq!(cluster.now, started, "served in its turn");
        assert_eq!(served_by_lease(&mut cluster, leader), n);
        cluster.run_for(ms(37));
    }
    let refused = cluster.read_at(leader % 3 + 1, 1, ReadPolicy::LeaderLease).result;
    assert_eq!(refused, Err(Error::NotLeader { leader: NodeId(leader) }));
}

/// The leader pauses for longer than its lease, while the others elect a new leader and write. A read that
/// arrives when it resumes must not see the old state, whatever timestamp the event carries.
#[test]
fn paused_leader_serves_no_read_under_expired_lease() {
    let (mut cluster, old) = leased();
    let paused_at = cluster.now;
    let others: Vec<u32> = (1..=3).filter(|&node| node != old).collect();
    // Frames neither reach it nor leave it, and its turns do not run: it is stopped.
    cluster.hold_between(old, &others);
    let stopped = cluster.node(old).core.take();
    cluster.run_for(ms(20));
    let mut new = 0;
    for _ in 0..200 {
        cluster.run_for(ms(20));
        if let Some(&led) = others.iter().find(|&&node| cluster.leads(node, 1)) {
            new = led;
            break;
        }
    }
    assert!(others.contains(&new), "the others elect a leader");
    assert!(cluster.write_at(new, 1, b"second").result.is_ok());

    cluster.node(old).core = stopped;
    let now = cluster.now;
    assert!(now - paused_at > 150 * MS);
    // The event carries the time from before the pause; the turn reads the clock again.
    cluster.now = paused_at;
    let token = cluster.read(old, 1, ReadPolicy::LeaderLease);
    cluster.now = now;
    cluster.unhold_between(old, &others);
    let answer = cluster.wait(old, token);
    assert!(answer.result.is_err() || answer.reply[8..] == *b"second", "a stale read: {answer:?}");
}

#[test]
fn a_leader_cut_off_serves_reads_only_as_long_as_its_lease_lasts() {
    let (mut cluster, leader) = leased();
    let others: Vec<u32> = (1..=3).filter(|&node| node != leader).collect();
    cluster.hold_to(leader, &others);
    let cut_at = cluster.now;
    while cluster.now < cut_at + 2_000 * MS {
        let before = served_by_lease(&mut cluster, leader);
        let token = cluster.read(leader, 1, ReadPolicy::LeaderLease);
        cluster.run_for(ms(10));
        if served_by_lease(&mut cluster, leader) > before {
            // 150 ms minus 5%, counted from the last answered pulse.
            assert!(cluster.now - cut_at < 153 * MS, "{} ms", (cluster.now - cut_at) / MS);
            assert!(cluster.answer(leader, token).unwrap().result.is_ok());
        }
    }
    assert!(others.iter().any(|&node| cluster.leads(node, 1)));
}

#[test]
fn lease_is_suspended_during_transfer_and_then_renewed() {
    let (mut cluster, leader) = leased();
    let to = leader % 3 + 1;
    cluster.transfer(leader, 1, to);
    let token = cluster.read(leader, 1, ReadPolicy::LeaderLease);
    let before = served_by_lease(&mut cluster, leader);
    cluster.run_until(ms(2_000), |cluster| cluster.leads(to, 1));
    assert_eq!(served_by_lease(&mut cluster, leader), before);
    cluster.run_until(ms(2_000), |cluster| cluster.answer(leader, token).is_some());
    lease_read(&mut cluster, to).result.unwrap();
    cluster.run_for(ms(200));
    lease_read(&mut cluster, to).result.unwrap();
    assert!(served_by_lease(&mut cluster, to) > 0);
}

#[test]
fn follower_serves_linearizable_reads() {
    let (mut cluster, leader) = leased();
    for n in 0..20_u64 {
        let payload = n.to_le_bytes();
        cluster.must_write(1, &payload);
        for node in 1..=3 {
            let answer = cluster.read_at(node, 1, ReadPolicy::Follower);
            assert!(answer.result.is_ok(), "node {node}: {answer:?}");
            assert_eq!(answer.reply[8..], payload, "node {node} of a group led by {leader}");
        }
    }
}

#[test]
fn follower_reads_share_one_read_index_request() {
    let (mut cluster, leader) = leased();
    let follower = leader % 3 + 1;
    let frames = cluster.core(follower).counters().frames_out;
    let reads: Vec<u64> = (0..1000).map(|_| cluster.read(follower, 1, ReadPolicy::Follower)).collect();
    cluster.run_for(ms(8));
    for read in reads {
        assert!(cluster.answer(follower, read).expect("answered").result.is_ok());
    }
    assert!(cluster.core(follower).counters().frames_out - frames <= 6);
}

#[test]
fn follower_reads_fail_when_leader_is_lost() {
    let (mut cluster, leader) = leased();
    let follower = leader % 3 + 1;
    cluster.hold(leader, follower);
    let token = cluster.read(follower, 1, ReadPolicy::Follower);
    cluster.kill(leader);
    let answer = cluster.wait(follower, token);
    assert!(matches!(answer.result, Ok(_) | Err(Error::NotLeader { .. })), "{answer:?}");
    cluster.elect();
    assert!(cluster.read_at(follower, 1, ReadPolicy::Follower).result.is_ok());
}

#[test]
fn local_read_waits_for_index_until_max_wait() {
    let (mut cluster, leader) = leased();
    let follower = leader % 3 + 1;
    let written = cluster.must_write(1, b"second");
    let policy = |min_index, wait| ReadPolicy::Local { min_index, max_wait: Duration::from_millis(wait) };
    let answer = cluster.read_at(follower, 1, policy(written, 500));
    assert_eq!((answer.result, &answer.reply[8..]), (Ok(written), &b"second"[..]));
    let asked = cluster.now;
    let answer = cluster.read_at(follower, 1, policy(written.next(), 100));
    assert_eq!(answer.result, Err(Error::CommitLagging { have: written, want: written.next() }));
    assert!((100 * MS..105 * MS).contains(&(cluster.now - asked)), "{} ns", cluster.now - asked);
    assert_eq!(cluster.core(follower).requests_waiting(), 0);
}

/// Both followers promise five seconds, then restart with a half-second election timeout while cut off from
/// the leader. Their promises must hold, because the leader serves lease reads until they expire.
#[test]
fn lease_promises_survive_restart_with_shorter_election_timeout() {
    let mut setup = one_group();
    (setup.settings.shard.election_base, setup.settings.shard.election_spread) = (ms(5_000), ms(500));
    let mut cluster = Cluster::elected(setup);
    cluster.replicate(1, b"first");
    let old = cluster.leader(1);
    lease_read(&mut cluster, old).result.unwrap();
    let others: Vec<u32> = (1..=3).filter(|&node| node != old).collect();
    restart_unheard(&mut cluster, &others, 500);
    let restarted = cluster.now;
    let new = elected_among(&mut cluster, &others);
    assert!(cluster.write_at(new, 1, b"second").result.is_ok());
    let token = cluster.read(old, 1, ReadPolicy::LeaderLease);
    cluster.run_for(ms(1));
    let stale = cluster.answer(old, token).filter(|answer| answer.result.is_ok());
    let took = (cluster.now - restarted) / MS;
    assert_eq!(stale, None, "a stale read {took} ms after the restart, under a promise of 5,000 ms");

    // The old promises have expired, so another restart waits only for the short ones.
    cluster.run_for(ms(6_000));
    restart_unheard(&mut cluster, &others, 500);
    let restarted = cluster.now;
    elected_among(&mut cluster, &others);
    assert!(cluster.now - restarted < 3_000 * MS, "{} ms", (cluster.now - restarted) / MS);
}

/// Silently kills nodes and restarts them with a new election timeout, connected only to each other.
fn restart_unheard(cluster: &mut Cluster, nodes: &[u32], election_ms: u64) {
    for &node in nodes {
        cluster.vanish(node);
    }
    let shard = &mut cluster.setup.settings.shard;
    (shard.election_base, shard.election_spread) = (ms(election_ms), ms(election_ms));
    for &node in nodes {
        cluster.start_alone(node);
    }
    cluster.connect(nodes[0], nodes[1]);
}

fn elected_among(cluster: &mut Cluster, nodes: &[u32]) -> u32 {
    let leads = |cluster: &mut Cluster, node| cluster.leads(node, 1);
    cluster.run_until(ms(60_000), |cluster| nodes.iter().any(|&node| leads(cluster, node)));
    nodes.iter().copied().find(|&node| leads(cluster, node)).unwrap()
}
