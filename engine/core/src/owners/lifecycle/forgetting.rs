//! The tombstones that a core wants to drop, and what the nodes have said about them. `activities/lifecycle/forget.rs` drives this.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logdrive_shard::{GroupId, Moment, NodeId};
use logdrive_wal::Ticket;

use crate::wire::ended::BlockReport;

/// How long tombstones stay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// A core keeps those of this many groups that have ended, so that late requests find their way.
    pub(crate) groups: usize,
    /// After a node was out of contact, all stay for this many election timeouts. Its old replicas follow them to their owners.
    pub(crate) elections: u32,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { groups: 4096, elections: 256 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Forgetting {
    pub(crate) retention: Retention,
    /// The nodes of the cluster, ascending. Nothing is dropped until they are known.
    pub(crate) nodes: Vec<NodeId>,
    /// The groups whose tombstones are within the retention, oldest first.
    recent: VecDeque<GroupId>,
    /// The groups whose tombstone, or record of a move between cores, should go.
    pub(crate) due: BTreeSet<GroupId>,
    /// The version of the node's ended ids with which `due` was last compared.
    pub(crate) version: u64,
    /// The blocks whose latest records are not durable yet.
    pub(crate) unpublished: BTreeMap<GroupId, Ticket>,
    /// The groups that this core's splits and merges wait for, as the registry has them.
    pub(crate) awaited: Vec<GroupId>,
    /// The groups whose data a store could not delete. Their tombstones make the next start try again.
    pub(crate) unwiped: BTreeSet<GroupId>,
    /// The rounds in a row in which a node was away.
    pub(crate) missed_rounds: u32,
    /// How many were due at the last warning.
    pub(crate) warned_at: usize,
    pub(crate) round: u64,
    /// By block: the other nodes' answers in this round.
    pub(crate) reports: BTreeMap<GroupId, BTreeMap<NodeId, BlockReport>>,
    pub(crate) next_round: Moment,
    /// Since when all nodes were in contact. Nobody looks while nothing is due.
    pub(crate) whole_since: Option<Moment>,
}

impl Forgetting {
    /// Begins to count the tombstones anew.
    pub(crate) fn restart(&mut self, retention: Retention) {
        self.recent.clear();
        self.due.clear();
        (self.retention, self.version) = (retention, 0);
    }

    /// A group that has ended has left a tombstone. Those beyond the retention become due in batches.
    pub(crate) fn note_ended(&mut self, group: GroupId) {
        let kept = self.retention.groups;
        self.recent.push_back(group);
        if self.recent.len() > kept + kept / 8 {
            self.due.extend(self.recent.drain(..self.recent.len() - kept));
        }
    }

    /// The end of this round.
    pub(crate) fn next_work(&self) -> Moment {
        if self.due.is_empty() { Moment::NEVER } else { self.next_round }
    }
}
