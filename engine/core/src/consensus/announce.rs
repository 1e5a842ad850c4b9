//! Telling peers about replicas and configurations, and inviting the nodes that lack a replica.

use logdrive_shard::{Group, LogIndex, Membership, ReplicaNumber, Role, Term};

use super::hosting::{announced_number, note_numbers, recheck_leader};
use super::sharing::{links_sharing, maybe_share, send_share, share_with};
use crate::base::replica::LEVEL_WITH_REPLICAS;
use crate::base::slot::SlotFlags;
use crate::parts::Parts;
use crate::wire::ReplicaNews;
use crate::wire::groups::GroupMessage;

/// Sends the newest committed configuration to a peer that has a replica.
pub(crate) fn inform(parts: &mut Parts, rafts: &[Group], at: usize, slot: u32) {
    if parts.peers[at].number(slot).is_some() {
        parts.peers[at].reset_informed(slot);
        send_members(parts, rafts, at, slot, ReplicaNumber::NONE);
    }
}

/// Tells the peers whose replicas the committed configuration retires. The leader may not share the group with them.
pub(crate) fn inform_retired(parts: &mut Parts, rafts: &[Group], slot: u32) {
    for at in links_sharing(&parts.peers, slot) {
        let link = &parts.peers[at];
        if rafts[slot as usize].committed_membership().1.retires(link.node(), link.number(slot)) {
            inform(parts, rafts, at, slot);
        }
    }
}

/// Tells the peers that this node's replica of a dynamic group has changed, or why it is gone.
fn announce_dynamic(parts: &mut Parts, rafts: &[Group], slot: u32) {
    for at in links_sharing(&parts.peers, slot) {
        send_share(&parts.groups, &mut parts.peers, at, slot, false);
        inform(parts, rafts, at, slot);
    }
    if !parts.groups.is_vacant(slot) && links_sharing(&parts.peers, slot).is_empty() {
        // The node that invited this replica is gone.
        (0..parts.peers.len()).for_each(|at| maybe_share(parts, rafts, at, slot));
    }
}

/// Announces this node's replicas on a new connection. The peer assumes first replicas unless it hears otherwise.
pub(crate) fn announce_replicas(parts: &mut Parts, at: usize) {
    for n in 0..parts.peers[at].slots().len() {
        let slot = parts.peers[at].slots()[n];
        let number = announced_number(&parts.groups, slot);
        if number != ReplicaNumber::FIRST {
            parts.peers[at].announce_replica(slot, number);
        }
        if parts.groups[slot].flags.has(SlotFlags::NUMBERED) {
            parts.invitations.queue(parts.now, slot);
        }
    }
}

/// Tells all peers that this node's replica of a group has changed or is gone.
pub(crate) fn announce(parts: &mut Parts, rafts: &[Group], slot: u32) {
    note_numbers(parts, rafts, slot);
    recheck_leader(rafts, &mut parts.groups, slot);
    if parts.groups.table().is_dynamic(slot) {
        return announce_dynamic(parts, rafts, slot);
    }
    let number = announced_number(&parts.groups, slot);
    parts.peers.announce_replica(slot, number);
}

/// Sends the newest committed configuration to a candidate whose log ends before it, or whose replica it retires.
pub(crate) fn send_members_if_behind(
    parts: &mut Parts,
    rafts: &[Group],
    at: usize,
    slot: u32,
    last: LogIndex,
) {
    let link = &parts.peers[at];
    let (index, membership) = rafts[slot as usize].committed_membership();
    if last < index || membership.retires(link.node(), link.number(slot)) {
        send_members(parts, rafts, at, slot, ReplicaNumber::NONE);
    }
}

