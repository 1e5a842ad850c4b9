//! Membership changes that clients request. One that adds members waits until those have room for the group, as a move does.
//! The leader then renews their leases until they have caught up, because only then does their data take that room.

use logdrive_shard::{LogIndex, MemberStep, MembershipChange, NodeId};

use super::handler::DynamicHandler;
use crate::activities::proposals::membership_change::append_change;
use crate::activities::snapshots::claims::is_splitting;
use crate::api::{Busy, Error};
use crate::consensus::hosting::hosted_slot;
use crate::consensus::pulses::hears;
use crate::consensus::refusals::refuse;
use crate::consensus::schedule::{after_elections, poll_dynamic_soon};
use crate::ids::{PortId, Slot};
use crate::owners::dynamic::Addition;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// A change waits for answers, or for room that other groups have leased, for this many election timeouts.
const WAIT_ELECTIONS: u32 = 5;

impl DynamicHandler<'_> {
    pub(crate) fn on_change(&mut self, from: (PortId, u64), slot: Slot, change: &MembershipChange) {
        if !self.parts.requests.is_open(from.0) {
            return;
        }
        let admitted = self.proposal_handler().admit_change(slot);
        if let Err(error) = admitted.and_then(|()| self.parts.requests.admit_change()) {
            return refuse(&mut self.parts.requests, &mut self.parts.counters, from.0, from.1, error);
        }
        self.parts.requests.begin(from.0, 0);
        let nodes = added_nodes(self.rafts, slot.0, change);
        if nodes.is_empty() || self.parts.dynamic.registry.room.lock().gauge.is_none() {
            return append_change(self.parts, self.rafts, from, slot.0, change)
                .unwrap_or_else(|error| fail(self.parts, from, error));
        }
        let (group, now) = (self.parts.groups.id(slot.0), self.parts.now);
        // Answers from before this request may be outdated.
        self.parts.dynamic.inquiries.remove(&group);
        let ends_at = after_elections(&self.parts.config, now, WAIT_ELECTIONS);
        self.parts.dynamic.additions.push(Addition {
            from,
            group,
            change: change.clone(),
            nodes,
            ends_at,
            appended: None,
        });
        poll_dynamic_soon(&mut self.parts.dynamic, now);
    }

    pub(super) fn poll_additions(&mut self) {
        let mut additions = std::mem::take(&mut self.parts.dynamic.additions);
        additions.retain_mut(|addition| {
            if let Some(index) = addition.appended {
                return self.renew_leases(addition, index);
            }
            match self.poll_addition(addition) {
                Ok(appended) => addition.appended = appended,
                Err(Error::Busy { why: Busy::Room, .. }) if self.parts.now < addition.ends_at => {}
                Err(error) => {
                    fail(self.parts, addition.from, error);
                    return false;
                }
            }
            true
        });
        self.parts.dynamic.additions = additions;
    }

    /// Returns whether a new member is still catching up to `index`, with this node as its leader. A split takes the group's lease over.
    fn renew_leases(
        &mut self,
        Addition { group, nodes, ends_at, .. }: &mut Addition,
        index: LogIndex,
    ) -> bool {
        let Some(slot) = hosted_slot(&self.parts.groups, *group) else { return false };
        let (raft, now) = (&self.rafts[slot as usize], self.parts.now);
        let lag_max = raft.commit().0.saturating_sub(index.0);
        nodes.retain(|&node| raft.peer_lags().any(|(peer, lag)| peer == node && lag > lag_max));
        if nodes.iter().any(|&node| hears(&self.parts.peers, now, node)) {
            *ends_at = after_elections(&self.parts.config, now, WAIT_ELECTIONS);
        }
        if nodes.is_empty() || now >= *ends_at || is_splitting(raft) {
            return false;
        }
        let renewed = self.secure_room(slot, nodes, false);
        !matches!(renewed, Err(Error::NoRoomForGroup { .. }))
    }

    /// Returns the index of the change once it is appended. A node that does not answer protects itself when it catches up.
    fn poll_addition(
        &mut self,
        Addition { from, group, change, nodes, ends_at, .. }: &Addition,
    ) -> Result<Option<LogIndex>, Error> {
        let slot = hosted_slot(&self.parts.groups, *group).ok_or(Error::NoSuchGroup)?;
        self.proposal_handler().admit_change(Slot(slot))?;
        let has_room = self.secure_room(slot, nodes, false)?;
        if !has_room && self.parts.now < *ends_at {
            return Ok(None);
        }
        append_change(self.parts, self.rafts, *from, slot, change)
            .map(|()| Some(self.rafts[slot as usize].last_index()))
    }
}

/// In ascending order, as room is leased.
fn added_nodes(rafts: &Rafts, slot: u32, change: &MembershipChange) -> Vec<NodeId> {
    let added = change.steps.iter().filter_map(|step| match step {
        MemberStep::AddLearner(node) | MemberStep::AddVoter(node) => Some(*node),
        _ => None,
    });
    let mut nodes: Vec<_> = added.filter(|node| !rafts[slot as usize].membership().contains(*node)).collect();
    nodes.sort_unstable();
    nodes
}

fn fail(parts: &mut Parts, from: (PortId, u64), error: Error) {
    parts.counters.busy += u64::from(matches!(error, Error::Busy { .. }));
    parts.requests.finish(from, 0, Err(error), &[]);
}
