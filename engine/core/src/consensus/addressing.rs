//! Finding the replica that a message is meant for.

use logdrive_shard::{Group, ReplicaNumber, Term};

use super::announce::send_members;
use super::schedule::awaits_log_restart;
use crate::base::slot::SlotFlags;
use crate::mutant;
use crate::parts::Parts;
use crate::wire::Address;
use crate::wire::replicas::word;

/// The slot that a message addresses, if both ends share the group and it is meant for this node's replica.
#[inline(always)]
pub(crate) fn addressed_slot(parts: &mut Parts, rafts: &[Group], link: usize, to: Address) -> Option<u32> {
    // A message that was on its way would change a replica that is being copied, and so fail its move.
    let is_shared = parts.peers[link].shares(to.slot) && !parts.rehoming.is_copying(to.slot);
    let hot = parts.groups.states().get(to.slot as usize).filter(|_| is_shared);
    let ours = match hot {
        Some(hot) if hot.flags.has(SlotFlags::NUMBERED) => is_for_replica(parts, rafts, link, to),
        Some(hot) => hot.creation_id == to.history,
        None => false,
    };
    if !ours {
        parts.counters.ignored += 1;
    }
    ours.then_some(to.slot)
}

/// Like [`addressed_slot`], for a message that grants something. Only the replica that the configuration names can grant. A
/// refusal or a higher term counts from any replica.
#[inline]
pub(crate) fn slot_if_sender_counts(
    parts: &mut Parts,
    rafts: &[Group],
    link: usize,
    to: Address,
    term: Term,
) -> Option<u32> {
    let slot = addressed_slot(parts, rafts, link, to)?;
    let counts = !parts.groups[slot].flags.has(SlotFlags::NUMBERED)
        || parts.peers[link].is_named_replica(slot)
        || term > rafts[slot as usize].term();
    if !counts {
        parts.counters.ignored += 1;
    }
    counts.then_some(slot)
}

/// Whether a message is for this node's replica, and from a replica that is not superseded.
fn is_for_replica(parts: &mut Parts, rafts: &[Group], at: usize, to: Address) -> bool {
    let (slot, link) = (to.slot, &parts.peers[at]);
    if awaits_log_restart(&parts.dynamic, slot) {
        return false;
    }
    let mine = parts.groups.replica(slot).number;
    let expected = word(parts.groups[slot].creation_id, link.number(slot), mine);
    if mutant::BURIED_SPEAKS.on() || (mine.is_some() && to.history == expected && !link.is_superseded(slot)) {
        return true;
    }
    // The sender addresses a retired replica, or is superseded itself.
    if !mine.is_some() || link.is_superseded(slot) {
        send_members(parts, rafts, at, slot, ReplicaNumber::NONE);
    }
    false
}
