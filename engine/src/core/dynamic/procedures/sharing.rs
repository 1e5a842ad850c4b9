//! Telling peers the slots of dynamic groups. The handshake lists only the configured ones.
//!
//! A replica offers its slot to every core of the nodes in its configuration. The core that the group belongs on answers with its own
//! slot and its newest committed configuration, and from then on the group works like a configured one. That is how a node that was
//! down learns of a new group, and how a stale replica follows the tombstones to the current members or to the group's removal.

use logdrive_shard::{GroupId, NodeId, ReplicaNumber, Route};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::replica::LEVEL_WITH_GROUPS;
use crate::core::state::Core;
use crate::wire::groups::{GroupMessage, GroupOrigin, Share};

impl<D: Disk, M: StateMachine> Core<D, M> {
    #[cold]
    pub(in crate::core) fn on_group_message(&mut self, at: usize, bytes: &[u8]) {
        let is_allowed = |(group, message): &(GroupId, GroupMessage)| {
            matches!(message, GroupMessage::AskRoom(_) | GroupMessage::Room(_))
                || (self.level >= LEVEL_WITH_GROUPS && self.dynamic.registry.is_dynamic(*group))
        };
        let Some((group, message)) = GroupMessage::decode(bytes).filter(is_allowed) else {
            self.parts.counters.ignored += 1;
            return;
        };
        let shared = self.parts.groups.slot_of(group).filter(|slot| self.parts.peers[at].shares(*slot));
        match (message, shared) {
            (GroupMessage::Share(share), _) => self.on_share(at, group, &share),
            (GroupMessage::Unshare, Some(slot)) => {
                self.unshare(at, slot);
                self.maybe_share(at, slot);
            }
            (GroupMessage::Members { wanted, index, term, membership }, Some(slot)) => {
                self.on_members_heard(at, slot, (wanted, term), (index, membership))
            }
            (GroupMessage::Unshare | GroupMessage::Members { .. }, None) => self.parts.counters.ignored += 1,
            (GroupMessage::Query, _) => self.send_report(at, group, None),
            (GroupMessage::Create(origin), _) => self.send_report(at, group, Some(&origin)),
            (GroupMessage::Discard(origin), _) => self.discard_unborn(group, &origin),
            (GroupMessage::Report(status), _) => self.on_report(at, group, status),
            (GroupMessage::AskRoom(request), _) => self.send_room_answer(at, group, request),
            (GroupMessage::Room(answer), _) => self.on_room_answer(at, group, answer),
        }
    }

    fn on_share(&mut self, at: usize, group: GroupId, share: &Share) {
        let Some(slot) = self.slot_for(group, &share.origin, share.is_member) else { return };
        let link = &mut self.parts.peers[at];
        let is_new = link.remote(slot) != Some(share.slot);
        link.share(slot, share.slot);
        let has_changed = link.set_number(slot, share.number);
        // An earlier offer may be outdated by now, so a new pairing is always confirmed.
        if is_new || share.wants_reply {
            self.send_share(at, slot, false);
        }
        if is_new || has_changed {
            self.on_peer_replica_changed(at, slot, share.number);
            self.inform(at, slot);
        }
    }

    pub(super) fn send_share(&mut self, at: usize, slot: u32, is_member: bool) {
        let Some(origin) = self.parts.groups.table().origin(slot).cloned() else { return };
        let (number, wants_reply) = (self.announced_number(slot), !self.parts.peers[at].shares(slot));
        let message = GroupMessage::Share(Share { slot, number, is_member, wants_reply, origin });
        self.parts.peers[at].send_group_message(self.parts.groups.id(slot), &message);
    }

    /// Sends the newest committed configuration to a peer that has a replica.
    fn inform(&mut self, at: usize, slot: u32) {
        if self.parts.peers[at].number(slot).is_some() {
            self.parts.peers[at].reset_informed(slot);
            self.send_members(at, slot, ReplicaNumber::NONE);
        }
    }

    /// Tells the peers whose replicas the committed configuration retires. The leader may not share the group with them.
    pub(super) fn inform_retired(&mut self, slot: u32) {
        for at in self.links_sharing(slot) {
            let link = &self.parts.peers[at];
            if self.raft[slot as usize].committed_membership().1.retires(link.node(), link.number(slot)) {
                self.inform(at, slot);
            }
        }
    }

    /// Tells the peers that this node's replica of a dynamic group has changed, or why it is gone.
    pub(in crate::core) fn announce_dynamic(&mut self, slot: u32) {
        for at in self.links_sharing(slot) {
            self.send_share(at, slot, false);
            self.inform(at, slot);
        }
        if !self.parts.groups.is_vacant(slot) && self.links_sharing(slot).is_empty() {
            // The node that invited this replica is gone.
            (0..self.parts.peers.len()).for_each(|at| self.maybe_share(at, slot));
        }
    }

    fn links_sharing(&self, slot: u32) -> Vec<usize> {
        (0..self.parts.peers.len()).filter(|&at| self.parts.peers[at].shares(slot)).collect()
    }

    /// Offers a new connection the groups that concern its node.
    pub(in crate::core) fn share_dynamic_groups(&mut self, at: usize) {
        for slot in self.parts.groups.table().configured().len()..self.raft.len() {
            self.maybe_share(at, slot as u32);
        }
    }

    /// Offers a group to a member. A replica that is not in its own configuration does not know the members, and asks any node.
    fn maybe_share(&mut self, at: usize, slot: u32) {
        let (group, node) = (&self.raft[slot as usize], self.parts.peers[at].node());
        let is_member = group.membership().contains(node) || group.committed_membership().1.contains(node);
        if !self.parts.groups.is_vacant(slot) && (is_member || !group.is_member()) {
            self.send_share(at, slot, is_member);
        }
    }

    pub(in crate::core) fn share_with_members(&mut self, slot: u32) {
        if self.parts.groups.table().is_dynamic(slot) {
            for node in self.raft[slot as usize].membership().members().collect::<Vec<_>>() {
                self.share_with(slot, node);
            }
        }
    }

    /// Offers an empty child to the founders that have bound it too. If the split is called off, any of them can then say so. This
    /// node may never see that entry, because a snapshot of the parent can replace it.
    pub(super) fn share_with_founders(&mut self, slot: u32, origin: &GroupOrigin) {
        for at in 0..self.parts.peers.len() {
            if origin.founders.contains(&self.parts.peers[at].node()) {
                self.maybe_share(at, slot);
            }
        }
    }

    /// Offers a dynamic group to a node that is or was a member, unless they share it already.
    pub(in crate::core) fn share_with(&mut self, slot: u32, node: NodeId) {
        let groups = &self.parts.groups;
        if !groups.table().is_dynamic(slot)
            || groups.is_vacant(slot)
            || self.parts.peers.link_to(slot, node).is_some()
        {
            return;
        }
        for at in 0..self.parts.peers.len() {
            if self.parts.peers[at].node() == node {
                self.send_share(at, slot, true);
            }
        }
    }

    pub(super) fn unshare(&mut self, at: usize, slot: u32) {
        let node = self.parts.peers[at].node();
        self.step(slot, |group, env| {
            group.on_route(env, node, Route::NONE);
            group.on_contact(env, node, false);
        });
        self.parts.peers[at].unshare(slot);
        self.end_step(slot);
        self.note_numbers(slot);
    }

    pub(super) fn unshare_everywhere(&mut self, slot: u32) {
        for at in self.links_sharing(slot) {
            self.parts.peers[at].unshare(slot);
            self.parts.peers[at].send_group_message(self.parts.groups.id(slot), &GroupMessage::Unshare);
        }
    }
}
