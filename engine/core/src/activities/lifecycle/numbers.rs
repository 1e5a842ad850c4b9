//! Replica numbers, and what follows when a peer reports a new replica or the removal of this one.

use logdrive_shard::{LogIndex, ReplicaNumber, Route};

use super::announce::announce;
use super::hosting::{maybe_retire, note_numbers};
use crate::base::replica::{CommittedMembership, LEVEL_WITH_REPLICAS, LocalReplica};
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::step::{end_step, update_route};

/// Sets the feature level, which says what all nodes support.
pub(crate) fn set_level(host: &mut Host, backend: &Backend, level: u16) {
    if level <= host.parts.level {
        return;
    }
    host.parts.level = level;
    backend.set_level(level);
    if level < LEVEL_WITH_REPLICAS {
        return;
    }
    host.parts.log.allow_new_format();
    for slot in 0..host.rafts.len() as u32 {
        let group = &host.rafts[slot as usize];
        let is_blank = group.membership().is_empty() && group.last_index() == LogIndex(0);
        if is_blank
            && !host.parts.groups.table().is_dynamic(slot)
            && *host.parts.groups.replica(slot) == LocalReplica::FIRST
        {
            // This node is not a member. If it has been added, it will be invited.
            host.parts.groups.set_replica(slot, LocalReplica::NONE);
            announce(&mut host.parts, &host.rafts, &host.dynamic, slot);
        }
        enable_replica_numbers(host, slot);
        maybe_retire(
            &host.rafts,
            &host.config,
            &mut host.retirements,
            &mut host.parts.groups,
            host.parts.now,
            slot,
        );
    }
}

/// Makes the group number its replicas, if all nodes support that.
pub(crate) fn enable_replica_numbers(host: &mut Host, slot: u32) {
    if host.parts.level >= LEVEL_WITH_REPLICAS {
        host.step(slot, |group, env| group.enable_replica_numbers(env));
        end_step(host, slot);
    }
}

/// A peer announced its replica. A new replica knows nothing of what its predecessor acknowledged.
pub(crate) fn on_peer_replica_changed(host: &mut Host, at: usize, slot: u32, number: ReplicaNumber) {
    let (mine, leads) = (host.parts.groups.replica(slot).number, host.rafts[slot as usize].is_leader());
    host.parts.peers[at].announce_leader(slot, mine, leads);
    note_numbers(&mut host.parts, &host.rafts, &host.dynamic, slot);
    host.rafts[slot as usize].on_number_heard(number);
    let (node, contact) = (host.parts.peers[at].node(), host.parts.peers[at].in_contact());
    host.step(slot, |group, env| group.on_route(env, node, Route::NONE));
    end_step(host, slot);
    update_route(host, at, slot);
    // Do this even if the node has no replica: a member that must invite it needs a deadline.
    host.step(slot, |group, env| group.on_contact(env, node, contact));
    end_step(host, slot);
}

/// A peer reported a committed configuration that retires this replica. Only local work in progress can delay that now.
pub(crate) fn on_removal_reported(host: &mut Host, slot: u32, committed: CommittedMembership) {
    // The members of a removed group can still elect a leader until they have retired.
    let leads_again = committed.1.is_removal() && host.rafts[slot as usize].is_leader();
    if host.retirements.report_removal(slot, committed) || leads_again {
        host.step(slot, |group, env| group.on_removed(env));
        end_step(host, slot);
    }
    host.retirements.expedite(&mut host.parts.groups, slot);
}
