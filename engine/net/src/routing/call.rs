//! A call in progress, and the limits on calls.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use logdrive_api::prefetch::prefetch_allocation;
use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

pub use super::route::NodeList;
use super::route::Route;
use crate::api::{Action, Answer, CallError, Error, GroupOperation, Wait, is_system_group};
use crate::executor::clock;
use crate::executor::reply::{ReplyBatch, ReplySender};

/// How a [`Call`] ends.
pub type CallResult = Result<Answer, CallError>;

/// A request of a [`GroupClient`](crate::GroupClient).
pub struct Call {
    pub group: GroupId,
    pub members: NodeList,
    pub action: Action,
    pub payload: Vec<u8>,
    pub began: Moment,
    /// No attempt begins after this. One that a live node has is awaited until `deadline`.
    pub search_until: Moment,
    pub deadline: Moment,
}

impl Call {
    /// A call that begins now.
    pub fn new(group: GroupId, action: Action, payload: Vec<u8>, patience: Duration) -> Call {
        let (began, members) = (clock::now(), NodeList::new());
        let deadline = began.after(patience);
        Call { group, members, action, payload, began, search_until: deadline, deadline }
    }

    #[must_use]
    pub fn searching_for(self, time: Duration) -> Call {
        Call { search_until: self.began.after(time), ..self }
    }

    /// Begins to fetch the start of its payload from the cache of the caller's processor.
    #[inline]
    pub fn prefetch(&self) {
        prefetch_allocation(&self.payload);
    }

    /// The size of its payload or arguments.
    pub fn bytes(&self) -> u64 {
        let bytes = match &self.action {
            Action::Operate { operation: GroupOperation::Split { argument, .. } } => argument.len(),
            Action::Operate {
                operation: GroupOperation::Move { voters: nodes } | GroupOperation::SetCopies { nodes },
            } => size_of_val(&nodes[..]),
            _ => self.payload.len(),
        };
        bytes as u64
    }
}

/// The index and reply of one attempt, or why there are none.
pub type Outcome<'a> = Result<(LogIndex, &'a [u8]), Error>;

/// A reply takes over its request's buffer if that leaves at most this much of it unused.
const UNUSED_BYTES_MAX: usize = 512;
/// Otherwise a buffer of up to this size goes back with the reply. Allocators are slow to free what another thread has allocated.
const RETURNED_BYTES_MAX: usize = 4096;
/// Nodes that are lost within this time have a common cause, which is not a query that went from one to the other.
const SAME_OUTAGE: Duration = Duration::from_millis(100);
/// An overloaded node is the right one, so the search lasts at least this much beyond its refusal, and beyond the pause after that.
const SEARCH_AFTER_BUSY: Duration = Duration::from_secs(1);
/// The search begins again after a query has lost a node, for at most this long.
const SEARCH_AFTER_LOSS_MAX: Duration = Duration::from_secs(5);

/// A call in progress. It belongs to whatever it waits for: a port, a connection or a task. It moves often, and so in a box.
pub struct Running {
    pub route: Route,
    pub payload: Vec<u8>,
    pub deadline: Moment,
    pub(super) began: Moment,
    pub(super) search_until: Moment,
    /// The first node that closed its connection while it had the request, and when.
    lost: (NodeId, Moment),
    /// The node of the latest attempt.
    pub node: NodeId,
    /// The next call would not try that node first.
    pub is_node_new: bool,
    /// Both are `None` once it has succeeded.
    share: Option<Share>,
    reply: Option<ReplySender<CallResult>>,
}

impl Running {
    #[inline]
    pub fn new(call: Call, share: Share, reply: ReplySender<CallResult>) -> Running {
        let Call { group, members, action, payload, began, search_until, deadline } = call;
        let route = Route::new(group, action, members);
        Running {
            route,
            payload,
            deadline,
            began,
            search_until,
            lost: (NodeId::NONE, Moment::NEVER),
            node: NodeId::NONE,
            is_node_new: false,
            share: Some(share),
            reply: Some(reply),
        }
    }

