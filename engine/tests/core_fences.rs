//! A term fences keys through splits and merges. Node 1 leads group 10, whose key 9 goes to group 11 and back.

use logdrive::api::{Busy, Error, GroupOperation, ReadPolicy, Request};
use logdrive::core::Event;
use logdrive::runtime::Route;
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_shard::{GroupId, Moment, NodeId, Role, Term};
use logdrive_testkit::simulated::groups::{by_id, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, ms};

use crate::core_merges::{reach, settle, setups, why_busy};

fn clusters() -> [Cluster; 2] {
    setups(3).map(Cluster::with_group)
}

/// The term of a lease on the group's leader.
fn leased_term(cluster: &mut Cluster, group: u64) -> Term {
    for _ in 0..1_000 {
        if let Some(node) = cluster.leading(group) {
            let now = Moment(cluster.now);
            if let Ok(lease) = cluster.core(node).take_lease(now, by_id(group)) {
                return lease.term;
            }
            cluster.wake(node);
        }
        cluster.run_for(ms(10));
    }
    panic!("no lease: {}", cluster.describe(group));
}

fn begin_fenced(cluster: &mut Cluster, node: u32, group: u64, term: Term) -> u64 {
    let request = Request::write_in_term(term, vec![b'#', 9]);
    let kind = Route::of(GroupId(group), &request).kind().unwrap();
    cluster.ask(node, |port, token| kind.event(port, token, by_id(group), request.payload()))
}

fn fenced(cluster: &mut Cluster, group: u64, term: Term) -> Result<(), Error> {
    cluster.at_leader(group, |cluster, node| begin_fenced(cluster, node, group, term)).result.map(drop)
}

#[track_caller]
fn assert_ended(cluster: &mut Cluster, group: u64, term: Term) {
    let result = fenced(cluster, group, term);
    assert!(matches!(result, Err(Error::TermEnded { .. })), "term {term} in group {group}: {result:?}");
}

/// Passes the leadership around, and leaves it with node 1.
fn spend_terms(cluster: &mut Cluster, group: u64) {
    for to in [2, 3, 2, 3, 1].map(NodeId) {
        let transfer = |port, token| Event::Transfer { port, token, slot: by_id(group), to };
        cluster.call_leader(group, transfer).result.unwrap();
    }
}

fn reach_renewal(cluster: &mut Cluster) {
    cluster
        .run_until(ms(5_000), |cluster| cluster.replica_status(1, 10).unwrap().raft.role == Role::Candidate);
}

#[test]
fn terms_of_a_key_rise_through_a_split_and_a_merge() {
    for is_alone in [false, true] {
        for mut cluster in clusters() {
            spend_terms(&mut cluster, 10);
            if is_alone {
                cluster.must_operate(10, move_to(&[1]));
            }
            let whole = leased_term(&mut cluster, 10);
            cluster.must_operate(10, split(11, 5));
            assert_ended(&mut cluster, 10, whole);
            assert_ended(&mut cluster, 11, whole);
            if !is_alone {
                spend_terms(&mut cluster, 11);
            }
            let [left, right] = [10, 11].map(|group| leased_term(&mut cluster, group));
            assert_eq!(fenced(&mut cluster, 11, right), Ok(()));
            cluster.must_operate(10, merge(11));
            [whole, left, right].into_iter().for_each(|term| assert_ended(&mut cluster, 10, term));
            let merged = leased_term(&mut cluster, 10);
            assert_eq!((fenced(&mut cluster, 10, merged), cluster.count(10, 9)), (Ok(()), Ok(3)));
        }
    }
}

#[test]
fn leader_refuses_fences_and_leases_until_its_new_term() {
    let assert_refuses = |cluster: &mut Cluster| {
        let (now, term) = (Moment(cluster.now), cluster.replica_status(1, 10).unwrap().raft.term);
        assert_eq!(why_busy(cluster.core(1).take_lease(now, by_id(10))), Some(Busy::Lease));
        let token = begin_fenced(cluster, 1, 10, term);
        assert_eq!(why_busy(cluster.wait(1, token).result), Some(Busy::ChangePending));
    };
    for mut cluster in clusters() {
        for (operation, step) in [(split(11, 5), "Split"), (merge(11), "Absorb")] {
            let token = cluster.begin(1, 10, operation);
            reach(&mut cluster, 1, 10, step);
            assert_refuses(&mut cluster);
            reach_renewal(&mut cluster);
            assert_refuses(&mut cluster);
            cluster.wait(1, token).result.unwrap();
        }
    }
}

