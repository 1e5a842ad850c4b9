//! Replica numbers, and what follows when a peer reports a new replica, the loss of its own, or the removal of this one.

use logdrive_shard::{LogIndex, NodeId, ReplicaNumber, Route};

use super::announce::announce;
use super::hosting::{maybe_retire, note_numbers};
use super::schedule::poll_dynamic_soon;
use super::step::{end_step, update_route};
use crate::base::replica::{CommittedMembership, LEVEL_WITH_REPLICAS, LocalReplica};
use crate::mutant;
use crate::owners::apply::Backend;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// Sets the feature level, which says what all nodes support.
pub(crate) fn set_level(parts: &mut Parts, rafts: &mut Rafts, backend: &Backend, level: u16) {
    if level <= parts.level {
        return;
    }
    parts.level = level;
    backend.set_level(level);
    if level < LEVEL_WITH_REPLICAS {
        return;
    }
    parts.log.allow_new_format();
    for slot in 0..rafts.len() as u32 {
        let group = &rafts[slot as usize];
        let is_blank = group.membership().is_empty() && group.last_index() == LogIndex(0);
        if is_blank
            && !parts.groups.table().is_dynamic(slot)
            && *parts.groups.replica(slot) == LocalReplica::FIRST
        {
            // This node is not a member. If it has been added, it will be invited.
            parts.groups.set_replica(slot, LocalReplica::NONE);
            announce(parts, rafts, slot);
        }
        enable_replica_numbers(parts, rafts, slot);
        maybe_retire(parts, rafts, slot);
    }
}

/// Makes the group number its replicas, if all nodes support that.
pub(crate) fn enable_replica_numbers(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    if parts.level >= LEVEL_WITH_REPLICAS {
        rafts.step(parts, slot, |group, env| group.enable_replica_numbers(env));
        end_step(parts, rafts, slot);
    }
}

/// A peer announced its replica. A new replica knows nothing of what its predecessor acknowledged.
pub(crate) fn on_peer_replica_changed(
    parts: &mut Parts,
    rafts: &mut Rafts,
    at: usize,
    slot: u32,
    number: ReplicaNumber,
) {
    let (mine, leads) = (parts.groups.replica(slot).number, rafts[slot as usize].is_leader());
    parts.peers[at].announce_leader(slot, mine, leads);
    note_numbers(parts, rafts, slot);
    rafts[slot as usize].on_number_heard(number);
    let (node, contact) = (parts.peers[at].node(), parts.peers[at].in_contact());
    rafts.step(parts, slot, |group, env| group.on_route(env, node, Route::NONE));
    end_step(parts, rafts, slot);
    update_route(parts, rafts, at, slot);
    // Do this even if the node has no replica: a member that must invite it needs a deadline.
    rafts.step(parts, slot, |group, env| group.on_contact(env, node, contact));
    end_step(parts, rafts, slot);
}

/// A peer reported a committed configuration that retires this replica. Only local work in progress can delay that now.
pub(crate) fn on_removal_reported(
    parts: &mut Parts,
    rafts: &mut Rafts,
    slot: u32,
    committed: CommittedMembership,
) {
    // The members of a removed group can still elect a leader until they have retired.
    let leads_again = committed.1.is_removal() && rafts[slot as usize].is_leader();
    if parts.retirements.report_removal(slot, committed) || leads_again {
        rafts.step(parts, slot, |group, env| group.on_removed(env));
        end_step(parts, rafts, slot);
    }
    parts.retirements.expedite(&mut parts.groups, slot);
}

/// Forgets the pairing of a slot on one link.
pub(crate) fn unshare(parts: &mut Parts, rafts: &mut Rafts, at: usize, slot: u32) {
    let node = parts.peers[at].node();
    let keeps_contact = is_worth_awaiting(parts, rafts, slot, node);
    if keeps_contact {
        parts
            .rehoming
            .absent
            .insert((parts.groups.id(slot), node), parts.now.after(parts.config.election_base));
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
    rafts.step(parts, slot, |group, env| {
        if group.transferring() == Some(node) {
            // The group takes no proposals meanwhile, and the transfer could only time out.
            group.cancel_transfer(env);
        }
        group.on_route(env, node, Route::NONE);
        if !keeps_contact {
            group.on_contact(env, node, false);
        }
    });
    parts.peers[at].unshare(slot);
    end_step(parts, rafts, slot);
    note_numbers(parts, rafts, slot);
}

/// Whether a leader would step down without `node`, which may only be changing cores. Followers that pause at the same time notice each
/// other and return within a round trip. An election would first wait out their lease promises.
fn is_worth_awaiting(parts: &Parts, rafts: &Rafts, slot: u32, node: NodeId) -> bool {
    let raft = &rafts[slot as usize];
    let voters = raft.membership().voters();
    let stays = |it: &&NodeId| **it == parts.me || (**it != node && parts.peers.route_to_node(slot, **it).1);
    raft.is_leader()
        && parts.peers.demand.cores_of(node).is_none_or(|cores| cores > 1)
        && !raft.membership().is_removal()
        && voters.iter().filter(stays).count() <= voters.len() / 2
        && !mutant::CORE_MOVES_DEPOSE_LEADER.on()
}

/// Ends the contact with those that have not returned in time.
pub(crate) fn expire_absences(parts: &mut Parts, rafts: &mut Rafts) {
    let now = parts.now;
    for ((group, node), _) in Vec::from_iter(parts.rehoming.absent.extract_if(.., |_, end| *end <= now)) {
        if let Some(slot) = parts.groups.slot_of(group).filter(|it| !parts.peers.route_to_node(*it, node).1) {
            rafts.step(parts, slot, |group, env| group.on_contact(env, node, false));
            end_step(parts, rafts, slot);
        }
    }
}
