//! Whether a proposal is appended now, waits, or is refused.
//!
//! It is appended if this core's log and the links to a quorum of its group keep up. A slow minority does not count.

use logdrive_shard::{Group, SessionOp};
use logdrive_wal::Disk;

use super::append::admit_entry;
use super::refusals::refuse;
use crate::api::StateMachine;
use crate::core::base::flow::SMALL_BYTES;
use crate::core::host::Host;
use crate::core::parts::Parts;
use crate::core::peers::link::Link;
use crate::core::requests::waiting::{WaitingProposal, cost};
use crate::core::states::States;
use crate::ids::{PortId, Slot};

/// The most proposals that one turn passes over because their links are behind.
const PASSED_OVER_MAX: usize = 64;

/// Decides about a proposal that was not admitted freely. Returns true if the caller is to go on with it; otherwise it waits, or was refused.
#[inline(never)]
pub(super) fn admit_or_hold<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    states: &mut States<D, M>,
    from: (PortId, u64),
    slot: Slot,
    (op, payload): (Option<SessionOp<'static>>, &[u8]),
) -> bool {
    let parts = &mut host.parts;
    let is_valid =
        payload.len() <= parts.settings.payload_bytes_max as usize && parts.requests.is_open(from.0);
    // The caller refuses the others.
    let Some(group) = host.rafts.get(slot.0 as usize).filter(|group| group.is_leader() && is_valid) else {
        return true;
    };
    if !parts.requests.waiting.has(slot.0) && admit_new(parts, group, slot.0, payload.len()) {
        return true;
    }
    let bytes = payload.len() as u64;
    parts.requests.waiting.waits_for_log |= !parts.log.takes(false);
    let held = match parts.requests.waiting.is_full(parts.settings.request_bytes_max / 2) {
        true => Err(parts.requests.waiting.refusal(parts.now, parts.core_id.0, cost(payload.len()))),
        false => parts.requests.check_limits(payload.len() + parts.requests.waiting.bytes() as usize),
    };
    // What would be refused anyway need not wait for that.
    match held
        .and_then(|()| admit_entry(parts, &host.rafts, &states.backend, &mut states.snapshots, slot, bytes))
    {
        Ok(()) => {
            let (slot, group) = (slot.0, parts.groups.id(slot.0));
            parts
                .requests
                .add_waiting(parts.now, WaitingProposal { from, slot, group, op, payload: payload.to_vec() });
        }
        Err(error) => refuse(&mut parts.requests, &mut parts.counters, from.0, from.1, error),
    }
    false
}

/// Admits a proposal ahead of those that wait, if it is small or takes nothing that they wait for.
fn admit_new<D: Disk>(parts: &mut Parts<D>, group: &Group, slot: u32, payload_bytes: usize) -> bool {
    let waiting = &parts.requests.waiting;
    let is_small = group.uncommitted_bytes() as usize + payload_bytes <= SMALL_BYTES as usize;
    let is_behind = |link: &Link| {
        waiting.admitted >= link.proposal_bytes()
            && (!is_small || waiting.admitted_small >= link.reserve_left())
    };
    let is_admitted = (is_small || !waiting.waits_for_log)
        && parts.log.takes(is_small)
        && parts.peers.has_quorum_without(parts.me, slot, group, is_behind);
    if is_admitted {
        charge(parts, is_small, cost(payload_bytes));
    }
    is_admitted
}

fn charge<D: Disk>(parts: &mut Parts<D>, is_small: bool, cost: u64) {
    parts.log.charge(is_small, cost);
    parts.requests.waiting.admitted += cost;
    parts.requests.waiting.admitted_small += if is_small { cost } else { 0 };
}

/// Refuses the proposals that have waited too long.
pub(super) fn expire_waiting<D: Disk>(parts: &mut Parts<D>) {
    while parts.requests.waiting.next_deadline() <= parts.now {
        let Some(WaitingProposal { from, payload, .. }) = parts.requests.take_waiting(0) else { continue };
        let error = parts.requests.waiting.refusal(parts.now, parts.core_id.0, cost(payload.len()));
        refuse(&mut parts.requests, &mut parts.counters, from.0, from.1, error);
    }
}

/// The oldest waiting proposal that can be appended now. `passed_over` has the slots of those before it, and starts empty in each turn.
pub(super) fn next_admitted<D: Disk>(
    host: &mut Host<D>,
    passed_over: &mut Vec<u32>,
) -> Option<WaitingProposal> {
    let parts = &mut host.parts;
    while passed_over.len() < PASSED_OVER_MAX {
        let next = parts.requests.waiting.get(passed_over.len())?;
        let (slot, cost) = (next.slot, cost(next.payload.len()));
        parts.requests.waiting.waits_for_log = !parts.log.takes(false);
        if parts.requests.waiting.waits_for_log {
            break;
        }
        if passed_over.contains(&slot) || !links_admit(parts, &host.rafts[slot as usize], slot, cost) {
            passed_over.push(slot);
        } else if let Some(proposal) = parts.requests.take_waiting(passed_over.len()) {
            charge(parts, false, cost);
            parts.requests.waiting.on_drained(cost);
            return Some(proposal);
        }
    }
    None
}

/// Whether a quorum's links take a proposal that has waited, if need be on their shares.
fn links_admit<D: Disk>(parts: &mut Parts<D>, group: &Group, slot: u32, cost: u64) -> bool {
    let (me, admitted, peers) = (parts.me, parts.requests.waiting.admitted, &mut parts.peers);
    let is_behind = |link: &Link| admitted >= link.proposal_bytes();
    if !group.is_leader() || peers.has_quorum_without(me, slot, group, is_behind) {
        return true;
    }
    if !peers.has_quorum_without(me, slot, group, |link| is_behind(link) && !link.has_share()) {
        return false;
    }
    for node in group.membership().members() {
        if let Some(at) =
            peers.link_to(slot, node).filter(|&at| is_behind(&peers[at]) && peers[at].has_share())
        {
            peers[at].spend_share(cost);
        }
    }
    true
}

/// Finds out how much the next turn may admit. Call it after the log was submitted.
#[inline]
pub(in crate::core) fn plan_admission<D: Disk>(parts: &mut Parts<D>) {
    parts.log.update_intake(parts.now);
    let free = parts.log.free_bytes().min(parts.peers.proposal_bytes());
    parts.requests.waiting.end_turn(parts.now, free, parts.log.takes(false));
}
