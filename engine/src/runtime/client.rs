//! The batched API of one core, for what runs on its executor.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, MembershipChange, NodeId};

use crate::api::{Completions, Error, ReadPolicy, SessionCall};
use crate::core::{CoreStatus, GroupDigest, GroupStatus, GroupSummary};
use crate::ids::{CoreId, GroupLocation, PeerAddress};
use crate::mesh::{Kind, SessionKind};

use super::admin_error::{AddNodeError, RemoveNodeError, UpgradeError};
use super::clock;
use super::core_task::{LocalCore, TaskContext};
use super::inbox::InboxItem;
use super::meter::Reading;
use super::port::PortState;
use super::reply::reply;
use super::settings::ANSWER_MAX;
use super::status::{LedGroups, PeerStatus, RuntimeCounters, Scope};

/// The batched API of one core, for what runs on its executor (not `Send`; cheap to clone).
///
/// Requests to a group on another core of this node go through the mesh; answers come back to the same port in the order in which
/// they come about.
#[derive(Clone)]
pub struct CoreClient {
    core: Rc<dyn LocalCore>,
}

/// A consumer of answers on a core. Dropping it closes the port: answers that come later are dropped.
pub struct Port {
    core: Rc<dyn LocalCore>,
    state: Rc<PortState>,
}

impl CoreClient {
    pub(crate) fn new(core: Rc<dyn LocalCore>) -> CoreClient {
        CoreClient { core }
    }

    fn base(&self) -> &TaskContext {
        self.core.base()
    }

    /// This core.
    pub fn core(&self) -> CoreId {
        self.base().id
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.base().node.settings.node
    }

    /// The cores of this node.
    pub fn cores(&self) -> u16 {
        self.base().node.settings.cores
    }

    /// The number of groups of the cluster: ids 1 ..= groups.
    pub fn groups(&self) -> u64 {
        self.base().node.settings.groups
    }

    /// All nodes with their addresses, as they are known at present.
    pub fn nodes(&self) -> Arc<[PeerAddress]> {
        self.base().node.known_nodes.nodes()
    }

    /// Counts the changes of [`CoreClient::nodes`].
    pub fn nodes_epoch(&self) -> u64 {
        self.base().node.known_nodes.epoch()
    }

    /// Whether a node is known here, connected or not.
    pub fn knows(&self, node: NodeId) -> bool {
        self.base().node.known_nodes.ids().contains(&node)
    }

