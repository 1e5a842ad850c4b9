//! Removing groups that cannot commit their own removal.

use logdrive_shard::{GroupId, Intent, LogIndex, Membership, Moment, NodeId};

use super::identity::{UNBORN, child_of};
use super::schedule::poll_dynamic_soon;
use crate::activities::lifecycle::hosting::hosted_slot;
use crate::activities::lifecycle::numbers::on_removal_reported;
use crate::activities::peers::pulses::hears;
use crate::host::Host;
use crate::levels;
use crate::mutant;
use crate::owners::dynamic::Dynamic;
use crate::owners::recovery::leftovers::Reservation;
use crate::wire::groups::{GroupMessage, GroupOrigin};

/// [`discard_unborn`] here, and on the founders that are connected.
pub(super) fn discard_unborn_everywhere(host: &mut Host, group: GroupId, origin: &GroupOrigin) {
    discard_unborn(host, group, origin);
    for at in 0..host.parts.peers.len() {
        let link = &mut host.parts.peers[at];
        if origin.founders.contains(&link.node()) {
            link.send_group_message(group, &GroupMessage::Discard(origin.clone()));
        }
    }
}

/// Removes a group whose other members have all left the cluster, so that this replica can never commit the removal.
pub(super) fn remove_if_left_behind(host: &mut Host, slot: u32) -> bool {
    let (raft, me) = (&host.rafts[slot as usize], host.parts.me);
    let Some(founding) = host.parts.groups.table().origin(slot).map(GroupOrigin::founding) else {
        return false;
    };
    let known = if raft.membership().is_empty() { &founding } else { raft.membership() };
    let is_left_behind = host.parts.level >= levels::DISCARDS
        && known.voters() != [me]
        && !hears(&host.parts.peers, host.parts.now, raft.leader())
        && known.members().all(|node| node == me || host.dynamic.registry.is_removed(node));
    if is_left_behind {
        // If the group lives on elsewhere, it has a later configuration, and its replicas ignore this removal.
        let index = raft.committed_membership().0.max(UNBORN).next();
        on_removal_reported(host, slot, (index, founding.with_intent(Some(Intent::Remove))));
    }
    is_left_behind
}

/// Removes a group that can never have a leader, and so cannot commit its own removal.
pub(super) fn discard_unborn(host: &mut Host, group: GroupId, origin: &GroupOrigin) {
    let Some(slot) = hosted_slot(&host.parts.groups, group) else { return };
    if host.parts.groups.table().origin(slot) == Some(origin)
        && host.rafts[slot as usize].last_index() == LogIndex(0)
    {
        on_removal_reported(host, slot, (UNBORN, origin.founding().with_intent(Some(Intent::Remove))));
    }
}

pub(super) fn bury_soon(
    dynamic: &mut Dynamic,
    me: NodeId,
    now: Moment,
    reserving: &Membership,
    child: (GroupId, GroupOrigin),
) {
    if reserving.is_voter(me) && !mutant::CANCELLED_ID_STAYS_FREE.on() {
        dynamic.cancelled.push(child);
        poll_dynamic_soon(dynamic, now);
    }
}

/// Discards the child of a split that recovery has found to be called off.
pub(crate) fn discard_reserved(host: &mut Host, reservation: Reservation) {
    let Reservation { parent, index, child, membership } = reservation;
    // The previous run may have ended before it buried the child.
    let reserved = hosted_slot(&host.parts.groups, parent)
        .and_then(|slot| child_of(&host.parts.groups, slot, index, &membership));
    if let Some(reserved) = reserved {
        bury_soon(&mut host.dynamic, host.parts.me, host.parts.now, &membership, reserved);
    }
    let origin = hosted_slot(&host.parts.groups, child)
        .and_then(|slot| host.parts.groups.table().origin(slot))
        .cloned();
    if let Some(origin) = origin
        && origin.parent.is_some_and(|known| (known.group, known.index) == (parent, index))
    {
        discard_unborn(host, child, &origin);
    }
}