    /// Its size, for the limits.
    pub fn bytes(&self) -> u64 {
        self.share.as_ref().map_or(0, |share| share.bytes)
    }

    /// Whether to make another attempt.
    pub fn is_wanted(&self, now: Moment) -> bool {
        now < self.search_end() && self.is_awaited()
    }

    /// [`Running::is_wanted`], before a step of its route. Only the deadline ends a call that an overloaded node holds back.
    pub(super) fn goes_on(&mut self, now: Moment) -> bool {
        if self.is_held_back() {
            self.search_until = self.search_until.max(now.after(SEARCH_AFTER_BUSY));
        }
        self.is_wanted(now)
    }

    pub(super) fn is_held_back(&self) -> bool {
        matches!(self.route.wait, Wait::Admission(_, why) if why.is_overload())
    }

    pub(super) fn search_end(&self) -> Moment {
        self.search_until.min(self.deadline)
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.reply.as_ref().is_some_and(ReplySender::is_awaited)
    }

    /// Its node has closed the connection, as a dying process does. Returns the call, unless it ends as a query that may be the cause.
    ///
    /// An ordinary read must survive a failover, so one loss counts only against a query that had been running for long.
    pub(super) fn on_node_lost(mut self: Box<Self>, now: Moment) -> Option<Box<Running>> {
        let is_query = matches!(self.route.action, Action::Read { .. }) && !is_system_group(self.route.group);
        let is_second = self.lost.0 != self.node && now.since(self.lost.1) > SAME_OUTAGE;
        if is_query && (is_second || self.route.wait == Wait::Query(self.node)) {
            self.send_failure(Error::Unavailable, Some(Wait::LostNode(self.node)));
            return None;
        }
        if is_query && !self.lost.0.is_some() {
            self.lost = (self.node, now);
            // If it ended now, its caller would send the query again as one that has lost no node.
            let search = self.search_until.since(self.began).min(SEARCH_AFTER_LOSS_MAX);
            self.search_until = self.search_until.max(now.after(search));
        }
        Some(self)
    }

    /// Adds its answer to `batch`, and returns the size of that.
    pub(super) fn succeed(
        &mut self,
        index: LogIndex,
        reply: &[u8],
        batch: &mut ReplyBatch<CallResult>,
    ) -> usize {
        let Some(sender) = self.reply.take() else { return 0 };
        sender.prefetch();
        self.share = None;
        let payload = std::mem::take(&mut self.payload);
        let (mut bytes, spent) = match payload.capacity() {
            room if (reply.len()..=reply.len() + UNUSED_BYTES_MAX).contains(&room) => (payload, Vec::new()),
            room => (
                Vec::with_capacity(reply.len()),
                if room <= RETURNED_BYTES_MAX { payload } else { Vec::new() },
            ),
        };
        bytes.clear();
        bytes.extend_from_slice(reply);
        batch.push(sender, Ok(self.route.answer(self.node, index, bytes)), spent)
    }

    pub fn fail(mut self, error: Error) {
        self.send_failure(error, None);
    }

    /// Ends a call whose time is up, or that nobody waits for.
    pub fn give_up(self) {
        let error = self.route.on_deadline();
        self.give_up_with(error);
    }

    pub(super) fn give_up_with(mut self, error: Error) {
        let is_vague = matches!(error, Error::Unavailable | Error::Indeterminate | Error::Busy { .. });
        self.send_failure(error, is_vague.then(|| self.route.waits_for(self.node)));
    }

    fn send_failure(&mut self, error: Error, wait: Option<Wait>) {
        if let Some(reply) = self.reply.take() {
            reply.send(Err(wait.into_iter().fold(self.route.failure(error), CallError::after)));
        }
    }
}

impl Drop for Running {
    /// A stopping core cancels its tasks, and with them all calls.
    fn drop(&mut self) {
        if self.reply.is_some() {
            self.send_failure(self.route.unless_in_doubt(Error::Stopped), None);
        }
    }
}

