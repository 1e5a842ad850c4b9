//! The identity of a group's replica on this node.

use logdrive_shard::{LogIndex, Membership, ReplicaNumber};

/// From this level of a cluster on its configurations number replicas.
pub const LEVEL_WITH_REPLICAS: u16 = 2;

/// A configuration that is committed, with its index.
pub(crate) type CommittedMembership = (LogIndex, Membership);

/// Which replica of a group lives on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalReplica {
    /// None: the node neither votes nor acknowledges for the group.
    pub(crate) number: ReplicaNumber,
    /// Lower numbers never live here again.
    pub(crate) lowest: ReplicaNumber,
    /// What ended the last one, for those who ask for it.
    pub(crate) retired_by: Option<Box<CommittedMembership>>,
}

impl LocalReplica {
    /// That of a founder, and of every member in a cluster without numbers.
    pub(crate) const FIRST: LocalReplica =
        LocalReplica { number: ReplicaNumber::FIRST, lowest: ReplicaNumber::FIRST, retired_by: None };
}
