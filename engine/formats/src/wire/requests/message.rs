//! The messages.

use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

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
    Login { version: u16, user: Vec<u8> },
    Welcome { welcome: Box<Welcome> },
    Refused { is_final: bool },
}

/// What a node tells a client about the cluster: after the login, and whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Welcome {
    /// The highest frame version that both speak.
    pub version: u16,
    pub cluster: u64,
    /// The sender.
    pub node: NodeId,
    pub level: u16,
    pub payload_bytes_max: u32,
    pub election_timeout: Duration,
    pub catalog: Option<GroupId>,
    /// Whether the groups are key ranges.
    pub has_keys: bool,
    pub nodes: Vec<ListedNode>,
    pub removed: Vec<NodeId>,
    /// The nodes of the sender's region, if it has one.
    pub near: Vec<NodeId>,
    /// The nodes that it does not hear, if it has a region.
    pub unheard: Vec<NodeId>,
    /// The [recoveries](crate::wire::history::History::recoveries) that led to the sender's history.
    pub recoveries: Vec<u64>,
}

/// A node and its address for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedNode {
    pub node: NodeId,
    pub address: Vec<u8>,
}
