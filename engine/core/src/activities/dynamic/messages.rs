//! Handling a peer's messages about whole groups.

use logdrive_shard::{GroupId, Route};

use super::handler::DynamicHandler;
use super::inquiry::{on_report, on_room_answer};
use crate::activities::merges::in_place::on_frozen;
use crate::activities::merges::steps::conclude;
use crate::base::replica::LEVEL_WITH_GROUPS;
use crate::consensus::announce::inform;
use crate::consensus::discard::discard_unborn;
use crate::consensus::hosting::note_numbers;
use crate::consensus::numbers::on_peer_replica_changed;
use crate::consensus::sharing::{maybe_share, send_share};
use crate::consensus::step::end_step;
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
                self.unshare(at, slot);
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
            (GroupMessage::Query, _) => self.send_report(at, group, None),
            (GroupMessage::Create(origin), _) => self.send_report(at, group, Some(&origin)),
            (GroupMessage::Discard(origin), _) => discard_unborn(self.parts, self.rafts, group, &origin),
            (GroupMessage::Report(status), _) => {
                on_report(&mut self.parts.dynamic, self.parts.now, at, group, status)
            }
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
        let Some(slot) = self.lifecycle_handler().slot_for(group, &share.origin, share.is_member) else {
            return;
        };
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

    fn unshare(&mut self, at: usize, slot: u32) {
        let node = self.parts.peers[at].node();
        self.rafts.step(self.parts, slot, |group, env| {
            group.on_route(env, node, Route::NONE);
            group.on_contact(env, node, false);
        });
        self.parts.peers[at].unshare(slot);
        end_step(self.parts, self.rafts, slot);
        note_numbers(self.parts, self.rafts, slot);
    }
}
