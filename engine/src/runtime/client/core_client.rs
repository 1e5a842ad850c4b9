//! The batched API for services that run on a core's executor.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::Future;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, MembershipChange, NodeId};

use super::changes::Changes;
use super::group::Group;
use super::group_client::GroupClient;
use super::meter::Reading;
use crate::api::{ApplyFailure, CorrectTimeError, Error, GroupCounters, GroupOperation};
use crate::core::{CoreHealth, CoreMoveError, CoreStatus, GroupDigest, GroupStatus, GroupSummary};
use crate::ids::{CoreId, PeerAddress};
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError, UpgradeError};
use crate::runtime::base::settings::ANSWER_MAX;
use crate::runtime::base::status::{LedGroups, PeerStatus, RuntimeCounters, Scope};
use crate::runtime::executor::reply::{ReplySender, reply};
use crate::runtime::executor::{AsyncSocket, GlommioUse, clock};
use crate::runtime::routing::{Duplex, Gatekeeper, serve_client};
use crate::runtime::shared::events::GroupEvents;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::requests::{maintain, move_to_core, operate, transfer};
use crate::runtime::task::context::TaskContext;
use crate::runtime::task::core_task::LocalCore;
use crate::runtime::task::mail::MessageListener;
use crate::runtime::task::port::Port;
use crate::wire::gossip::BULLETIN_BYTES_MAX;

/// The lower level's batched API, for services that run on a core's executor. It is cheap to clone and is not `Send`.
///
/// Requests for a group on another core go through the mesh. Answers return to the same port in completion
/// order.
#[derive(Clone)]
pub struct CoreClient {
    core: Rc<dyn LocalCore>,
    glommio: GlommioClaim,
}

/// A service's claim on glommio, until it opts out. It outlives the service, whose tasks may keep running.
pub(crate) type GlommioClaim = Rc<Cell<Option<GlommioUse>>>;

impl CoreClient {
    pub(crate) fn new(core: Rc<dyn LocalCore>, glommio: GlommioClaim) -> CoreClient {
        CoreClient { core, glommio }
    }

    fn base(&self) -> &TaskContext {
        self.core.base()
    }

    /// Serves a client that is no node, on a connection that began with `received`. Returns why that has ended.
    #[doc(hidden)]
    pub async fn serve_client(
        &self,
        stream: &dyn Duplex,
        received: Vec<u8>,
        gatekeeper: Rc<dyn Gatekeeper>,
    ) -> std::io::Error {
        serve_client(self.core.clone(), stream, received, gatekeeper).await
    }

    /// This core.
    pub fn core(&self) -> CoreId {
        self.base().id
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.base().node.settings.node
    }

    /// This node's number of cores.
    pub fn cores(&self) -> u16 {
        self.base().node.settings.cores
    }

    /// The number of configured groups: ids 1 ..= groups.
    pub fn groups(&self) -> u64 {
        self.base().node.settings.groups
    }

    /// All currently known nodes, with their addresses.
    pub fn nodes(&self) -> Arc<[PeerAddress]> {
        self.base().node.known_nodes.nodes()
    }

    /// Increases whenever [`CoreClient::nodes`] changes.
    pub fn nodes_epoch(&self) -> u64 {
        self.base().node.known_nodes.epoch()
    }

    /// Whether a node is known here, connected or not.
    pub fn knows(&self, node: NodeId) -> bool {
        self.base().node.known_nodes.ids().contains(&node)
    }

