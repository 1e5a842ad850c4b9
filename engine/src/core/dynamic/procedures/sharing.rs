//! Telling peers the slots of dynamic groups. The handshake lists only the configured ones. `messages.rs` is the other end.
//!
//! A replica offers its slot to every core of the nodes in its configuration. The core that the group belongs on answers with its own
//! slot and its newest committed configuration, and from then on the group works like a configured one. That is how a node that was
//! down learns of a new group, and how a stale replica follows the tombstones to the current members or to the group's removal.

use logdrive_shard::{Group, NodeId};

use crate::core::groups::Groups;
use crate::core::lifecycle::procedures::hosting::announced_number;
use crate::core::peers::Peers;
use crate::wire::groups::{GroupMessage, GroupOrigin, Share};

pub(in crate::core) fn send_share(groups: &Groups, peers: &mut Peers, at: usize, slot: u32, is_member: bool) {
    let Some(origin) = groups.table().origin(slot).cloned() else { return };
    let (number, wants_reply) = (announced_number(groups, slot), !peers[at].shares(slot));
    let message = GroupMessage::Share(Share { slot, number, is_member, wants_reply, origin });
    peers[at].send_group_message(groups.id(slot), &message);
}

pub(in crate::core) fn links_sharing(peers: &Peers, slot: u32) -> Vec<usize> {
    (0..peers.len()).filter(|&at| peers[at].shares(slot)).collect()
}

/// Offers a new connection the groups that concern its node.
pub(in crate::core) fn share_dynamic_groups(rafts: &[Group], groups: &Groups, peers: &mut Peers, at: usize) {
    for slot in groups.table().configured().len()..rafts.len() {
        maybe_share(rafts, groups, peers, at, slot as u32);
    }
}

/// Offers a group to a member. A replica that is not in its own configuration does not know the members, and asks any node.
pub(in crate::core) fn maybe_share(
    rafts: &[Group],
    groups: &Groups,
    peers: &mut Peers,
    at: usize,
    slot: u32,
) {
    let (group, node) = (&rafts[slot as usize], peers[at].node());
    let is_member = group.membership().contains(node) || group.committed_membership().1.contains(node);
    if !groups.is_vacant(slot) && (is_member || !group.is_member()) {
        send_share(groups, peers, at, slot, is_member);
    }
}

pub(in crate::core) fn share_with_members(rafts: &[Group], groups: &Groups, peers: &mut Peers, slot: u32) {
    if groups.table().is_dynamic(slot) {
        for node in rafts[slot as usize].membership().members().collect::<Vec<_>>() {
            share_with(groups, peers, slot, node);
        }
    }
}

/// Offers an empty child to the founders that have bound it too. If the split is called off, any of them can then say so. This
/// node may never see that entry, because a snapshot of the parent can replace it.
pub(super) fn share_with_founders(
    rafts: &[Group],
    groups: &Groups,
    peers: &mut Peers,
    slot: u32,
    origin: &GroupOrigin,
) {
    for at in 0..peers.len() {
        if origin.founders.contains(&peers[at].node()) {
            maybe_share(rafts, groups, peers, at, slot);
        }
    }
}

/// Offers a dynamic group to a node that is or was a member, unless they share it already.
pub(in crate::core) fn share_with(groups: &Groups, peers: &mut Peers, slot: u32, node: NodeId) {
    if !groups.table().is_dynamic(slot) || groups.is_vacant(slot) || peers.link_to(slot, node).is_some() {
        return;
    }
    for at in 0..peers.len() {
        if peers[at].node() == node {
            send_share(groups, peers, at, slot, true);
        }
    }
}

pub(super) fn unshare_everywhere(groups: &Groups, peers: &mut Peers, slot: u32) {
    for at in links_sharing(peers, slot) {
        peers[at].unshare(slot);
        peers[at].send_group_message(groups.id(slot), &GroupMessage::Unshare);
    }
}
