//! When a real node's state machine panics, the process and all other groups keep running.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_lite::future::block_on;
use logdrive::api::{
    ApplyEntry, BadSnapshot, Error, GroupState, PerGroup, ReadPolicy, StateMachine, exactly,
};
use logdrive::runtime::Engine;
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::threads::{Cluster, small};
use logdrive_testkit_base::wait::eventually;

/// Simulates a fixed build that can apply the command.
static IS_REPAIRED: AtomicBool = AtomicBool::new(false);

/// A running total.
#[derive(Default)]
struct Sum(u64);

impl GroupState for Sum {
    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let number = u64::from_le_bytes(entry.payload.try_into().unwrap());
        assert!(number < 1_000 || IS_REPAIRED.load(Ordering::Acquire), "{number} is more than anybody needs");
        self.0 += number;
        self.save(reply);
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        assert!(request.is_empty(), "a read that nobody has tried");
        self.save(reply);
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
    }

    fn load(bytes: &[u8]) -> Result<Sum, BadSnapshot> {
        Ok(Sum(u64::from_le_bytes(exactly(bytes)?)))
    }
}

fn start(cluster: &mut Cluster, id: u32) {
    let at = id as usize - 1;
    let machine = |_| PerGroup::<Sum>::default();
    cluster.engines[at] = Some(Engine::start(cluster.settings[at].clone(), machine, Vec::new()).unwrap());
    cluster.settings[at].bootstrap = false;
}

/// Adds a number at the leader, retrying refusals that appended nothing.
fn add(cluster: &Cluster, group: u64, number: u64) -> u64 {
    let reply = cluster.propose(group, &number.to_le_bytes());
    u64::from_le_bytes(reply.try_into().unwrap())
}

#[test]
fn a_panic_of_the_state_machine_stops_one_group_of_a_running_cluster() {
    let mut cluster = Cluster::steady(3, 2, 4);
    for id in 1..=3 {
        // Without leases, a restarted node need not wait out the long election timeout.
        cluster.settings(id).core.shard.clock_drift_permille = 1_000;
        start(&mut cluster, id);
    }
    cluster.await_preferred_leaders();
    for group in 1..=4 {
        assert_eq!((add(&cluster, group, 5), add(&cluster, group, 6)), (5, 11));
    }
    let leader = cluster.leader(2);
    let lost = block_on(cluster.group(leader, 2).propose(5_000_u64.to_le_bytes().to_vec()));
    assert_eq!(lost, Err(Error::Indeterminate));
    let stopped_on = |id| block_on(cluster.group(id, 2).apply_failure()).unwrap();
    for id in 1..=3 {
        let failure = eventually("the group has stopped", || stopped_on(id));
        assert_eq!((failure.group, &failure.message[..]), (GroupId(2), "5000 is more than anybody needs"));
    }
    let told = eventually("requests fail with the reason", || {
        let leader = cluster.engine(1).leader_of(GroupId(2));
        let node = if leader == NodeId::NONE { 1 } else { leader.0 };
        match block_on(cluster.group(node, 2).propose(1_u64.to_le_bytes().to_vec())) {
            Err(error @ Error::ApplyFailed(_)) => Some(error.to_string()),
            _ => None,
        }
    });
    assert!(told.contains("of group 2: 5000 is more than anybody needs"), "{told}");
    for group in [1, 3, 4] {
        assert_eq!(add(&cluster, group, 7), 18, "group {group} resumes where it stopped");
    }
    // A read that panics returns an error and changes nothing.
    let leader = cluster.leader(1);
    let read =
        |request: &[u8]| block_on(cluster.group(leader, 1).read(ReadPolicy::Linearizable, request.to_vec()));
    assert_eq!(read(b"?"), Err(Error::QueryFailed));
    assert_eq!(read(b""), Ok(18_u64.to_le_bytes().to_vec()));

    IS_REPAIRED.store(true, Ordering::Release);
    for id in 1..=3 {
        cluster.shutdown(id);
        small(cluster.settings(id));
        start(&mut cluster, id);
    }
    // Elections are quick now, and only a session makes it safe to retry.
    let mut session = cluster.retry_at_leader(2, |group| block_on(group.open_session())).unwrap();
    let call = session.next_call().unwrap();
    let sum = cluster
        .retry_at_leader(2, |group| block_on(group.propose_in_session(call, 1_u64.to_le_bytes().to_vec())));
    assert_eq!(sum.unwrap(), 5_012_u64.to_le_bytes(), "nothing of it was lost, and nothing counts twice");
}

/// Panics at a payload that is no number, before it is appended.
#[derive(Default)]
struct Picky(PerGroup<Sum>);

impl StateMachine for Picky {
    type View = <PerGroup<Sum> as StateMachine>::View;
    type Loading = <PerGroup<Sum> as StateMachine>::Loading;

    logdrive::api::forward_state_machine! { to 0, except [time_at] }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        assert_eq!(payload.len(), 8);
        None
    }
}

#[test]
fn panic_in_time_at_refuses_only_its_proposal() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.engines[0] =
        Some(Engine::start(cluster.settings(1).clone(), |_| Picky::default(), Vec::new()).unwrap());
    assert_eq!(block_on(cluster.group(cluster.leader(1), 1).propose(vec![1])), Err(Error::QueryFailed));
    assert_eq!(cluster.propose(1, &7u64.to_le_bytes()), 7u64.to_le_bytes());
}
