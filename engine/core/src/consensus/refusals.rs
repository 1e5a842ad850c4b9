//! Refusing a request, and choosing the error and the leader to refer its client to.

use logdrive_shard::{Group, Intent, NodeId, Refused};

use super::hosting::known_leader;
use crate::api::{Busy, Error};
use crate::base::counters::Counters;
use crate::base::errors::busy;
use crate::ids::{PortId, Slot};
use crate::owners::machine::stops::Stops;
use crate::owners::requests::Requests;
use crate::parts::Parts;

/// Converts a refusal into the error for the client.
pub(crate) fn refused_change(refused: Refused) -> Error {
    match refused {
        Refused::NotLeader { leader } => Error::NotLeader { leader },
        Refused::Transferring { .. } => busy(Busy::Transferring),
        Refused::MembershipMismatch { expected, actual } => Error::MembershipMismatch { expected, actual },
        Refused::ChangePending { .. } | Refused::NotCommittedInTerm | Refused::Pledged { .. } => {
            busy(Busy::ChangePending)
        }
        Refused::LearnerBehind { node, lag, limit } => Error::LearnerBehind { node, lag, limit },
        Refused::LearnerUnknown { node } => Error::LearnerUnknown { node },
        Refused::NoQuorum => Error::NoQuorum,
        Refused::BadChange(change) => Error::BadChange(change),
        _ => Error::NotLeader { leader: NodeId::NONE },
    }
}

/// The error for a request to a group that is [closed](Group::closed_by).
#[cold]
pub(crate) fn closed_error(intent: &Intent) -> Error {
    match *intent {
        Intent::Merged { left, .. } => Error::Moved { group: left },
        Intent::Freeze { .. } | Intent::Jump { .. } => busy(Busy::Merging),
        _ => busy(Busy::Removing),
    }
}

/// Fails the waiting reads of a frozen or merged group. A follower may have admitted them before it knew, and the other group may have
/// taken writes since.
#[inline]
pub(crate) fn refuse_reads_if_frozen(parts: &mut Parts, rafts: &[Group], slot: u32) {
    if let Some(intent) = rafts[slot as usize].closed_by()
        && intent.merge_partner().is_some()
        && !crate::mutant::FROZEN_READS.on()
    {
        parts.requests.refuse_reads(&mut parts.groups, slot, closed_error(intent));
    }
}

/// The error for requests to a stopped group.
pub(crate) fn stopped_error(stops: &Stops, slot: u32) -> Option<Error> {
    stops.failure(slot).map(Error::ApplyFailed)
}

pub(crate) fn refuse(
    requests: &mut Requests,
    counters: &mut Counters,
    port: PortId,
    token: u64,
    error: Error,
) {
    counters.busy += u64::from(matches!(error, Error::Busy { .. }));
    requests.refuse(port, token, error);
}

/// Fails as a proposal would if this node does not lead the group.
pub(crate) fn check_leader(parts: &Parts, rafts: &[Group], slot: Slot) -> Result<(), Error> {
    if rafts[slot.0 as usize].serves() { Ok(()) } else { Err(not_leader(parts, rafts, slot.0)) }
}

/// The error for a proposal or read on a node that does not lead.
pub(crate) fn not_leader(parts: &Parts, rafts: &[Group], slot: u32) -> Error {
    let leader = other_leader(parts, rafts, slot);
    if !leader.is_some() {
        if let Some(error) = stopped_error(&parts.stops, slot) {
            return error;
        }
        let group = &rafts[slot as usize];
        if group.lost().is_any() && !group.membership().is_empty() && !group.is_fenced() {
            return Error::GroupCorrupt;
        }
    }
    Error::NotLeader { leader }
}

/// The leader to refer a client to. Never this node, which has just refused.
pub(crate) fn other_leader(parts: &Parts, rafts: &[Group], slot: u32) -> NodeId {
    let (group, leader) = (&rafts[slot as usize], known_leader(parts, rafts, slot));
    if leader != parts.me { leader } else { group.transferring().unwrap_or(NodeId::NONE) }
}