    /// As [`Engine::add_node`](crate::runtime::Engine::add_node).
    pub async fn add_node(&self, node: PeerAddress) -> Result<(), AddNodeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::AddNode(node, sender);
        self.base().node.inbox(self.base().id).put(item).map_err(|_| AddNodeError::Stopped)?;
        waiting.await.unwrap_or(Err(AddNodeError::Stopped))
    }

    /// As [`Engine::remove_node`](crate::runtime::Engine::remove_node).
    pub async fn remove_node(&self, node: NodeId) -> Result<(), RemoveNodeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::RemoveNode(node, sender);
        self.base().node.inbox(self.base().id).put(item).map_err(|_| RemoveNodeError::Stopped)?;
        waiting.await.unwrap_or(Err(RemoveNodeError::Stopped))
    }

    /// The groups that this node leads, and those that include `member`. Omits cores that have stopped or do
    /// not answer within [`ANSWER_MAX`].
    pub async fn led_groups(&self, member: NodeId) -> LedGroups {
        let mut all = LedGroups::default();
        for groups in self.ask_cores(|reply| InboxItem::LedGroups(member, reply)).await {
            all.add(groups);
        }
        all
    }

    /// As [`Engine::level`](crate::runtime::Engine::level).
    pub fn level(&self) -> u16 {
        self.base().node.level.load(Ordering::Acquire)
    }

    /// As [`Engine::upgrade`](crate::runtime::Engine::upgrade).
    pub async fn upgrade(&self, without: &[NodeId]) -> Result<u16, UpgradeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::Upgrade(without.to_vec(), sender);
        self.base().node.inbox(self.base().id).put(item).map_err(|_| UpgradeError::Stopped)?;
        waiting.await.unwrap_or(Err(UpgradeError::Stopped))
    }

    /// The core that hosts a group, or `None` if this node does not host it. Requests from other cores also
    /// work, but cost a trip through the mesh.
    pub fn core_of(&self, group: GroupId) -> Option<CoreId> {
        self.base().location(group).map(|location| location.core)
    }

    /// Whether this node has a replica or a tombstone of a dynamic group. It then refuses the id to any other.
    #[doc(hidden)]
    pub fn has_bound(&self, group: GroupId) -> bool {
        self.base().node.registry.get(group).is_some()
    }

    /// The leader of any group of this node, as last known here (shared table, no mesh round trip). `NONE` if unknown.
    pub fn leader_of(&self, group: GroupId) -> NodeId {
        self.base().leader_of(group)
    }

    /// Whether this node leads a group or led it within the last `time`, as far as this process knows.
    /// For a dynamic group, only the present counts.
    #[doc(hidden)]
    pub fn led_within(&self, group: GroupId, time: Duration) -> bool {
        self.base().node.led_within(clock::now(), group, time)
    }

    /// Whether another node has been heard from recently. A silent leader may be dead and not yet replaced.
    pub fn hears(&self, node: NodeId) -> bool {
        self.core.hears(node)
    }

    /// Whether this node and those that it hears are a majority. A node that it has ever met counts until it is removed, because
    /// [`CoreClient::nodes`] may have it only while the two are connected.
    #[doc(hidden)]
    pub fn hears_majority(&self) -> bool {
        let own = &self.base().node;
        let met = own.peer_records.met().into_iter().filter(|node| !own.known_nodes.is_removed(*node));
        let nodes: BTreeSet<_> = self.nodes().iter().map(|known| known.node).chain(met).collect();
        2 * nodes.iter().filter(|node| **node == self.node() || self.hears(**node)).count() > nodes.len()
    }

    /// How many milliseconds the system clock is ahead of the cluster's time; 0 if they agree.
    #[doc(hidden)]
    pub fn system_clock_ahead_ms(&self) -> i64 {
        self.core.system_clock_ahead_ms()
    }

    /// Increases when this node sees a leader change. Cached leader information is valid while it stays the
    /// same.
    pub fn leadership_epoch(&self) -> u64 {
        self.base().node.leadership_epoch()
    }

    /// Opens a port for sending requests and receiving answers.
    pub fn open_port(&self) -> Port {
        Port::open(self.core.clone())
    }

    /// The status of each core. Omits cores that have stopped or do not answer within [`ANSWER_MAX`].
    pub async fn node_status(&self) -> Vec<CoreStatus> {
        self.node_health().await.into_iter().map(|(status, _)| status).collect()
    }

    /// Like [`CoreClient::node_status`], with the health of each core.
    pub async fn node_health(&self) -> Vec<(CoreStatus, CoreHealth)> {
        self.ask_cores(InboxItem::Status).await
    }

    /// As [`Meter::measure`](crate::runtime::Meter::measure), with a timeout of [`ANSWER_MAX`].
    pub async fn measure(&self, scope: Scope) -> Reading {
        Reading::new(&self.base().node, self.ask_cores(|reply| InboxItem::Measure(scope, reply)).await)
    }

    /// As [`Group::status`](crate::runtime::Group::status).
    #[doc(hidden)]
    pub async fn group_status(&self, group: GroupId) -> Result<GroupStatus, Error> {
        self.group(group)?.status().await
    }

    /// As [`Group::apply_failure`](crate::runtime::Group::apply_failure).
    #[doc(hidden)]
    pub async fn apply_failure(&self, group: GroupId) -> Result<Option<&'static ApplyFailure>, Error> {
        self.group(group)?.apply_failure().await
    }

    /// As [`Group::counters`](crate::runtime::Group::counters).
    #[doc(hidden)]
    pub async fn group_counters(&self, group: GroupId) -> Result<GroupCounters, Error> {
        self.group(group)?.counters().await
    }

    /// How much more state this node can hold, by the gauge of [`Engine::set_state_room`](crate::runtime::Engine::set_state_room).
    /// `u64::MAX` without one.
    #[doc(hidden)]
    pub fn room_bytes(&self) -> u64 {
        self.base().node.registry.lasting_room_bytes()
    }

    /// The groups led on this node whose moves wait for a feed, each with its name.
    #[doc(hidden)]
    pub fn held_moves(&self) -> Vec<(GroupId, Arc<str>)> {
        self.base().node.registry.held_moves()
    }

    /// Whether the disk of one of this node's logs hangs.
    #[doc(hidden)]
    pub fn is_disk_hung(&self) -> bool {
        self.base().node.conditions.iter().any(|core| core.is_disk_hung())
    }

    /// Whether the feature level and this node's settings let ordered rows split at a key of more than 240 bytes.
    #[doc(hidden)]
    pub fn allows_long_bounds(&self) -> bool {
        self.base().node.settings.core.allows_long_bounds(self.level())
    }

    /// Has this node's leaders keep writes for other groups' keys out of their logs.
    #[doc(hidden)]
    pub fn check_routes(&self) {
        self.base().node.registry.check_routes();
    }

    /// Whether a core of this node takes no leaders: it is drained, full or slow, or its disk is failing or has stalled lately.
    #[doc(hidden)]
    pub fn refuses_leaders(&self) -> bool {
        self.base().node.conditions.iter().any(|core| core.refuses_leaders())
    }

    /// As [`Group::changes`](crate::runtime::Group::changes).
    pub fn changes(&self, group: GroupId, from: LogIndex) -> Changes {
        Changes::new(self.base().node.clone(), group, from)
    }

    /// As [`Engine::client`](crate::runtime::Engine::client).
    pub fn client(&self, group: GroupId) -> GroupClient {
        GroupClient::new(self.base().node.clone(), group)
    }

    /// Creates, removes, moves or splits a group.
    pub async fn operate(&self, group: GroupId, operation: GroupOperation) -> Result<(), Error> {
        operate(self.base().node.clone(), group, operation).await
    }

    /// As [`Engine::move_to_core`](crate::runtime::Engine::move_to_core).
    pub async fn move_to_core(&self, group: GroupId, core: CoreId) -> Result<(), CoreMoveError> {
        move_to_core(self.base().node.clone(), group, core).await
    }

    /// Whether the node was started [from a copy](crate::runtime::StartOptions::from_copies), and the cluster is not recovered yet.
    pub fn awaits_recovery(&self) -> bool {
        self.base().node.registry.awaits_recovery()
    }

    /// Carries out a request of a [`Transport`](crate::maintenance::Transport) on this node, and returns its reply. Such requests can
    /// read all data and remove nodes, so take them only from administrators. An invalid one fails with `QueryFailed`.
    pub async fn maintain(&self, request: Vec<u8>) -> Result<Vec<u8>, Error> {
        maintain(&self.base().node, request).await
    }

    /// As [`Engine::events`](crate::runtime::Engine::events).
    pub fn events(&self) -> GroupEvents {
        self.base().node.subscribers.subscribe()
    }

    /// A handle to a group that has a replica on this node, for its status, leadership, members and snapshots.
    pub fn group(&self, group: GroupId) -> Result<Group, Error> {
        Group::new(self.base().node.clone(), group)
    }

    /// As [`Group::digest`](crate::runtime::Group::digest).
    #[doc(hidden)]
    pub async fn group_digest(&self, group: GroupId) -> Result<GroupDigest, Error> {
        self.group(group)?.digest().await
    }

    /// Transfers leadership to another voter, or to the best candidate if `to` is `NONE`. Returns the new
    /// leader. See [`Group::transfer_leadership`](crate::runtime::Group::transfer_leadership).
    #[doc(hidden)]
    pub async fn transfer_leadership(&self, group: GroupId, to: NodeId) -> Result<NodeId, Error> {
        transfer(&self.base().node, group, to).await
    }

    /// As [`Group::cancel_transfer`](crate::runtime::Group::cancel_transfer).
    #[doc(hidden)]
    pub async fn cancel_transfer(&self, group: GroupId) -> Result<Option<NodeId>, Error> {
        self.group(group)?.cancel_transfer().await
    }

    /// As [`Group::change_membership`](crate::runtime::Group::change_membership).
    #[doc(hidden)]
    pub async fn change_membership(
        &self,
        group: GroupId,
        change: MembershipChange,
    ) -> Result<LogIndex, Error> {
        self.group(group)?.change_membership(change).await
    }

    /// As [`Group::snapshot`](crate::runtime::Group::snapshot).
    #[doc(hidden)]
    pub async fn snapshot(&self, group: GroupId) -> Result<LogIndex, Error> {
        self.group(group)?.snapshot().await
    }

    /// As [`Group::campaign`](crate::runtime::Group::campaign).
    #[doc(hidden)]
    pub async fn campaign(&self, group: GroupId) -> Result<(), Error> {
        self.group(group)?.campaign().await
    }

    /// All groups on this node, sorted by id. Omits cores that have stopped or do not answer within
    /// [`ANSWER_MAX`].
    pub async fn group_list(&self) -> Vec<GroupSummary> {
        let mut list: Vec<GroupSummary> =
            self.ask_cores(InboxItem::GroupList).await.into_iter().flatten().collect();
        list.sort_unstable_by_key(|group| group.id);
        list
    }

    /// Moves all leaders off this node and keeps them off; `false` lets them return. Draining does not
    /// survive a restart.
    pub async fn drain(&self, draining: bool) {
        self.ask_cores(|reply| InboxItem::Drain(draining, reply)).await;
    }

    /// See [`Engine::correct_time`](crate::runtime::Engine::correct_time).
    pub async fn correct_time(&self, may_advance: bool) -> Result<(), CorrectTimeError> {
        let mut answers = self.ask_cores(|reply| InboxItem::CorrectTime(may_advance, reply)).await;
        answers.resize(self.cores().into(), Err(CorrectTimeError::Stopped));
        answers.into_iter().collect()
    }

    async fn ask_cores<T>(&self, item: impl Fn(ReplySender<T>) -> InboxItem) -> Vec<T> {
        let asked: Vec<_> = self
            .base()
            .node
            .inboxes
            .iter()
            .filter_map(|inbox| {
                let (sender, waiting) = reply();
                inbox.put(item(sender)).is_ok().then_some(waiting)
            })
            .collect();
        let mut answers = Vec::with_capacity(asked.len());
        let until = clock::now().after(ANSWER_MAX);
        for waiting in asked {
            let too_long = async {
                self.sleep(until.since(clock::now())).await;
                None
            };
            answers.extend(futures_lite::future::or(waiting, too_long).await);
        }
        answers
    }

    /// The connection status of each other node.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.base().node.peer_status()
    }

    /// The node's connection counters.
    pub fn counters(&self) -> RuntimeCounters {
        self.base().node.counters()
    }

    /// See [`Engine::disk_backend`](crate::runtime::Engine::disk_backend). With `Threads`, a service must not use glommio.
    pub fn disk_backend(&self) -> logdrive_wal::DiskBackend {
        self.base().node.disk_backend()
    }

    /// The number of this node's links that are up without TLS.
    #[doc(hidden)]
    pub fn plain_links(&self) -> u64 {
        self.base().node.counters.plain_links.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Replaces this node's bulletin. From feature level 5 on, every other node gets the latest one now, and whenever it connects.
    /// Bulletins are not stored. A node has only one, which `logdrive-catalog` uses if it runs.
    ///
    /// Fails with `PayloadTooLarge` above 3 MiB.
    #[doc(hidden)]
    pub fn publish(&self, bulletin: &[u8]) -> Result<(), Error> {
        if bulletin.len() > BULLETIN_BYTES_MAX {
            return Err(Error::PayloadTooLarge {
                bytes: bulletin.len() as u64,
                limit: BULLETIN_BYTES_MAX as u64,
            });
        }
        let node = &self.base().node;
        node.bulletins.set(self.node(), bulletin.into());
        node.inboxes[0].put(InboxItem::SendGossip)
    }

    /// The latest bulletin received from a node, which may have died since: see [`CoreClient::hears`].
    #[doc(hidden)]
    pub fn bulletin(&self, node: NodeId) -> Option<Arc<[u8]>> {
        self.base().node.bulletins.get(node)
    }

    /// Sends a message to the [handler](CoreClient::on_message) of `topic` on another node. It never waits, and uses no log or quorum.
    ///
    /// A message arrives at most once, and those from one core to one node arrive in order. `Ok` means only that it is queued: it is
    /// lost if the node cannot be reached, or if the connection breaks.
    ///
    /// Fails with `Busy` if the queue for that node is full, with `NoSuchNode` for this node or an unknown one, with `PayloadTooLarge`
    /// above 64 MiB, and with `NeedsLevel` below feature level 6.
    pub fn send_message(&self, to: NodeId, topic: u32, payload: &[u8]) -> Result<(), Error> {
        self.base().mail.send(&self.base().node, to, topic, payload)
    }

    /// Calls `handler` with the sender and payload of each message of `topic` that arrives on this core, until the result is dropped.
    /// It replaces an earlier handler, and must not block. Topics from 2^31 on are reserved for logdrive's own services.
    ///
    /// A message arrives on any one core, and is discarded if that has no handler. So a service listens on every core.
    pub fn on_message(&self, topic: u32, handler: impl Fn(NodeId, &[u8]) + 'static) -> MessageListener {
        self.base().mail.listen(topic, Rc::new(handler))
    }

    /// How many messages between services this node has dropped because of a full queue or a failed connection. Those that were lost
    /// after it had written them are not counted.
    pub fn messages_dropped(&self) -> u64 {
        self.base().node.counters.messages_dropped.load(Ordering::Relaxed)
    }

    /// Sleeps (so that users need not depend on the runtime's timers).
    pub async fn sleep(&self, duration: Duration) {
        self.base().executor.sleep(duration).await;
    }

    /// Like [`CoreClient::sleep`], for periodic checks. It costs an idle core no wake-up, but ends up to
    /// [`wake_interval`](crate::runtime::RuntimeSettings::wake_interval) late, or ten times that on an idle core.
    pub async fn sleep_coarse(&self, duration: Duration) {
        self.base().coarse_timers.sleep_until(clock::now().after(duration)).await;
    }

    /// Whether the engine is stopping. Services should then close their connections and return.
    pub fn is_stopping(&self) -> bool {
        self.base().node.is_stopping()
    }

    /// Waits until the engine begins to stop.
    pub async fn stopping(&self) {
        let base = self.base();
        base.stopping.wait_while(|| !base.node.is_stopping()).await;
    }

    /// Nanoseconds of the monotonic clock, for latency.
    pub fn now_nanos(&self) -> u64 {
        clock::now().0
    }

    /// Runs a task on this core's executor. It is cancelled if it is still running when the engine has
    /// stopped.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.base().executor.spawn(task);
    }

    /// Has this core watch a listening or connected TCP socket, such as a [`std::net::TcpListener`]. Makes it nonblocking.
    pub fn socket(&self, socket: impl Into<OwnedFd>) -> AsyncSocket {
        AsyncSocket::new(self.base().executor.clone(), socket.into())
    }

    /// Declares that this service and its tasks use none of glommio's tasks, timers, sockets or files. They use [`CoreClient::spawn`],
    /// [`CoreClient::sleep`] and [`CoreClient::socket`] instead, and any future that another task or thread wakes.
    ///
    /// Once all services of a core have called this, it stops running glommio, and each wake-up costs much less. Anything that
    /// still waits for glommio may then wait for ever. So a library's service should leave this call to the program, which may wrap it
    /// in one that needs glommio. A program that never needs it saves more with [`StartOptions::glommio`](crate::runtime::StartOptions::glommio).
    pub fn opt_out_of_glommio(&self) {
        self.glommio.take();
    }
}

/// Code that runs on every core alongside the groups, such as the Redis frontend. It is called once on each
/// core's executor. It may use glommio, unless it calls [`CoreClient::opt_out_of_glommio`].
pub type Service = dyn Fn(CoreClient) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync;
