//! The questions about a node as a whole.

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;
use crate::wire::history::{History, Standing};

questions! {
    1 Describe -> Description,
    2 Exclude -> Result<(), String>,
    3 Recall -> Memory,
    4 Invite -> Result<(), String>,
    5 Adopt -> Result<(), String>,
    6 NoteBackup -> (),
    7 HoldVersion -> Result<(), String>,
}

/// Any core answers this.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Describe;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub cluster: u64,
    pub node: u32,
    pub boot: u64,
    pub cores: u16,
    /// The number of configured groups.
    pub groups: u64,
    pub election_base_ms: u64,
    pub election_spread_ms: u64,
    /// The nodes that this core is in contact with.
    pub in_contact: Vec<u32>,
}

/// Removes nodes from the cluster although they are members of groups. The runtime answers once that is durable.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Exclude {
    pub nodes: Vec<u32>,
}

/// Asks the runtime what the node remembers of its cluster. Builds without feature level 7 cannot read this, nor the questions below.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Recall;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default)]
pub struct Memory {
    pub level: u16,
    pub standing: Standing,
    /// See [`Standing::claim`].
    pub is_unconnected: bool,
    /// It was started from a copy of its directory, and is not recovered yet.
    pub is_copy: bool,
    pub removed: Vec<u32>,
    /// The nodes that it has ever been connected to.
    pub met: Vec<u32>,
    /// The last time of day at which it is known to have heard each node.
    pub heard_ms: Vec<(u32, u64)>,
    /// The time of the newest complete backup that it knows of, or 0.
    pub backup_ms: u64,
}

/// Durably makes the node a participant of a recovery. It needs feature level 7.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Invite(pub History);

/// Durably moves the node to the history with this id, to which it was invited.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Adopt(pub u64);

/// Reports a complete backup, for monitoring.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct NoteBackup {
    pub unix_ms: u64,
}

/// Durably begins or ends a hold of the machine's version. It needs feature level 8.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct HoldVersion(pub bool);

/// The keys of a group, from its state. A hash slot is a key of two bytes, big-endian.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Span {
    pub start: Vec<u8>,
    /// `None` for the last group of its family.
    pub end: Option<Vec<u8>>,
    /// The group that begins at the end, or 0.
    pub next: u64,
    pub are_slots: bool,
}

impl Span {
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// What a replica's state holds.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub enum Held {
    /// The state machine cannot say, or has failed.
    #[default]
    Unknown,
    /// Its store is being asked, or its state is rebuilt. Ask again.
    Pending,
    /// The log may have a split or a merge that this does not show yet.
    Changing(Span),
    Keys(Span),
    /// An index of the cluster's groups, in which these have no keys.
    Directory(Vec<u64>),
    /// A merge has handed its data to the absorbing group on that node.
    Absorbed,
}
