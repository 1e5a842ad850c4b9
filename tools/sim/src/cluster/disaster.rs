//! The nodes that a run has destroyed, and the groups that continue by force.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::wire::history::Standing;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::node::{CLUSTER, CoreAt};

/// It is empty until nodes are destroyed.
#[derive(Debug, Default)]
pub(crate) struct Disaster {
    pub(crate) has_struck: bool,
    /// The catalog goes on. It may use an id again, or repeat a split or merge that was undone. So the
    /// directory only lists the ids from then on, and the checks go by key.
    pub(crate) keeps_catalog: bool,
    /// The nodes are those of a new cluster, from a backup.
    pub(crate) is_restored: bool,
    /// The ranges that the operator gives up.
    pub(crate) given_up: Vec<GroupId>,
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
    pub(crate) fn cluster_id(&self) -> u64 {
        CLUSTER + u64::from(self.is_restored)
    }

    /// The nodes that a node's service and clients no longer know.
    pub(crate) fn removed_on(&self, node: usize) -> &[NodeId] {
        if self.keeps_catalog && self.informed.contains(&node) { &self.lost } else { &[] }
    }

    /// Whether a lost node is back, and has yet to reach a survivor. Nothing can keep it from serving its groups until then.
    pub(crate) fn serves_old_history(&self, node: usize) -> bool {
        self.have_returned && self.intact.contains(&node) && !self.standing(node).is_left_out
    }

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
