//! A client of one group, wherever in the cluster it lives.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use logdrive_shard::{GroupId, LogIndex, MembershipChange, NodeId, Term};

use crate::api::{
    Action, Answer, CallError, Caller, Error, GroupOperation, Pipeline, ReadPolicy, Request, Session,
    SessionCall,
};
use crate::executor::reply::{ReplyReceiver, ReplySender, reply};
use crate::routing::call::{Call, NodeList};

/// The most writes of one batch that are in flight, and their size.
const BATCH_CALLS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A lower-level client of one group. It finds the leader, forwards requests to it, and retries until a deadline. It works on any node, with or
/// without a replica, from any thread and any async runtime. It is cheap to create and to clone.
///
/// Its futures are `Send` and borrow nothing. Each starts when first polled; concurrent calls may execute in any order. Dropping one
/// withdraws its request, unless a node has already begun to execute it.
///
/// # Errors
///
/// A [`CallError`] also names the group, and says whether the request has run and what it waited for.
/// [`Caller::call`] returns one for any request.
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
    node: Arc<dyn Dispatch>,
    group: GroupId,
    members: NodeList,
}

/// The node that takes a client's calls: a running one, or the simulator's.
pub trait Dispatch: Send + Sync {
    /// The time that deadlines refer to.
    fn now(&self) -> Instant;

    /// A timer, if that time is not the real one.
    fn simulated_timer(&self, _time: Duration) -> Option<ReplyReceiver<()>> {
        None
    }

    /// The ids of the cluster and of its history. A restore changes the first, and a recovery the second.
    fn history(&self) -> (u64, u64) {
        (0, 0)
    }

    /// Begins a call. Unless that fails, `reply` gets its result.
    fn dispatch(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        patience: Duration,
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error>;

    /// Begins a call that looks for its group only for the time `search`. Where nodes can be seen to live, it awaits the answer of one
    /// for its whole patience.
    fn dispatch_search(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        [search, _patience]: [Duration; 2],
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        self.dispatch(group, members, request, search, reply)
    }
}

#[inline]
pub fn checked_call(
    group: GroupId,
    members: &[NodeId],
    Request { action, payload }: Request,
    patience: Duration,
    bytes_max: u32,
) -> Result<Call, Error> {
    let call = Call { members: NodeList::from_slice(members), ..Call::new(group, action, payload, patience) };
    let (bytes, limit) = (call.bytes(), u64::from(bytes_max));
    if bytes > limit { Err(Error::PayloadTooLarge { bytes, limit }) } else { Ok(call) }
}

impl GroupClient {
    #[doc(hidden)]
    pub fn new(node: Arc<dyn Dispatch>, group: GroupId) -> GroupClient {
        GroupClient { node, group, members: NodeList::new() }
    }

    /// The time that deadlines refer to. Outside the simulator, it is [`Instant::now`].
    #[doc(hidden)]
    #[inline]
    pub fn now(&self) -> Instant {
        self.node.now()
    }

    /// See [`Dispatch::simulated_timer`].
    #[doc(hidden)]
    pub fn simulated_timer(&self, time: Duration) -> Option<ReplyReceiver<()>> {
        self.node.simulated_timer(time)
    }

    /// See [`Dispatch::history`].
    #[doc(hidden)]
    pub fn history(&self) -> (u64, u64) {
        self.node.history()
    }

    /// The group.
    pub fn id(&self) -> GroupId {
        self.group
    }

    /// A client of another group, on the same node.
    pub fn for_group(&self, group: GroupId) -> GroupClient {
        GroupClient::new(self.node.clone(), group)
    }

    /// A call of any group. Unlike [`GroupClient::for_group`], it changes no count that all threads share. If `via` has a `NONE`,
    /// the nodes before it are near, and get a read that any replica may serve before the leader does.
    #[doc(hidden)]
    pub fn call_group(
        &self,
        group: GroupId,
        via: &[NodeId],
        request: Request,
        patience: Duration,
    ) -> GroupCall {
        self.search_group(group, via, request, [patience; 2])
    }

