//! Handling a peer's messages about whole groups.

use logdrive_shard::{GroupId, Route};

use super::discard::discard_unborn;
use super::inquiry::{on_elsewhere, on_report, on_room_answer, send_report};
use super::merge::conclude;
use super::room::send_room_answer;
use super::sharing::{maybe_share, send_share};
use super::slots::slot_for;
use crate::activities::lifecycle::announce::inform;
use crate::activities::lifecycle::hosting::note_numbers;
use crate::activities::lifecycle::numbers::on_peer_replica_changed;
use crate::activities::lifecycle::replicas::on_members_heard;
use crate::base::replica::LEVEL_WITH_GROUPS;
use crate::host::Host;
use crate::owners::peers::demand::WantedLink;
use crate::states::States;
use crate::step::end_step;
use crate::wire::groups::{GroupMessage, Share};

#[cold]
pub(crate) fn on_group_message(host: &mut Host, states: &mut States, at: usize, bytes: &[u8]) {
    let is_allowed = |(group, message): &(GroupId, GroupMessage)| {
        matches!(
            message,
            GroupMessage::AskRoom(_) | GroupMessage::Room(_) | GroupMessage::Dial(_) | GroupMessage::Merge(_)
        ) || (host.parts.level >= LEVEL_WITH_GROUPS && host.dynamic.registry.is_dynamic(*group))
    };
    let Some((group, message)) = GroupMessage::decode(bytes).filter(is_allowed) else {
        host.parts.counters.ignored += 1;
        return;
    };
    let shared = host.parts.groups.slot_of(group).filter(|slot| host.parts.peers[at].shares(*slot));
    match (message, shared) {
        (GroupMessage::Share(share), _) => on_share(host, states, at, group, &share),
        (GroupMessage::Unshare, Some(slot)) => {
            unshare(host, at, slot);
            maybe_share(&host.rafts, &host.parts.groups, &mut host.parts.peers, at, slot);
        }
        (GroupMessage::Members { wanted, index, term, membership }, Some(slot)) => {
            on_members_heard(host, states, at, slot, (wanted, term), (index, membership))
        }
        // The follower repeats it until it has had its effect.
        (GroupMessage::Merge(outcome), Some(slot)) => _ = conclude(host, slot, outcome),
        (GroupMessage::Unshare | GroupMessage::Members { .. } | GroupMessage::Merge(_), None) => {
            host.parts.counters.ignored += 1
        }
        (GroupMessage::Query, _) => send_report(host, states, at, group, None),
        (GroupMessage::Create(origin), _) => send_report(host, states, at, group, Some(&origin)),
        (GroupMessage::Discard(origin), _) => discard_unborn(host, group, &origin),
        (GroupMessage::Report(status), _) => on_report(&mut host.dynamic, host.parts.now, at, group, status),
        (GroupMessage::Elsewhere(core), _) => {
            on_elsewhere(&mut host.dynamic, &host.parts.peers, at, group, core)
        }
        (GroupMessage::Dial(ours), _) if ours.0 < host.dynamic.registry.cores => {
            let (node, theirs) = (host.parts.peers[at].node(), host.parts.peers[at].core());
            host.parts.peers.demand.dial(WantedLink { node, ours, theirs });
        }
        (GroupMessage::Dial(_), _) => host.parts.counters.ignored += 1,
        (GroupMessage::AskRoom(request), _) => send_room_answer(
            host,
            &states.machine,
            &states.backend,
            &mut states.snapshots,
            at,
            group,
            request,
        ),
        (GroupMessage::Room(answer), _) => {
            on_room_answer(&mut host.dynamic, host.parts.now, at, group, answer)
        }
    }
}

fn on_share(host: &mut Host, states: &mut States, at: usize, group: GroupId, share: &Share) {
    let Some(slot) = slot_for(host, states, group, &share.origin, share.is_member) else { return };
    let link = &mut host.parts.peers[at];
    let is_new = link.remote(slot) != Some(share.slot);
    link.share(slot, share.slot);
    let has_changed = link.set_number(slot, share.number);
    // An earlier offer may be outdated by now, so a new pairing is always confirmed.
    if is_new || share.wants_reply {
        send_share(&host.parts.groups, &mut host.parts.peers, at, slot, false);
    }
    if is_new || has_changed {
        on_peer_replica_changed(host, at, slot, share.number);
        inform(&mut host.parts, &host.rafts, at, slot);
    }
}

fn unshare(host: &mut Host, at: usize, slot: u32) {
    let node = host.parts.peers[at].node();
    host.step(slot, |group, env| {
        group.on_route(env, node, Route::NONE);
        group.on_contact(env, node, false);
    });
    host.parts.peers[at].unshare(slot);
    end_step(host, slot);
    note_numbers(&mut host.parts, &host.rafts, &host.dynamic, slot);
}