/// Sends a peer the newest committed configuration. If `wanted` is a number, the peer is invited to create that replica.
pub(crate) fn send_members(parts: &mut Parts, rafts: &[Group], at: usize, slot: u32, wanted: ReplicaNumber) {
    let retired_by = parts.groups.replica(slot).retired_by.as_deref();
    let known = rafts[slot as usize].committed_membership();
    let (index, membership) = retired_by.map_or(known, |(index, membership)| (*index, membership));
    // A node without a replica answers only a configuration that is older than its tombstone. So a member in doubt asks with a
    // stand-in, which has no numbers or index and retires nobody.
    let asks = (membership.is_empty() || !parts.peers[at].number(slot).is_some())
        && rafts[slot as usize].lost().state
        && parts.groups.replica(slot).number.is_some();
    let stand_in = if asks { Membership::founding(&[parts.me]).ok() } else { None };
    let (index, membership) =
        stand_in.as_ref().map_or((index, membership), |stand_in| (LogIndex(0), stand_in));
    if parts.level < LEVEL_WITH_REPLICAS || membership.is_empty() {
        return;
    }
    let link = &mut parts.peers[at];
    let is_new = if wanted.is_some() { link.takes_news() } else { link.should_send_members(slot) };
    let Some(remote) = link.remote(slot).filter(|_| is_new) else { return };
    let state = rafts[slot as usize].hard_state();
    let answers = !parts.groups.replica(slot).number.is_some() && !state.lost.state;
    // Term 0 means no answer. A replica that was removed before its first term reports 1, as any upper bound will do.
    let term = if answers { state.term.max(Term(1)) } else { Term(0) };
    if parts.groups.table().is_dynamic(slot) {
        let message = GroupMessage::Members { wanted, index, term, membership: membership.clone() };
        return link.send_group_message(parts.groups.id(slot), &message);
    }
    let membership = &membership.encode_abridged(crc32c::crc32c);
    link.frame().replica_news(&ReplicaNews::Members { slot: remote, wanted, index, term, membership });
}

/// Lets members in doubt query the nodes whose replicas are retired.
fn query_removed_nodes(parts: &mut Parts, rafts: &[Group]) {
    for (slot, node) in parts.invitations.take_term_queries() {
        share_with(&parts.groups, &mut parts.peers, slot, node);
        for at in 0..parts.peers.len() {
            let link = &parts.peers[at];
            if link.node() == node && link.is_up() && !link.number(slot).is_some() {
                send_members(parts, rafts, at, slot, ReplicaNumber::NONE);
            }
        }
    }
}

/// Leaders keep inviting the nodes that their configuration names until those replicas exist. So do candidates: they may need
/// the vote of a replica that did not exist yet when its configuration was committed.
pub(crate) fn invite_when_due(parts: &mut Parts, rafts: &[Group]) {
    query_removed_nodes(parts, rafts);
    for _ in 0..parts.invitations.len() {
        let Some(slot) = parts.invitations.pop_due(parts.now) else { return };
        if rafts[slot as usize].role() != Role::Follower && invite(parts, rafts, slot) {
            parts.invitations.retry_at(parts.now.after(parts.config.election_base), slot);
        }
    }
}

/// A configuration is committed: its leader invites the learners that it adds.
pub(crate) fn invite_learners(parts: &mut Parts, rafts: &[Group], slot: u32) {
    let group = &rafts[slot as usize];
    if group.is_leader() && !group.membership().learners().is_empty() {
        invite(parts, rafts, slot);
    }
}

/// Invites connected nodes to create the replicas that the configuration names, and notifies those with retired replicas.
/// Returns whether the group must be checked again.
fn invite(parts: &mut Parts, rafts: &[Group], slot: u32) -> bool {
    let group = &rafts[slot as usize];
    let mut is_open = group.committed_membership().0 < group.membership_index();
    for at in 0..parts.peers.len() {
        let (link, group) = (&parts.peers[at], &rafts[slot as usize]);
        if !link.is_up() || !link.shares(slot) {
            continue;
        }
        let (hosted, named) = (link.number(slot), group.membership().number_of(link.node()));
        // The numbers of a truncated change are issued again, and a node never goes back to a lower one. So a learner is created
        // only once its addition is committed. A voter cannot wait for that: the commit may need it.
        let is_due = group.committed_membership().1.number_of(link.node()) == named
            || group.membership().is_voter(link.node());
        let wanted = if hosted < named && is_due { named } else { ReplicaNumber::NONE };
        if named.is_some() && hosted > named && group.is_leader() {
            tracing::warn!(
                group = %parts.groups.id(slot),
                node = %link.node(),
                "the node has a newer replica than the configuration names, so it does not count; if this lasts, remove it from the \
                 group and add it again"
            );
        }
        if wanted.is_some() || group.committed_membership().1.retires(link.node(), hosted) {
            is_open = true;
            send_members(parts, rafts, at, slot, wanted);
        }
    }
    is_open
}

/// The replica that was created is durable.
pub(crate) fn on_replica_durable(parts: &mut Parts, rafts: &[Group], slot: u32) {
    parts.groups[slot].flags.clear(SlotFlags::CREATING);
    announce(parts, rafts, slot);
}
