//! Runs the calls of one core, or of a client that is no node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::{GroupId, Moment, NodeId};

use super::call::{Budget, Call, CallResult, Outcome, Running};
use super::channel::QUEUE_FULL;
use super::dial::Dialler;
use super::outgoing::Outgoing;
use super::paths::Paths;
use super::remote::Cluster;
use super::retries::RetryBudget;
use super::route::{Step, View};
use crate::api::{Action, CallError, Error, Wait, deadline_margin};
use crate::executor::reply::{ReplyBatch, ReplySender};
use crate::executor::{self, clock, sleep};
use crate::ids::{CoreId, GroupLocation};
use crate::settings::Settings;

/// The most groups whose last server a core remembers.
const REMEMBERED_MAX: usize = 1 << 16;
/// The most connections of a client to single cores: in all, and on one node.
const CORE_CONNECTIONS_MAX: usize = 64;
const NODE_CORE_CONNECTIONS_MAX: usize = 16;
/// Each paused call lengthens the next pause by this much, so that retries leave the core time for the election that they await.
const PAUSE_PER_CALL: Duration = Duration::from_micros(50);
/// The shortest pause of a call that finds the budget for retries empty.
const BUDGET_PAUSE: Duration = Duration::from_millis(5);
/// The most answers that are delivered together.
const BATCH_MAX: usize = 128;
/// The most boxes of ended calls that are kept for new ones.
const SPARE_MAX: usize = 1024;

/// What a router needs of the core that it runs on.
pub trait HomeCore {
    fn node(&self) -> NodeId;
    fn nodes(&self) -> Vec<NodeId>;
    fn level(&self) -> u16;
    fn location_and_leader(&self, group: GroupId) -> (Option<GroupLocation>, NodeId);
    fn dialler(&self, to: NodeId) -> Result<Box<dyn Dialler>, Error>;
    /// Returns the call, unless it has left it to another core.
    fn keep_or_pass_on(
        &self,
        call: Call,
        reply: ReplySender<CallResult>,
        running: &Budget,
    ) -> Option<(Call, ReplySender<CallResult>)>;
    /// Fails if an attempt on this node would be refused.
    fn check_local(
        &self,
        call: &Running,
        location: Option<GroupLocation>,
        leader: NodeId,
    ) -> Result<(), Error>;
    /// Makes an attempt on this node, which ends in [`Router::on_outcome`].
    fn ask_here(self: Rc<Self>, router: &Rc<Router>, call: Box<Running>, location: Option<GroupLocation>);
}

/// Where the calls come from.
enum Home {
    Core(Rc<dyn HomeCore>),
    /// A client that is no node. It has no replicas, so all its attempts go over connections.
    Outside(Paths),
}

/// The calls of one core, or of one client. It opens no port or connection before the first.
pub struct Router {
    home: Home,
    outgoing: RefCell<BTreeMap<NodeId, Rc<Outgoing>>>,
    /// Those of a client to single cores.
    to_cores: RefCell<BTreeMap<(NodeId, CoreId), Rc<Outgoing>>>,
    last_served: RefCell<BTreeMap<GroupId, NodeId>>,
    running: Rc<Budget>,
    /// Half of `running`, so that a group without a leader cannot crowd out the others.
    paused: Rc<Budget>,
    retries: RetryBudget,
    answers: RefCell<ReplyBatch<CallResult>>,
    #[allow(clippy::vec_box, reason = "the boxes are what is kept")]
    spare: RefCell<Vec<Box<Running>>>,
}

impl Router {
    pub fn on_core(core: Rc<dyn HomeCore>, settings: &Settings) -> Rc<Router> {
        Router::at(Home::Core(core), settings)
    }

    pub(crate) fn outside(cluster: Arc<Cluster>) -> Rc<Router> {
        Router::at(Home::Outside(Paths::new(cluster.clone())), &cluster.settings)
    }

    fn at(home: Home, runtime: &Settings) -> Rc<Router> {
        Rc::new(Router {
            running: Budget::new(runtime.queue_requests_max, runtime.queue_bytes_max),
            paused: Budget::new(runtime.queue_requests_max / 2, runtime.queue_bytes_max / 2),
            retries: RetryBudget::default(),
            answers: RefCell::default(),
            spare: RefCell::default(),
            home,
            outgoing: RefCell::default(),
            to_cores: RefCell::default(),
            last_served: RefCell::default(),
        })
    }

    /// Starts a call, and usually sends its first attempt.
    pub fn start(self: &Rc<Router>, call: Call, reply: ReplySender<CallResult>) {
        self.start_at(clock::now(), call, reply);
    }

