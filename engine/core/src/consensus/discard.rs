//! Removing groups that cannot commit their own removal.

use logdrive_shard::{GroupId, Intent, LogIndex, Membership};

use super::hosting::hosted_slot;
use super::identity::{UNBORN, child_of};
use super::numbers::on_removal_reported;
use super::pulses::hears;
use super::schedule::poll_dynamic_soon;
use crate::levels;
use crate::mutant;
use crate::owners::recovery::leftovers::Reservation;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::groups::{GroupMessage, GroupOrigin};

/// [`discard_unborn`] here, and on the founders that are connected.
pub(crate) fn discard_unborn_everywhere(
    parts: &mut Parts,
    rafts: &mut Rafts,
    group: GroupId,
    origin: &GroupOrigin,
) {
    discard_unborn(parts, rafts, group, origin);
    for at in 0..parts.peers.len() {
        let link = &mut parts.peers[at];
        if origin.founders().contains(&link.node()) {
            link.send_group_message(group, &GroupMessage::Discard(origin.clone()));
        }
    }
}

/// Removes a group that has long ended, or whose other members have all left the cluster, so that this replica can never commit the removal.
pub(crate) fn remove_if_left_behind(parts: &mut Parts, rafts: &mut Rafts, slot: u32) -> bool {
    let (raft, me) = (&rafts[slot as usize], parts.me);
    let Some(founding) = parts.groups.table().origin(slot).map(GroupOrigin::founding) else {
        return false;
    };
    let known = if raft.membership().is_empty() { &founding } else { raft.membership() };
    let is_left_behind = parts.level >= levels::DISCARDS
        && known.voters() != [me]
        && !hears(&parts.peers, parts.now, raft.leader())
        && (known.members().all(|node| node == me || parts.dynamic.registry.is_removed(node))
            || (!raft.is_leader() && parts.dynamic.registry.has_ended(parts.groups.id(slot))));
    if is_left_behind {
        // If the group lives on elsewhere, it has a later configuration, and its replicas ignore this removal.
        let index = raft.committed_membership().0.max(UNBORN).next();
        parts.retirements.released.insert(slot);
        on_removal_reported(parts, rafts, slot, (index, founding.with_intent(Some(Intent::Remove))));
    }
    is_left_behind
}

/// Removes a group that can never have a leader, and so cannot commit its own removal.
pub(crate) fn discard_unborn(parts: &mut Parts, rafts: &mut Rafts, group: GroupId, origin: &GroupOrigin) {
    let Some(slot) = hosted_slot(&parts.groups, group) else { return };
    if parts.groups.table().origin(slot) == Some(origin) && rafts[slot as usize].last_index() == LogIndex(0) {
        on_removal_reported(
            parts,
            rafts,
            slot,
            (UNBORN, origin.founding().with_intent(Some(Intent::Remove))),
        );
    }
}

pub(crate) fn bury_soon(parts: &mut Parts, reserving: &Membership, child: (GroupId, GroupOrigin)) {
    if reserving.is_voter(parts.me) && !mutant::CANCELLED_ID_STAYS_FREE.on() {
        parts.dynamic.cancelled.push(child);
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
}

/// Discards the child of a split that recovery has found to be called off.
pub(crate) fn discard_reserved(parts: &mut Parts, rafts: &mut Rafts, reservation: Reservation) {
    let Reservation { parent, index, child, membership } = reservation;
    // The previous run may have ended before it buried the child.
    let reserved =
        hosted_slot(&parts.groups, parent).and_then(|slot| child_of(&parts.groups, slot, index, &membership));
    if let Some(reserved) = reserved {
        bury_soon(parts, &membership, reserved);
    }
    let origin =
        hosted_slot(&parts.groups, child).and_then(|slot| parts.groups.table().origin(slot)).cloned();
    if let Some(origin) = origin
        && origin.parent.is_some_and(|known| (known.group, known.index) == (parent, index))
    {
        discard_unborn(parts, rafts, child, &origin);
    }
}
