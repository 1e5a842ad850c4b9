//! What the calls of a client cost, and how they end without a task of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::{Busy, Caller, Error, ReadPolicy, Request};
use logdrive::runtime::{GroupClient, Service};
use logdrive::{GroupId, NodeId};
use logdrive_shard::LogIndex;
use logdrive_testkit::threads::{Cluster, get, set};
use logdrive_testkit_base::heap;
use logdrive_testkit_base::wait::{patience, until};

use crate::engine_client::{begin, create, later, soon};

/// The allocations of a node's only core, which a service reports on request.
#[derive(Clone, Default)]
struct CoreHeap(Arc<AtomicU64>);

impl CoreHeap {
    const WANTED: u64 = u64::MAX;

    fn service(&self) -> Box<Service> {
        let count = self.0.clone();
        Box::new(move |core| {
            let count = count.clone();
            core.opt_out_of_glommio();
            Box::pin(async move {
                while !core.is_stopping() {
                    if count.load(Ordering::SeqCst) == CoreHeap::WANTED {
                        count.store(heap::allocations(), Ordering::SeqCst);
                    }
                    core.sleep(Duration::from_millis(5)).await;
                }
            })
        })
    }

    fn allocations(&self) -> u64 {
        self.0.store(CoreHeap::WANTED, Ordering::SeqCst);
        until("the core's count", || self.0.load(Ordering::SeqCst) != CoreHeap::WANTED);
        self.0.load(Ordering::SeqCst)
    }
}

/// Makes calls in bursts, and returns how often the calls themselves have allocated on this thread.
fn call_often(client: &GroupClient, request: &Request, bursts: usize, burst: usize) -> u64 {
    let mut allocations = 0;
    for _ in 0..bursts {
        let (requests, mut calls) = (vec![request.clone(); burst], Vec::with_capacity(burst));
        let before = heap::allocations();
        calls.extend(requests.into_iter().map(|request| client.call(request, patience())));
        calls.into_iter().for_each(|call| assert_eq!(block_on(call).unwrap().node, NodeId(1)));
        allocations += heap::allocations() - before;
    }
    allocations
}

#[test]
fn call_allocates_once_at_its_caller_and_not_on_the_cores() {
    const BURSTS: usize = 8;
    const BURST: usize = 256;
    const CALLS: u64 = (BURSTS * BURST) as u64;
    let (mut cluster, cores) = (Cluster::steady(2, 1, 1), [CoreHeap::default(), CoreHeap::default()]);
    (1..).zip(&cores).for_each(|(id, core)| cluster.try_start(id, vec![core.service()]).unwrap());
    let forwarding = create(&cluster, 2, &[1]).via(&[NodeId(1)]);
    let requests =
        [Request::write(set("the-key", "v")), Request::read(ReadPolicy::Linearizable, get("the-key"))];
    for client in [cluster.engine(1).client(forwarding.id()), forwarding] {
        for request in &requests {
            call_often(&client, request, 2, BURST);
            // Buffers grow, and turns allocate now and then. How often depends on how the calls happen to be batched.
            let mut counts = Vec::new();
            let is_cheap = (0..5).any(|_| {
                let before = cores.each_ref().map(CoreHeap::allocations);
                let caller = call_often(&client, request, BURSTS, BURST);
                let [leader, other] = [0, 1].map(|at| cores[at].allocations() - before[at]);
                counts.push((caller, leader, other));
                caller + leader + other < CALLS + CALLS / 2
            });
            assert!(is_cheap, "{CALLS} times {request:?} through {client:?}: {counts:?}");
        }
    }
}

#[test]
fn unanswered_calls_hold_their_place_until_their_deadline_or_the_end_of_the_core() {
    let mut cluster = Cluster::steady(1, 1, 1);
    cluster.settings(1).runtime.queue_requests_max = 2;
    let mut cluster = cluster.run();
    let client = cluster.engine(1).client(GroupId(1));
    let never = ReadPolicy::Local { min_index: LogIndex(1 << 40), max_wait: Duration::from_secs(600) };
    let read = |deadline| begin(client.read_by(never, get("n"), deadline));

    // A shorter deadline follows a longer one. Each call that ends makes room for the next.
    let first = read(later());
    (0..2).for_each(|_| assert_eq!(block_on(read(soon())), Err(Error::Unavailable)));
    let second = read(later());
    assert!(matches!(block_on(read(later())), Err(Error::Busy { why: Busy::Queue, .. })));
    // The core has taken all that came before.
    block_on(cluster.group(1, 1).status()).unwrap();
    cluster.crash(1);
    assert_eq!([first, second].map(block_on), [Err(Error::Stopped), Err(Error::Stopped)]);
}

#[test]
fn calls_that_wait_for_another_core_leave_room_on_their_own() {
    let mut cluster = Cluster::steady(1, 2, 2);
    cluster.settings(1).runtime.queue_requests_max = 4;
    let (sender, results) = std::sync::mpsc::channel();
    let service: Box<Service> = Box::new(move |core| {
        let sender = sender.clone();
        core.opt_out_of_glommio();
        Box::pin(async move {
            if core.core().0 > 0 {
                return;
            }
            let [own, other] = [1, 2].map(|group| core.client(GroupId(group)));
            other.propose_by(set("n", "v"), later()).await.unwrap();
            let never =
                ReadPolicy::Local { min_index: LogIndex(1 << 40), max_wait: Duration::from_secs(600) };
            let mut waiting = Vec::new();
            for _ in 0..6 {
                waiting.push(other.call(Request::read(never, get("n")), patience()));
                // This follows the other call through this core's inbox.
                sender.send(own.propose_by(set("n", "v"), later()).await.map(drop)).unwrap();
            }
        })
    });
    cluster.try_start(1, vec![service]).unwrap();
    (0..6).for_each(|_| assert_eq!(results.recv_timeout(patience()), Ok(Ok(()))));
}
