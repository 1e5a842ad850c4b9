//! The client history: every request and answer, for the checks.

use logdrive::api::Error;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::clock::Nanos;
use crate::machine::keys::KeyAction;

/// The kind of a client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOpKind {
    /// A command, executed at most once for each attempt.
    Propose,
    /// A session command, executed exactly once however often it is retried.
    InSession,
    /// A new session.
    OpenSession,
    /// A read that sees everything acknowledged before it.
    ReadLinearizable,
    /// A linearizable read under the leader's lease.
    ReadLease,
    /// A linearizable read at a follower.
    ReadFollower,
    /// A possibly stale read of a node's local state.
    ReadLocal,
}

impl ClientOpKind {
    /// Whether it changes the group's state.
    pub fn is_write(self) -> bool {
        matches!(self, ClientOpKind::Propose | ClientOpKind::InSession)
    }

    /// Whether it is a read that must see all previously acknowledged writes.
    pub fn is_fresh_read(self) -> bool {
        matches!(self, ClientOpKind::ReadLinearizable | ClientOpKind::ReadLease | ClientOpKind::ReadFollower)
    }
}

/// An operation of a client.
#[derive(Clone, Debug)]
pub struct ClientOp {
    /// The group.
    pub group: GroupId,
    /// Kind.
    pub kind: ClientOpKind,
    /// The client; `u32::MAX` for the simulator's own requests.
    pub client: u32,
    /// The key and action, if the key-value machine is in use.
    pub key: Option<(u32, KeyAction)>,
    /// Start time and event sequence number.
    pub begun: (Nanos, u64),
    /// Its last attempt.
    pub attempt: u64,
    /// Time and event sequence number of the answer.
    pub ended: Option<(Nanos, u64)>,
    /// The first successful answer, or else the latest error.
    pub answer: Option<Result<LogIndex, Error>>,
    /// The reply, with the group's counter first.
    pub reply: Vec<u8>,
}

/// One attempt at an operation: a request to one node.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// The operation's number.
    pub op: u64,
    /// The node that was asked.
    pub node: NodeId,
    /// The answer of the group's core; `None` if it is pending or the core stopped.
    pub answer: Option<Result<LogIndex, Error>>,
    /// The client's connection, by number; `None` for requests of the embedding program.
    pub door: Option<u32>,
    /// Whether the answer reached the caller.
    pub told: bool,
}

/// Everything that clients did in a run.
#[derive(Debug, Default)]
pub struct ClientHistory {
    /// Indexed by operation number.
    pub ops: Vec<ClientOp>,
    /// Indexed by attempt number, which is also the request's token and the start of its payload.
    pub attempts: Vec<Attempt>,
}

impl ClientHistory {
    /// The operation of an attempt.
    pub fn op_of(&self, attempt: u64) -> &ClientOp {
        &self.ops[self.attempts[attempt as usize].op as usize]
    }
}

/// The group's counter in a reply.
pub fn counter_of(reply: &[u8]) -> Option<u64> {
    reply.first_chunk().copied().map(u64::from_le_bytes)
}

#[doc(hidden)]
#[deprecated(note = "renamed to `ClientHistory`")]
pub type History = ClientHistory;

#[doc(hidden)]
#[deprecated(note = "renamed to `ClientOp`")]
pub type Op = ClientOp;

#[doc(hidden)]
#[deprecated(note = "renamed to `ClientOpKind`")]
pub use ClientOpKind as OpKind;
