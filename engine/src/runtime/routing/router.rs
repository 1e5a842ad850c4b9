//! Runs the calls of one core.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, NodeId};

use super::channel::QUEUE_FULL;
use super::local::Local;
use super::outgoing::Outgoing;
use super::pending::Outcome;
use super::route::{Route, Step, View};
use super::{courier, incoming};
use crate::api::{Action, Answer, CallError, Error};
use crate::levels;
use crate::mesh::Kind;
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::executor::{clock, sleep};
use crate::runtime::identity::authenticator::{Authenticator, Permit};
use crate::runtime::net::connection::Detached;
use crate::runtime::shared::inbox::Call;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::gossip::Greeting;

/// The most groups whose last server a core remembers.
const REMEMBERED_MAX: usize = 1 << 16;
/// Each paused call lengthens the next pause by this much, so that retries leave the core time for the election that they await.
const PAUSE_PER_CALL: Duration = Duration::from_micros(50);

/// The calls of one core. It opens no port or connection before the first.
pub(crate) struct Router {
    task: Rc<CoreTask>,
    authenticator: Arc<Authenticator>,
    local: OnceCell<Rc<Local>>,
    outgoing: RefCell<BTreeMap<NodeId, Rc<Outgoing>>>,
    last_served: RefCell<BTreeMap<GroupId, NodeId>>,
    running: Budget,
    /// Half of `running`, so that a group without a leader cannot crowd out the others.
    paused: Budget,
}

/// A call in progress.
struct Running {
    route: Route,
    payload: Vec<u8>,
    deadline: Moment,
    reply: Option<ReplySender<Result<Answer, CallError>>>,
}

impl Router {
    pub(crate) fn new(task: Rc<CoreTask>, authenticator: Arc<Authenticator>) -> Rc<Router> {
        let runtime = &task.base.node.settings.runtime;
        task.base.executor.spawn(courier::dispatch(task.clone(), authenticator.clone()));
        Rc::new(Router {
            running: Budget::new(runtime.queue_requests_max, runtime.queue_bytes_max),
            paused: Budget::new(runtime.queue_requests_max / 2, runtime.queue_bytes_max / 2),
            task,
            authenticator,
            local: OnceCell::new(),
            outgoing: RefCell::default(),
            last_served: RefCell::default(),
        })
    }

    /// Starts a call.
    pub(crate) fn start(self: &Rc<Router>, call: Call, reply: ReplySender<Result<Answer, CallError>>) {
        let (router, bytes) = (self.clone(), call.bytes());
        let Call { group, members, action, payload, deadline } = call;
        let mut call =
            Running { route: Route::new(group, action, members), payload, deadline, reply: Some(reply) };
        self.task.base.executor.spawn(async move {
            let too_late = async {
                sleep(deadline.since(clock::now())).await;
                None
            };
            let result =
                futures_lite::future::or(async { Some(router.run(&mut call, bytes).await) }, too_late).await;
            call.finish(result.unwrap_or(Err(call.route.on_deadline())));
        });
    }

    /// Serves a connection on which another node forwards requests.
    pub(crate) fn adopt(&self, socket: Detached, greeting: Box<Greeting>, permit: Permit) {
        self.task.base.executor.spawn(incoming::serve(
            self.task.clone(),
            self.local().clone(),
            socket,
            greeting,
            permit,
        ));
    }

    async fn run(&self, call: &mut Running, bytes: u64) -> Result<Answer, Error> {
        let _running = self.running.take(bytes).ok_or(QUEUE_FULL)?;
        while call.is_wanted() {
            let group = call.route.group;
            let view = self.view(group);
            match call.route.next(&view, || self.task.base.node.known_nodes.ids()) {
                Step::Ask(node) => match self.ask(node, call).await {
                    Ok((index, reply)) => {
                        if node != view.leader && node != view.last_served {
                            self.remember(group, node);
                        }
                        return Ok(call.route.answer(node, index, reply));
                    }
                    Err(error) => call.route.on_failure(node, error)?,
                },
                Step::Pause(pause) => {
                    let _paused = self.paused.take(bytes).ok_or(call.route.unless_in_doubt(QUEUE_FULL))?;
                    sleep(pause + PAUSE_PER_CALL * self.paused.calls.get()).await;
                }
                Step::Fail(error) => return Err(error),
            }
        }
        Err(call.route.on_deadline())
    }

