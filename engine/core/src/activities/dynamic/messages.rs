//! Handling a peer's messages about whole groups.

use logdrive_shard::GroupId;

use super::handler::DynamicHandler;
use super::inquiry::{on_report, on_room_answer};
use super::orphans::defer_orphan;
use crate::activities::lifecycle::forget::on_block_report;
use crate::activities::lifecycle::proof::on_custody;
use crate::activities::merges::in_place::on_frozen;
use crate::activities::merges::steps::conclude;
use crate::base::replica::LEVEL_WITH_GROUPS;
use crate::consensus::announce::inform;
use crate::consensus::demand::{home_on, link_or_ask};
use crate::consensus::discard::discard_unborn;
use crate::consensus::numbers::{on_peer_replica_changed, unshare};
use crate::consensus::sharing::{links_sharing, maybe_share, send_share};
use crate::ids::CoreId;
use crate::mutant;
use crate::owners::peers::demand::WantedLink;
use crate::wire::groups::{GroupMessage, Share};

impl DynamicHandler<'_> {
    #[cold]
    pub(crate) fn on_group_message(&mut self, at: usize, bytes: &[u8]) {
        let is_allowed = |(group, message): &(GroupId, GroupMessage)| {
            matches!(
                message,
                GroupMessage::AskRoom(_)
                    | GroupMessage::Room(_)
                    | GroupMessage::Dial(_)
                    | GroupMessage::Merge(_)
                    | GroupMessage::Frozen { .. }
                    | GroupMessage::Compare(_)
                    | GroupMessage::AskCustody
                    | GroupMessage::Custody(_)
                    | GroupMessage::AskEnded(_)
                    | GroupMessage::Ended(_)
            ) || (self.parts.level >= LEVEL_WITH_GROUPS && self.parts.dynamic.registry.is_dynamic(*group))
        };
        let Some((group, message)) = GroupMessage::decode(bytes).filter(is_allowed) else {
            self.parts.counters.ignored += 1;
            return;
        };
        let shared = self.parts.groups.slot_of(group).filter(|slot| self.parts.peers[at].shares(*slot));
        match (message, shared) {
            (GroupMessage::Share(share), _) => self.on_share(at, group, &share),
            (GroupMessage::Unshare, Some(slot)) => {
                unshare(self.parts, self.rafts, at, slot);
                maybe_share(self.parts, self.rafts, at, slot);
            }
            (GroupMessage::Members { wanted, index, term, membership }, Some(slot)) => {
                self.lifecycle_handler().on_members_heard(at, slot, (wanted, term), (index, membership))
            }
            // The follower repeats it until it has had its effect.
            (GroupMessage::Merge(outcome), Some(slot)) => _ = conclude(self.parts, self.rafts, slot, outcome),
            (GroupMessage::Frozen { prepared_at, checksum }, Some(slot)) => {
                on_frozen(self.parts, self.rafts, (at, slot), prepared_at, checksum)
            }
            (GroupMessage::Compare(message), Some(slot)) => {
                self.compare_handler().on_compare_message(at, slot, message)
            }
            (
                GroupMessage::Unshare
                | GroupMessage::Members { .. }
                | GroupMessage::Merge(_)
                | GroupMessage::Frozen { .. }
                | GroupMessage::Compare(_),
                None,
            ) => self.parts.counters.ignored += 1,
            (GroupMessage::AskCustody, _) => self.lifecycle_handler().send_custody(at, group),
            (GroupMessage::Custody(custody), _) => on_custody(self.parts, group, &custody),
            (GroupMessage::AskEnded(report), _) => on_block_report(self.parts, at, group, report, false),
            (GroupMessage::Ended(report), _) => on_block_report(self.parts, at, group, report, true),
            (GroupMessage::Query, _) => self.send_report(at, group, None),
            (GroupMessage::Create(origin), _) => self.send_report(at, group, Some(&origin)),
            (GroupMessage::Discard(origin), _) => discard_unborn(self.parts, self.rafts, group, &origin),
            (GroupMessage::Report(status), _) => {
                on_report(&mut self.parts.dynamic, self.parts.now, at, group, status)
            }
            (GroupMessage::Redirect { core, is_member }, _) => self.on_redirect(at, group, core, is_member),
            (GroupMessage::Elsewhere(core), _) => self.on_elsewhere(at, group, core),
            (GroupMessage::Dial(ours), _) if ours.0 < self.parts.dynamic.registry.cores => {
                let (node, theirs) = (self.parts.peers[at].node(), self.parts.peers[at].core());
                self.parts.peers.demand.dial(WantedLink { node, ours, theirs });
            }
            (GroupMessage::Dial(_), _) => self.parts.counters.ignored += 1,
            (GroupMessage::AskRoom(request), _) => self.send_room_answer(at, group, request),
            (GroupMessage::Room(answer), _) => {
                on_room_answer(&mut self.parts.dynamic, self.parts.now, at, group, answer)
            }
        }
    }

    fn on_share(&mut self, at: usize, group: GroupId, share: &Share) {
        if self.redirect_offer(at, group, share) || defer_orphan(self.parts, at, group, share) {
            return;
        }
        let Some(slot) = self.lifecycle_handler().slot_for(group, &share.origin, share.is_member) else {
            return;
        };
        self.follow_replica(at, slot, share.origin.root(group));
        let link = &mut self.parts.peers[at];
        let is_new = link.remote(slot) != Some(share.slot);
        link.share(slot, share.slot);
        let has_changed = link.set_number(slot, share.number);
        // An earlier offer may be outdated by now, so a new pairing is always confirmed.
        if is_new || share.wants_reply {
            send_share(&self.parts.groups, &mut self.parts.peers, at, slot, false);
        }
        if is_new || has_changed {
            on_peer_replica_changed(self.parts, self.rafts, at, slot, share.number);
            inform(self.parts, self.rafts, at, slot);
        }
    }

    /// Answers an offer of a group that is moving, or is on another core. Returns whether it was one.
    fn redirect_offer(&mut self, at: usize, group: GroupId, share: &Share) -> bool {
        let is_member = share.is_member;
        // A new child follows its parent, and its peers do not repeat their offers.
        let is_followed = |parent: &GroupId| {
            self.parts.rehoming.has_left(*parent) && self.parts.groups.slot_of(group).is_none()
        };
        let moving = share.origin.parent.map(|parent| parent.group).filter(is_followed).unwrap_or(group);
        let message = if let Some(offers) = self.parts.rehoming.deferred_offers(moving) {
            *offers.entry((at, group)).or_default() |= is_member;
            if share.wants_reply {
                return true;
            }
            // The peer takes an earlier offer for a pairing.
            GroupMessage::Unshare
        } else {
            let place = self.parts.dynamic.registry.moved_place(group, &share.origin);
            let Some(core) = place.filter(|core| *core != self.parts.core_id && !mutant::OLD_CORE_BINDS.on())
            else {
                return false;
            };
            GroupMessage::Redirect { core, is_member }
        };
        self.parts.peers[at].send_group_message(group, &message);
        true
    }

    /// Repeats an offer on the core that a peer has named.
    fn on_redirect(&mut self, at: usize, group: GroupId, core: CoreId, is_member: bool) {
        let (node, boot) = (self.parts.peers[at].node(), self.parts.peers[at].boot());
        let exists = self.parts.peers.demand.cores_of(node).is_none_or(|cores| core.0 < cores);
        let Some(slot) = self.parts.groups.slot_of(group).filter(|_| exists) else { return };
        if self.parts.peers[at].shares(slot) {
            unshare(self.parts, self.rafts, at, slot);
        }
        // The replica may have moved on, and have offered itself from there.
        if self.links_pairing(slot, at).is_empty() {
            self.parts.peers.demand.locate(group, node, core, boot);
            let to = link_or_ask(&mut self.parts.peers, at, core).unwrap_or(at);
            send_share(&self.parts.groups, &mut self.parts.peers, to, slot, is_member);
        }
    }

    /// The other links to the process behind `at` on which a slot is paired.
    fn links_pairing(&self, slot: u32, at: usize) -> Vec<usize> {
        let process = |at: usize| (self.parts.peers[at].node(), self.parts.peers[at].boot());
        let mut links = links_sharing(&self.parts.peers, slot);
        links.retain(|other| *other != at && process(*other) == process(at));
        links
    }

    /// A peer's replica has offered itself on this link. If it has moved, the news from its old core may be late.
    fn follow_replica(&mut self, at: usize, slot: u32, root: GroupId) {
        for old in self.links_pairing(slot, at) {
            unshare(self.parts, self.rafts, old, slot);
        }
        let (groups, peers) = (&self.parts.groups, &mut self.parts.peers);
        let (group, node, core, boot) =
            (groups.id(slot), peers[at].node(), peers[at].core(), peers[at].boot());
        let expected = peers.demand.located(group, node, boot).or_else(|| home_on(groups, peers, node, root));
        if expected.is_some_and(|expected| expected != core) {
            peers.demand.locate(group, node, core, boot);
        }
    }
}
