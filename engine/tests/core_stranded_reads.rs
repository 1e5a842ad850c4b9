//! A linearizable read that cannot make progress fails and says where to retry.

use std::cell::Cell;
use std::rc::Rc;

use logdrive::api::{Error, ReadPolicy, Retry};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_shard::{MemberStep, MembershipChange, NodeId};
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms, payload};

/// If nothing is applied, a read waits at most six maximum election timeouts of 300 ms.
const LONGEST_MS: u64 = 6 * 300;

fn three() -> (Cluster, u32) {
    let mut cluster = Cluster::elected(Setup::unbalanced(1));
    cluster.replicate(1, &payload(0));
    let leader = cluster.leader(1);
    (cluster, leader)
}

/// Drops appends to `node` until the returned flag changes. Other messages arrive.
fn lose_appends_to(cluster: &mut Cluster, node: u32) -> Rc<Cell<bool>> {
    let loses = Rc::new(Cell::new(true));
    let told = loses.clone();
    cluster.tamper = Some(Box::new(move |_, (_, to), frame| {
        let view = FrameView::parse(&frame, VERSION_MAX).expect("a core's own frame");
        let has_appends = view.appends().next().is_some();
        if told.get() && to == node && has_appends { Vec::new() } else { vec![frame] }
    }));
    loses
}

/// Starts a read at a lagging node and lets it get its read index.
fn confirmed_read(cluster: &mut Cluster, leader: u32, follower: u32) -> u64 {
    let written = cluster.propose(leader, 1, b"the follower does not get this");
    let written = cluster.wait(leader, written).result.expect("the others are a majority");
    let token = cluster.read(follower, 1, ReadPolicy::Follower);
    cluster.run_for(ms(20));
    assert!(
        cluster.answer(follower, token).is_none()
            && cluster.core(follower).applied(Cluster::slot(1)) < written
    );
    token
}

#[track_caller]
fn ends_and_says_whom_to_ask(cluster: &mut Cluster, node: u32, token: u64) {
    let asked = cluster.now;
    cluster.run_until(ms(20_000), |cluster| cluster.answer(node, token).is_some());
    let answer = cluster.answer(node, token).expect("it came");
    let took = (cluster.now - asked) / MS;
    assert!(matches!(answer.result, Err(Error::NotLeader { .. })), "{answer:?}");
    assert!(matches!(answer.result.map_err(|error| error.retry()), Err(Retry::At(_))), "{answer:?}");
    assert!(took <= LONGEST_MS + 10, "after {took} ms");
    assert_eq!(cluster.core(node).requests_waiting(), 0);
}

/// The leader gives a follower a read index, removes it, and hands over to a node that never knew it. The
/// follower gets neither the entries nor notice of its removal.
#[test]
fn reads_fail_at_follower_unaware_of_its_removal() {
    let (mut cluster, leader) = three();
    let (gone, next) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let loses = lose_appends_to(&mut cluster, gone);
    let token = confirmed_read(&mut cluster, leader, gone);
    let remove = MembershipChange::of(&[MemberStep::Remove(NodeId(gone))]);
    assert!(cluster.change_at(leader, 1, &remove).result.is_ok());
    cluster.transfer(leader, 1, next);
    cluster.run_until(ms(2_000), |cluster| cluster.leads(next, 1));
    cluster.run_for(ms(5));
    loses.set(false);
    assert!(cluster.answer(gone, token).is_none());
    ends_and_says_whom_to_ask(&mut cluster, gone, token);
    let believes = cluster.membership(gone, 1);
    assert!(believes.contains(&gone.to_string()), "it was told: {believes}");
    // Reads whose read index request goes unanswered also fail.
    for _ in 0..2 {
        let token = cluster.read(gone, 1, ReadPolicy::Follower);
        ends_and_says_whom_to_ask(&mut cluster, gone, token);
    }
    assert_eq!(cluster.core(gone).counters().reads_given_up, 3);
    // Once it is a member again, it serves reads.
    cluster.must_change(1, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(gone))]));
    cluster.settle();
    cluster.read_at(gone, 1, ReadPolicy::Follower).result.unwrap();
}

#[test]
fn confirmed_follower_read_waits_only_while_entries_arrive() {
    let (mut cluster, leader) = three();
    let follower = leader % 3 + 1;
    let loses = lose_appends_to(&mut cluster, follower);
    let token = confirmed_read(&mut cluster, leader, follower);
    ends_and_says_whom_to_ask(&mut cluster, follower, token);
    // A read waits for entries that are merely late.
    let token = confirmed_read(&mut cluster, leader, follower);
    cluster.run_for(ms(500));
    loses.set(false);
    cluster.wait(follower, token).result.unwrap();
    assert_eq!(cluster.core(follower).counters().reads_given_up, 1);
}

/// A read waits for an entry that is stuck in the leader's own log, behind more than it may apply early. The read
/// fails, and the leader keeps leading.
#[test]
fn confirmed_read_fails_when_leaders_log_hangs() {
    let (mut cluster, leader) = three();
    let latency = 60_000 * MS;
    cluster.core(leader).log_disk().set_latency(latency..latency + 1);
    let written = (0..32).map(|_| cluster.propose(leader, 1, &[7; 100_000])).last().expect("there are some");
    let last = cluster.raft(leader, 1).last;
    cluster.run_until(ms(500), |cluster| cluster.raft(leader, 1).commit == last);
    let token = cluster.read(leader, 1, ReadPolicy::Linearizable);
    cluster.run_until(ms(20_000), |cluster| cluster.answer(leader, token).is_some());
    let answer = cluster.answer(leader, token).expect("it came").result;
    assert!(matches!(answer, Err(Error::CommitLagging { .. } | Error::NotLeader { .. })), "{answer:?}");
    assert!(cluster.answer(leader, written).is_none_or(|answer| answer.result.is_err()));
}