    async fn ask(&self, node: NodeId, call: &mut Running) -> Outcome {
        let (group, action) = (call.route.group, call.route.action.clone());
        if node == self.task.base.node.settings.node {
            self.check_local(group, &action)?;
            call.route.on_sent();
            return self.local().execute(group, action, &call.payload).await;
        }
        if action.is_new() && self.task.level.get() < levels::FORWARDED_ACTIONS {
            return Err(Error::NeedsLevel { level: levels::FORWARDED_ACTIONS });
        }
        let outgoing = self.outgoing(node).ok_or(Error::NoSuchGroup)?;
        outgoing.ready().await?;
        if !call.is_wanted() {
            return Err(Error::Unavailable);
        }
        call.route.on_sent();
        outgoing.forward(group, action, &call.payload, call.deadline).await
    }

    /// Refuses a write that this node cannot take. An attempt that the deadline interrupted would make the call `Indeterminate`.
    fn check_local(&self, group: GroupId, action: &Action) -> Result<(), Error> {
        if matches!(action, Action::Read { .. } | Action::Operate { .. } | Action::Maintain { .. }) {
            return Ok(());
        }
        let Some(location) = self.task.base.location(group) else {
            // Only a request for data follows a merge.
            let registry = &self.task.base.node.registry;
            return Err(if Kind::of(action).is_some() {
                registry.absence(group)
            } else {
                Error::NoSuchGroup
            });
        };
        if location.core != self.task.base.id {
            return Ok(());
        }
        self.task.with_group(location.slot, |core, slot| core.check_leader(slot))?
    }

    fn view(&self, group: GroupId) -> View {
        let base = &self.task.base;
        View {
            me: base.node.settings.node,
            has_slot: base.location(group).is_some(),
            leader: base.leader_of(group),
            last_served: self.last_served.borrow().get(&group).copied().unwrap_or(NodeId::NONE),
        }
    }

    fn remember(&self, group: GroupId, node: NodeId) {
        let mut last_served = self.last_served.borrow_mut();
        if last_served.len() >= REMEMBERED_MAX {
            last_served.pop_first();
        }
        last_served.insert(group, node);
    }

    fn local(&self) -> &Rc<Local> {
        self.local.get_or_init(|| Local::start(&self.task))
    }

    /// The connection to a node, which is dialled if necessary. `None` if the node is not in the cluster.
    fn outgoing(&self, to: NodeId) -> Option<Rc<Outgoing>> {
        let mut all = self.outgoing.borrow_mut();
        if let Some(outgoing) = all.get(&to).filter(|outgoing| !outgoing.is_retired()) {
            return Some(outgoing.clone());
        }
        let node = &self.task.base.node;
        let peer = node.peer(to).filter(|_| !node.known_nodes.is_removed(to))?;
        let failures = all.get(&to).map_or(0, |last| last.failures());
        let outgoing = Outgoing::dial(self.task.clone(), self.authenticator.clone(), peer, failures);
        all.insert(to, outgoing.clone());
        Some(outgoing)
    }
}

impl Running {
    fn is_wanted(&self) -> bool {
        self.reply.as_ref().is_some_and(ReplySender::is_awaited) && clock::now() < self.deadline
    }

    fn finish(&mut self, result: Result<Answer, Error>) {
        if let Some(reply) = self.reply.take() {
            reply.send(result.map_err(|error| self.route.failure(error)));
        }
    }
}

impl Drop for Running {
    /// A stopping core cancels its tasks.
    fn drop(&mut self) {
        self.finish(Err(self.route.unless_in_doubt(Error::Stopped)));
    }
}

/// A limit on calls and their bytes.
struct Budget {
    calls: Cell<u32>,
    bytes: Cell<u64>,
    calls_max: u32,
    bytes_max: u64,
}

/// One call's part of a [`Budget`], returned on drop.
struct Share<'a> {
    budget: &'a Budget,
    bytes: u64,
}

impl Budget {
    fn new(calls_max: u32, bytes_max: u64) -> Budget {
        Budget { calls: Cell::new(0), bytes: Cell::new(0), calls_max, bytes_max }
    }

    /// A call of any size is admitted when it is the only one.
    fn take(&self, bytes: u64) -> Option<Share<'_>> {
        let (calls, total) = (self.calls.get() + 1, self.bytes.get() + bytes);
        if calls > 1 && (calls > self.calls_max || total > self.bytes_max) {
            return None;
        }
        self.calls.set(calls);
        self.bytes.set(total);
        Some(Share { budget: self, bytes })
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.budget.calls.update(|calls| calls - 1);
        self.budget.bytes.update(|bytes| bytes - self.bytes);
    }
}
