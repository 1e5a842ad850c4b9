//! The nodes that a run has destroyed, and the groups that continue by force.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::node::CoreAt;

/// It is empty until nodes are destroyed.
#[derive(Debug, Default)]
pub(crate) struct Disaster {
    pub(crate) has_struck: bool,
    pub(crate) lost: Vec<NodeId>,
    /// The nodes that have removed the lost ones, from 0.
    pub(crate) informed: BTreeSet<usize>,
    /// The latest refounding of each group.
    pub(crate) refoundings: BTreeMap<GroupId, Refounding>,
}

/// A log that was committed by force.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refounding {
    pub(crate) at: CoreAt,
    /// Where the new log starts.
    pub(crate) restart: LogIndex,
}
