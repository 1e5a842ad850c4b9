//! A router on a core: its attempts on this node, and its ways to the others.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_net::routing::call::{Budget, Call, CallResult, Running};
use logdrive_net::routing::dial::Dialler;
use logdrive_net::routing::pending::Pending;
use logdrive_net::routing::router::{HomeCore, Router, until};
use logdrive_shard::{GroupId, NodeId};

use super::dial::PeerDialler;
use super::{courier, local};
use crate::api::{Action, CallError, Completions, Error};
use crate::core::ClientState;
use crate::ids::GroupLocation;
use crate::mesh::Kind;
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::executor::{self, clock};
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::task::core_task::CoreTask;
use crate::runtime::task::port::Port;

/// How long another core of this node may take to refuse a request.
const REFUSAL_MAX: Duration = Duration::from_millis(250);

struct Home {
    task: Rc<CoreTask>,
    authenticator: Arc<Authenticator>,
    port: OnceCell<Port>,
    client: Arc<ClientState>,
    /// The calls that wait for `port`.
    pending: Pending,
}

pub(crate) fn start_router(task: Rc<CoreTask>, authenticator: Arc<Authenticator>) -> Rc<Router> {
    task.base.executor.spawn(courier::dispatch(task.clone(), authenticator.clone()));
    let settings = task.base.node.settings.runtime.for_calls();
    let client = task.base.node.clients.open();
    Router::on_core(
        Rc::new(Home { task, authenticator, port: OnceCell::new(), client, pending: Pending::new() }),
        &settings,
    )
}

impl HomeCore for Home {
    fn node(&self) -> NodeId {
        self.task.base.node.settings.node
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.task.base.node.known_nodes.ids()
    }

    fn level(&self) -> u16 {
        self.task.level.get()
    }

    fn location_and_leader(&self, group: GroupId) -> (Option<GroupLocation>, NodeId) {
        self.task.base.location_and_leader(group)
    }

    fn dialler(&self, to: NodeId) -> Result<Box<dyn Dialler>, Error> {
        let node = &self.task.base.node;
        let peer = node.peer(to).filter(|_| !node.known_nodes.is_removed(to)).ok_or(Error::NoSuchGroup)?;
        Ok(Box::new(PeerDialler { task: self.task.clone(), authenticator: self.authenticator.clone(), peer }))
    }

    /// Leaves a call to its group's core if it may have to wait, or if this one has many. So the limits on calls add up over the cores, and
    /// a core that stalls cannot use up those of the others.
    fn keep_or_pass_on(
        &self,
        call: Call,
        reply: ReplySender<CallResult>,
        running: &Budget,
    ) -> Option<(Call, ReplySender<CallResult>)> {
        let base = &self.task.base;
        if base.node.settings.cores == 1 {
            return Some((call, reply));
        }
        let (location, leader) = base.location_and_leader(call.group);
        let core = location.map_or_else(|| base.node.core_for(call.group), |location| location.core);
        if core == base.id || (leader.is_some() && !running.is_half_used()) {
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

    /// Refuses a write that this node cannot take. An attempt that the deadline interrupted would make the call `Indeterminate`.
    fn check_local(
        &self,
        call: &Running,
        location: Option<GroupLocation>,
        leader: NodeId,
    ) -> Result<(), Error> {
        let (base, route) = (&self.task.base, &call.route);
        if route.action.is_read() || matches!(route.action, Action::Operate { .. } | Action::Maintain { .. })
        {
            return Ok(());
        }
        let Some(location) = location else {
            // Only a request for data follows a merge.
            let absence = Kind::of(&route.action).map(|_| base.node.registry.absence(route.group));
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
        self.task.with_group(location.slot, |core, slot| core.check_leader(slot))?
    }

    fn ask_here(self: Rc<Self>, router: &Rc<Router>, call: Box<Running>, location: Option<GroupLocation>) {
        let Some(kind) = Kind::of(&call.route.action) else { return self.execute(router, call) };
        let port = self.port.get_or_init(|| {
            executor::current().spawn(self.clone().take_answers(router.clone()));
            Port::open(self.task.clone()).for_client(self.client.clone())
        });
        self.pending.ask(call, |id, call| {
            port.ask_at(location, (id, call.deadline), call.route.group, kind, &call.payload)
        });
    }
}

impl Home {
    async fn take_answers(self: Rc<Self>, router: Rc<Router>) {
        let port = self.port.get().expect("a task never runs while it is being spawned");
        let take = async {
            let mut answers = Completions::default();
            loop {
                port.answers(&mut answers).await;
                self.client.take_long_runs().into_iter().for_each(|id| self.pending.on_long_run(id));
                for (answer, reply) in answers.iter() {
                    if let Some(call) = self.pending.take(answer.token) {
                        router.on_batched_outcome(call, answer.result.map(|index| (index, reply)));
                    }
                }
                router.deliver();
            }
        };
        take.or(self.pending.expire(|id| self.client.cancel(id))).await
    }

    /// Makes an attempt on this node that no port takes.
    #[cold]
    fn execute(self: Rc<Self>, router: &Rc<Router>, mut call: Box<Running>) {
        let router = router.clone();
        executor::current().spawn(async move {
            call.route.on_sent();
            let (group, action) = (call.route.group, call.route.action.clone());
            let attempt = local::execute(&self.task.base.node, group, action, call.payload.clone());
            match until(call.deadline, attempt).await {
                Some(Ok((index, reply))) => router.on_outcome(call, Ok((index, &reply))),
                Some(Err(error)) => router.on_outcome(call, Err(error)),
                None => call.give_up(),
            }
        });
    }
}
