//! Lets traps drop frames by content. A lossy network could drop exactly these.

use logdrive::wire::FrameView;
use logdrive_shard::GroupId;

use crate::node::CoreAt;
use crate::world::World;

/// Which frames to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameFilter {
    /// Messages from a group's leader to one node.
    Leader { from: usize, to: usize, group: GroupId },
    /// Entries sent to repair a node's log.
    Repairs { to: usize },
}

impl World {
    /// Whether an active filter drops this frame.
    pub(crate) fn is_muted(&self, from: usize, to: CoreAt, frame: &[u8]) -> bool {
        self.muted.iter().any(|muted| {
            let is_meant = match *muted {
                FrameFilter::Leader { from: speaker, to: hearer, .. } => {
                    (speaker, hearer) == (from, self.node_of(to))
                }
                FrameFilter::Repairs { to: hearer } => hearer == self.node_of(to),
            };
            is_meant && World::read_own(frame).is_ok_and(|frame| self.says(muted, to, &frame))
        })
    }

    fn says(&self, muted: &FrameFilter, to: CoreAt, frame: &FrameView<'_>) -> bool {
        match *muted {
            FrameFilter::Leader { group, .. } => {
                let (at, slot) = self.home(self.node_of(to), group);
                at == to && speaks_for(frame, slot.0)
            }
            FrameFilter::Repairs { .. } => frame.fetched().next().is_some(),
        }
    }
}

/// Whether the frame holds a leader's message for the slot.
fn speaks_for(frame: &FrameView<'_>, slot: u32) -> bool {
    frame.appends().any(|(to, ..)| to.slot == slot)
        || frame.heartbeats().any(|(to, _)| to.slot == slot)
        || frame.snapshot_offers().any(|(to, ..)| to.slot == slot)
}
