//! Tracking which replica of a group is on which node. This file hears the configurations that `consensus/announce.rs` sends.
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

use super::handler::LifecycleHandler;
use super::proof::is_remnant;
use crate::activities::merges::watches::OTHER_HISTORY_LEAD_MIN;
use crate::base::replica::LocalReplica;
use crate::base::slot::SlotFlags;
use crate::consensus::announce::{announce, send_members};
use crate::consensus::identity::is_outdated_removal;
use crate::consensus::numbers::on_removal_reported;
use crate::consensus::sharing::share_with;
use crate::consensus::step::end_step;
use crate::owners::lifecycle::proofs::Proof;
use crate::owners::log::awaiting_durable::LocalNotice;

impl LifecycleHandler<'_> {
    /// Handles a committed configuration that a peer sent.
    pub(crate) fn on_members_heard(
        &mut self,
        at: usize,
        slot: u32,
        (wanted, term): (ReplicaNumber, Term),
        committed: (LogIndex, Membership),
    ) {
        if is_outdated_removal(self.rafts, slot, &committed) {
            return;
        }
        let me = self.parts.me;
        let retired_by = &self.parts.groups.replica(slot).retired_by;
        if retired_by.as_ref().is_some_and(|newer| committed.0 < newer.0) {
            // The sender still considers this node a member.
            send_members(self.parts, self.rafts, at, slot, ReplicaNumber::NONE);
        }
        if term > Term(0) && !self.parts.peers[at].number(slot).is_some() {
            self.on_removed_node_term(at, slot, term, &committed.1);
        }
        // A recovery may have continued from a replica that an earlier configuration had removed.
        let (number, own) =
            (self.parts.groups.replica(slot).number, self.rafts[slot as usize].committed_membership());
        let is_revived = self.rafts[slot as usize].is_being_refounded()
            || (committed.0 < own.0 && own.1.number_of(me) == number && !committed.1.is_removal());
        let is_retired = committed.1.retires(me, number) && !is_revived;
        if is_retired {
            on_removal_reported(self.parts, self.rafts, slot, committed.clone());
        } else if committed.0 > self.rafts[slot as usize].membership_index() {
            for node in committed.1.members().filter(|&node| node != me) {
                share_with(&self.parts.groups, &mut self.parts.peers, slot, node);
                self.rafts.step(self.parts, slot, |group, env| group.on_member_heard(env, node));
                end_step(self.parts, self.rafts, slot);
            }
        }
        let replica = self.parts.groups.replica(slot);
        // A group goes on after its removal only if a recovery has undone its merge. That gives new numbers to the other members.
        let is_undone = replica.retired_by.as_deref().is_some_and(|(index, last)| {
            last.is_removal()
                && last.merged_into().is_some()
                && index.plus(OTHER_HISTORY_LEAD_MIN) < committed.0
                && !committed.1.is_removal()
        });
        let is_invited = wanted > number && (wanted >= replica.lowest || is_undone);
        if is_invited && is_undone {
            self.parts.dynamic.registry.note_revival(self.parts.groups.id(slot));
        }
        if is_invited && (is_retired || is_remnant(self.parts, slot)) {
            let proof = match self.is_fenced_above(slot, committed.0) {
                true => self.prove_or_save(slot, (committed.0, &committed.1)),
                false => self.prove_or_set_aside(slot, (committed.0, &committed.1)),
            };
            if proof.is_some() {
                self.stop_keeping(slot);
            } else if let Some(search) = self.parts.retirements.searches.get_mut(&slot) {
                search.is_invited = true;
            }
        } else if is_invited && !number.is_some() {
            self.create_replica(slot, wanted);
        }
    }

    /// Passes the last term of a retired replica to a member in doubt, as if that replica had reported it.
    fn on_removed_node_term(&mut self, at: usize, slot: u32, term: Term, membership: &Membership) {
        let node = self.parts.peers[at].node();
        let voters = membership.members().filter(|&node| membership.is_voter(node)).collect();
        let report = TermReport { term, voters };
        if self.rafts[slot as usize].lost().state {
            self.rafts.step(self.parts, slot, |group, env| {
                group.on_member_heard(env, node);
                group.on_term_report(env, node, &report);
            });
            end_step(self.parts, self.rafts, slot);
        }
    }

    /// Creates an empty replica with this number.
    pub(super) fn create_replica(&mut self, slot: u32, number: ReplicaNumber) {
        let at = slot as usize;
        if number == ReplicaNumber::FIRST && !self.parts.groups.table().is_dynamic(slot) {
            // The configuration predates replica numbers. Whatever this node remembers from an earlier membership stays valid.
            self.parts.groups.set_replica(slot, LocalReplica::FIRST);
            return announce(self.parts, self.rafts, slot);
        }
        let state = self.rafts[at].hard_state();
        // A node that lost its hard state may have been this replica before, and may have acknowledged any of its entries.
        let unknown = Some(LogEnd { term: state.term, index: LogIndex(u64::MAX) });
        let lost = match state.lost.state {
            true => Lost { log: state.lost.log.max(unknown), state: true },
            false => Lost::NOTHING,
        };
        let state = HardState { commit: LogIndex(0), lost, ..state };
        let replica = LocalReplica { number, lowest: number, ..LocalReplica::FIRST };
        // Only a recovery creates one in the place of a remnant.
        let proof = if is_remnant(self.parts, slot) { Proof::Ordered } else { Proof::Empty };
        if self.reset_group(slot, state, replica, proof) {
            self.parts.retirements.forget(slot);
            self.parts.groups[slot].flags.set(SlotFlags::CREATING);
            self.parts.log.notify_when_durable(slot, LocalNotice::ReplicaCreated);
            tracing::debug!(group = %self.parts.groups.id(slot), number = number.0, "creating a replica of the group on this node");
        }
    }
}
