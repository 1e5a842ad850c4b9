//! Membership changes that clients request, and what follows when a new configuration takes effect.

use logdrive_shard::{MembershipChange, NodeId, Refused};
use logdrive_wal::Disk;

use crate::api::{Busy, Error, StateMachine};
use crate::core::base::errors::busy;
use crate::core::base::replica::LEVEL_WITH_REPLICAS;
use crate::core::state::Core;
use crate::ids::{PortId, Slot};
use crate::mutant;

/// A configuration entry is admitted like a payload of this size.
const MEMBERSHIP_BYTES: u64 = logdrive_shard::MEMBERSHIP_BYTES_MAX as u64;

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn on_change(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        change: &MembershipChange,
    ) {
        if !self.parts.requests.is_open(port) {
            return;
        }
        if let Err(error) = self.change_membership(port, token, slot, change) {
            self.refuse(port, token, error);
        }
    }

    fn change_membership(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        change: &MembershipChange,
    ) -> Result<(), Error> {
        let at = slot.0;
        let group = self.raft.get(at as usize).ok_or(Error::NoSuchGroup)?;
        if !group.is_leader() || self.parts.eligibility.is_handing_over() {
            return Err(Error::NotLeader { leader: self.other_leader(at) });
        }
        self.parts.requests.admit_change()?;
        self.admit_entry(slot, MEMBERSHIP_BYTES)?;
        let appended = self.step(at, |group, env| {
            let appended = group.change_membership(env, change)?;
            Ok((appended.first, group.membership().auto_leave() && !mutant::JOINT_ANSWERED_EARLY.on()))
        });
        if let Ok((index, leaves)) = appended {
            self.parts.requests.add_change(at, (port, token), index, leaves);
        }
        self.end_step(at);
        appended.map_err(refused_change)?;
        self.parts.groups.queue_flush(at);
        Ok(())
    }

    /// Updates routes, leader placement and retirement after a new configuration took effect.
    pub(super) fn on_members_changed(&mut self, slot: u32) {
        self.note_numbers(slot);
        if self.level >= LEVEL_WITH_REPLICAS {
            self.parts.invitations.queue(self.parts.now, slot);
        }
        self.update_routes(slot);
        self.update_preferred_leader(slot);
        self.maybe_retire(slot);
        self.share_with_members(slot);
        self.note_intent(slot);
    }

    /// Gives a group the route and contact state of every connected peer.
    pub(super) fn update_routes(&mut self, slot: u32) {
        for at in 0..self.parts.peers.len() {
            let link = &self.parts.peers[at];
            if !link.is_up() || !link.shares(slot) {
                continue;
            }
            let (node, contact) = (link.node(), link.in_contact());
            if link.may_be_idle() && self.needs_link(slot, at) {
                self.wake_link(at);
            }
            self.update_route(at, slot);
            self.step(slot, |group, env| group.on_contact(env, node, contact));
            self.end_step(slot);
        }
    }
}

/// Converts a refusal into the error for the client.
pub(crate) fn refused_change(refused: Refused) -> Error {
    match refused {
        Refused::NotLeader { leader } => Error::NotLeader { leader },
        Refused::Transferring { .. } => busy(Busy::Transferring),
        Refused::MembershipMismatch { expected, actual } => Error::MembershipMismatch { expected, actual },
        Refused::ChangePending { .. } | Refused::NotCommittedInTerm => busy(Busy::ChangePending),
        Refused::LearnerBehind { node, lag, limit } => Error::LearnerBehind { node, lag, limit },
        Refused::LearnerUnknown { node } => Error::LearnerUnknown { node },
        Refused::NoQuorum => Error::NoQuorum,
        Refused::BadChange(change) => Error::BadChange(change),
        _ => Error::NotLeader { leader: NodeId::NONE },
    }
}
