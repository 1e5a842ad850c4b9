//! Reads under a lease, and what the lease must not survive.

use crate::common::{Cluster, Message, config, ms};
use logdrive_shard::{Config, LeaseRefused, LogIndex, NodeId, Role};

/// Nodes in contact, node 1 leads term 1, and a round has shown it that all follow.
fn leased(nodes: u32) -> Cluster {
    let mut cluster = Cluster::fresh(nodes, config());
    cluster.lead(1);
    cluster.pulse_all();
    confirm(&mut cluster, 1);
    cluster
}

/// A round of ReadIndex: the leader learns under which support it is followed.
fn confirm(cluster: &mut Cluster, leader: u32) {
    cluster.read(leader).unwrap();
    cluster.stabilize();
}

/// Nodes 2 and 3 exchange messages for a few rounds. Node 1 receives none.
fn run_without_1(cluster: &mut Cluster) {
    for _ in 0..6 {
        (2..=3).for_each(|id| cluster.complete_writes(id));
        cluster.discard(|e| e.to.0 == 1);
        cluster.deliver(|_| true);
    }
}

const NO_LEASE: Result<LogIndex, LeaseRefused> = Err(LeaseRefused::NoLease);

#[test]
fn a_lease_serves_reads_without_a_message() {
    let mut cluster = leased(3);
    for _ in 0..50 {
        cluster.now = cluster.now.after(ms(100));
        cluster.pulse_all();
        assert_eq!(cluster.lease_read(1), Ok(LogIndex(1)));
        assert!(cluster.network.is_empty());
    }
    assert_eq!(cluster.lease_read(2), Err(LeaseRefused::NotLeader { leader: NodeId(1) }));
}

#[test]
fn lease_starts_when_pulse_is_sent_not_answered() {
    let mut cluster = leased(3);
    cluster.now = cluster.now.after(ms(500));
    cluster.pulse(1, 2);
    cluster.now = cluster.now.after(ms(900));
    assert_eq!(cluster.lease_read(1), NO_LEASE, "the last lease has ended");
    cluster.answer(2, 1);
    assert_eq!(cluster.lease_read(1), Ok(LogIndex(1)));
    // 950 ms after it was sent: the base less 50 thousandths.
    cluster.now = cluster.now.after(ms(49));
    assert_eq!(cluster.lease_read(1), Ok(LogIndex(1)));
    cluster.now = cluster.now.after(ms(1));
    assert_eq!(cluster.lease_read(1), NO_LEASE);
}

#[test]
fn a_lease_needs_a_round_in_its_own_term_and_a_quorum() {
    let mut cluster = Cluster::fresh(5, config());
    cluster.pulse_all();
    cluster.lead(1);
    assert_eq!(cluster.lease_read(1), NO_LEASE, "answered pulses alone say nothing about this group");
    confirm(&mut cluster, 1);
    assert_eq!(cluster.lease_read(1), Ok(LogIndex(1)));
    cluster.now = cluster.now.after(ms(950));
    cluster.pulse(1, 2);
    cluster.answer(2, 1);
    assert_eq!(cluster.lease_read(1), NO_LEASE, "two of five");
    cluster.pulse(1, 3);
    cluster.answer(3, 1);
    assert_eq!(cluster.lease_read(1), Ok(LogIndex(1)));
}

#[test]
fn new_connection_discards_old_lease_evidence() {
    let mut cluster = leased(3);
    for peer in [2, 3] {
        cluster.reroute(1, peer);
    }
    cluster.stabilize();
    cluster.pulse_all();
    assert_eq!(cluster.lease_read(1), NO_LEASE, "the members may be in another term by now");
    confirm(&mut cluster, 1);
    assert_eq!(cluster.lease_read(1), Ok(LogIndex(1)));
}

#[test]
fn maximum_clock_drift_disables_leases() {
    let config = Config { clock_drift_permille: 1_000, ..config() };
    let mut cluster = Cluster::fresh(3, config);
    cluster.lead(1);
    cluster.pulse_all();
    confirm(&mut cluster, 1);
    assert_eq!(cluster.lease_read(1), NO_LEASE);
}

#[test]
fn restarted_member_keeps_its_lease_promise() {
    let mut cluster = leased(3);
    cluster.crash(3, 9);
    cluster.cut(1, 2);
    cluster.restart(3);
    cluster.cut(1, 3);
    // Nodes 2 and 3 are a majority that the leader does not see; it reads its clock only now.
    cluster.now = cluster.now.after(ms(940));
    cluster.campaign(2);
    cluster.stabilize();
    assert_ne!(cluster.group(2).role(), Role::Leader, "the lease of node 1 may be in force");
}

#[test]
fn follower_keeps_lease_promise_after_losing_leader() {
    let mut cluster = leased(3);
    let promised = cluster.now;
    cluster.now = cluster.now.after(ms(300));
    for other in [2, 3] {
        cluster.set_contact(1, other, false);
        cluster.discard(|_| true);
    }
    // Both have lost the leader, and both are bound until a base after its last pulse.
    for id in [2, 3] {
        cluster.campaign(id);
    }
    cluster.deliver(|e| e.to.0 != 1);
    cluster.deliver(|e| e.to.0 != 1);
    for id in [2, 3] {
        assert_eq!(cluster.group(id).role(), Role::PreCandidate);
        assert!(cluster.group(id).next_deadline() >= promised.after(ms(1_000)));
    }
    while cluster.leader().is_none_or(|leader| leader == 1) {
        let up = [2, 3].map(|id| (cluster.group(id).next_deadline(), id));
        cluster.fire_deadline(up.iter().min().unwrap().1);
        for _ in 0..4 {
            (2..=3).for_each(|id| cluster.complete_writes(id));
            cluster.deliver(|e| e.to.0 != 1);
        }
    }
    assert!(cluster.now >= promised.after(ms(1_000)));
}

