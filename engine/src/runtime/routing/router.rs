//! Runs the calls of one core, or of a client that is no node.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::{GroupId, Moment, NodeId};

use super::call::{Budget, Outcome, Running};
use super::channel::QUEUE_FULL;
use super::dial::{Dialler, PeerDialler};
use super::outgoing::Outgoing;
use super::pending::Pending;
use super::remote::Cluster;
use super::route::{Step, View};
use super::{courier, incoming, local};
use crate::api::{Action, CallError, Completions, Error};
use crate::ids::GroupLocation;
use crate::runtime::base::settings::RuntimeSettings;
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::executor::{self, clock, sleep};
use crate::runtime::identity::authenticator::{Authenticator, Permit};
use crate::runtime::net::connection::Detached;
use crate::runtime::shared::inbox::{Call, CallResult, InboxItem};
use crate::runtime::task::core_task::CoreTask;
use crate::runtime::task::port::Port;
use crate::wire::gossip::Greeting;

/// The most groups whose last server a core remembers.
const REMEMBERED_MAX: usize = 1 << 16;
/// Each paused call lengthens the next pause by this much, so that retries leave the core time for the election that they await.
const PAUSE_PER_CALL: Duration = Duration::from_micros(50);
/// How long another core of this node may take to refuse a request.
const REFUSAL_MAX: Duration = Duration::from_millis(250);

/// Where the calls come from.
enum Home {
    Core(Rc<CoreTask>, Arc<Authenticator>),
    /// A client that is no node. It has no replicas, so all its attempts go over connections.
    Outside(Arc<Cluster>),
}

/// The calls of one core, or of one client. It opens no port or connection before the first.
pub(crate) struct Router {
    home: Home,
    port: OnceCell<Port>,
    /// The calls that wait for `port`.
    pending: Pending,
    outgoing: RefCell<BTreeMap<NodeId, Rc<Outgoing>>>,
    last_served: RefCell<BTreeMap<GroupId, NodeId>>,
    running: Rc<Budget>,
    /// Half of `running`, so that a group without a leader cannot crowd out the others.
    paused: Rc<Budget>,
}

impl Router {
    pub(crate) fn new(task: Rc<CoreTask>, authenticator: Arc<Authenticator>) -> Rc<Router> {
        task.base.executor.spawn(courier::dispatch(task.clone(), authenticator.clone()));
        Router::at(Home::Core(task.clone(), authenticator), &task.base.node.settings.runtime)
    }

    pub(crate) fn outside(cluster: Arc<Cluster>) -> Rc<Router> {
        Router::at(Home::Outside(cluster.clone()), &cluster.settings)
    }

    fn at(home: Home, runtime: &RuntimeSettings) -> Rc<Router> {
        Rc::new(Router {
            running: Budget::new(runtime.queue_requests_max, runtime.queue_bytes_max),
            paused: Budget::new(runtime.queue_requests_max / 2, runtime.queue_bytes_max / 2),
            home,
            port: OnceCell::new(),
            pending: Pending::new(),
            outgoing: RefCell::default(),
            last_served: RefCell::default(),
        })
    }

    /// Starts a call, and usually sends its first attempt.
    pub(crate) fn start(self: &Rc<Router>, call: Call, reply: ReplySender<CallResult>) {
        let Some((call, reply)) = self.keep_or_pass_on(call, reply) else { return };
        match self.running.take(call.bytes()) {
            Some(share) => self.advance(Running::new(call, share, reply)),
            None => reply.send(Err(CallError::new(call.group, QUEUE_FULL))),
        }
    }

    /// Leaves a call to its group's core if it may have to wait, or if this one has many. So the limits on calls add up over the cores, and
    /// a core that stalls cannot use up those of the others.
    fn keep_or_pass_on(
        &self,
        call: Call,
        reply: ReplySender<CallResult>,
    ) -> Option<(Call, ReplySender<CallResult>)> {
        let Home::Core(task, _) = &self.home else { return Some((call, reply)) };
        let base = &task.base;
        if base.node.settings.cores == 1 {
            return Some((call, reply));
        }
        let (location, leader) = base.location_and_leader(call.group);
        let core = location.map_or_else(|| base.node.core_for(call.group), |location| location.core);
        if core == base.id || (leader.is_some() && !self.running.is_half_used()) {
            return Some((call, reply));
        }
        let mut item = Some(InboxItem::Call(call, reply));
        if let (Err(error), Some(InboxItem::Call(call, reply))) =
            (base.node.inbox(core).offer(&mut item), item)
        {
            reply.send(Err(CallError::new(call.group, error)));
        }
        None
    }

