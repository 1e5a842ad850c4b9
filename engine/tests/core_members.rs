//! Membership changes, on cores with a simulated network and disks.

use logdrive::api::{Error, ReadPolicy};
use logdrive_shard::{LogIndex, MemberStep, MembershipChange, NodeId, Role, Term, Transition};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};

const LEARN: &[MemberStep] = &[MemberStep::AddLearner(NodeId(4))];
const PROMOTE: &[MemberStep] = &[MemberStep::Promote(NodeId(4))];

/// Three founders and one node that waits to be made a member.
fn with_a_spare(groups: u64) -> Cluster {
    let mut cluster = Cluster::new(Setup { nodes: 4, founders: 3, groups, ..Setup::default() });
    elect(&mut cluster);
    cluster
}

/// Every group has a leader; the spare need not know it.
fn elect(cluster: &mut Cluster) {
    let groups = cluster.setup.groups;
    cluster.run_until(ms(60_000), |cluster| (1..=groups).all(|group| cluster.find_leader(group).is_some()));
}

fn change(steps: &[MemberStep]) -> MembershipChange {
    MembershipChange::of(steps)
}

/// Waits until a node has applied as much as the leader.
fn await_applied(cluster: &mut Cluster, group: u64, node: u32) {
    cluster.run_until(ms(20_000), |cluster| {
        let slot = Cluster::slot(group);
        let Some(leader) = cluster.find_leader(group) else { return false };
        let last = cluster.raft(leader, group).last;
        cluster.core(node).applied(slot) == last
    });
}

#[test]
fn new_node_idles_until_added_and_then_catches_up() {
    let mut cluster = with_a_spare(4);
    cluster.write_payloads(2, 0..50);
    let idle = cluster.core(4).group_status(Cluster::slot(2));
    assert_eq!((idle.raft.role, idle.raft.term, idle.raft.last), (Role::Follower, Term(0), LogIndex(0)));
    let index = cluster.must_change(2, &change(LEARN));
    await_applied(&mut cluster, 2, 4);
    assert_eq!(cluster.membership(4, 2), "voters 1 2 3, learners 4");
    assert_eq!(cluster.core(4).journal().entries[1].len(), 50);
    let next = cluster.must_change(2, &change(PROMOTE));
    assert!(next > index);
    cluster.write_payloads(2, 50..60);
    // The other groups have not heard of it.
    assert_eq!(cluster.membership(1, 3), "voters 1 2 3");
    // With two of four voters down, nothing commits. With one down, it does.
    let leader = cluster.leader(2);
    let (victim, other) = match leader {
        1 => (2, 3),
        2 => (1, 3),
        _ => (1, 2),
    };
    cluster.kill(victim);
    elect(&mut cluster);
    cluster.write_payloads(2, 60..70);
    let leader = cluster.leader(2);
    let other = if leader == other { 10 - 4 - victim - leader } else { other };
    cluster.kill(other);
    let token = cluster.propose(leader, 2, b"too few");
    cluster.run_for(ms(1_000));
    assert!(cluster.answer(leader, token).is_none_or(|answer| answer.result.is_err()));
}

#[test]
fn all_groups_move_to_new_node_under_writes() {
    let groups = 12;
    let mut cluster = with_a_spare(groups);
    for (round, steps) in [LEARN, PROMOTE, &[MemberStep::Remove(NodeId(1))]].into_iter().enumerate() {
        for group in 1..=groups {
            write_when_led(&mut cluster, group, 10 * round as u64, 5);
            cluster.must_change(group, &change(steps));
            write_when_led(&mut cluster, group, 10 * round as u64 + 5, 5);
        }
    }
    cluster.run_until(ms(20_000), |cluster| {
        (1..=groups).all(|group| cluster.find_leader(group).is_some_and(|leader| leader != 1))
    });
    for group in 1..=groups {
        let leader = cluster.leader(group);
        assert_eq!(cluster.membership(leader, group), "voters 2 3 4");
        for node in 2..=4 {
            await_applied(&mut cluster, group, node);
            let entries = &cluster.core(node).journal().entries[group as usize - 1];
            assert_eq!(entries.len(), 30, "group {group} on node {node}");
        }
    }
    // The new node leads its share, and a restart finds the configuration in the log.
    cluster.run_until(ms(20_000), |cluster| (1..=groups).any(|group| cluster.find_leader(group) == Some(4)));
    for node in 2..=4 {
        cluster.power_cycle_node(node);
        assert_eq!(cluster.membership(node, 5), "voters 2 3 4");
        cluster.run_for(ms(500));
        elect(&mut cluster);
        write_when_led(&mut cluster, 5, 100 + u64::from(node), 1);
    }
}