/// A member follows another leader while its core keeps answering pulses. Those replies must not count.
#[test]
fn pulse_replies_from_former_follower_grant_no_lease() {
    let mut cluster = leased(3);
    // The group on node 1 hears nothing any more, while the pulses of its core are answered.
    for other in [2, 3] {
        cluster.set_contact_one_way(other, 1, false);
    }
    let end = cluster.now.after(ms(20_000));
    while cluster.leader() == Some(1) && cluster.now < end {
        let at = [2, 3].map(|id| (cluster.group(id).next_deadline(), id)).into_iter().min().unwrap();
        cluster.now = cluster.now.max(at.0);
        cluster.pulse_all();
        for (a, b) in [(1, 2), (1, 3)] {
            cluster.pulse(a, b);
            cluster.answer(b, a);
        }
        cluster.fire_deadline(at.1);
        run_without_1(&mut cluster);
        // Checked against what is committed anywhere.
        let _ = cluster.lease_read(1);
    }
    let leader = cluster.leader().unwrap();
    assert_ne!(leader, 1);
    cluster.propose(leader, 1, 1).unwrap();
    run_without_1(&mut cluster);
    for _ in 0..5 {
        assert!(cluster.group(1).is_leader(), "it has not heard of it");
        cluster.pulse(1, 2);
        cluster.pulse(1, 3);
        cluster.answer(2, 1);
        cluster.answer(3, 1);
        assert_eq!(cluster.lease_read(1), NO_LEASE);
        cluster.now = cluster.now.after(ms(100));
    }
}

#[test]
fn order_to_campaign_ends_lease() {
    let mut cluster = leased(3);
    cluster.transfer(1, 3).unwrap();
    assert_eq!(cluster.lease_read(1), NO_LEASE);
    // The order is on its way. The transfer times out, the leader leads on, and the order arrives late.
    let order = cluster.network.iter().find(|e| matches!(e.message, Message::TimeoutNow(_))).unwrap().clone();
    cluster.discard(|_| true);
    let until = cluster.now.after(ms(1_100));
    while cluster.now < until {
        cluster.now = cluster.now.after(ms(100));
        cluster.pulse_all();
        cluster.plain(1, |group, env| group.on_deadline(env));
        cluster.discard(|_| true);
    }
    assert_eq!(cluster.group(1).transferring(), None);
    cluster.pulse_all();
    let _ = cluster.lease_read(1);
    cluster.hand_over(order);
    run_without_1(&mut cluster);
    assert!(cluster.group(3).is_leader() && cluster.group(1).is_leader());
    cluster.propose(3, 1, 1).unwrap();
    run_without_1(&mut cluster);
    assert_eq!(cluster.lease_read(1), NO_LEASE, "node 3 has committed something else");
}

#[test]
fn transfer_without_order_to_campaign_keeps_lease() {
    let mut cluster = leased(3);
    cluster.propose(1, 1, 1).unwrap();
    cluster.discard(|e| e.to.0 == 3);
    cluster.transfer(1, 3).unwrap();
    cluster.discard(|e| e.to.0 == 3);
    assert_eq!(cluster.lease_read(1), NO_LEASE, "while it is under way");
    for _ in 0..11 {
        cluster.now = cluster.now.after(ms(100));
        cluster.pulse_all();
        cluster.plain(1, |group, env| group.on_deadline(env));
        cluster.discard(|e| e.to.0 == 3);
        cluster.stabilize();
    }
    assert_eq!(cluster.group(1).transferring(), None);
    assert_eq!(cluster.lease_read(1), Ok(LogIndex(2)));
}

#[test]
fn lease_reads_wait_for_commit_in_current_term() {
    let mut cluster = leased(3);
    cluster.replicate(1, 1, 1);
    cluster.transfer(1, 2).unwrap();
    for _ in 0..3 {
        cluster.deliver(|_| true);
        (1..=3).for_each(|id| while !cluster.group(id).is_leader() && cluster.complete_write(id) {});
    }
    cluster.deliver(|e| matches!(e.message, Message::VoteReply(_)));
    assert!(cluster.group(2).is_leader() && cluster.group(2).commit() < LogIndex(2));
    cluster.pulse_all();
    assert_eq!(cluster.lease_read(2), NO_LEASE);
    assert!(cluster.read(2).is_ok(), "it waits for a round, which waits for the commit");
}

#[test]
fn pause_longer_than_lease_ends_lease() {
    let mut cluster = leased(3);
    cluster.pulse_all();
    assert!(cluster.lease_read(1).is_ok());
    // The process pauses for a second, which its next clock reading shows.
    cluster.now = cluster.now.after(ms(1_000));
    assert_eq!(cluster.lease_read(1), NO_LEASE);
}
