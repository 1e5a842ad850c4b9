//! Handling the effects of a step of one Raft group. A new configuration gives the group its routes, which takes further steps.

use logdrive_shard::{Group, NodeId};

use crate::activities::dynamic::schedule::note_intent;
use crate::activities::dynamic::sharing::share_with_members;
use crate::activities::leadership::fitness::update_preferred_leader;
use crate::activities::lifecycle::hosting::{maybe_retire, note_numbers, recheck_leader};
use crate::activities::peers::quiet_links::{needs_link, wake_link};
use crate::base::replica::LEVEL_WITH_REPLICAS;
use crate::host::Host;
use crate::mutant;
use crate::parts::{Parts, StepEffects};

/// Handles the effects of a step.
#[inline(never)]
pub(crate) fn end_step(host: &mut Host, slot: u32) {
    end_step_inline(host, slot);
}

/// [`end_step`] for the few steps that every entry takes.
#[inline(always)]
pub(crate) fn end_step_inline(host: &mut Host, slot: u32) {
    let StepEffects { committed, leadership_lost_at, reads_lost, members_changed, .. } = host.parts.effects;
    if reads_lost || leadership_lost_at.is_some() {
        fail_requests_of_lost_leader(&mut host.parts, &host.rafts, slot);
    }
    let group = &host.rafts[slot as usize];
    host.parts.log.end_step(&host.parts.groups[slot], &mut host.parts.counters);
    if committed {
        if group.applicable_early() > host.parts.groups[slot].applied || mutant::APPLIES_UNDURABLE.on() {
            host.parts.groups.queue_apply(slot);
        }
        if group.is_leader() && group.has_peers() {
            host.parts.groups.queue_commit_notice(slot, host.parts.now, host.parts.settings.commit_delay);
        }
    }
    host.parts.groups.arm(slot, group.next_deadline());
    if members_changed {
        on_members_changed(host, slot);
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
fn on_members_changed(host: &mut Host, slot: u32) {
    note_numbers(&mut host.parts, &host.rafts, &host.dynamic, slot);
    if host.parts.level >= LEVEL_WITH_REPLICAS {
        host.parts.invitations.queue(host.parts.now, slot);
    }
    update_routes(host, slot);
    update_preferred_leader(&mut host.parts, &mut host.rafts, slot);
    maybe_retire(
        &host.rafts,
        &host.config,
        &mut host.retirements,
        &mut host.parts.groups,
        host.parts.now,
        slot,
    );
    share_with_members(&host.rafts, &host.parts.groups, &mut host.parts.peers, slot);
    note_intent(&host.rafts, &mut host.dynamic, host.parts.now, slot);
}

/// Gives a group the route and contact state of every connected peer.
pub(crate) fn update_routes(host: &mut Host, slot: u32) {
    for at in 0..host.parts.peers.len() {
        let link = &host.parts.peers[at];
        if !link.is_up() || !link.shares(slot) {
            continue;
        }
        let (node, contact) = (link.node(), link.in_contact());
        if link.may_be_idle() && needs_link(&host.rafts, &host.parts.groups, &host.parts.peers, slot, at) {
            wake_link(&mut host.parts, &host.promises, &host.clocks, at);
        }
        update_route(host, at, slot);
        host.step(slot, |group, env| group.on_contact(env, node, contact));
        end_step(host, slot);
    }
}

/// Gives a group the route to a peer.
pub(crate) fn update_route(host: &mut Host, at: usize, slot: u32) {
    let node = host.parts.peers[at].node();
    let named = host.rafts[slot as usize].membership().number_of(node);
    host.parts.peers[at].set_named(slot, named);
    let via = host.parts.peers.route_to(at, slot);
    host.step(slot, |group, env| group.on_route(env, node, via));
    end_step(host, slot);
    recheck_leader(&host.rafts, &mut host.parts.groups, slot);
}
