//! A simulated node as the catalog's service sees it.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::{Error, GroupCounters, GroupEvent, GroupOperation, ReadPolicy, Request};
use logdrive::core::{CoreId, CoreMoveError, GroupRegistry, GroupStatus};
use logdrive::runtime::{GroupClient, PeerAddress, ReplySender};
use logdrive_catalog::{Host, HostFuture, HostReply};
use logdrive_shard::{GroupId, Moment, NodeId};

use crate::clock::Nanos;
use crate::cluster::state::Cluster;
use crate::random::chance;
use crate::workload::programs::client::{SimClient, promise};
use crate::workload::programs::local::HeldLease;

/// How late a coarse timer is, at most.
const COARSE_DELAY_MICROS: u64 = 100_000;

/// One turn with events in this many overflows the queue.
const LAGS_ONE_IN: u64 = 50;

/// A question to one of the node's cores.
pub(crate) enum Errand {
    List(ReplySender<Vec<GroupId>>),
    Status(GroupId, ReplySender<Result<GroupStatus, Error>>),
    Counters(GroupId, ReplySender<Result<GroupCounters, Error>>),
    Operate(GroupId, GroupOperation, ReplySender<Result<(), Error>>),
    MoveToCore(GroupId, CoreId, ReplySender<Result<(), CoreMoveError>>),
    /// Only programs ask these two.
    Lease(GroupId, ReplySender<Option<HeldLease>>),
    Clock(ReplySender<Moment>),
}

/// What the world has told the service, and what the service has left for the world.
#[derive(Default)]
pub(crate) struct Desk {
    pub(crate) now: Moment,
    pub(crate) level: u16,
    pub(crate) heard: Vec<NodeId>,
    pub(crate) removed: Vec<NodeId>,
    pub(crate) is_disk_hung: bool,
    pub(crate) refuses_leaders: bool,
    pub(crate) bulletins: BTreeMap<NodeId, Arc<[u8]>>,
    /// Its own bulletin, and the world time from which others have it; `None` until the world has seen it.
    pub(crate) published: Option<(Arc<[u8]>, Option<Nanos>)>,
    pub(crate) errands: Vec<Errand>,
    /// An event of the world will look at the errands and poll the tasks.
    pub(crate) is_scheduled: bool,
    /// The leader of group 1. The registry has those of the other groups.
    first_leader: NodeId,
    spawned: Vec<HostFuture<'static, ()>>,
}

pub(crate) struct SimHost {
    pub(crate) desk: RefCell<Desk>,
    client: SimClient,
    nodes: Arc<[PeerAddress]>,
    registry: Arc<GroupRegistry>,
    cores: u16,
    /// The core of group 1.
    first_core: CoreId,
    /// `None` until the service subscribes.
    events: Rc<RefCell<Option<VecDeque<GroupEvent>>>>,
}

impl SimHost {
    pub(crate) fn new(cluster: &Cluster, client: SimClient) -> SimHost {
        let address =
            |node: NodeId| PeerAddress { node, peer: String::new(), client: format!("node-{node}") };
        SimHost {
            desk: RefCell::default(),
            nodes: cluster.nodes.iter().map(|node| address(node.id)).collect(),
            registry: Arc::clone(&cluster.nodes[client.node].registry),
            cores: cluster.nodes[client.node].cores.len() as u16,
            first_core: cluster.cores[cluster.home(client.node, GroupId(1)).0.0].id,
            events: Rc::default(),
            client,
        }
    }

    /// Records a turn's leader changes, and passes them on with its other events, as the runtime does.
    pub(crate) fn on_turn(&self, leaders: Vec<(GroupId, NodeId)>, mut events: Vec<GroupEvent>) {
        for (group, leader) in leaders.into_iter().filter(|(group, leader)| self.leader_of(*group) != *leader)
        {
            match group {
                GroupId(1) => self.desk.borrow_mut().first_leader = leader,
                _ => self.registry.update(group, |known| known.leader = leader),
            }
            events.extend(self.has_replica(group).then_some(GroupEvent::Leader { group, leader }));
        }
        if let Some(queue) = &mut *self.events.borrow_mut() {
            if !events.is_empty() && self.chance(LAGS_ONE_IN) {
                *queue = [GroupEvent::Lagged].into();
            }
            queue.extend(events);
        }
    }

    pub(crate) fn chance(&self, one_in: u64) -> bool {
        chance(&mut self.client.random(), one_in)
    }