/// Runs an operation under steady writes and reads of the key 1, all of which must succeed.
fn operate_under_load(cluster: &mut Cluster, operation: GroupOperation) {
    let (mut count, mut requests) = (cluster.count(10, 1).unwrap(), Vec::new());
    let (token, end) = (cluster.begin(1, 10, operation), cluster.now + ms(5_000).as_nanos() as u64);
    while cluster.answer(1, token).map(|answer| answer.result.unwrap()).is_none() {
        assert!(cluster.now < end, "{}", cluster.describe(10));
        count += 1;
        requests.push((1, cluster.begin_put(1, 10, 1)));
        for (node, policy) in
            [(1, ReadPolicy::Linearizable), (1, ReadPolicy::LeaderLease), (2, ReadPolicy::Follower)]
        {
            requests.push((node, cluster.begin_count(node, 10, 1, policy)));
        }
        cluster.run_for(ms(1) / 4);
    }
    for (node, token) in requests {
        cluster.wait(node, token).result.unwrap();
    }
    assert_eq!(cluster.count(10, 1), Ok(count));
}

#[test]
fn new_terms_fail_no_ordinary_request() {
    for mut cluster in clusters() {
        operate_under_load(&mut cluster, split(11, 5));
        spend_terms(&mut cluster, 11);
        operate_under_load(&mut cluster, merge(11));
    }
}

#[test]
fn renewal_outlasts_a_lost_vote_of_a_voter_that_has_just_restarted() {
    for mut cluster in clusters() {
        cluster.restart(2);
        cluster.run_for(ms(50));
        cluster.kill(3);
        let slot = cluster.core(1).slot_of(GroupId(10)).unwrap().0;
        let mut has_lost = false;
        cluster.tamper = Some(Box::new(move |_, (_, to), frame| {
            let has_vote =
                FrameView::parse(&frame, VERSION_MAX).unwrap().vote_replies().any(|(at, _)| at.slot == slot);
            if to == 1 && has_vote && !std::mem::replace(&mut has_lost, true) {
                Vec::new()
            } else {
                vec![frame]
            }
        }));
        operate_under_load(&mut cluster, split(11, 5));
    }
}

#[test]
fn requests_end_when_a_renewal_fails() {
    for mut cluster in clusters() {
        cluster.begin(1, 10, split(11, 5));
        reach_renewal(&mut cluster);
        let (write, read) =
            (cluster.begin_put(1, 10, 1), cluster.begin_count(1, 10, 1, ReadPolicy::Linearizable));
        cluster.partition(&[&[1], &[2, 3]]);
        assert_eq!(cluster.wait(1, read).result, Err(Error::NotLeader { leader: NodeId::NONE }));
        assert_eq!(cluster.wait(1, write).result, Err(Error::Indeterminate));
        cluster.put(10, 1);
        cluster.heal();
        settle(&mut cluster, 10);
        assert_eq!(cluster.count(10, 1), Ok(2));
    }
}

#[test]
fn old_terms_end_although_the_power_fails_at_the_change() {
    for delay in [0, 1, 2, 4, 8].map(ms) {
        for mut cluster in clusters() {
            for (from, to, operation, step) in
                [(10, 11, split(11, 5), "Split"), (11, 10, merge(11), "Absorb")]
            {
                spend_terms(&mut cluster, from);
                let term = leased_term(&mut cluster, from);
                cluster.run_until(ms(20_000), |cluster| cluster.leading(10) == Some(1));
                cluster.begin(1, 10, operation);
                reach(&mut cluster, 1, 10, step);
                cluster.run_for(delay);
                cluster.power_cycle();
                cluster.put(10, 1);
                settle(&mut cluster, 10);
                assert_ended(&mut cluster, to, term);
            }
        }
    }
}
