//! Which links between two nodes are open.
//!
//! Every core keeps a *standing* link to each node. It carries gossip, liveness, the durable end of the core's log, and the requests for
//! other links. The links of configured groups are kept too. Any other is opened when a core asks for it, and closed once it is spare.
//! Only the node that dials opens and closes links.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::link_end::LinkEnd;
use crate::core::{LinkDemand, is_standing};
use crate::ids::CoreId;
use crate::runtime::net::links::Link;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::VERSION_WITH_DEMAND;

/// The cores of `peer` to which this core stays linked.
pub(crate) fn kept_cores(task: &CoreTask, peer: &Peer) -> BTreeSet<CoreId> {
    let (core, settings) = (task.base.id, &task.base.node.settings);
    match peer.cores.load(Ordering::Acquire) {
        // The first cores of the two nodes find out how many there are.
        0 => Some(core).filter(|core| core.0 == 0).into_iter().collect(),
        // An older build expects its messages about groups to reach every core.
        cores if peer.version_max.load(Ordering::Acquire) < VERSION_WITH_DEMAND => {
            (0..cores).map(CoreId).collect()
        }
        cores => kept_among((core, settings.cores), cores, settings.groups),
    }
}

/// Every node deals its configured groups out to its cores in turn.
fn kept_among(ours: (CoreId, u16), cores: u16, groups: u64) -> BTreeSet<CoreId> {
    let standing = (0..cores).map(CoreId).filter(|core| is_standing(ours, (*core, cores)));
    let own_groups = (u64::from(ours.0.0)..groups).step_by(ours.1.into()).take(cores.into());
    standing.chain(own_groups.map(|index| CoreId((index % u64::from(cores)) as u16))).collect()
}

/// The reason why a link should end now, if any.
pub(crate) fn check(task: &CoreTask, link: &Link, peer: &Peer) -> Option<LinkEnd> {
    let may_close =
        || task.base.node.settings.node < peer.node && !kept_cores(task, peer).contains(&link.peer.1);
    match task.with_core(|core| core.link_demand(link.id))? {
        LinkDemand::Spare => may_close().then_some(LinkEnd::Unused),
        LinkDemand::Overrun => Some(LinkEnd::Overrun),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::GroupId;

    use super::*;
    use crate::node::Placement;

    #[test]
    fn kept_links_are_standing_or_share_a_configured_group() {
        for (ours, theirs, groups, links) in
            [(64, 64, 1_024, 64), (8, 64, 1_024, 64), (64, 48, 1_024, 192), (3, 2, 1, 3), (2, 3, 4, 4)]
        {
            let kept = |core| kept_among((core, ours), theirs, groups);
            let (here, there) =
                (Placement::round_robin(groups, ours), Placement::round_robin(groups, theirs));
            for group in (1..=groups).map(GroupId) {
                assert!(kept(here.core_of(group).unwrap()).contains(&there.core_of(group).unwrap()));
            }
            assert_eq!((0..ours).map(|core| kept(CoreId(core)).len()).sum::<usize>(), links);
        }
    }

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
