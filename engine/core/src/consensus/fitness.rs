//! Finding the groups that are led here and should not be, and queuing them for a transfer.

use logdrive_formats::placement::Placement;
use logdrive_shard::{Group, LogIndex, NodeId};

use super::pulses::pulse_all;
use crate::base::slot::SlotFlags;
use crate::parts::Parts;

/// Starts to move all leaders away, and tells the peers at once.
pub(crate) fn shed_leaders(parts: &mut Parts, rafts: &[Group]) {
    pulse_all(parts);
    queue_all_leaders(parts, rafts);
}

/// Queues every group that is led here for a transfer.
pub(crate) fn queue_all_leaders(parts: &mut Parts, rafts: &[Group]) {
    parts.balancer.queue_all(&mut parts.groups, rafts, parts.now);
}

pub(crate) fn is_misplaced(parts: &Parts, rafts: &[Group], slot: u32) -> bool {
    let preferred = parts.balancer.preferred(slot);
    let elsewhere = preferred.is_some() && preferred != parts.me;
    let unfit =
        parts.repairs.is_damaged(slot) || is_stuck(parts, slot) || seeks_successor(parts, rafts, slot);
    rafts[slot as usize].is_leader() && (elsewhere || unfit || parts.sheds_leaders())
}

/// The voter that a group's configuration prefers as its leader, if any.
pub(crate) fn chosen_leader(group: &Group) -> Option<NodeId> {
    Some(group.membership().preferred_leader()).filter(|node| group.membership().voters().contains(node))
}

/// Prefers the chosen leader. Without one, it goes round-robin among the voters with the highest priority, as when the groups were founded.
pub(crate) fn update_preferred_leader(parts: &mut Parts, rafts: &mut [Group], slot: u32) {
    prefer_leader(parts, rafts, slot, parts.balancer.spread);
}

/// For the founding configuration of a group beyond `configured`, the setup names the preferred leader.
fn prefer_leader(parts: &mut Parts, rafts: &mut [Group], slot: u32, configured: u64) {
    let group = &mut rafts[slot as usize];
    let membership = group.membership();
    let (id, spread) = (parts.groups.id(slot), parts.balancer.spread);
    if (group.membership_index() == LogIndex(0) && id.0 > configured) || membership.is_joint() {
        return;
    }
    let voters = parts.settings.most_wanted(membership.voters());
    let Some(turn) = Placement::leader_turn(id, voters.len(), spread) else { return };
    let Some(preferred) = parts.balancer.prefer(slot, chosen_leader(group), voters[turn]) else { return };
    group.prefer(preferred);
    maybe_misplaced(parts, rafts, slot);
}

/// Spreads the preferred leaders of the groups `1 ..= configured` over the cores. Those that were spread before take plain turns again.
pub(crate) fn spread_leaders(parts: &mut Parts, rafts: &mut [Group], configured: u64) {
    let before = std::mem::replace(&mut parts.balancer.spread, configured);
    if before != configured {
        (0..rafts.len() as u32).for_each(|slot| prefer_leader(parts, rafts, slot, configured.max(before)));
    }
}

/// Queues a group that is led here and should not be.
pub(crate) fn maybe_misplaced(parts: &mut Parts, rafts: &[Group], slot: u32) {
    if is_misplaced(parts, rafts, slot) {
        parts.balancer.queue(&mut parts.groups, slot);
    }
}

/// Whether a group takes no proposals here because its snapshots fail or its store is loading one, or is damaged in the store,
/// quarantined or blocked by a call.
#[inline]
pub(crate) fn is_stuck(parts: &Parts, slot: u32) -> bool {
    let (is_full, problems) = (parts.groups[slot].flags.has(SlotFlags::LOG_FULL), &parts.problems);
    (is_full && (problems.has_snapshot_failed(slot) || problems.is_restoring(slot)))
        || (problems.has_snapshot_failed(slot) && parts.dynamic.merges.carries.contains_key(&slot))
        || problems.is_store_damaged(slot)
        || problems.has_stuck_call(slot)
        || parts.is_quarantined(slot)
}

/// Whether this member has stopped, and there is another voter.
pub(crate) fn seeks_successor(parts: &Parts, rafts: &[Group], slot: u32) -> bool {
    let membership = rafts[slot as usize].membership();
    parts.groups[slot].flags.has(SlotFlags::STOPPED)
        && membership.members().any(|node| node != parts.me && membership.is_voter(node))
}