/// Writes, allowing for a leader change.
fn write_when_led(cluster: &mut Cluster, group: u64, from: u64, count: u64) {
    for n in from..from + count {
        loop {
            cluster.await_leader(group, ms(20_000));
            match cluster.write(group, &payload(n)).result {
                Ok(_) => break,
                Err(Error::NotLeader { .. } | Error::Busy { .. }) => cluster.run_for(ms(20)),
                Err(error) => panic!("payload {n} of group {group}: {error}"),
            }
        }
    }
}

#[test]
fn uncommitted_change_is_rolled_back_on_old_leader() {
    let mut cluster = with_a_spare(1);
    cluster.write_payloads(1, 0..3);
    let old = cluster.leader(1);
    let others: Vec<u32> = (1..=4).filter(|&node| node != old).collect();
    // The leader still considers its followers alive, but its messages no longer reach them.
    others.iter().for_each(|&other| cluster.hold(old, other));
    let token = cluster.change(old, 1, &change(LEARN));
    assert_eq!(cluster.membership(old, 1), "voters 1 2 3, learners 4", "in force when it is appended");
    cluster.partition(&[&[old], &others]);
    others.iter().for_each(|&other| cluster.unhold(old, other));
    cluster.await_successor(1, old, ms(20_000));
    assert_eq!(cluster.wait(old, token).result, Err(Error::Indeterminate));
    write_when_led(&mut cluster, 1, 3, 3);
    cluster.heal();
    cluster.run_until(ms(20_000), |cluster| cluster.membership(old, 1) == "voters 1 2 3");
    await_applied(&mut cluster, 1, old);
    // The rollback is durable.
    cluster.power_cycle_node(old);
    assert_eq!(cluster.membership(old, 1), "voters 1 2 3");
    let spare = cluster.core(4).group_status(Cluster::slot(1));
    assert!(spare.raft.membership.is_empty(), "it was never told: {}", spare.raft.membership);
}

#[test]
fn invalid_changes_are_refused_with_reason() {
    let mut cluster = Cluster::new(Setup { nodes: 4, founders: 3, ..Setup::unbalanced(1) });
    elect(&mut cluster);
    cluster.write_payloads(1, 0..1);
    let leader = cluster.leader(1);
    let ask = |cluster: &mut Cluster, change: &MembershipChange| cluster.change_at(leader, 1, change).result;
    let index = cluster.must_change(1, &change(LEARN));
    let meant = |expected| MembershipChange { expected: Some(LogIndex(expected)), ..change(PROMOTE) };
    assert_eq!(
        ask(&mut cluster, &meant(0)),
        Err(Error::MembershipMismatch { expected: LogIndex(0), actual: index })
    );
    assert!(matches!(ask(&mut cluster, &change(LEARN)), Err(Error::BadChange(_))));
    let stranger = change(&[MemberStep::AddVoter(NodeId(9))]);
    assert_eq!(ask(&mut cluster, &stranger), Err(Error::LearnerUnknown { node: NodeId(9) }));
    let follower = if leader == 1 { 2 } else { 1 };
    assert_eq!(
        cluster.change_at(follower, 1, &change(PROMOTE)).result,
        Err(Error::NotLeader { leader: NodeId(leader) })
    );
    await_applied(&mut cluster, 1, 4);
    cluster.run_for(ms(100));
    let promoted = ask(&mut cluster, &meant(index.0));
    assert!(promoted.is_ok(), "{promoted:?}");
}

