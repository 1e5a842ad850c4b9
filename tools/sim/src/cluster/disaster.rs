//! The nodes that a run has destroyed, and the groups that continue by force.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::wire::history::Standing;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::node::CoreAt;

/// It is empty until nodes are destroyed.
#[derive(Debug, Default)]
pub(crate) struct Disaster {
    pub(crate) has_struck: bool,
    pub(crate) lost: Vec<NodeId>,
    /// The nodes that have removed the lost ones, from 0.
    pub(crate) informed: BTreeSet<usize>,
    /// What each node's runtime would have saved, by its number from 0.
    pub(crate) standings: BTreeMap<usize, Standing>,
    /// The lost nodes that have nothing wrong with their disks, and whether they have come back.
    pub(crate) intact: BTreeSet<usize>,
    pub(crate) have_returned: bool,
    /// The states that cores have written to files for a recovery.
    pub(crate) set_aside: BTreeSet<(GroupId, usize)>,
    /// The nodes whose logs the operator has given four times the budget.
    pub(crate) enlarged: BTreeSet<usize>,
    /// The latest refounding of each group.
    pub(crate) refoundings: BTreeMap<GroupId, Refounding>,
}

impl Disaster {
    pub(crate) fn standing(&self, node: usize) -> Standing {
        self.standings.get(&node).cloned().unwrap_or_default()
    }
}

/// A log that was committed by force.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refounding {
    pub(crate) at: CoreAt,
    /// Where the new log starts.
    pub(crate) restart: LogIndex,
}
