//! Tracking which replica of a group is on which node. This file hears the configurations that `announce.rs` sends.
//!
//! A configuration names replicas (`shard/src/membership.rs`). Every core announces its replica of each group, in order with its other messages.
//! Each message names both ends (`wire/replicas.rs`), and a message for another replica is ignored. As a result:
//!
//! - A removed node sends nothing under its old number, and a leader that adds it again starts from scratch with it.
//! - A leader has no route to a member whose replica does not exist yet. It **invites** the node, which creates the replica and announces it
//!   once it is durable.
//! - A node that asks for votes while it is behind, or that addresses a removed replica, is sent the newest **committed** configuration. It uses
//!   the members as addresses, never as its own configuration. If that configuration removes its replica, it retires at once (`retire.rs`).
//!
//! All of this starts at the feature level at which every node understands it (`Core::set_level`). Below that level every replica is its
//! node's first, on disk and in frames.

use logdrive_shard::{HardState, LogEnd, LogIndex, Lost, Membership, ReplicaNumber, Term, TermReport};

use super::announce::{announce, send_members};
use super::numbers::on_removal_reported;
use super::retire::reset_group;
use crate::activities::dynamic::identity::is_outdated_removal;
use crate::activities::dynamic::sharing::share_with;
use crate::base::replica::LocalReplica;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::owners::log::awaiting_durable::LocalNotice;
use crate::states::States;
use crate::step::end_step;

/// Handles a committed configuration that a peer sent.
pub(crate) fn on_members_heard(
    host: &mut Host,
    states: &mut States,
    at: usize,
    slot: u32,
    (wanted, term): (ReplicaNumber, Term),
    committed: (LogIndex, Membership),
) {
    if is_outdated_removal(&host.rafts, slot, &committed) {
        return;
    }
    let me = host.parts.me;
    let retired_by = &host.parts.groups.replica(slot).retired_by;
    if retired_by.as_ref().is_some_and(|newer| committed.0 < newer.0) {
        // The sender still considers this node a member.
        send_members(&mut host.parts, &host.rafts, at, slot, ReplicaNumber::NONE);
    }
    if term > Term(0) && !host.parts.peers[at].number(slot).is_some() {
        on_removed_node_term(host, at, slot, term, &committed.1);
    }
    // A recovery may have continued from a replica that an earlier configuration had removed.
    let (number, own) =
        (host.parts.groups.replica(slot).number, host.rafts[slot as usize].committed_membership());
    let is_revived = host.rafts[slot as usize].is_being_refounded()
        || (committed.0 < own.0 && own.1.number_of(me) == number && !committed.1.is_removal());
    if committed.1.retires(me, number) && !is_revived {
        on_removal_reported(host, slot, committed);
    } else if committed.0 > host.rafts[slot as usize].membership_index() {
        for node in committed.1.members().filter(|&node| node != me) {
            share_with(&host.parts.groups, &mut host.parts.peers, slot, node);
            host.step(slot, |group, env| group.on_member_heard(env, node));
            end_step(host, slot);
        }
    }
    let replica = host.parts.groups.replica(slot);
    if wanted.is_some() && !replica.number.is_some() && wanted >= replica.lowest {
        create_replica(host, states, slot, wanted);
    }
}

/// Passes the last term of a retired replica to a member in doubt, as if that replica had reported it.
fn on_removed_node_term(host: &mut Host, at: usize, slot: u32, term: Term, membership: &Membership) {
    let node = host.parts.peers[at].node();
    let voters = membership.members().filter(|&node| membership.is_voter(node)).collect();
    let report = TermReport { term, voters };
    if host.rafts[slot as usize].lost().state {
        host.step(slot, |group, env| {
            group.on_member_heard(env, node);
            group.on_term_report(env, node, &report);
        });
        end_step(host, slot);
    }
}

/// Creates an empty replica with this number.
pub(crate) fn create_replica(host: &mut Host, states: &mut States, slot: u32, number: ReplicaNumber) {
    let at = slot as usize;
    if number == ReplicaNumber::FIRST && !host.parts.groups.table().is_dynamic(slot) {
        // The configuration predates replica numbers. Whatever this node remembers from an earlier membership stays valid.
        host.parts.groups.set_replica(slot, LocalReplica::FIRST);
        return announce(&mut host.parts, &host.rafts, &host.dynamic, slot);
    }
    let state = host.rafts[at].hard_state();
    // A node that lost its hard state may have been this replica before, and may have acknowledged any of its entries.
    let unknown = Some(LogEnd { term: state.term, index: LogIndex(u64::MAX) });
    let lost = match state.lost.state {
        true => Lost { log: state.lost.log.max(unknown), state: true },
        false => Lost::NOTHING,
    };
    let state = HardState { commit: LogIndex(0), lost, ..state };
    let replica = LocalReplica { number, lowest: number, retired_by: None };
    if reset_group(host, states, slot, state, replica) {
        host.parts.groups[slot].flags.set(SlotFlags::CREATING);
        host.parts.log.notify_when_durable(slot, LocalNotice::ReplicaCreated);
        tracing::debug!(group = %host.parts.groups.id(slot), number = number.0, "creating a replica of the group on this node");
    }
}
