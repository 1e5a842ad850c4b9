//! The nodes that a run has destroyed, and the groups that continue by force.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogIndex, NodeId};

use super::node::CoreAt;
use super::state::Cluster;
use crate::check::ChangedSlot;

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

/// Enters the refoundings that a turn has committed, and returns their slots.
pub(crate) fn note_refoundings(
    cluster: &mut Cluster,
    at: CoreAt,
    changed: &[ChangedSlot],
) -> Vec<ChangedSlot> {
    let Some(live) = cluster.cores[at.0].live.as_ref().filter(|_| cluster.disaster.has_struck) else {
        return Vec::new();
    };
    let is_new = |changed: &&ChangedSlot| {
        let (membership, _) = live.core.committed_membership(changed.slot);
        let Some(&Intent::Refound { index: restart, .. }) = membership.intent() else { return false };
        let known = cluster.disaster.refoundings.insert(changed.now.id, Refounding { at, restart });
        known.is_none_or(|known| (known.at, known.restart) != (at, restart))
    };
    changed.iter().filter(is_new).copied().collect()
}
