//! Closing the spare links between two nodes that share no group, and opening them again.
//!
//! Every core keeps a *standing* link to each node. It carries gossip, liveness and the durable end of the core's log, and its waking
//! tells both nodes that the other links are needed again. Only the node that dials closes and opens links.

use std::time::Duration;

use logdrive_shard::Moment;

use super::link_end::LinkEnd;
use crate::core::LinkDemand;
use crate::ids::CoreId;
use crate::runtime::executor::clock;
use crate::runtime::net::links::Link;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;

/// Spare links close when no link to their node has been active for this long. Active links report once a second.
const CLOSE_AFTER: Duration = Duration::from_secs(3);

/// Waits until a link to `peer` is active later than `since`.
pub(crate) async fn wait(task: &CoreTask, peer: &Peer, since: Moment) {
    task.parked_diallers.wait_while(|| peer.activity.watch(since)).await;
}

/// Whether the link between two cores always stays open. Each comes with its node's number of cores.
pub(crate) fn is_standing(ours: (CoreId, u16), theirs: (CoreId, u16)) -> bool {
    let fewer = ours.1.min(theirs.1).max(1);
    ours.0.0 % fewer == theirs.0.0 % fewer
}

/// Reports a link's activity, and returns the reason if it should end now.
pub(crate) fn check(task: &CoreTask, link: &Link, peer: &Peer) -> Option<LinkEnd> {
    let since = peer.activity.active_at();
    let may_close = task.base.node.settings.node < peer.node && clock::now().since(since) >= CLOSE_AFTER;
    match task.with_core(|core| core.link_demand(link.id))? {
        LinkDemand::Active => {
            task.base.node.note_activity(peer);
            None
        }
        LinkDemand::Quiet => None,
        LinkDemand::Spare => may_close.then_some(LinkEnd::Unused { since }),
        LinkDemand::Overrun => Some(LinkEnd::Overrun),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_core_has_a_standing_link_and_both_ends_agree() {
        for (ours, theirs) in [(1, 1), (1, 4), (4, 4), (3, 8), (8, 3)] {
            let mut links = 0;
            for here in (0..ours).map(|core| (CoreId(core), ours)) {
                let others = || (0..theirs).map(|core| (CoreId(core), theirs));
                assert!(others().all(|there| is_standing(here, there) == is_standing(there, here)));
                assert!(others().any(|there| is_standing(here, there)));
                links += others().filter(|there| is_standing(here, *there)).count();
            }
            assert_eq!(links, usize::from(ours.max(theirs)));
        }
    }
}
