//! What a program sees of the simulator.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use logdrive::api::{Answer, CallError, Caller, Error, Request};
use logdrive::runtime::{Dispatch, GroupClient, ReplyReceiver, ReplySender, reply};
use logdrive_shard::{GroupId, NodeId, Random};

use crate::clock::Nanos;
use crate::machine::journal::lock;
use crate::plan::inputs::START;

/// A client of a simulated cluster. It is a [`Caller`], like the `GroupClient` of a real one, and retries by the same rules.
///
/// It is a program's only source of time and randomness, and its futures are the only ones that ever become ready.
#[derive(Clone)]
pub struct SimClient {
    group: GroupId,
    /// The node that the program runs on, from 0.
    pub(crate) node: usize,
    mailbox: Arc<Mutex<Mailbox>>,
}

impl SimClient {
    pub(crate) fn new(group: GroupId, node: usize, mailbox: &Arc<Mutex<Mailbox>>) -> SimClient {
        SimClient { group, node, mailbox: Arc::clone(mailbox) }
    }

    /// The group that calls start at. A program gets a client of group 1.
    pub fn id(&self) -> GroupId {
        self.group
    }

    /// A new stream of random numbers, which the run's seed determines.
    pub fn random(&self) -> Random {
        Random::new(lock(&self.mailbox).random.next_u64())
    }

    /// The simulated time since the run began.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(lock(&self.mailbox).now - START)
    }

    /// Waits in simulated time.
    pub fn sleep(&self, duration: Duration) -> SimFuture<()> {
        let (promise, future) = promise();
        lock(&self.mailbox).timers.push((nanos(duration), promise));
        future
    }

    /// The production client of this node.
    pub(crate) fn group_client(&self, group: GroupId) -> GroupClient {
        GroupClient::new(Arc::new(self.clone()), group)
    }

    /// Makes one attempt at this node's own replica.
    pub(crate) fn ask_locally(&self, group: GroupId, request: Request) -> SimFuture<CallResult> {
        let (promise, future) = promise();
        let call = NewCall { group, node: self.node, members: Vec::new(), request, patience: None, promise };
        lock(&self.mailbox).calls.push(call);
        future
    }

    fn send(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        patience: Duration,
        promise: ReplySender<CallResult>,
    ) {
        let (members, patience) = (members.to_vec(), Some(nanos(patience)));
        lock(&self.mailbox).calls.push(NewCall {
            group,
            node: self.node,
            members,
            request,
            patience,
            promise,
        });
    }
}

impl Dispatch for SimClient {
    #[allow(
        clippy::disallowed_methods,
        reason = "there is no other way to an `Instant`, and runs see only differences"
    )]
    fn now(&self) -> Instant {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        *ORIGIN + self.now()
    }

    fn simulated_timer(&self, time: Duration) -> Option<ReplyReceiver<()>> {
        Some(self.sleep(time).0)
    }

    fn dispatch(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        patience: Duration,
        reply: ReplySender<CallResult>,
    ) -> Result<(), Error> {
        self.send(group, members, request, patience, reply);
        Ok(())
    }
}

impl Caller for SimClient {
    type Call = SimFuture<CallResult>;

    fn call(&self, request: Request, patience: Duration) -> SimFuture<CallResult> {
        let (promise, future) = promise();
        self.send(self.group, &[], request, patience, promise);
        future
    }

    fn for_group(&self, group: GroupId) -> SimClient {
        SimClient { group, ..self.clone() }
    }
}

impl fmt::Debug for SimClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimClient").field("group", &self.group).finish_non_exhaustive()
    }
}

/// A call or a pause of a [`SimClient`]. It has already begun. A call that is dropped makes no further attempts.
#[must_use]
pub struct SimFuture<T>(ReplyReceiver<T>);

impl<T> Future for SimFuture<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        ready!(Pin::new(&mut self.0).poll(context)).map_or(Poll::Pending, Poll::Ready)
    }
}

pub(crate) type CallResult = Result<Answer, CallError>;

pub(crate) fn promise<T>() -> (ReplySender<T>, SimFuture<T>) {
    let (sender, receiver) = reply();
    (sender, SimFuture(receiver))
}

/// A duration that can be added to any time of a run.
fn nanos(duration: Duration) -> Nanos {
    duration.as_nanos().min(1 << 60) as Nanos
}

pub(crate) struct NewCall {
    pub(crate) group: GroupId,
    pub(crate) node: usize,
    pub(crate) members: Vec<NodeId>,
    pub(crate) request: Request,
    /// `None` for a single attempt at the caller's own node.
    pub(crate) patience: Option<Nanos>,
    pub(crate) promise: ReplySender<CallResult>,
}

/// What all programs share with the world.
pub(crate) struct Mailbox {
    pub(crate) now: Nanos,
    pub(crate) random: Random,
    pub(crate) calls: Vec<NewCall>,
    pub(crate) timers: Vec<(Nanos, ReplySender<()>)>,
}
