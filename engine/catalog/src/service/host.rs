//! What the service needs of its node.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::{Completions, Error, GroupCounters, GroupEvent, GroupOperation, ReadPolicy};
use logdrive::core::{CoreId, CoreMoveError, GroupStatus};
use logdrive::runtime::{CoreClient, GroupClient, PeerAddress, Port};
use logdrive_shard::{GroupId, Moment, NodeId};

/// A future of a [`Host`].
pub type HostFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The node that the service runs on: a running one, or the simulator's. The methods are those of [`CoreClient`], and the service has no
/// other source of time or news.
#[allow(missing_docs)]
pub trait Host {
    fn node(&self) -> NodeId;
    fn nodes(&self) -> Arc<[PeerAddress]>;
    fn knows(&self, _node: NodeId) -> bool {
        false
    }
    fn groups(&self) -> u64;
    fn level(&self) -> u16;
    fn now(&self) -> Moment;
    fn is_stopping(&self) -> bool;
    /// Whether a node is this one, or is heard.
    fn is_up(&self, node: NodeId) -> bool;
    fn cores(&self) -> u16;
    fn core_of(&self, group: GroupId) -> Option<CoreId>;
    fn has_replica(&self, group: GroupId) -> bool {
        self.core_of(group).is_some()
    }
    fn has_bound(&self, group: GroupId) -> bool {
        self.has_replica(group)
    }
    fn leader_of(&self, group: GroupId) -> NodeId;
    fn is_disk_hung(&self) -> bool;
    fn refuses_leaders(&self) -> bool;
    fn room_bytes(&self) -> u64;
    fn allows_long_bounds(&self) -> bool {
        false
    }
    fn check_routes(&self) {}
    /// The groups led here whose moves wait for a feed, each with its name.
    fn held_moves(&self) -> Vec<(GroupId, Arc<str>)> {
        Vec::new()
    }
    /// Subscribes to the node's events. The result takes the next one, if any is waiting.
    fn events(&self) -> Box<dyn FnMut() -> Option<GroupEvent>>;
    fn bulletin(&self, node: NodeId) -> Option<Arc<[u8]>>;
    fn publish(&self, bulletin: &[u8]) -> Result<(), Error>;
    fn client(&self, group: GroupId) -> GroupClient;
    fn spawn(&self, task: HostFuture<'static, ()>);
    fn sleep(&self, time: Duration) -> HostFuture<'_, ()>;
    fn sleep_coarse(&self, time: Duration) -> HostFuture<'_, ()>;
    fn group_ids(&self) -> HostFuture<'_, Vec<GroupId>>;
    fn group_status(&self, group: GroupId) -> HostFuture<'_, Result<GroupStatus, Error>>;
    fn group_counters(&self, group: GroupId) -> HostFuture<'_, Result<GroupCounters, Error>>;
    fn operate(&self, group: GroupId, operation: GroupOperation) -> HostFuture<'_, Result<(), Error>>;
    fn move_to_core(&self, group: GroupId, core: CoreId) -> HostFuture<'_, Result<(), CoreMoveError>>;
    /// Reads this node's replica.
    fn read(&self, group: GroupId, policy: ReadPolicy, request: &[u8]) -> HostReply;
    /// Proposes to this node's replica.
    fn propose(&self, group: GroupId, payload: &[u8]) -> HostReply;
}

/// The reply of a state machine.
pub type HostReply = HostFuture<'static, Result<Vec<u8>, Error>>;

impl Host for CoreClient {
    fn node(&self) -> NodeId {
        self.node()
    }

    fn nodes(&self) -> Arc<[PeerAddress]> {
        self.nodes()
    }

    fn knows(&self, node: NodeId) -> bool {
        self.knows(node)
    }

    fn groups(&self) -> u64 {
        self.groups()
    }

    fn level(&self) -> u16 {
        self.level()
    }

    fn now(&self) -> Moment {
        Moment(self.now_nanos())
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping()
    }

    fn is_up(&self, node: NodeId) -> bool {
        node == self.node() || self.hears(node)
    }

    fn cores(&self) -> u16 {
        self.cores()
    }

    fn core_of(&self, group: GroupId) -> Option<CoreId> {
        self.core_of(group)
    }

    fn has_bound(&self, group: GroupId) -> bool {
        self.has_bound(group)
    }

    fn leader_of(&self, group: GroupId) -> NodeId {
        self.leader_of(group)
    }

    fn is_disk_hung(&self) -> bool {
        self.is_disk_hung()
    }

    fn refuses_leaders(&self) -> bool {
        self.refuses_leaders()
    }

    fn allows_long_bounds(&self) -> bool {
        self.allows_long_bounds()
    }

    fn check_routes(&self) {
        self.check_routes();
    }

    fn held_moves(&self) -> Vec<(GroupId, Arc<str>)> {
        self.held_moves()
    }

    fn room_bytes(&self) -> u64 {
        self.room_bytes()
    }

    fn events(&self) -> Box<dyn FnMut() -> Option<GroupEvent>> {
        let mut events = self.events();
        Box::new(move || events.try_recv())
    }

    fn bulletin(&self, node: NodeId) -> Option<Arc<[u8]>> {
        self.bulletin(node)
    }

    fn publish(&self, bulletin: &[u8]) -> Result<(), Error> {
        self.publish(bulletin)
    }

    fn client(&self, group: GroupId) -> GroupClient {
        self.client(group)
    }

    fn spawn(&self, task: HostFuture<'static, ()>) {
        self.spawn(task);
    }

    fn sleep(&self, time: Duration) -> HostFuture<'_, ()> {
        Box::pin(self.sleep(time))
    }

    fn sleep_coarse(&self, time: Duration) -> HostFuture<'_, ()> {
        Box::pin(self.sleep_coarse(time))
    }

    fn group_ids(&self) -> HostFuture<'_, Vec<GroupId>> {
        Box::pin(async { self.group_list().await.iter().map(|group| group.id).collect() })
    }

    fn group_status(&self, group: GroupId) -> HostFuture<'_, Result<GroupStatus, Error>> {
        Box::pin(self.group_status(group))
    }

    fn group_counters(&self, group: GroupId) -> HostFuture<'_, Result<GroupCounters, Error>> {
        Box::pin(self.group_counters(group))
    }

    fn operate(&self, group: GroupId, operation: GroupOperation) -> HostFuture<'_, Result<(), Error>> {
        Box::pin(self.operate(group, operation))
    }

    fn move_to_core(&self, group: GroupId, core: CoreId) -> HostFuture<'_, Result<(), CoreMoveError>> {
        Box::pin(self.move_to_core(group, core))
    }

    fn read(&self, group: GroupId, policy: ReadPolicy, request: &[u8]) -> HostReply {
        ask(self, |port| port.read(0, group, policy, request))
    }

    fn propose(&self, group: GroupId, payload: &[u8]) -> HostReply {
        ask(self, |port| port.propose(0, group, payload))
    }
}

/// Sends one request. The result waits for its reply.
fn ask(client: &CoreClient, send: impl FnOnce(&Port)) -> HostReply {
    let (port, mut answers) = (client.open_port(), Completions::default());
    send(&port);
    Box::pin(async move {
        port.answers(&mut answers).await;
        let (answer, reply) = answers.iter().next().ok_or(Error::Stopped)?;
        answer.result.map(|_| reply.to_vec())
    })
}
