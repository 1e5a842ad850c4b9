//! The result of comparing replicas.

use logdrive_shard::LogIndex;

/// A digest of a group's state. It is equal on nodes that applied the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupDigest {
    /// The last index applied on this node.
    pub applied: LogIndex,
    /// The digest of the state machine, and of the group's sessions if it ever had any.
    pub digest: u64,
}
