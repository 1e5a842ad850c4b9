//! What follows for whole groups when a configuration is applied.

use logdrive_shard::{Group, Intent, LogIndex, Membership, NodeId};

use crate::activities::snapshots::claims::end_lease;
use crate::activities::snapshots::queue::resume_snapshot_after_split;
use crate::api::{Error, GroupEvent, GroupOperation};
use crate::consensus::announce::inform_retired;
use crate::consensus::discard::{bury_soon, discard_unborn, discard_unborn_everywhere};
use crate::consensus::identity::child_of;
use crate::consensus::schedule::poll_dynamic_soon;
use crate::mutant;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// The applied configuration is about to change from `before` to the one in the next configuration entry.
pub(super) fn on_intent_replaced(
    parts: &mut Parts,
    rafts: &mut Rafts,
    snapshots: &mut Snapshots,
    slot: u32,
    (index, before): (LogIndex, &Membership),
    next: &Membership,
) {
    if let (Some(last), None) = (before.intent(), next.intent()) {
        on_intent_ended(&mut parts.dynamic, &parts.groups, slot, index, last);
    }
    match (before.intent(), next.intent()) {
        (Some(Intent::Reserve { .. }), None) => {
            let Some((child, origin)) = child_of(&parts.groups, slot, index, before) else { return };
            if rafts[slot as usize].is_leader() {
                // A voter may have bound the id, and then skip this entry with a snapshot.
                discard_unborn_everywhere(parts, rafts, child, &origin);
            } else {
                discard_unborn(parts, rafts, child, &origin);
            }
            bury_soon(parts, before, (child, origin));
        }
        (Some(Intent::Split { .. }), _) => resume_snapshot_after_split(snapshots, slot),
        _ => {}
    }
}

/// A configuration was applied, from the log or from a snapshot.
pub(super) fn on_members_applied(
    parts: &mut Parts,
    rafts: &[Group],
    slot: u32,
    index: LogIndex,
    membership: &Membership,
) {
    let group = parts.groups.id(slot);
    parts.dynamic.emit(|| GroupEvent::Members { group, index, membership: membership.clone() });
    if parts.groups.table().is_dynamic(slot) {
        inform_retired(parts, rafts, slot);
        parts.dynamic.registry.update(group, |known| known.merged_into = membership.merged_into());
    }
    if membership.intent().is_none() {
        end_lease(&mut parts.dynamic, parts.core_id, group);
        // The leader of a group that has thawed may be ready now.
        parts.terms.touch(slot);
    }
    if membership.intent() == Some(&Intent::Remove) && !mutant::REMOVED_SERVES.on() {
        // A follower may have accepted them before it received this configuration.
        parts.requests.fail_all_reads(&mut parts.groups, slot);
    }
    if !parts.dynamic.is_idle() {
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
}

/// Tells the requests for a move to `voters` why it ends.
pub(crate) fn on_move_called_off(
    dynamic: &mut Dynamic,
    groups: &Groups,
    slot: u32,
    voters: &[NodeId],
    why: Error,
) {
    let group = groups.id(slot);
    for pending in dynamic.operations.iter_mut().filter(|pending| pending.group == group) {
        if matches!(&pending.operation, GroupOperation::Move { voters: wanted } if wanted == voters) {
            pending.progress.refusal = Some(why);
        }
    }
}

/// Tells the requests for a split or a merge that it has ended. `last` is its last intent, from the entry at `index`.
fn on_intent_ended(dynamic: &mut Dynamic, groups: &Groups, slot: u32, index: LogIndex, last: &Intent) {
    let group = groups.id(slot);
    for pending in dynamic.operations.iter_mut().filter(|pending| pending.group == group) {
        let is_meant = match (&pending.operation, last) {
            (GroupOperation::Split { child, argument }, _) => {
                last.is_split_of(*child, argument, crc32c::crc32c)
            }
            (
                GroupOperation::Merge { right: wanted },
                Intent::PrepareMerge { right } | Intent::Absorb { right, .. },
            ) => wanted == right,
            _ => false,
        };
        if is_meant && pending.progress.started.is_some_and(|started| started <= index) {
            pending.progress.took_effect = Some(matches!(last, Intent::Split { .. } | Intent::Absorb { .. }));
        }
    }
}
