//! The identity of a group's replica on this node.

use logdrive_shard::{LogIndex, Membership, ReplicaNumber};

/// The feature level from which configurations number their replicas.
pub const LEVEL_WITH_REPLICAS: u16 = 2;
/// The feature level from which groups can be created, moved, split and removed at run time.
pub const LEVEL_WITH_GROUPS: u16 = 4;

/// A configuration that is committed, with its index.
pub(crate) type CommittedMembership = (LogIndex, Membership);

/// The replica of a group on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalReplica {
    /// With `NONE`, the node neither votes nor acknowledges for the group.
    pub(crate) number: ReplicaNumber,
    /// No replica with a lower number is ever created here again.
    pub(crate) lowest: ReplicaNumber,
    /// The configuration that retired the last replica. It is sent to peers that still address that replica.
    pub(crate) retired_by: Option<Box<CommittedMembership>>,
    /// That configuration removed the group, and no other group had any of its family's keys.
    pub(crate) had_all_keys: bool,
}

impl LocalReplica {
    /// No replica, on a node that has never had one.
    pub(crate) const NONE: LocalReplica = LocalReplica {
        number: ReplicaNumber::NONE,
        lowest: ReplicaNumber::FIRST,
        retired_by: None,
        had_all_keys: false,
    };

    /// The replica of a founder, and of every member in a cluster without replica numbers.
    pub(crate) const FIRST: LocalReplica = LocalReplica {
        number: ReplicaNumber::FIRST,
        lowest: ReplicaNumber::FIRST,
        retired_by: None,
        had_all_keys: false,
    };
}