    /// [`Router::start`] for the calls of a batch, which share a reading of the clock.
    #[inline]
    pub fn start_at(self: &Rc<Router>, now: Moment, call: Call, reply: ReplySender<CallResult>) {
        let kept = match &self.home {
            Home::Core(core) => core.keep_or_pass_on(call, reply, &self.running),
            Home::Outside(_) => Some((call, reply)),
        };
        let Some((call, reply)) = kept else { return };
        let Some(share) = self.running.take(call.bytes()) else {
            return reply.send(Err(CallError::new(call.group, QUEUE_FULL).after(Wait::Turn)));
        };
        let call = match self.spare.borrow_mut().pop() {
            Some(mut spare) => {
                *spare = Running::new(call, share, reply);
                spare
            }
            None => Box::new(Running::new(call, share, reply)),
        };
        self.advance(call, now);
    }

    /// Follows a call's route until it has to wait, or ends.
    fn advance(self: &Rc<Router>, mut call: Box<Running>, now: Moment) {
        while call.goes_on(now) {
            let (me, (location, leader)) = match &self.home {
                Home::Core(core) => (core.node(), core.location_and_leader(call.route.group)),
                Home::Outside(_) => (NodeId::NONE, (None, NodeId::NONE)),
            };
            let last_served =
                self.last_served.borrow().get(&call.route.group).copied().unwrap_or(NodeId::NONE);
            let view = View { me, has_slot: location.is_some(), leader, last_served };
            let nodes = || match &self.home {
                Home::Core(core) => core.nodes(),
                Home::Outside(paths) => paths.cluster.nodes(),
            };
            let node = match call.route.next(&view, nodes) {
                Step::Ask(node) => node,
                Step::Pause(pause) => return self.pause(call, pause),
                Step::Fail(error) => return call.fail(error),
            };
            (call.node, call.is_node_new) = (node, node != leader && node != last_served);
            let refusal = if let Home::Core(core) = &self.home
                && node == view.me
            {
                match core.check_local(&call, location, leader) {
                    Ok(()) => return core.clone().ask_here(self, call, location),
                    Err(error) => error,
                }
            } else {
                match self.outgoing(node, call.route.group, &call.route.action) {
                    Ok(outgoing) if outgoing.is_worth_awaiting() => return self.await_dial(call, outgoing),
                    Ok(outgoing) => match outgoing.expiry(call.deadline) {
                        Ok(expires) => return outgoing.forward(call, expires),
                        Err(error) => error,
                    },
                    Err(error) => error,
                }
            };
            if let Err(error) = call.route.on_failure(node, refusal) {
                return call.fail(error);
            }
        }
        call.give_up();
    }

    /// Takes the end of an attempt.
    pub fn on_outcome(self: &Rc<Router>, call: Box<Running>, outcome: Outcome<'_>) {
        self.on_batched_outcome(call, outcome);
        self.deliver();
    }

    /// Passes the answers so far to their callers.
    pub fn deliver(&self) {
        // A waker may run any code.
        let mut answers = self.answers.take();
        answers.deliver();
        self.answers.replace(answers);
    }

    /// Takes one of several outcomes that have arrived together. Call [`Router::deliver`] after the last.
    pub fn on_batched_outcome(self: &Rc<Router>, mut call: Box<Running>, outcome: Outcome<'_>) {
        match outcome {
            Ok((index, reply)) => {
                if call.is_node_new && call.route.near().is_none() {
                    self.remember(call.route.group, call.node);
                }
                self.retries.on_answer();
                let batched = call.succeed(index, reply, &mut self.answers.borrow_mut());
                if self.spare.borrow().len() < SPARE_MAX {
                    self.spare.borrow_mut().push(call);
                }
                if batched >= BATCH_MAX {
                    self.deliver();
                }
            }
            // The other nodes have gone on without it.
            Err(Error::LeftOut) if matches!(self.home, Home::Outside(_)) => {
                self.on_outcome(call, Err(Error::ReplicaFailed { node: NodeId::NONE }))
            }
            Err(error) => match call.route.on_failure(call.node, error) {
                Ok(()) => self.advance(call, clock::now()),
                Err(error) => call.fail(error),
            },
        }
    }

    #[cold]
    fn pause(self: &Rc<Router>, call: Box<Running>, pause: Duration) {
        let Some(share) = self.paused.take(call.bytes()) else {
            let error = call.route.unless_in_doubt(QUEUE_FULL);
            return call.give_up_with(error);
        };
        let (router, pause) = (self.clone(), pause + PAUSE_PER_CALL * self.paused.calls());
        executor::current().spawn(async move {
            if call.is_held_back() {
                router.await_budget(&call, pause).await;
            } else {
                sleep(pause.min(call.search_end().since(clock::now()))).await;
            }
            drop(share);
            router.advance(call, clock::now());
        });
    }

