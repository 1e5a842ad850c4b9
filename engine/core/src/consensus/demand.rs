//! Asking for the links that dynamic groups need.
//!
//! The runtime keeps a *standing* link from each core to every node, and the links of the configured groups. A group's root determines its
//! *home* on every node, so whatever is meant for a core without a link is noticed at the standing one, and asks for that link. If the
//! replica has moved, its home redirects the offer.
//!
//! A request is lost only with a connection that was in use. That one is then opened again, and every new connection is offered all
//! groups, which repeats the requests.

use logdrive_shard::{GroupId, NodeId};

use crate::base::registry::GroupRegistry;
use crate::ids::CoreId;
use crate::owners::groups::Groups;
use crate::owners::peers::Peers;
use crate::owners::peers::demand::is_standing;
use crate::owners::peers::link::Link;
use crate::wire::groups::GroupMessage;

/// The home on `node` of `root` and all that is split from it, unless the runtime keeps the link to it anyway.
pub(crate) fn home_on(groups: &Groups, peers: &Peers, node: NodeId, root: GroupId) -> Option<CoreId> {
    let cores = peers.demand.cores_of(node)?;
    match groups.slot_of(root) {
        Some(slot) if !groups.table().is_dynamic(slot) => None,
        _ if root.0 <= peers.demand.configured_groups => Some(configured_core(root, cores)),
        _ => Some(GroupRegistry::home_among(root, cores)),
    }
}

/// The core of a configured group on a node with this many cores.
pub(crate) fn configured_core(group: GroupId, cores: u16) -> CoreId {
    CoreId((group.0.saturating_sub(1) % u64::from(cores.max(1))) as u16)
}

/// Whether a link is down only because nothing needs it. `ours` is this core, with its node's number of cores.
pub(crate) fn is_unneeded(groups: &Groups, peers: &Peers, ours: (CoreId, u16), link: &Link) -> bool {
    let (node, core) = (link.node(), link.core());
    let Some(cores) = peers.demand.cores_of(node).filter(|_| !link.is_up()) else { return false };
    let is_needed = is_standing(ours, (core, cores))
        || peers.demand.is_awaited(node, core)
        || groups
            .table()
            .configured()
            .iter()
            .take(cores.into())
            .any(|id| configured_core(*id, cores) == core);
    // The node may have come back with fewer cores.
    (core.0 >= cores || !is_needed) && peers.iter().any(|other| other.node() == node && other.is_up())
}

/// The link to `core` of the node at the other end of `via`, which must be up. If there is none, asks for it.
pub(crate) fn link_or_ask(peers: &mut Peers, via: usize, core: CoreId) -> Option<usize> {
    let (node, boot) = (peers[via].node(), peers[via].boot());
    // A link to another boot is dead, although it may not have noticed yet.
    let known = peers.find(node, core).map(|link| usize::from(link.0));
    let link = known.filter(|&at| peers[at].is_up() && peers[at].boot() == boot);
    if link.is_none() {
        ask_for_link(peers, via, core);
    }
    link
}

fn ask_for_link(peers: &mut Peers, via: usize, core: CoreId) {
    let node = peers[via].node();
    if peers.demand.want(node, core) {
        peers[via].send_group_message(GroupId(0), &GroupMessage::Dial(core));
    }
}

/// A connection that was in use has ended. Asks for it again, unless it is a standing one.
pub(crate) fn on_link_lost(peers: &mut Peers, at: usize, is_standing: bool) {
    let (node, core) = (peers[at].node(), peers[at].core());
    peers.demand.forget(node);
    let via = peers.iter().position(|link| link.node() == node && link.is_up());
    if let Some(via) = via.filter(|_| !is_standing && peers.demand.cores_of(node).is_some()) {
        ask_for_link(peers, via, core);
    }
}
