//! A client that is no node. One thread runs the same router as a core, over the nodes' client addresses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use logdrive_shard::{GroupId, NodeId};

use super::group_client::{Dispatch, checked_call};
use super::inbox::Inbox;
use crate::api::{Answer, CallError, Error, Request};
use crate::executor::reply::{ReplySender, reply};
use crate::executor::{self, Executor, clock, sleep};
use crate::routing::remote::{Cluster, DialFailures, RemoteOptions};
use crate::routing::router::Router;

/// The pause between two rounds over the seeds: at first, and later while no node answers.
const SEED_PAUSE_FIRST: Duration = Duration::from_millis(100);
const SEED_PAUSE: Duration = Duration::from_secs(1);
/// How long the thread runs its tasks before it looks at its sockets.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// How many calls ahead the thread fetches what their callers have written.
const PREFETCH_DISTANCE: usize = 2;

/// The connections of one process to a cluster. Its thread ends when it is dropped.
pub struct Remote {
    inbox: Arc<Inbox>,
    cluster: Arc<Cluster>,
    payload_bytes_max: u32,
}

impl Remote {
    /// Tries the seeds until one answers, one refuses, or `patience` has passed.
    pub async fn connect(options: RemoteOptions, patience: Duration) -> Result<Remote, DialFailures> {
        let cluster = Arc::new(Cluster::new(options));
        let inbox = Inbox::new(cluster.settings.queue_requests_max, cluster.settings.queue_bytes_max);
        let mut remote = Remote { inbox: Arc::new(inbox), cluster: cluster.clone(), payload_bytes_max: 0 };
        let ((connected, waiting), inbox) = (reply(), remote.inbox.clone());
        let no_thread = |error| DialFailures::of("the client's thread", error);
        let thread = move || match Executor::new(POLL_INTERVAL, Duration::ZERO) {
            Ok(executor) => executor.block_on(run(cluster, inbox, patience, connected)),
            Err(error) => connected.send(Err(no_thread(error))),
        };
        std::thread::Builder::new().name("logdrive-client".into()).spawn(thread).map_err(no_thread)?;
        waiting.await.unwrap_or_else(|| Err(remote.failures()))?;
        remote.payload_bytes_max = remote.cluster.payload_bytes_max();
        Ok(remote)
    }

    /// Why nodes cannot be reached, to explain a call that has timed out.
    pub fn failures(&self) -> DialFailures {
        self.cluster.failures()
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.inbox.close();
    }
}

impl Dispatch for Remote {
    fn now(&self) -> Instant {
        clock::instant()
    }

    fn history(&self) -> (u64, u64) {
        self.cluster.history()
    }

    fn dispatch(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        patience: Duration,
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        self.dispatch_search(group, members, request, [patience; 2], reply)
    }

    fn dispatch_search(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        [search, patience]: [Duration; 2],
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        let call =
            checked_call(group, members, request, patience, self.payload_bytes_max)?.searching_for(search);
        self.inbox.put(call, reply)
    }
}

async fn run(
    cluster: Arc<Cluster>,
    inbox: Arc<Inbox>,
    patience: Duration,
    connected: ReplySender<Result<(), DialFailures>>,
) {
    let deadline = clock::now().after(patience);
    while !cluster.discover().await {
        if cluster.failures().has_refusal() || clock::now() >= deadline || !connected.is_awaited() {
            return connected.send(Err(cluster.failures()));
        }
        sleep(SEED_PAUSE_FIRST).await;
    }
    connected.send(Ok(()));
    let (router, mut items) = (Router::outside(cluster.clone()), Vec::new());
    executor::current().spawn(async move {
        loop {
            sleep(SEED_PAUSE).await;
            if cluster.has_lost_all_nodes() {
                cluster.discover().await;
            }
        }
    });
    while inbox.take(&mut items).await {
        let (now, mut calls) = (clock::now(), items.drain(..));
        while let Some((call, reply)) = calls.next() {
            if let Some((later, reply)) = calls.as_slice().get(PREFETCH_DISTANCE) {
                later.prefetch();
                reply.prefetch();
            }
            router.start_at(now, call, reply);
        }
        // Callers that keep the inbox full must not keep the answers from being read.
        executor::notify::yield_once().await;
    }
}
