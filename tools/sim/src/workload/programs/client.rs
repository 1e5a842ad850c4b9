//! What a program sees of the simulator.

use std::cell::RefCell;
use std::fmt;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use logdrive::api::{Answer, CallError, Caller, Request};
use logdrive_shard::{GroupId, Random};

use crate::clock::Nanos;
use crate::plan::inputs::START;

/// A client of a simulated cluster. It is a [`Caller`], like the `GroupClient` of a real one, and retries by the same rules.
///
/// It is a program's only source of time and randomness, and its futures are the only ones that ever become ready.
#[derive(Clone)]
pub struct SimClient {
    group: GroupId,
    /// The node that the program runs on, from 0.
    node: usize,
    mailbox: Rc<RefCell<Mailbox>>,
}

impl SimClient {
    pub(crate) fn new(group: GroupId, node: usize, mailbox: &Rc<RefCell<Mailbox>>) -> SimClient {
        SimClient { group, node, mailbox: Rc::clone(mailbox) }
    }

    /// The group that calls start at. A program gets a client of group 1.
    pub fn id(&self) -> GroupId {
        self.group
    }

    /// A new stream of random numbers, which the run's seed determines.
    pub fn random(&self) -> Random {
        Random::new(self.mailbox.borrow_mut().random.next_u64())
    }

    /// The simulated time since the run began.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.mailbox.borrow().now - START)
    }

    /// Waits in simulated time.
    pub fn sleep(&self, duration: Duration) -> SimFuture<()> {
        let (promise, future) = promise();
        self.mailbox.borrow_mut().timers.push((nanos(duration), promise));
        future
    }
}

impl Caller for SimClient {
    type Call = SimFuture<CallResult>;

    fn call(&self, request: Request, patience: Duration) -> SimFuture<CallResult> {
        let (promise, future) = promise();
        let call =
            NewCall { group: self.group, node: self.node, request, patience: nanos(patience), promise };
        self.mailbox.borrow_mut().calls.push(call);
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
pub struct SimFuture<T>(Rc<RefCell<Shared<T>>>);

impl<T> Future for SimFuture<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let mut shared = self.0.borrow_mut();
        shared.waker = Some(context.waker().clone());
        shared.value.take().map_or(Poll::Pending, Poll::Ready)
    }
}

pub(crate) type CallResult = Result<Answer, CallError>;

struct Shared<T> {
    value: Option<T>,
    waker: Option<Waker>,
}

/// The other end of a [`SimFuture`].
pub(crate) struct Promise<T>(Weak<RefCell<Shared<T>>>);

impl<T> Promise<T> {
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.strong_count() > 0
    }

    pub(crate) fn keep(self, value: T) {
        let Some(shared) = self.0.upgrade() else { return };
        let before = shared.replace(Shared { value: Some(value), waker: None });
        before.waker.into_iter().for_each(Waker::wake);
    }
}

fn promise<T>() -> (Promise<T>, SimFuture<T>) {
    let shared = Rc::new(RefCell::new(Shared { value: None, waker: None }));
    (Promise(Rc::downgrade(&shared)), SimFuture(shared))
}

/// A duration that can be added to any time of a run.
fn nanos(duration: Duration) -> Nanos {
    duration.as_nanos().min(1 << 60) as Nanos
}

pub(crate) struct NewCall {
    pub(crate) group: GroupId,
    pub(crate) node: usize,
    pub(crate) request: Request,
    pub(crate) patience: Nanos,
    pub(crate) promise: Promise<CallResult>,
}

/// What all programs share with the world.
pub(crate) struct Mailbox {
    pub(crate) now: Nanos,
    pub(crate) random: Random,
    pub(crate) calls: Vec<NewCall>,
    pub(crate) timers: Vec<(Nanos, Promise<()>)>,
}
