//! Handling the effects of a step of one Raft group. A new configuration gives the group its routes, which takes further steps.

use logdrive_shard::{Group, NodeId};

use super::fitness::update_preferred_leader;
use super::hosting::{maybe_retire, note_numbers, recheck_leader};
use super::quiet_links::{needs_link, wake_link};
use super::schedule::note_intent;
use super::sharing::share_with_members;
use crate::base::replica::LEVEL_WITH_REPLICAS;
use crate::mutant;
use crate::owners::requests::proposal_queue::Milestone;
use crate::parts::{Parts, StepEffects};
use crate::rafts::Rafts;

/// Handles the effects of a step.
#[inline(never)]
pub(crate) fn end_step(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    end_step_inline(parts, rafts, slot);
}

/// [`end_step`] for the few steps that every entry takes.
#[inline(always)]
pub(crate) fn end_step_inline(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    let StepEffects { committed, leadership_lost_at, reads_lost, members_changed, .. } = parts.effects;
    if reads_lost || leadership_lost_at.is_some() {
        fail_requests_of_lost_leader(parts, rafts, slot);
    }
    let group = &rafts[slot as usize];
    parts.log.end_step(&parts.groups[slot], &mut parts.counters);
    if committed {
        parts.requests.stamp_proposals(&parts.groups[slot], Milestone::Committed, group.commit());
        if group.applicable_early() > parts.groups[slot].applied || mutant::APPLIES_UNDURABLE.on() {
            parts.groups.queue_apply(slot);
        }
        if group.is_leader() && group.has_peers() {
            parts.groups.queue_commit_notice(slot, parts.now, parts.settings.commit_delay);
        }
    }
    parts.groups.arm(slot, group.next_deadline());
    if members_changed {
        on_members_changed(parts, rafts, slot);
    }
}

#[cold]
fn fail_requests_of_lost_leader(parts: &mut Parts, rafts: &[Group], slot: u32) {
    let Parts { effects, requests, groups, now, .. } = parts;
    if effects.reads_lost {
        requests.fail_unconfirmed_reads(slot, NodeId::NONE);
    }
    if let Some(commit) = effects.leadership_lost_at {
        requests.on_leadership_lost(groups, *now, slot, commit, rafts[slot as usize].leader());
    }
}

/// Updates routes, leader placement and retirement after a new configuration took effect.
fn on_members_changed(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    note_numbers(parts, rafts, slot);
    if parts.level >= LEVEL_WITH_REPLICAS {
        parts.invitations.queue(parts.now, slot);
    }
    update_routes(parts, rafts, slot);
    update_preferred_leader(parts, rafts, slot);
    maybe_retire(parts, rafts, slot);
    share_with_members(parts, rafts, slot);
    note_intent(parts, rafts, slot);
}

/// Gives a group the route and contact state of every connected peer.
pub(crate) fn update_routes(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    for at in 0..parts.peers.len() {
        let link = &parts.peers[at];
        if !link.is_up() || !link.shares(slot) {
            continue;
        }
        let (node, contact) = (link.node(), link.in_contact());
        if link.may_be_idle() && needs_link(parts, rafts, slot, at) {
            wake_link(parts, at);
        }
        update_route(parts, rafts, at, slot);
        rafts.step(parts, slot, |group, env| group.on_contact(env, node, contact));
        end_step(parts, rafts, slot);
    }
}

/// Gives a group the route to a peer.
pub(crate) fn update_route(parts: &mut Parts, rafts: &mut Rafts, at: usize, slot: u32) {
    let node = parts.peers[at].node();
    let named = rafts[slot as usize].membership().number_of(node);
    parts.peers[at].set_named(slot, named);
    parts.peers[at].on_members_changed();
    let via = parts.peers.route_to(at, slot);
    rafts.step(parts, slot, |group, env| group.on_route(env, node, via));
    end_step(parts, rafts, slot);
    recheck_leader(rafts, &mut parts.groups, slot);
}
