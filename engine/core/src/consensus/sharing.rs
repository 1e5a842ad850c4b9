//! Telling peers the slots of dynamic groups. The handshake lists only the configured ones. `dynamic/messages.rs` is the other end.
//!
//! A replica offers its slot to the nodes in its configuration. The core that the group belongs on answers with its own
//! slot and its newest committed configuration, and from then on the group works like a configured one. That is how a node that was
//! down learns of a new group, and how a stale replica follows the tombstones to the current members or to the group's removal.

use logdrive_shard::{Group, NodeId};

use super::demand::{home_on, link_or_ask};
use super::hosting::announced_number;
use crate::owners::groups::Groups;
use crate::owners::peers::Peers;
use crate::owners::peers::demand::Offers;
use crate::parts::Parts;
use crate::wire::groups::{GroupMessage, GroupOrigin, Share};

/// Offers a group on a link. If it belongs on another core of that node, only makes sure that the link to that core gets an offer.
pub(crate) fn send_share(groups: &Groups, peers: &mut Peers, at: usize, slot: u32, is_member: bool) {
    let Some(origin) = groups.table().origin(slot).filter(|_| groups.paused != Some(slot)).cloned() else {
        return;
    };
    let (group, node) = (groups.id(slot), peers[at].node());
    let located = peers.demand.located(group, node, peers[at].boot());
    if let Some(home) = located.or_else(|| home_on(groups, peers, node, origin.root(group)))
        && home != peers[at].core()
        && !peers[at].shares(slot)
    {
        if peers[at].is_up() && link_or_ask(peers, at, home).is_none() {
            peers.demand.defer_offer(node, home, group, is_member);
        }
        return;
    }
    let (number, wants_reply) = (announced_number(groups, slot), !peers[at].shares(slot));
    let message = GroupMessage::Share(Share { slot, number, is_member, wants_reply, origin });
    peers[at].send_group_message(group, &message);
}

pub(crate) fn links_sharing(peers: &Peers, slot: u32) -> Vec<usize> {
    (0..peers.len()).filter(|&at| peers[at].shares(slot)).collect()
}

/// Offers a new connection the groups that concern its node, and those that have waited for it.
pub(crate) fn share_dynamic_groups(parts: &mut Parts, rafts: &[Group], at: usize, deferred: &Offers) {
    for slot in parts.groups.table().configured().len() as u32..rafts.len() as u32 {
        if !parts.groups.is_vacant(slot) {
            let waited = deferred.get(&parts.groups.id(slot)).copied();
            if let Some(is_member) = offer_for(&rafts[slot as usize], parts.peers[at].node()).max(waited) {
                send_share(&parts.groups, &mut parts.peers, at, slot, is_member);
            }
        }
    }
}

/// Whether `node` counts as a member, if the group concerns it at all.
fn offer_for(group: &Group, node: NodeId) -> Option<bool> {
    let is_member = group.membership().contains(node) || group.committed_membership().1.contains(node);
    (is_member || !group.is_member()).then_some(is_member)
}

/// Offers a group to a member. A replica that is not in its own configuration does not know the members, and asks any node.
pub(crate) fn maybe_share(parts: &mut Parts, rafts: &[Group], at: usize, slot: u32) {
    if let Some(is_member) =
        offer_for(&rafts[slot as usize], parts.peers[at].node()).filter(|_| !parts.groups.is_vacant(slot))
    {
        send_share(&parts.groups, &mut parts.peers, at, slot, is_member);
    }
}

pub(crate) fn share_with_members(parts: &mut Parts, rafts: &[Group], slot: u32) {
    if parts.groups.table().is_dynamic(slot) {
        for node in rafts[slot as usize].membership().members().collect::<Vec<_>>() {
            share_with(&parts.groups, &mut parts.peers, slot, node);
        }
    }
}

/// Offers an empty child to the founders that have bound it too. If the split is called off, any of them can then say so. This
/// node may never see that entry, because a snapshot of the parent can replace it.
pub(crate) fn share_with_founders(parts: &mut Parts, rafts: &[Group], slot: u32, origin: &GroupOrigin) {
    for at in 0..parts.peers.len() {
        if origin.founders().contains(&parts.peers[at].node()) {
            maybe_share(parts, rafts, at, slot);
        }
    }
}

/// Offers a dynamic group to a node that is or was a member, unless they share it already.
pub(crate) fn share_with(groups: &Groups, peers: &mut Peers, slot: u32, node: NodeId) {
    if !groups.table().is_dynamic(slot) || groups.is_vacant(slot) || peers.link_to(slot, node).is_some() {
        return;
    }
    for at in 0..peers.len() {
        if peers[at].node() == node {
            send_share(groups, peers, at, slot, true);
        }
    }
}

pub(crate) fn unshare_everywhere(groups: &Groups, peers: &mut Peers, slot: u32) {
    for at in links_sharing(peers, slot) {
        peers[at].unshare(slot);
        peers[at].send_group_message(groups.id(slot), &GroupMessage::Unshare);
    }
}
