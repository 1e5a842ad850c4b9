//! A client of one group, wherever in the cluster it lives.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use logdrive_shard::{GroupId, NodeId};

use crate::api::{Answer, Error, GroupOperation, PAYLOAD_BYTES_MAX, ReadPolicy, Session, SessionCall};
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::reply;
use crate::runtime::shared::inbox::{Call, InboxItem};
use crate::runtime::shared::node::Node;
use crate::wire::requests::Action;

/// A client that finds a group's leader, forwards requests to it, and retries until a deadline. It works on any node, with or
/// without a replica, from any thread and any async runtime. It is cheap to create and to clone.
///
/// Its futures are `Send` and borrow nothing. Each starts when first polled; concurrent calls may execute in any order. Dropping one
/// withdraws its request, unless that is already on its way to the leader.
///
/// # Errors
///
/// Besides the final errors of the leader, such as `PayloadTooLarge`:
///
/// - `Indeterminate`: the request may or may not take effect.
/// - `Unavailable`: the deadline passed, and nothing was appended. If a node gave a reason, such as `Busy`, that is returned instead.
/// - `Busy`, at once: too many calls are in progress on this node.
/// - `NoSuchGroup`: every node says that it has no replica.
/// - `NeedsLevel`: the leader runs a build that takes no forwarded requests.
#[derive(Clone)]
pub struct GroupClient {
    node: Arc<Node>,
    group: GroupId,
    members: Vec<NodeId>,
}

impl GroupClient {
    pub(crate) fn new(node: Arc<Node>, group: GroupId) -> GroupClient {
        GroupClient { node, group, members: Vec::new() }
    }

    /// The group.
    pub fn id(&self) -> GroupId {
        self.group
    }

    /// A client of another group, on the same node.
    pub fn for_group(&self, group: GroupId) -> GroupClient {
        GroupClient::new(self.node.clone(), group)
    }

    /// Names the group's members, which saves asking every node. A stale list only costs time.
    #[must_use]
    pub fn via(self, members: &[NodeId]) -> GroupClient {
        GroupClient { members: members.to_vec(), ..self }
    }

    /// Proposes a payload, which executes at most once. If a split has moved its data, it executes in the group that has the data.
    ///
    /// If the leader fails after the payload was sent to it, the result is `Indeterminate`. [`GroupClient::propose_in_session_by`]
    /// can retry even then.
    pub fn propose_by(
        &self,
        payload: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Error>> + Send + use<> {
        self.clone().call(Action::Propose, payload, deadline)
    }

    /// Queries the state machine. `Follower` and `Local` reads use this node's replica if it can serve them.
    ///
    /// It follows splits, except for a `Local` read with a `min_index`: that index means nothing in another group.
    pub fn read_by(
        &self,
        policy: ReadPolicy,
        request: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Error>> + Send + use<> {
        self.clone().call(Action::Read { policy }, request, deadline)
    }

    /// Opens a session. A lost answer leaves an unused session behind, which expires.
    pub fn open_session_by(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Session, Error>> + Send + use<> {
        let opened = self.clone().call(Action::OpenSession, Vec::new(), deadline);
        async move {
            let id = opened.await?.reply.try_into().map_err(|_| Error::SessionFormat)?;
            Ok(Session::new(u64::from_le_bytes(id)))
        }
    }

    /// Proposes a session command, and returns the index and reply of its only execution. It retries through the loss of a leader.
    /// After `Indeterminate`, repeat it with the same `call`.
    ///
    /// It follows splits. A session that was opened after the split is unknown to the child, so the result is then
    /// `UnknownSession`: open a session with the child, which the [`Answer`] to a read of the same data names.
    pub fn propose_in_session_by(
        &self,
        call: SessionCall,
        payload: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Error>> + Send + use<> {
        self.clone().call(Action::Command { call }, payload, deadline)
    }

    /// Keeps a session from expiring.
    pub fn keep_session_by(
        &self,
        session: u64,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let kept = self.clone().call(Action::KeepSession { session }, Vec::new(), deadline);
        async move { kept.await.map(drop) }
    }

    /// Closes a session, if it is still open.
    pub fn close_session_by(
        &self,
        session: u64,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let closed = self.clone().call(Action::CloseSession { session }, Vec::new(), deadline);
        async move {
            match closed.await {
                Ok(_) | Err(Error::UnknownSession { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        }
    }

    /// Creates, removes, moves or splits the group, and repeats the operation until its outcome is known.
    pub fn operate_by(
        &self,
        operation: GroupOperation,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let done = self.clone().call(Action::Operate { operation }, Vec::new(), deadline);
        async move { done.await.map(drop) }
    }

    /// Makes `to` the leader, or the best other voter if `to` is `NONE`, and returns the new leader. See
    /// [`Group::transfer_leadership`](crate::runtime::Group::transfer_leadership).
    pub fn transfer_leadership_by(
        &self,
        to: NodeId,
        deadline: Instant,
    ) -> impl Future<Output = Result<NodeId, Error>> + Send + use<> {
        let done = self.clone().call(Action::Transfer { to }, Vec::new(), deadline);
        async move {
            let leader = done.await?.reply.try_into().map_err(|_| Error::Indeterminate)?;
            Ok(NodeId(u32::from_le_bytes(leader)))
        }
    }

    async fn call(self, action: Action, payload: Vec<u8>, deadline: Instant) -> Result<Answer, Error> {
        let GroupClient { node, group, members } = self;
        let call = Call { group, members, action, payload, deadline: clock::moment_of(deadline) };
        let (bytes, limit) = (call.bytes(), u64::from(PAYLOAD_BYTES_MAX));
        if bytes > limit {
            return Err(Error::PayloadTooLarge { bytes, limit });
        }
        let core = node.core_for(group);
        let (sender, waiting) = reply();
        node.inbox(core).put(InboxItem::Call(Box::new(call), sender))?;
        // A call that has begun always answers, even when its core stops.
        waiting.await.unwrap_or(Err(Error::Stopped))
    }
}

impl fmt::Debug for GroupClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupClient").field("group", &self.group).field("members", &self.members).finish()
    }
}