    /// As [`super::Engine::add_node`].
    pub async fn add_node(&self, node: PeerAddress) -> Result<(), AddNodeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::AddNode(node, sender);
        self.base().node.inbox(self.base().id).put(item).map_err(|_| AddNodeError::Stopped)?;
        waiting.await.unwrap_or(Err(AddNodeError::Stopped))
    }

    /// As [`super::Engine::remove_node`].
    pub async fn remove_node(&self, node: NodeId) -> Result<(), RemoveNodeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::RemoveNode(node, sender);
        self.base().node.inbox(self.base().id).put(item).map_err(|_| RemoveNodeError::Stopped)?;
        waiting.await.unwrap_or(Err(RemoveNodeError::Stopped))
    }

    /// The groups that this node leads, and those of them that have a node as a member. Cores that ended meanwhile, or do not answer within
    /// [`ANSWER_MAX`], are left out.
    pub async fn led_groups(&self, member: NodeId) -> LedGroups {
        let mut all = LedGroups::default();
        for groups in self.ask_cores(|reply| InboxItem::LedGroups(member, reply)).await {
            all.add(groups);
        }
        all
    }

    /// As [`super::Engine::level`].
    pub fn level(&self) -> u16 {
        self.base().node.level.load(Ordering::Acquire)
    }

    /// As [`super::Engine::upgrade`].
    pub async fn upgrade(&self, without: &[NodeId]) -> Result<u16, UpgradeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::Upgrade(without.to_vec(), sender);
        self.base().node.inbox(self.base().id).put(item).map_err(|_| UpgradeError::Stopped)?;
        waiting.await.unwrap_or(Err(UpgradeError::Stopped))
    }

    /// The core of this node that a group lives on; `None` if this node does not host it. Requests from another core work too, at
    /// the price of the mesh.
    pub fn core_of(&self, group: GroupId) -> Option<CoreId> {
        self.base().node.location(group).map(|location| location.core)
    }

    /// The leader of any group of this node, as last known here (shared table, no mesh round trip). `NONE` if unknown.
    pub fn leader_of(&self, group: GroupId) -> NodeId {
        self.base().node.leader_of(group)
    }

    /// Whether this node leads a group or did so within a time, as far as this process knows.
    pub fn led_within(&self, group: GroupId, time: Duration) -> bool {
        self.base().node.led_within(clock::now(), group, time)
    }

    /// Whether another node was heard lately. A leader that was not may be dead, and nobody elected yet in its place.
    pub fn hears(&self, node: NodeId) -> bool {
        self.core.hears(node)
    }

    /// Counts the changes of leadership seen by this node: cached answers about leaders are valid while it stays the same.
    pub fn leadership_epoch(&self) -> u64 {
        self.base().node.leadership_epoch()
    }

    /// A new consumer of answers.
    pub fn open_port(&self) -> Port {
        let id = self.core.add_port();
        let mut mesh = self.base().mesh.borrow_mut();
        let state = PortState::new(mesh.key(id));
        // Without a number (the core is gone) it only ever hears `Stopped`.
        if id.is_some() {
            mesh.open(state.key, state.clone());
        }
        drop(mesh);
        Port { core: self.core.clone(), state }
    }

    /// Status of this node's cores, by core (through the mesh). Cores that ended meanwhile, or do not answer within
    /// [`ANSWER_MAX`], are left out.
    pub async fn node_status(&self) -> Vec<CoreStatus> {
        self.ask_cores(InboxItem::Status).await
    }

    /// As [`super::Meter::measure`], with a timeout of [`ANSWER_MAX`].
    pub async fn measure(&self, scope: Scope) -> Reading {
        Reading::new(&self.base().node, self.ask_cores(|reply| InboxItem::Measure(scope, reply)).await)
    }

    /// The state of one group on this node.
    pub async fn group_status(&self, group: GroupId) -> Result<GroupStatus, Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        self.base().node.inbox(location.core).put(InboxItem::GroupStatus(location.slot, sender))?;
        waiting.await.ok_or(Error::Stopped)
    }

    /// As [`super::Group::digest`].
    pub async fn group_digest(&self, group: GroupId) -> Result<GroupDigest, Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        self.base().node.inbox(location.core).put(InboxItem::GroupDigest(location.slot, sender))?;
        waiting.await.ok_or(Error::Stopped)
    }

    /// Moves a group's leadership from this node to another voter, or with `NONE` to the best; see
    /// [`super::Group::transfer_leadership`]. The node that leads then.
    pub async fn transfer_leadership(&self, group: GroupId, to: NodeId) -> Result<NodeId, Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        self.base().node.inbox(location.core).put(InboxItem::Transfer {
            slot: location.slot,
            to,
            reply: sender,
        })?;
        super::group::node_reply(waiting).await
    }

    /// As [`super::Group::cancel_transfer`].
    pub async fn cancel_transfer(&self, group: GroupId) -> Result<Option<NodeId>, Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        self.base()
            .node
            .inbox(location.core)
            .put(InboxItem::CancelTransfer { slot: location.slot, reply: sender })?;
        super::group::node_reply(waiting).await.map(|to| to.is_some().then_some(to))
    }

    /// As [`super::Group::change_membership`].
    pub async fn change_membership(
        &self,
        group: GroupId,
        change: MembershipChange,
    ) -> Result<LogIndex, Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        let item = InboxItem::Change { slot: location.slot, change, reply: sender };
        self.base().node.inbox(location.core).put(item)?;
        super::group::index_reply(waiting).await
    }

    /// As [`super::Group::snapshot`].
    pub async fn snapshot(&self, group: GroupId) -> Result<LogIndex, Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        self.base()
            .node
            .inbox(location.core)
            .put(InboxItem::Snapshot { slot: location.slot, reply: sender })?;
        super::group::index_reply(waiting).await
    }

    /// As [`super::Group::campaign`].
    pub async fn campaign(&self, group: GroupId) -> Result<(), Error> {
        let location = self.base().node.hosted(group)?;
        let (sender, waiting) = reply();
        self.base()
            .node
            .inbox(location.core)
            .put(InboxItem::Campaign { slot: location.slot, reply: sender })?;
        waiting.await.ok_or(Error::Stopped)?
    }

    /// All groups of this node, by id. Cores that ended meanwhile, or do not answer within [`ANSWER_MAX`], are left out.
    pub async fn group_list(&self) -> Vec<GroupSummary> {
        let mut list: Vec<GroupSummary> =
            self.ask_cores(InboxItem::GroupList).await.into_iter().flatten().collect();
        list.sort_unstable_by_key(|group| group.id);
        list
    }

    /// Moves all leaders off this node and keeps them off, or with `false` lets them come back. It ends with the process at
    /// the latest: a node that starts is not drained.
    pub async fn drain(&self, draining: bool) {
        self.ask_cores(|reply| InboxItem::Drain(draining, reply)).await;
    }

    async fn ask_cores<T>(&self, item: impl Fn(super::reply::ReplySender<T>) -> InboxItem) -> Vec<T> {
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
                glommio::timer::sleep(until.since(clock::now())).await;
                None
            };
            answers.extend(futures_lite::future::or(waiting, too_long).await);
        }
        answers
    }

    /// How the connections to the other nodes are.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.base().node.peer_status()
    }

    /// Counts of the node's connections.
    pub fn counters(&self) -> RuntimeCounters {
        self.base().node.counters()
    }

    /// The number of this node's links that are up without TLS.
    pub fn plain_links(&self) -> u64 {
        self.base().node.counters.plain_links.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Sleeps (so that users need not depend on the runtime's timers).
    pub async fn sleep(&self, duration: Duration) {
        glommio::timer::sleep(duration).await;
    }

    /// The engine stops: services end their connections and return.
    pub fn is_stopping(&self) -> bool {
        self.base().node.is_stopping()
    }

    /// Waits until the engine stops.
    pub async fn stopping(&self) {
        let base = self.base();
        base.stopping.wait_while(|| !base.node.is_stopping()).await;
    }

    /// Nanoseconds of the monotonic clock, for latency.
    pub fn now_nanos(&self) -> u64 {
        clock::now().0
    }

    /// Runs a task on this core's executor. It is cancelled when the engine has stopped, if it did not end by itself.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.base().tasks.spawn(task);
    }
}

