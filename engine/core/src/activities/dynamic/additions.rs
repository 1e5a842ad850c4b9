//! Membership changes that clients request. One that adds members waits until those have room for the group, as a move does.
//! The leader then renews their leases until they have caught up, because only then does their data take that room.

use logdrive_shard::{LogIndex, MemberStep, MembershipChange, NodeId};

use super::claims::is_splitting;
use super::room::secure_room;
use super::schedule::{after_elections, poll_dynamic_soon};
use crate::activities::lifecycle::hosting::hosted_slot;
use crate::activities::lifecycle::membership_change::{admit_change, append_change};
use crate::activities::peers::pulses::hears;
use crate::activities::requests::refusals::refuse;
use crate::api::{Busy, Error};
use crate::host::Host;
use crate::ids::{PortId, Slot};
use crate::owners::dynamic::Addition;
use crate::states::States;

/// A change waits for answers, or for room that other groups have leased, for this many election timeouts.
const WAIT_ELECTIONS: u32 = 5;

pub(crate) fn on_change(
    host: &mut Host,
    states: &mut States,
    from: (PortId, u64),
    slot: Slot,
    change: &MembershipChange,
) {
    if !host.parts.requests.is_open(from.0) {
        return;
    }
    let admitted = admit_change(host, &states.backend, &mut states.snapshots, slot);
    if let Err(error) = admitted.and_then(|()| host.parts.requests.admit_change()) {
        return refuse(&mut host.parts.requests, &mut host.parts.counters, from.0, from.1, error);
    }
    host.parts.requests.begin(from.0, 0);
    let nodes = added_nodes(host, slot.0, change);
    if nodes.is_empty() || host.dynamic.registry.room.lock().gauge.is_none() {
        return append_change(host, from, slot.0, change).unwrap_or_else(|error| fail(host, from, error));
    }
    let (group, now) = (host.parts.groups.id(slot.0), host.parts.now);
    // Answers from before this request may be outdated.
    host.dynamic.inquiries.remove(&group);
    let ends_at = after_elections(&host.config, now, WAIT_ELECTIONS);
    host.dynamic.additions.push(Addition {
        from,
        group,
        change: change.clone(),
        nodes,
        ends_at,
        appended: None,
    });
    poll_dynamic_soon(&mut host.dynamic, now);
}

/// In ascending order, as room is leased.
fn added_nodes(host: &Host, slot: u32, change: &MembershipChange) -> Vec<NodeId> {
    let added = change.steps.iter().filter_map(|step| match step {
        MemberStep::AddLearner(node) | MemberStep::AddVoter(node) => Some(*node),
        _ => None,
    });
    let mut nodes: Vec<_> =
        added.filter(|node| !host.rafts[slot as usize].membership().contains(*node)).collect();
    nodes.sort_unstable();
    nodes
}

pub(super) fn poll_additions(host: &mut Host, states: &mut States) {
    let mut additions = std::mem::take(&mut host.dynamic.additions);
    additions.retain_mut(|addition| {
        if let Some(index) = addition.appended {
            return renew_leases(host, states, addition, index);
        }
        match poll_addition(host, states, addition) {
            Ok(appended) => addition.appended = appended,
            Err(Error::Busy { why: Busy::Room, .. }) if host.parts.now < addition.ends_at => {}
            Err(error) => {
                fail(host, addition.from, error);
                return false;
            }
        }
        true
    });
    host.dynamic.additions = additions;
}

/// Returns whether a new member is still catching up to `index`, with this node as its leader. A split takes the group's lease over.
fn renew_leases(
    host: &mut Host,
    states: &mut States,
    Addition { group, nodes, ends_at, .. }: &mut Addition,
    index: LogIndex,
) -> bool {
    let Some(slot) = hosted_slot(&host.parts.groups, *group) else { return false };
    let (raft, now) = (&host.rafts[slot as usize], host.parts.now);
    let lag_max = raft.commit().0.saturating_sub(index.0);
    nodes.retain(|&node| raft.peer_lags().any(|(peer, lag)| peer == node && lag > lag_max));
    if nodes.iter().any(|&node| hears(&host.parts.peers, now, node)) {
        *ends_at = after_elections(&host.config, now, WAIT_ELECTIONS);
    }
    if nodes.is_empty() || now >= *ends_at || is_splitting(raft) {
        return false;
    }
    let renewed =
        secure_room(host, &states.machine, &states.backend, &mut states.snapshots, slot, nodes, false);
    !matches!(renewed, Err(Error::NoRoomForGroup { .. }))
}

/// Returns the index of the change once it is appended. A node that does not answer protects itself when it catches up.
fn poll_addition(
    host: &mut Host,
    states: &mut States,
    Addition { from, group, change, nodes, ends_at, .. }: &Addition,
) -> Result<Option<LogIndex>, Error> {
    let slot = hosted_slot(&host.parts.groups, *group).ok_or(Error::NoSuchGroup)?;
    admit_change(host, &states.backend, &mut states.snapshots, Slot(slot))?;
    let has_room =
        secure_room(host, &states.machine, &states.backend, &mut states.snapshots, slot, nodes, false)?;
    if !has_room && host.parts.now < *ends_at {
        return Ok(None);
    }
    append_change(host, *from, slot, change).map(|()| Some(host.rafts[slot as usize].last_index()))
}

fn fail(host: &mut Host, from: (PortId, u64), error: Error) {
    host.parts.counters.busy += u64::from(matches!(error, Error::Busy { .. }));
    host.parts.requests.finish(from, 0, Err(error), &[]);
}
