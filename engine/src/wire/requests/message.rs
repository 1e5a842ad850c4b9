//! The messages, and what a request can ask.

use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

use crate::api::{Error, GroupOperation, ReadPolicy, SessionCall};

/// The largest reply that is sent to another node.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;

/// What a request asks of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Propose,
    Read { policy: ReadPolicy },
    OpenSession,
    Command { call: SessionCall },
    KeepSession { session: u64 },
    CloseSession { session: u64 },
    Operate { operation: GroupOperation },
    Transfer { to: NodeId },
    Maintain { node: NodeId },
}

/// A message, without the payload or reply that fills the rest of its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Request { id: u64, expires: Moment, group: GroupId, action: Action },
    Answer { id: u64, index: LogIndex },
    Failure { id: u64, error: Error },
    Pulse { now: Moment },
}