/// A limit on calls and their bytes.
pub struct Budget {
    calls: Cell<u32>,
    bytes: Cell<u64>,
    calls_max: u32,
    bytes_max: u64,
}

/// One call's part of a [`Budget`], returned on drop.
pub struct Share {
    budget: Rc<Budget>,
    bytes: u64,
}

impl Budget {
    pub fn new(calls_max: u32, bytes_max: u64) -> Rc<Budget> {
        Rc::new(Budget { calls: Cell::new(0), bytes: Cell::new(0), calls_max, bytes_max })
    }

    pub fn calls(&self) -> u32 {
        self.calls.get()
    }

    pub fn is_half_used(&self) -> bool {
        self.calls.get() >= self.calls_max / 2 || self.bytes.get() >= self.bytes_max / 2
    }

    /// A call of any size is admitted when it is the only one.
    pub fn take(self: &Rc<Budget>, bytes: u64) -> Option<Share> {
        let (calls, total) = (self.calls.get() + 1, self.bytes.get() + bytes);
        if calls > 1 && (calls > self.calls_max || total > self.bytes_max) {
            return None;
        }
        self.calls.set(calls);
        self.bytes.set(total);
        Some(Share { budget: self.clone(), bytes })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.calls.update(|calls| calls - 1);
        self.budget.bytes.update(|bytes| bytes - self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::api::ReadPolicy;
    use crate::executor::reply::reply;
    use crate::routing::channel::QUEUE_FULL;

    /// Loses these nodes at these milliseconds. Returns why the call was stopped.
    fn lose(action: Action, wait: Wait, losses: &[(u32, u64)]) -> Option<Wait> {
        let ((sender, waiting), call) = (reply(), Call::new(GroupId(1), action, Vec::new(), Duration::MAX));
        let mut call = Box::new(Running::new(call, Budget::new(1, 1).take(0).unwrap(), sender));
        call.route.wait = wait;
        drop(losses.iter().try_fold(call, |mut call, (node, at)| {
            call.node = NodeId(*node);
            call.on_node_lost(Moment(at * 1_000_000))
        }));
        block_on(waiting).unwrap().unwrap_err().waited_for
    }

    #[test]
    fn search_outlasts_a_late_refusal_or_loss_but_not_the_deadline() {
        let ((sender, _waiting), read) = (reply(), Action::Read { policy: ReadPolicy::Linearizable });
        let call = Call::new(GroupId(1), read, Vec::new(), Duration::from_secs(30));
        let (began, call) = (call.began, call.searching_for(Duration::from_secs(5)));
        let at = |seconds| began.after(Duration::from_secs(seconds));
        let mut call = Box::new(Running::new(call, Budget::new(1, 1).take(0).unwrap(), sender));
        call.node = NodeId(1);
        assert!(!call.goes_on(at(6)));
        let mut call = call.on_node_lost(at(6)).unwrap();
        assert_eq!([10, 11].map(|now| call.goes_on(at(now))), [true, false]);
        call.route.on_failure(NodeId(2), QUEUE_FULL).unwrap();
        assert_eq!([20, 30].map(|now| call.goes_on(at(now))), [true, false]);
    }

    #[test]
    fn query_survives_one_outage_unless_it_was_running_long() {
        let read = || Action::Read { policy: ReadPolicy::Linearizable };
        assert_eq!(lose(read(), Wait::Turn, &[(1, 0), (2, 5), (1, 900)]), None);
        assert_eq!(lose(read(), Wait::Turn, &[(1, 0), (2, 900)]), Some(Wait::LostNode(NodeId(2))));
        assert_eq!(lose(read(), Wait::Query(NodeId(1)), &[(1, 0)]), Some(Wait::LostNode(NodeId(1))));
        assert_eq!(lose(Action::OpenSession, Wait::Turn, &[(1, 0), (2, 900)]), None);
    }
}