#[test]
fn a_dead_voter_is_replaced_in_one_change() {
    let mut setup = Setup { nodes: 4, founders: 3, groups: 3, ..Setup::default() };
    setup.settings.balance_leaders = false;
    let mut cluster = Cluster::new(setup);
    elect(&mut cluster);
    for group in 1..=3 {
        cluster.write_payloads(group, 0..20);
    }
    cluster.kill(3);
    elect(&mut cluster);
    cluster.run_for(ms(1_000));
    for group in 1..=3 {
        cluster.must_change(group, &change(LEARN));
        cluster.must_change(group, &MembershipChange::replace(NodeId(3), NodeId(4)));
    }
    for group in 1..=3 {
        cluster.run_until(ms(20_000), |cluster| {
            let leader = cluster.find_leader(group);
            leader.is_some_and(|leader| cluster.membership(leader, group) == "voters 1 2 4")
        });
        write_when_led(&mut cluster, group, 20, 5);
        await_applied(&mut cluster, group, 4);
    }
    // The dead node returns, learns of its removal and causes no election.
    let terms: Vec<Term> = (1..=3).map(|group| cluster.raft(1, group).term).collect();
    cluster.start(3);
    cluster.run_for(ms(3_000));
    for group in 1..=3 {
        let term = cluster.raft(1, group).term;
        assert_eq!(term, terms[group as usize - 1], "the term of group {group}");
        write_when_led(&mut cluster, group, 25, 1);
    }
}

/// Four nodes, of which the first three are voters, the last a learner that has caught up; leaders stay.
fn with_a_learner() -> (Cluster, u32) {
    let mut cluster = Cluster::new(Setup { nodes: 4, founders: 3, ..Setup::unbalanced(1) });
    elect(&mut cluster);
    cluster.write_payloads(1, 0..3);
    cluster.must_change(1, &change(LEARN));
    await_applied(&mut cluster, 1, 4);
    cluster.run_for(ms(100));
    let leader = cluster.leader(1);
    (cluster, leader)
}

#[test]
fn joint_change_is_answered_after_leaving_joint_configuration() {
    let (mut cluster, leader) = with_a_learner();
    let gone = leader % 3 + 1;
    let token = cluster.change(leader, 1, &MembershipChange::replace(NodeId(gone), NodeId(4)));
    let joint = cluster.raft(leader, 1);
    assert!(joint.membership.is_joint());
    let answer = cluster.wait(leader, token);
    let index = answer.result.expect("the change is done");
    assert_eq!(answer.reply, index.0.to_le_bytes());
    let raft = cluster.raft(leader, 1);
    assert_eq!(index, joint.membership_index.next(), "the entry that leaves the joint configuration");
    assert!(!raft.membership.is_joint() && raft.membership_index == index && raft.commit >= index);
    // The next change can use this as its expected index.
    let back = MembershipChange {
        expected: Some(index),
        ..change(&[MemberStep::AddLearner(NodeId(gone)), MemberStep::Demote(NodeId(4))])
    };
    let last = cluster.change_at(leader, 1, &back).result;
    assert!(last.is_ok_and(|last| last > index), "{last:?}");
}

#[test]
fn explicit_leave_joint_change_is_answered_on_entry() {
    let (mut cluster, leader) = with_a_learner();
    let gone = leader % 3 + 1;
    let enter = MembershipChange {
        transition: Transition::JointUntilLeft,
        ..MembershipChange::replace(NodeId(gone), NodeId(4))
    };
    let joint = cluster.change_at(leader, 1, &enter).result.expect("entered");
    assert!(cluster.membership(leader, 1).contains("outgoing"));
    let leave = MembershipChange { expected: Some(joint), ..MembershipChange::leave() };
    assert!(cluster.change_at(leader, 1, &leave).result.is_ok_and(|index| index > joint));
    assert!(!cluster.membership(leader, 1).contains("outgoing"));
}