    /// [`GroupClient::call_group`] with the times of [`Dispatch::dispatch_search`].
    #[doc(hidden)]
    #[inline]
    pub fn search_group(
        &self,
        group: GroupId,
        via: &[NodeId],
        request: Request,
        times: [Duration; 2],
    ) -> GroupCall {
        let (sender, waiting) = reply();
        let sent = self.node.dispatch_search(group, via, request, times, sender);
        GroupCall { waiting, unanswered: CallError::new(group, sent.err().unwrap_or(Error::Stopped)) }
    }

    /// Names the group's members, which saves asking every node. A stale list only costs time.
    #[must_use]
    pub fn via(self, members: &[NodeId]) -> GroupClient {
        GroupClient { members: NodeList::from_slice(members), ..self }
    }

    /// Asks only these nodes, of which there must be one, and the leaders that they name. A call does not wait for an election.
    #[doc(hidden)]
    #[must_use]
    pub fn only_via(self, nodes: &[NodeId]) -> GroupClient {
        self.via(&[&[NodeId::NONE], nodes, &[NodeId::NONE]].concat())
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
        self.clone().plain_call(Action::Propose, payload, deadline)
    }

    /// Proposes a payload that only the leader of `term` appends. See [`Request::write_in_term`].
    pub fn propose_in_term_by(
        &self,
        term: Term,
        payload: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, CallError>> + Send + use<> {
        self.clone().call_by(Request::write_in_term(term, payload), deadline)
    }

    /// Proposes any number of payloads, many at a time, and returns one result for each. They succeed independently and in any order; a
    /// [pipeline](GroupClient::open_pipeline) keeps it.
    pub fn propose_batch_by(
        &self,
        payloads: Vec<Vec<u8>>,
        deadline: Instant,
    ) -> impl Future<Output = Vec<Result<Answer, CallError>>> + Send + use<> {
        let client = self.clone();
        async move {
            let (mut results, mut calls, mut bytes) = (Vec::new(), VecDeque::<(usize, GroupCall)>::new(), 0);
            for payload in payloads {
                bytes += payload.len();
                while (calls.len() == BATCH_CALLS_MAX || bytes > BATCH_BYTES_MAX)
                    && let Some((len, call)) = calls.pop_front()
                {
                    results.push(call.await);
                    bytes -= len;
                }
                calls.push_back((payload.len(), client.start(Request::write(payload), deadline)));
            }
            for (_, call) in calls {
                results.push(call.await);
            }
            results
        }
    }

    /// Queries the state machine. `Follower`, `Bounded` and `Local` reads use this node's replica if it can serve them.
    ///
    /// It follows splits, except for a `Local` read with a `min_index`: that index means nothing in another group.
    pub fn read_by(
        &self,
        policy: ReadPolicy,
        request: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Error>> + Send + use<> {
        self.clone().plain_call(Action::Read { policy }, request, deadline)
    }

    /// Opens a session. A lost answer leaves an unused session behind, which expires.
    pub fn open_session_by(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Session, Error>> + Send + use<> {
        let opened = self.clone().plain_call(Action::OpenSession, Vec::new(), deadline);
        async move { opened.await?.session().ok_or(Error::SessionFormat) }
    }

    /// Opens an ordered session. Each command is retried for `patience` once all earlier ones have ended.
    pub fn open_pipeline(
        &self,
        patience: Duration,
    ) -> impl Future<Output = Result<Pipeline<GroupClient>, CallError>> + Send + use<> {
        Pipeline::open(self.clone(), patience)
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
        self.clone().plain_call(Action::Command { call }, payload, deadline)
    }

    /// Keeps a session from expiring.
    pub fn keep_session_by(
        &self,
        session: u64,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let kept = self.clone().plain_call(Action::KeepSession { session }, Vec::new(), deadline);
        async move { kept.await.map(drop) }
    }

    /// Closes a session, if it is still open.
    pub fn close_session_by(
        &self,
        session: u64,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let closed = self.clone().plain_call(Action::CloseSession { session }, Vec::new(), deadline);
        async move {
            match closed.await {
                Ok(_) | Err(Error::UnknownSession { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        }
    }

    /// Creates, removes, moves, splits or merges the group, and repeats the operation until its outcome is known.
    pub fn operate_by(
        &self,
        operation: GroupOperation,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let done = self.clone().plain_call(Action::Operate { operation }, Vec::new(), deadline);
        async move { done.await.map(drop) }
    }

    /// Makes `to` the leader, or the best other voter if `to` is `NONE`, and returns the new leader. See
    /// `Group::transfer_leadership`.
    pub fn transfer_leadership_by(
        &self,
        to: NodeId,
        deadline: Instant,
    ) -> impl Future<Output = Result<NodeId, Error>> + Send + use<> {
        let done = self.clone().plain_call(Action::Transfer { to }, Vec::new(), deadline);
        async move {
            let leader = done.await?.reply.try_into().map_err(|_| Error::Indeterminate)?;
            Ok(NodeId(u32::from_le_bytes(leader)))
        }
    }

    /// Has `node` lead the group whenever it can, or leaves the choice to the engine again if it is `NONE`. The group's configuration
    /// keeps the choice until that node stops being a member. Leadership moves there shortly afterwards, and returns after a failover
    /// or a transfer.
    pub fn prefer_leader_by(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), CallError>> + Send + use<> {
        let done = self.clone().call_by(Request::operate(GroupOperation::PreferLeader { node }), deadline);
        async move { done.await.map(drop) }
    }

    /// Makes `nodes` the group's copies: learners that stay through moves, follow its splits, and never hold up its writes. The copies that
    /// are not named go once all that are have caught up. A voter that is named becomes a learner when a move replaces it. This needs
    /// feature level 7, and can be repeated after any error.
    pub fn set_copies_by(
        &self,
        nodes: &[NodeId],
        deadline: Instant,
    ) -> impl Future<Output = Result<(), CallError>> + Send + use<> {
        let operation = GroupOperation::SetCopies { nodes: nodes.to_vec() };
        let done = self.clone().call_by(Request::operate(operation), deadline);
        async move { done.await.map(drop) }
    }

    /// Changes the members at the leader. See `Group::change_membership` and
    /// [`Request::change_members`].
    pub fn change_membership_by(
        &self,
        change: MembershipChange,
        deadline: Instant,
    ) -> impl Future<Output = Result<LogIndex, CallError>> + Send + use<> {
        let done = self.clone().call_by(Request::change_members(change), deadline);
        async move { Ok(done.await?.index) }
    }

    /// Keeps the log for a change feed's consumer. See [`Request::hold_changes`].
    pub fn hold_changes_by(
        &self,
        name: &str,
        position: LogIndex,
        bytes_max: u64,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), CallError>> + Send + use<> {
        let done = self.clone().call_by(Request::hold_changes(name, position, bytes_max), deadline);
        async move { done.await.map(drop) }
    }

    /// Ends a consumer's hold.
    pub fn release_changes_by(
        &self,
        name: &str,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), CallError>> + Send + use<> {
        self.hold_changes_by(name, LogIndex(0), 0, deadline)
    }

    #[doc(hidden)]
    pub async fn plain_call(
        self,
        action: Action,
        payload: Vec<u8>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        self.start(Request { action, payload }, deadline).await.map_err(|failure| failure.error)
    }

    async fn call_by(self, request: Request, deadline: Instant) -> Result<Answer, CallError> {
        self.start(request, deadline).await
    }

    fn start(&self, request: Request, deadline: Instant) -> GroupCall {
        self.call(request, deadline.saturating_duration_since(self.now()))
    }
}

impl Caller for GroupClient {
    type Call = GroupCall;

    fn call(&self, request: Request, patience: Duration) -> GroupCall {
        self.call_group(self.group, &self.members, request, patience)
    }

    fn for_group(&self, group: GroupId) -> GroupClient {
        GroupClient::for_group(self, group)
    }
}

/// A call of a [`GroupClient`] that is in progress.
#[must_use = "dropping a call withdraws it"]
pub struct GroupCall {
    waiting: ReplyReceiver<Result<Answer, CallError>>,
    /// The result if it never began. A call that has begun always answers, even when its core stops.
    unanswered: CallError,
}

impl Future for GroupCall {
    type Output = Result<Answer, CallError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.waiting).poll(context).map(|result| result.unwrap_or(Err(self.unanswered)))
    }
}

impl fmt::Debug for GroupCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupCall").field(&self.unanswered.group).finish()
    }
}

impl fmt::Debug for GroupClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupClient").field("group", &self.group).field("members", &self.members).finish()
    }
}
