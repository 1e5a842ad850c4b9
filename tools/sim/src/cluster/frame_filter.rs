//! Lets traps drop frames by content. A lossy network could drop exactly these.

use logdrive::wire::FrameView;
use logdrive_shard::GroupId;

use super::node::CoreAt;
use super::state::Cluster;

/// Which frames to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameFilter {
    /// Messages from a group's leader to one node.
    Leader { from: usize, to: usize, group: GroupId },
    /// Entries sent to repair a node's log.
    Repairs { to: usize },
}

pub(super) fn says(cluster: &Cluster, muted: &FrameFilter, to: CoreAt, frame: &FrameView<'_>) -> bool {
    match *muted {
        FrameFilter::Leader { group, .. } => {
            let (at, slot) = cluster.home(cluster.node_of(to), group);
            at == to && speaks_for(frame, slot.0)
        }
        FrameFilter::Repairs { .. } => frame.fetched().next().is_some(),
    }
}

/// Whether the frame holds a leader's message for the slot.
fn speaks_for(frame: &FrameView<'_>, slot: u32) -> bool {
    frame.appends().any(|(to, ..)| to.slot == slot)
        || frame.heartbeats().any(|(to, _)| to.slot == slot)
        || frame.snapshot_offers().any(|(to, ..)| to.slot == slot)
}
