//! The links that this core lacks and has asked for. `consensus/demand.rs` says when it does.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Moment, NodeId};

use crate::ids::CoreId;

/// A link that one of this node's cores should dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct WantedLink {
    pub node: NodeId,
    pub ours: CoreId,
    pub theirs: CoreId,
}

/// The groups to offer on a link once it is up, each with whether the peer counts as a member.
pub(crate) type Offers = BTreeMap<GroupId, bool>;

/// Whether the link between two cores always stays open. Each comes with its node's number of cores.
#[doc(hidden)]
pub fn is_standing(ours: (CoreId, u16), theirs: (CoreId, u16)) -> bool {
    let fewer = ours.1.min(theirs.1).max(1);
    ours.0.0 % fewer == theirs.0.0 % fewer
}

#[derive(Debug, Default)]
struct Awaited {
    offers: Offers,
    /// When questions stop waiting for the link. The first one sets it.
    due: Option<Moment>,
}

#[derive(Debug)]
pub(crate) struct Demand {
    me: NodeId,
    core: CoreId,
    /// The numbers of cores of the nodes that open links on demand. With any other node, all pairs of cores are linked.
    cores: BTreeMap<NodeId, u16>,
    awaited: BTreeMap<(NodeId, CoreId), Awaited>,
    /// Until the runtime collects them.
    to_dial: BTreeSet<WantedLink>,
    /// The peers' replicas of this core's groups that are not on their homes, each with its core and the boot that has said so.
    located: BTreeMap<(GroupId, NodeId), (CoreId, u64)>,
    /// The number of configured groups, which is the same on all nodes.
    pub(crate) configured_groups: u64,
}

impl Demand {
    pub(super) fn new(me: NodeId, core: CoreId) -> Demand {
        Demand {
            me,
            core,
            cores: BTreeMap::new(),
            awaited: BTreeMap::new(),
            to_dial: BTreeSet::new(),
            located: BTreeMap::new(),
            configured_groups: 0,
        }
    }

    pub(crate) fn set_cores(&mut self, node: NodeId, cores: Option<u16>) {
        match cores {
            Some(cores) => self.cores.insert(node, cores),
            None => self.cores.remove(&node),
        };
    }

    /// A node's number of cores, if it opens links on demand.
    pub(crate) fn cores_of(&self, node: NodeId) -> Option<u16> {
        self.cores.get(&node).copied()
    }

    /// Notes that a link is needed. Returns true if the peer must be told, because it is the one that dials.
    pub(crate) fn want(&mut self, node: NodeId, theirs: CoreId) -> bool {
        if self.awaited.contains_key(&(node, theirs)) {
            return false;
        }
        self.awaited.insert((node, theirs), Awaited::default());
        self.dial(WantedLink { node, ours: self.core, theirs });
        node < self.me
    }

    /// Has the runtime dial a link, if that is up to this node.
    pub(crate) fn dial(&mut self, link: WantedLink) {
        if self.me < link.node && self.cores.contains_key(&link.node) {
            self.to_dial.insert(link);
        }
    }

    #[inline]
    pub(crate) fn pop_dial(&mut self) -> Option<WantedLink> {
        self.to_dial.pop_first()
    }

    pub(crate) fn is_awaited(&self, node: NodeId, theirs: CoreId) -> bool {
        self.awaited.contains_key(&(node, theirs))
    }

    /// When to stop waiting for a link: at `due`, unless an earlier question has been waiting for it to open.
    pub(crate) fn deadline(&mut self, node: NodeId, theirs: CoreId, due: Moment) -> Moment {
        self.awaited.get_mut(&(node, theirs)).map_or(due, |link| *link.due.get_or_insert(due))
    }

    /// Keeps an offer for a link that is awaited.
    pub(crate) fn defer_offer(&mut self, node: NodeId, theirs: CoreId, group: GroupId, is_member: bool) {
        if let Some(Awaited { offers, .. }) = self.awaited.get_mut(&(node, theirs)) {
            *offers.entry(group).or_default() |= is_member;
        }
    }

    /// A link is up. Returns the offers that waited for it.
    pub(crate) fn on_link_up(&mut self, node: NodeId, theirs: CoreId) -> Offers {
        self.awaited.remove(&(node, theirs)).unwrap_or_default().offers
    }

    pub(crate) fn locate(&mut self, group: GroupId, node: NodeId, core: CoreId, boot: u64) {
        self.located.insert((group, node), (core, boot));
    }

    /// Where a peer's replica was last heard of. A restart may have changed the node's number of cores.
    pub(crate) fn located(&self, group: GroupId, node: NodeId, boot: u64) -> Option<CoreId> {
        self.located.get(&(group, node)).filter(|known| known.1 == boot).map(|known| known.0)
    }

    /// The group has lost its slot.
    pub(crate) fn forget_group(&mut self, group: GroupId) {
        self.located.extract_if((group, NodeId(0))..=(group, NodeId(u32::MAX)), |_, _| true).for_each(drop);
    }

    /// Forgets what a node was asked for, because the request may have been lost.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.awaited.retain(|(of, _), _| *of != node);
    }
}
