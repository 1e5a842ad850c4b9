//! What this core knows about the id of a group, or of the child of a split.

use logdrive_shard::{Group, GroupId, Intent, LogIndex, Membership, RESTORED_SPLIT, Term};

use crate::api::StateMachine;
use crate::base::erased_machine::ErasedMachine;
use crate::base::replica::{CommittedMembership, LocalReplica};
use crate::ids::CoreId;
use crate::mutant;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::log::record::{decode_origin, decode_state};
use crate::owners::machine::split::SEED_TERM;
use crate::parts::Parts;
use crate::wire::groups::{GroupOrigin, IdStatus, Parent, Stage};

/// The index of the removal of a group that never had a leader. A real one follows at least a leader's no-op.
pub(crate) const UNBORN: LogIndex = LogIndex(1);

/// Whether this core's replica ended with the group's removal. A discarded creation does not count: its rival may be alive.
pub(crate) fn has_committed_removal(groups: &Groups, group: GroupId) -> bool {
    retired_by(groups, group).is_some_and(|by| by.0 > UNBORN && by.1.is_removal())
}

/// The configuration that has retired this core's replica.
pub(crate) fn retired_by(groups: &Groups, group: GroupId) -> Option<Box<CommittedMembership>> {
    replica_or_tombstone(groups, group)?.retired_by
}

/// Whether a tombstone says that its group goes on, although it has ended. The tombstones that say how may be gone.
pub(crate) fn is_outdated(parts: &Parts, group: GroupId, retired_by: &CommittedMembership) -> bool {
    !retired_by.1.is_removal() && parts.dynamic.registry.has_ended(group)
}

pub(crate) fn replica_or_tombstone(groups: &Groups, group: GroupId) -> Option<LocalReplica> {
    let own = groups.slot_of(group).map(|slot| groups.replica(slot).clone());
    own.or_else(|| Some(decode_state(&groups.table().tombstones().get(&group)?.state)?.2))
}

/// What this core knows about an id; `None` while its binding is not durable.
pub(crate) fn id_status(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    group: GroupId,
) -> Option<IdStatus> {
    let stage_of = |replica: &LocalReplica| match replica.retired_by.as_deref() {
        Some((_, membership)) if membership.is_removal() => Stage::Removed,
        Some(_) => Stage::Established,
        None => Stage::Bound,
    };
    let table = parts.groups.table();
    if let Some(slot) = table.slot_of(group) {
        let origin = table
            .origin(slot)
            .filter(|_| !parts.dynamic.binding.contains_key(&slot) || mutant::BINDING_TOLD_EARLY.on())?;
        let raft = &rafts[slot as usize];
        let initial_term = if origin.parent.is_some() { SEED_TERM } else { Term(0) };
        let stage = if raft.committed_membership().1.is_removal() {
            Stage::Removed
        } else if raft.term_at(raft.commit()) > Some(initial_term) {
            Stage::Established
        } else {
            stage_of(parts.groups.replica(slot))
        };
        return Some(IdStatus::Used(origin.clone(), stage));
    }
    let tombstone = table.tombstones().get(&group);
    if let Some((origin, state)) = tombstone.and_then(|tombstone| decode_origin(&tombstone.state)) {
        return Some(IdStatus::Used(origin, stage_of(&decode_state(state)?.2)));
    }
    if parts.dynamic.registry.has_ended(group) {
        return Some(IdStatus::Ended);
    }
    if let Some(known) = parts.dynamic.registry.foreign_status(group, parts.core_id) {
        return known;
    }
    let is_able =
        machine.supports_dynamic_groups() && !parts.log.is_full() && !parts.dynamic.has_unknown_losses;
    Some(if is_able { IdStatus::Free } else { IdStatus::Unable })
}

