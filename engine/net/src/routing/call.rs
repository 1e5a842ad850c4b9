//! A call in progress, and the limits on calls.

use std::cell::Cell;
use std::rc::Rc;

use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

pub use super::route::NodeList;
use super::route::Route;
use crate::api::{Action, Answer, CallError, Error, GroupOperation};
use crate::executor::reply::ReplySender;

/// How a [`Call`] ends.
pub type CallResult = Result<Answer, CallError>;

/// A request of a [`GroupClient`](crate::GroupClient).
pub struct Call {
    pub group: GroupId,
    pub members: NodeList,
    pub action: Action,
    pub payload: Vec<u8>,
    pub deadline: Moment,
}

impl Call {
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

/// A call in progress. It belongs to whatever it waits for: a port, a connection or a task.
pub struct Running {
    pub route: Route,
    pub payload: Vec<u8>,
    pub deadline: Moment,
    /// The node of the latest attempt.
    pub node: NodeId,
    /// The next call would not try that node first.
    pub is_node_new: bool,
    share: Share,
    reply: Option<ReplySender<CallResult>>,
}

impl Running {
    pub fn new(call: Call, share: Share, reply: ReplySender<CallResult>) -> Running {
        let Call { group, members, action, payload, deadline } = call;
        let route = Route::new(group, action, members);
        Running {
            route,
            payload,
            deadline,
            node: NodeId::NONE,
            is_node_new: false,
            share,
            reply: Some(reply),
        }
    }

    /// Its size, for the limits.
    pub fn bytes(&self) -> u64 {
        self.share.bytes
    }

    pub fn is_wanted(&self, now: Moment) -> bool {
        now < self.deadline && self.reply.as_ref().is_some_and(ReplySender::is_awaited)
    }

    /// Reusing the request's buffer saves an allocation here, and leaves it to the caller's thread to free what it has allocated.
    pub fn succeed(mut self, index: LogIndex, reply: &[u8]) {
        let fits = (reply.len()..=reply.len() + UNUSED_BYTES_MAX).contains(&self.payload.capacity());
        let mut bytes =
            if fits { std::mem::take(&mut self.payload) } else { Vec::with_capacity(reply.len()) };
        bytes.clear();
        bytes.extend_from_slice(reply);
        if let Some(sender) = self.reply.take() {
            sender.send(Ok(self.route.answer(self.node, index, bytes)));
        }
    }

    pub fn fail(mut self, error: Error) {
        self.send_failure(error);
    }

    /// Ends a call whose time is up, or that nobody waits for.
    pub fn give_up(mut self) {
        self.send_failure(self.route.on_deadline());
    }

    fn send_failure(&mut self, error: Error) {
        if let Some(reply) = self.reply.take() {
            reply.send(Err(self.route.failure(error)));
        }
    }
}

impl Drop for Running {
    /// A stopping core cancels its tasks, and with them all calls.
    fn drop(&mut self) {
        if self.reply.is_some() {
            self.send_failure(self.route.unless_in_doubt(Error::Stopped));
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