    pub(crate) fn take_spawned(&self) -> Vec<HostFuture<'static, ()>> {
        std::mem::take(&mut self.desk.borrow_mut().spawned)
    }

    pub(super) fn errand<T: 'static>(
        &self,
        errand: impl FnOnce(ReplySender<T>) -> Errand,
    ) -> HostFuture<'static, T> {
        let (sender, future) = promise();
        self.desk.borrow_mut().errands.push(errand(sender));
        Box::pin(future)
    }

    fn ask(&self, group: GroupId, request: Request) -> HostReply {
        let call = self.client.ask_locally(group, request);
        Box::pin(async { call.await.map(|answer| answer.reply).map_err(|failure| failure.error) })
    }
}

impl Host for SimHost {
    fn node(&self) -> NodeId {
        self.nodes[self.client.node].node
    }

    fn nodes(&self) -> Arc<[PeerAddress]> {
        match &self.desk.borrow().removed[..] {
            [] => Arc::clone(&self.nodes),
            removed => self.nodes.iter().filter(|it| !removed.contains(&it.node)).cloned().collect(),
        }
    }

    fn groups(&self) -> u64 {
        1
    }

    fn level(&self) -> u16 {
        self.desk.borrow().level
    }

    fn now(&self) -> Moment {
        self.desk.borrow().now
    }

    /// A node that stops drops the service's tasks.
    fn is_stopping(&self) -> bool {
        false
    }

    fn is_up(&self, node: NodeId) -> bool {
        node == self.node() || self.desk.borrow().heard.contains(&node)
    }

    fn cores(&self) -> u16 {
        self.cores
    }

    fn core_of(&self, group: GroupId) -> Option<CoreId> {
        match group {
            GroupId(1) => Some(self.first_core),
            _ => self.registry.get(group).filter(|known| known.is_hosted).map(|known| known.core),
        }
    }

    fn has_bound(&self, group: GroupId) -> bool {
        self.registry.get(group).is_some()
    }

    fn leader_of(&self, group: GroupId) -> NodeId {
        match group {
            GroupId(1) => self.desk.borrow().first_leader,
            _ => self.registry.get(group).map_or(NodeId::NONE, |known| known.leader),
        }
    }

    fn is_disk_hung(&self) -> bool {
        self.desk.borrow().is_disk_hung
    }

    fn refuses_leaders(&self) -> bool {
        self.desk.borrow().refuses_leaders
    }

    fn check_routes(&self) {
        self.registry.check_routes();
    }

    fn room_bytes(&self) -> u64 {
        self.registry.lasting_room_bytes()
    }

    fn events(&self) -> Box<dyn FnMut() -> Option<GroupEvent>> {
        let queue = Rc::clone(&self.events);
        queue.replace(Some(VecDeque::new()));
        Box::new(move || queue.borrow_mut().as_mut()?.pop_front())
    }

    fn bulletin(&self, node: NodeId) -> Option<Arc<[u8]>> {
        self.desk.borrow().bulletins.get(&node).cloned()
    }

    fn publish(&self, bulletin: &[u8]) -> Result<(), Error> {
        self.desk.borrow_mut().published = Some((bulletin.into(), None));
        Ok(())
    }

    fn client(&self, group: GroupId) -> GroupClient {
        self.client.group_client(group)
    }

    fn spawn(&self, task: HostFuture<'static, ()>) {
        self.desk.borrow_mut().spawned.push(task);
    }

    fn sleep(&self, time: Duration) -> HostFuture<'_, ()> {
        Box::pin(self.client.sleep(time))
    }

    fn sleep_coarse(&self, time: Duration) -> HostFuture<'_, ()> {
        self.sleep(time + Duration::from_micros(self.client.random().below(COARSE_DELAY_MICROS)))
    }

    fn group_ids(&self) -> HostFuture<'_, Vec<GroupId>> {
        self.errand(Errand::List)
    }

    fn group_status(&self, group: GroupId) -> HostFuture<'_, Result<GroupStatus, Error>> {
        self.errand(|reply| Errand::Status(group, reply))
    }

    fn group_counters(&self, group: GroupId) -> HostFuture<'_, Result<GroupCounters, Error>> {
        self.errand(|reply| Errand::Counters(group, reply))
    }

    fn operate(&self, group: GroupId, operation: GroupOperation) -> HostFuture<'_, Result<(), Error>> {
        self.errand(|reply| Errand::Operate(group, operation, reply))
    }

    fn move_to_core(&self, group: GroupId, core: CoreId) -> HostFuture<'_, Result<(), CoreMoveError>> {
        self.errand(|reply| Errand::MoveToCore(group, core, reply))
    }

    fn read(&self, group: GroupId, policy: ReadPolicy, request: &[u8]) -> HostReply {
        self.ask(group, Request::read(policy, request.to_vec()))
    }

    fn propose(&self, group: GroupId, payload: &[u8]) -> HostReply {
        self.ask(group, Request::write(payload.to_vec()))
    }
}