/// Whether this is the removal of a replica that the group has left behind, and not of the group.
pub(crate) fn is_outdated_removal(rafts: &[Group], slot: u32, heard: &(LogIndex, Membership)) -> bool {
    let (index, own) = rafts[slot as usize].committed_membership();
    heard.1.is_removal() && !own.is_removal() && UNBORN < heard.0 && heard.0 <= index
}

/// The group that determines the core of the one in `slot`.
pub(crate) fn root_of(groups: &Groups, slot: u32) -> GroupId {
    let group = groups.id(slot);
    groups.table().origin(slot).map_or(group, |origin| origin.root(group))
}

/// The id and origin of the child, if the configuration at `index` belongs to a split.
pub(crate) fn child_of(
    groups: &Groups,
    slot: u32,
    index: LogIndex,
    membership: &Membership,
) -> Option<(GroupId, GroupOrigin)> {
    let intent = membership.intent()?;
    let (child, _) = intent.split()?;
    let index = if let Intent::Split { reserved_at, .. } = intent { *reserved_at } else { index };
    if index <= RESTORED_SPLIT {
        return None;
    }
    let group = groups.id(slot);
    let root = root_of(groups, slot);
    let parent = Some(Parent { group, root, index, argument_crc: intent.argument_crc(crc32c::crc32c)? });
    Some((
        child,
        GroupOrigin::new(membership.voters(), &Vec::from_iter(membership.learning_copies()), parent),
    ))
}

/// Whether the log before this applied configuration may be needed to derive a child's state.
pub(crate) fn is_child_at_risk(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    slot: u32,
    index: LogIndex,
    applied: &Membership,
) -> bool {
    if rafts[slot as usize].is_being_refounded() {
        // The child cannot commit before it is recovered itself, for which it needs its seed.
        return parts.dynamic.seeds.keys().any(|(parent, _)| *parent == parts.groups.id(slot));
    }
    let split = child_of(&parts.groups, slot, index, applied)
        .filter(|_| matches!(applied.intent(), Some(Intent::Split { .. })));
    // Waiting for the closing entry could deadlock: a full log has room for it only after a snapshot.
    let is_safe = |child, origin| match id_status(parts, rafts, machine, child) {
        Some(IdStatus::Used(known, stage)) => known == origin && stage >= Stage::Established,
        status => status == Some(IdStatus::Ended),
    };
    split.is_some_and(|(child, origin)| !is_safe(child, origin)) && !mutant::SNAPSHOT_DURING_SPLIT.on()
}

/// Whether this core is the one to bind an id that it has no record of.
pub(crate) fn may_bind_here(parts: &Parts, group: GroupId, origin: &GroupOrigin) -> bool {
    match parts.dynamic.registry.moved_place(group, origin).filter(|_| !mutant::OLD_CORE_BINDS.on()) {
        // The registry names the old core until the replica runs on the new one. A child that its parent left behind would get no seed.
        Some(core) => {
            core == parts.core_id
                && !parts.rehoming.is_leaving(group)
                && !origin.parent.is_some_and(|parent| parts.rehoming.has_left(parent.group))
        }
        None => is_home(&parts.dynamic, &parts.groups, parts.core_id, origin.root(group)),
    }
}

/// Whether a child that is bound here would get its seed. Once groups move, that takes a parent on this core.
pub(crate) fn is_beside_parent(parts: &Parts, origin: &GroupOrigin) -> bool {
    let table = parts.groups.table();
    let is_here = |group| table.slot_of(group).is_some() || table.tombstones().contains_key(&group);
    !parts.dynamic.registry.has_moves() || origin.parent.is_none_or(|parent| is_here(parent.group))
}

/// Whether a group without a parent belongs on this core.
pub(crate) fn is_home(dynamic: &Dynamic, groups: &Groups, core_id: CoreId, root: GroupId) -> bool {
    match dynamic.registry.is_dynamic(root) {
        true => dynamic.registry.home(root) == core_id,
        false => groups.slot_of(root).is_some(),
    }
}