    /// Serves a connection on which another node forwards requests.
    pub(crate) fn adopt(&self, socket: Detached, greeting: Box<Greeting>, permit: Permit) {
        executor::current().spawn(incoming::serve(self.task().clone(), socket, greeting, permit));
    }

    /// Follows a call's route until it has to wait, or ends.
    fn advance(self: &Rc<Router>, mut call: Running) {
        while call.is_wanted(clock::now()) {
            let (me, (location, leader)) = match &self.home {
                Home::Core(task, _) => {
                    (task.base.node.settings.node, task.base.location_and_leader(call.route.group))
                }
                Home::Outside(_) => (NodeId::NONE, (None, NodeId::NONE)),
            };
            let last_served =
                self.last_served.borrow().get(&call.route.group).copied().unwrap_or(NodeId::NONE);
            let view = View { me, has_slot: location.is_some(), leader, last_served };
            let nodes = || match &self.home {
                Home::Core(task, _) => task.base.node.known_nodes.ids(),
                Home::Outside(cluster) => cluster.nodes(),
            };
            let node = match call.route.next(&view, nodes) {
                Step::Ask(node) => node,
                Step::Pause(pause) => return self.pause(call, pause),
                Step::Fail(error) => return call.fail(error),
            };
            (call.node, call.is_node_new) = (node, node != leader && node != last_served);
            let refusal = if node == view.me {
                match self.check_local(&call, location, leader) {
                    Ok(()) => return self.ask_here(call, location),
                    Err(error) => error,
                }
            } else {
                match self.outgoing(node, &call.route.action) {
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
    fn on_outcome(self: &Rc<Router>, mut call: Running, outcome: Outcome<'_>) {
        match outcome {
            Ok((index, reply)) => {
                if call.is_node_new && call.route.near().is_none() {
                    self.remember(call.route.group, call.node);
                }
                call.succeed(index, reply);
            }
            // The other nodes have gone on without it.
            Err(Error::LeftOut) if matches!(self.home, Home::Outside(_)) => {
                self.on_outcome(call, Err(Error::ReplicaFailed { node: NodeId::NONE }))
            }
            Err(error) => match call.route.on_failure(call.node, error) {
                Ok(()) => self.advance(call),
                Err(error) => call.fail(error),
            },
        }
    }

    /// Refuses a write that this node cannot take. An attempt that the deadline interrupted would make the call `Indeterminate`.
    fn check_local(
        &self,
        call: &Running,
        location: Option<GroupLocation>,
        leader: NodeId,
    ) -> Result<(), Error> {
        let (base, route) = (&self.task().base, &call.route);
        if route.action.is_read() || matches!(route.action, Action::Operate { .. } | Action::Maintain { .. })
        {
            return Ok(());
        }
        let Some(location) = location else {
            // Only a request for data follows a merge.
            let absence = route.kind().map(|_| base.node.registry.absence(route.group));
            return Err(absence.unwrap_or(Error::NoSuchGroup));
        };
        if location.core != base.id {
            // That core gives the better reason, but its refusal takes time.
            let may_ask = leader == call.node || clock::now().after(REFUSAL_MAX) < call.deadline;
            return may_ask.then_some(()).ok_or(Error::NotLeader { leader });
        }
        // Asking the core would end its batch of proposals, so a first attempt relies on the last turn.
        if leader == call.node && route.is_first_attempt() {
            return Ok(());
        }
        self.task().with_group(location.slot, |core, slot| core.check_leader(slot))?
    }

    fn ask_here(self: &Rc<Router>, call: Running, location: Option<GroupLocation>) {
        let Some(kind) = call.route.kind() else { return self.execute(call) };
        let port = self.port.get_or_init(|| {
            executor::current().spawn(self.clone().take_answers());
            Port::open(self.task().clone())
        });
        self.pending.ask(call, |id, call| port.ask_at(location, id, call.route.group, kind, &call.payload));
    }

    async fn take_answers(self: Rc<Router>) {
        let port = self.port.get().expect("a task never runs while it is being spawned");
        let take = async {
            let mut answers = Completions::default();
            loop {
                port.answers(&mut answers).await;
                for (answer, reply) in answers.iter() {
                    if let Some(call) = self.pending.take(answer.token) {
                        self.on_outcome(call, answer.result.map(|index| (index, reply)));
                    }
                }
            }
        };
        take.or(self.pending.expire()).await
    }

    /// Makes an attempt on this node that no port takes.
    #[cold]
    fn execute(self: &Rc<Router>, mut call: Running) {
        let router = self.clone();
        executor::current().spawn(async move {
            call.route.on_sent();
            let (group, action) = (call.route.group, call.route.action.clone());
            let attempt = local::execute(&router.task().base.node, group, action, call.payload.clone());
            match until(call.deadline, attempt).await {
                Some(Ok((index, reply))) => router.on_outcome(call, Ok((index, &reply))),
                Some(Err(error)) => router.on_outcome(call, Err(error)),
                None => call.give_up(),
            }
        });
    }

    #[cold]
    fn pause(self: &Rc<Router>, call: Running, pause: Duration) {
        let Some(share) = self.paused.take(call.bytes()) else {
            let error = call.route.unless_in_doubt(QUEUE_FULL);
            return call.fail(error);
        };
        let (router, pause) = (self.clone(), pause + PAUSE_PER_CALL * self.paused.calls());
        executor::current().spawn(async move {
            sleep(pause.min(call.deadline.since(clock::now()))).await;
            drop(share);
            router.advance(call);
        });
    }

    #[cold]
    fn await_dial(self: &Rc<Router>, call: Running, outgoing: Rc<Outgoing>) {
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

    fn task(&self) -> &Rc<CoreTask> {
        match &self.home {
            Home::Core(task, _) => task,
            Home::Outside(_) => unreachable!("a route never chooses the node NONE"),
        }
    }

    fn level(&self) -> u16 {
        match &self.home {
            Home::Core(task, _) => task.level.get(),
            Home::Outside(cluster) => cluster.level(),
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
    fn outgoing(self: &Rc<Router>, to: NodeId, action: &Action) -> Result<Rc<Outgoing>, Error> {
        if self.level() < action.level() {
            return Err(Error::NeedsLevel { level: action.level() });
        }
        let mut all = self.outgoing.borrow_mut();
        if let Some(outgoing) = all.get(&to).filter(|outgoing| !outgoing.is_retired()) {
            return Ok(outgoing.clone());
        }
        let dialler: Box<dyn Dialler> = match &self.home {
            Home::Core(task, authenticator) => {
                let node = &task.base.node;
                let peer =
                    node.peer(to).filter(|_| !node.known_nodes.is_removed(to)).ok_or(Error::NoSuchGroup)?;
                Box::new(PeerDialler { task: task.clone(), authenticator: authenticator.clone(), peer })
            }
            // It may be a new node, of which the next welcome tells.
            Home::Outside(cluster) => cluster.dialler(to).ok_or(Error::Unavailable)?,
        };
        let failures = all.get(&to).map_or(0, |last| last.failures());
        let (outgoing, router) = (Rc::new(Outgoing::new(dialler, failures)), self.clone());
        executor::current()
            .spawn(outgoing.clone().run(move |call, outcome| router.on_outcome(call, outcome)));
        all.insert(to, outgoing.clone());
        Ok(outgoing)
    }
}

/// `None` if `deadline` comes first.
async fn until<T>(deadline: Moment, work: impl Future<Output = T>) -> Option<T> {
    let too_late = async {
        sleep(deadline.since(clock::now())).await;
        None
    };
    async { Some(work.await) }.or(too_late).await
}
