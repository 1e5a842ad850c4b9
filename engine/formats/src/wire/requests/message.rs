//! The messages.

use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::api::{Action, Error};

/// The largest reply that is sent to another node.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// A message, without the payload or reply that fills the rest of its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    Request { id: u64, expires: Moment, group: GroupId, action: Action },
    Answer { id: u64, index: LogIndex },
    Failure { id: u64, error: Error },
    Pulse { now: Moment },
    Service { topic: u32 },
}