#[test]
fn joint_change_is_indeterminate_if_leader_is_lost_midway() {
    let (mut cluster, old) = with_a_learner();
    let gone = old % 3 + 1;
    let others: Vec<u32> = (1..=4).filter(|&node| node != old).collect();
    let token = cluster.change(old, 1, &MembershipChange::replace(NodeId(gone), NodeId(4)));
    let joint = cluster.raft(old, 1).membership_index;
    cluster.run_until(ms(5_000), |cluster| cluster.raft(old, 1).commit >= joint);
    // The entry that leaves the joint configuration is appended but not delivered.
    assert!(cluster.raft(old, 1).last > joint);
    assert_eq!(cluster.answer(old, token), None);
    others.iter().for_each(|&other| cluster.lose(old, other));
    cluster.partition(&[&[old], &others]);
    assert_eq!(cluster.wait(old, token).result, Err(Error::Indeterminate));
    // The next leader leaves the joint configuration.
    cluster.run_until(ms(20_000), |cluster| {
        let leader = cluster.find_leader(1).filter(|&leader| leader != old);
        leader.is_some_and(|leader| !cluster.membership(leader, 1).contains("outgoing"))
    });
}

#[test]
fn removed_member_drops_log_keeps_vote_and_can_rejoin() {
    let mut cluster = Cluster::new(Setup::unbalanced(2));
    elect(&mut cluster);
    cluster.write_payloads(1, 0..30);
    cluster.write_payloads(2, 0..5);
    let gone = cluster.leader(1) % 3 + 1;
    let remove = change(&[MemberStep::Remove(NodeId(gone))]);
    cluster.must_change(1, &remove);
    write_when_led(&mut cluster, 1, 30, 5);
    let blank = |cluster: &mut Cluster| {
        let status = cluster.core(gone).group_status(Cluster::slot(1));
        let is_blank = status.raft.last == LogIndex(0) && status.raft.membership.is_empty();
        (is_blank, status.raft.term, cluster.core(gone).journal().entries[0].len())
    };
    assert!(!blank(&mut cluster).0, "not at once: it may be made a member again");
    let before = blank(&mut cluster).1;
    cluster.run_until(ms(20_000), |cluster| blank(cluster).0);
    assert_eq!(blank(&mut cluster), (true, before, 0), "the term stays");
    // Wait until that is durable. The other group in the same log is unaffected, and both survive a restart.
    cluster.run_for(ms(200));
    for lose_power in [false, true] {
        if lose_power {
            cluster.power_loss(gone);
        } else {
            cluster.kill(gone);
        }
        cluster.start(gone);
        assert_eq!(blank(&mut cluster), (true, before, 0));
        await_applied(&mut cluster, 2, gone);
        assert_eq!(cluster.core(gone).journal().entries[1].len(), 5);
    }
    let leader = cluster.leader(1);
    assert_eq!(cluster.raft(leader, 1).term, before, "nobody was disturbed");
    cluster.must_change(1, &change(&[MemberStep::AddLearner(NodeId(gone))]));
    await_applied(&mut cluster, 1, gone);
    cluster.must_change(1, &change(&[MemberStep::Promote(NodeId(gone))]));
    assert_eq!(cluster.core(gone).journal().entries[0].len(), 35);
    cluster.power_cycle_node(gone);
    await_applied(&mut cluster, 1, gone);
    assert_eq!(cluster.core(gone).journal().entries[0].len(), 35, "its second life is what counts");
}

#[test]
fn read_at_removed_member_is_refused_and_not_queued() {
    let mut cluster = with_a_spare(1);
    cluster.write_payloads(1, 0..5);
    let gone = cluster.leader(1) % 3 + 1;
    cluster.must_change(1, &change(&[MemberStep::Remove(NodeId(gone))]));
    cluster.run_until(ms(10_000), |cluster| {
        let status = cluster.core(gone).group_status(Cluster::slot(1));
        !status.raft.membership.contains(NodeId(gone))
    });
    let answer = cluster.read_at(gone, 1, ReadPolicy::Follower);
    assert!(matches!(answer.result, Err(Error::NotLeader { .. })), "{answer:?}");
    assert_eq!(cluster.core(gone).requests_waiting(), 0);
}