    /// Waits until a refused call may be repeated, or else until its deadline. A retry just before that would only add work.
    async fn await_budget(&self, call: &Running, mut pause: Duration) {
        let margin = deadline_margin(call.deadline.since(call.began), Duration::ZERO);
        while call.is_awaited() && clock::now() < call.deadline {
            let left = call.deadline.since(clock::now());
            let is_in_time = pause.saturating_add(margin) < left;
            sleep(if is_in_time { pause } else { left }).await;
            if is_in_time && self.retries.take(clock::now()) {
                return;
            }
            pause = BUDGET_PAUSE + PAUSE_PER_CALL * self.paused.calls();
        }
    }

    #[cold]
    fn await_dial(self: &Rc<Router>, mut call: Box<Running>, outgoing: Rc<Outgoing>) {
        if call.route.wait == Wait::Turn {
            call.route.wait = Wait::Connection;
        }
        let router = self.clone();
        executor::current().spawn(async move {
            until(call.deadline, outgoing.dialled()).await;
            match outgoing.expiry(call.deadline) {
                _ if !call.is_wanted(clock::now()) => call.give_up(),
                Ok(expires) => outgoing.forward(call, expires),
                Err(error) => router.on_outcome(call, Err(error)),
            }
        });
    }

    fn level(&self) -> u16 {
        match &self.home {
            Home::Core(core) => core.level(),
            Home::Outside(paths) => paths.cluster.level(),
        }
    }

    fn remember(&self, group: GroupId, node: NodeId) {
        let mut last_served = self.last_served.borrow_mut();
        if last_served.len() >= REMEMBERED_MAX {
            last_served.pop_first();
        }
        last_served.insert(group, node);
    }

    /// The connection on which to send `action` to a node. It is dialled if necessary.
    fn outgoing(
        self: &Rc<Router>,
        to: NodeId,
        group: GroupId,
        action: &Action,
    ) -> Result<Rc<Outgoing>, Error> {
        if self.level() < action.level() {
            return Err(Error::NeedsLevel { level: action.level() });
        }
        if let Some(outgoing) = self.core_connection(to, group) {
            return Ok(outgoing);
        }
        let mut all = self.outgoing.borrow_mut();
        if let Some(outgoing) = all.get(&to).filter(|outgoing| !outgoing.is_retired()) {
            return Ok(outgoing.clone());
        }
        let outgoing = self.dial(self.dialler(to)?, all.get(&to).map_or(0, |last| last.failures()));
        all.insert(to, outgoing.clone());
        Ok(outgoing)
    }

    /// A client's connection to the core that has `group`. No call waits for one, since any core passes requests on.
    fn core_connection(self: &Rc<Router>, to: NodeId, group: GroupId) -> Option<Rc<Outgoing>> {
        let Home::Outside(paths) = &self.home else { return None };
        let (core, mut all) = (paths.core(to, group)?, self.to_cores.borrow_mut());
        if let Some(outgoing) = all.get(&(to, core)) {
            return outgoing.is_up().then(|| outgoing.clone());
        }
        let on_node = all.range((to, CoreId(0))..=(to, CoreId(u16::MAX)));
        if all.len() < CORE_CONNECTIONS_MAX && on_node.count() < NODE_CORE_CONNECTIONS_MAX {
            all.insert((to, core), self.dial(paths.dialler(to, Some(core))?, 0));
        }
        None
    }

    pub fn dialler(&self, to: NodeId) -> Result<Box<dyn Dialler>, Error> {
        match &self.home {
            Home::Core(core) => core.dialler(to),
            // It may be a new node, of which the next welcome tells.
            Home::Outside(paths) => paths.dialler(to, None).ok_or(Error::Unavailable),
        }
    }

    fn dial(self: &Rc<Router>, dialler: Box<dyn Dialler>, failures: usize) -> Rc<Outgoing> {
        let outgoing = Rc::new(Outgoing::new(dialler, failures));
        let (router, running) = (self.clone(), outgoing.clone());
        executor::current().spawn(async move {
            running
                .clone()
                .run(|call, outcome| router.on_batched_outcome(call, outcome), || router.deliver())
                .await;
            router.to_cores.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &running));
        });
        outgoing
    }
}

/// `None` if `deadline` comes first.
pub async fn until<T>(deadline: Moment, work: impl Future<Output = T>) -> Option<T> {
    let too_late = async {
        sleep(deadline.since(clock::now())).await;
        None
    };
    async { Some(work.await) }.or(too_late).await
}