impl Port {
    /// Queues a proposal; the answer carries `token`. Taken with this turn; never blocks; over a bound the answer is `Busy`.
    pub fn propose(&self, token: u64, group: GroupId, payload: &[u8]) {
        self.ask(token, group, Kind::Propose, payload);
    }

    /// Queues the opening of a session, in which commands are executed exactly once. The reply is its number in 8 bytes,
    /// little-endian, for [`crate::api::Session::new`].
    pub fn open_session(&self, token: u64, group: GroupId) {
        self.ask(token, group, Kind::Session(SessionKind::Open), &[]);
    }

    /// Queues a command of a session. The reply is that of its first execution, wherever and whenever that was; see
    /// [`super::Group::propose_in_session`].
    pub fn propose_in_session(&self, token: u64, group: GroupId, call: SessionCall, payload: &[u8]) {
        self.ask(token, group, Kind::Session(SessionKind::Command(call)), payload);
    }

    /// Queues something that keeps a session from expiring.
    pub fn keep_session(&self, token: u64, group: GroupId, session: u64) {
        self.ask(token, group, Kind::Session(SessionKind::KeepAlive(session)), &[]);
    }

    /// Queues the end of a session: the group forgets its replies.
    pub fn close_session(&self, token: u64, group: GroupId, session: u64) {
        self.ask(token, group, Kind::Session(SessionKind::Close(session)), &[]);
    }

    /// Queues a read.
    pub fn read(&self, token: u64, group: GroupId, policy: ReadPolicy, request: &[u8]) {
        self.ask(token, group, Kind::Read(policy), request);
    }

    fn ask(&self, token: u64, group: GroupId, kind: Kind, bytes: &[u8]) {
        let base = self.core.base();
        let taken = match base.node.location(group) {
            None => Err(Error::NoSuchGroup),
            Some(GroupLocation { core, slot }) if core == base.id => {
                self.core.request(kind.event(self.state.id(), token, slot, bytes))
            }
            Some(GroupLocation { core, slot }) => {
                base.turn.notify();
                base.mesh.borrow_mut().ask(core, slot, self.state.key, token, kind, bytes)
            }
        };
        if let Err(error) = taken {
            self.state.answer(token, Err(error), &[]);
        }
    }

    /// Waits until there are answers and swaps them into `answers` (cleared first).
    pub async fn answers(&self, answers: &mut Completions) {
        // A second borrow of the same `answers` per poll; the cell is only how a closure may do that.
        let answers = RefCell::new(answers);
        poll_fn(|context| self.poll_answers(context, &mut answers.borrow_mut())).await;
    }

    /// As [`Port::answers`], for a future of one's own that waits for other things too. One waiter per port.
    pub fn poll_answers(&self, context: &mut Context<'_>, answers: &mut Completions) -> Poll<()> {
        loop {
            if self.take(answers) {
                return Poll::Ready(());
            }
            // Ready here means only that answers came that were taken already.
            if self.state.wake.poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Swaps what answers there are into `answers` (cleared first); false if there are none.
    pub fn take(&self, answers: &mut Completions) -> bool {
        answers.clear();
        if self.state.ready.replace(false) {
            self.core.take_answers(self.state.id(), answers);
        }
        let mut elsewhere = self.state.elsewhere.borrow_mut();
        if !elsewhere.is_empty() {
            answers.append(&mut elsewhere);
        }
        !answers.is_empty()
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let base = self.core.base();
        let was_open = base.mesh.borrow_mut().close(self.state.key);
        if was_open {
            self.core.remove_port(self.state.id());
        }
    }
}

/// What runs beside the groups on every core: the Redis front door, the bench's clients. Called once on each core's executor.
pub type Service = dyn Fn(CoreClient) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync;
