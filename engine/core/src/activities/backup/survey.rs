//! Listing the groups that a core has, or once had.

use logdrive_shard::{Group, GroupId, LogIndex, Lost};

use super::handler::BackupHandler;
use crate::activities::snapshots::queries::bytes_after;
use crate::api::StateMachine;
use crate::base::replica::CommittedMembership;
use crate::base::slot::SlotFlags;
use crate::consensus::hosting::is_hosted;
use crate::consensus::identity::is_outdated;
use crate::owners::backup::Backups;
use crate::owners::groups::Groups;
use crate::owners::log::record::{decode_origin, decode_state};
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::snapshot::HEADER_BYTES;
use crate::wire::groups::GroupOrigin;
use crate::wire::maintenance::backup::{Census, Departure, Inspected, Refusal, Replica, SurveyPart};
use crate::wire::maintenance::common::Held;

impl BackupHandler<'_> {
    pub(super) fn inspect(&mut self, groups: Vec<(u64, bool)>) -> Vec<Inspected> {
        let inspect = |(group, wants_keys): (u64, bool)| {
            let slot = self.parts.groups.slot_of(GroupId(group));
            let slot = slot.filter(|slot| has_replica(self.rafts, &self.parts.groups, *slot))?;
            let held = if wants_keys { self.store_handler().held(slot) } else { Held::Unknown };
            let (raft, state) = (&self.rafts[slot as usize], &self.snapshots.groups[slot as usize]);
            let is_estimate = !self.backend.restarts_from_snapshots() && raft.first_index() > LogIndex(1);
            let (base_bytes, base) = match self.backend.restarts_from_snapshots() {
                true => (state.file_bytes, state.index),
                false if is_estimate => {
                    (self.machine.state_bytes(slot) + 2 * HEADER_BYTES as u64, raft.commit())
                }
                false => (0, LogIndex(0)),
            };
            let fresh_bytes = base_bytes + bytes_after(&self.parts.groups, &self.parts.log, slot, base);
            let (commit, configured_at) = (raft.commit().0, raft.membership_index().0);
            Some(Inspected { group, commit, configured_at, held, fresh_bytes, is_estimate })
        };
        groups.into_iter().filter_map(inspect).collect()
    }
}

/// A part has all that the core knows of its ids, so no group is missed that comes or goes between two parts.
pub(super) fn survey(
    parts: &Parts,
    rafts: &Rafts,
    backups: &Backups,
    part: &SurveyPart,
) -> (Census, Option<u64>) {
    let (groups, table) = (&parts.groups, parts.groups.table());
    let (tombstones, count) =
        (table.tombstones().range(GroupId(part.from)..), part.tombstones_max.max(1) as usize);
    let next = tombstones.clone().nth(count).map(|(id, _)| id.0);
    let ids = part.from..next.unwrap_or(u64::MAX);
    let vacant = table.dynamic().filter(|(slot, _)| groups.is_vacant(*slot));
    let vacant = vacant.filter_map(|(slot, id)| {
        Some(departure(id, table.origin(slot)?, groups.replica(slot).retired_by.as_deref()?))
    });
    let buried = tombstones.take(count).filter_map(|(id, tombstone)| {
        let retired_by = decode_state(&tombstone.state)?.2.retired_by;
        let retired_by = retired_by.filter(|by| !is_outdated(parts, *id, by))?;
        Some(departure(*id, &decode_origin(&tombstone.state)?.0, &retired_by))
    });
    let kept = table.dynamic().filter_map(|(slot, id)| {
        Some(departure(id, table.origin(slot)?, parts.retirements.outlived_removal(slot)?))
    });
    let census = Census {
        incarnation: backups.incarnation,
        run: backups.run,
        level: parts.level,
        replicas: replicas(parts, rafts).into_iter().filter(|it| ids.contains(&it.group)).collect(),
        departures: vacant.chain(buried).chain(kept).filter(|it| ids.contains(&it.group)).collect(),
    };
    (census, next)
}

pub(super) fn replicas(parts: &Parts, rafts: &Rafts) -> Vec<Replica> {
    let groups = &parts.groups;
    let describe = |slot: u32| {
        let raft = &rafts[slot as usize];
        Replica {
            group: groups.id(slot).0,
            origin: encoded(groups.table().origin(slot)),
            term: raft.term().0,
            last: raft.last_index().0,
            commit: raft.commit().0,
            is_blank: is_blank(parts, rafts, slot),
            is_fit: raft.is_member()
                && raft.lost() == Lost::default()
                && !groups[slot].flags.has(SlotFlags::STOPPED)
                && !parts.problems.is_store_damaged(slot)
                && !parts.is_quarantined(slot),
            leads: raft.is_leader().then(|| raft.membership().encode()),
        }
    };
    replica_slots(rafts, parts).map(describe).collect()
}

/// The slots that have a replica, ascending. One that outlives its group counts as a tombstone.
pub(super) fn replica_slots<'a>(rafts: &'a [Group], parts: &'a Parts) -> impl Iterator<Item = u32> + 'a {
    (0..rafts.len() as u32).filter(|slot| {
        has_replica(rafts, &parts.groups, *slot) && parts.retirements.outlived_removal(*slot).is_none()
    })
}

pub(super) fn is_blank(parts: &Parts, rafts: &Rafts, slot: u32) -> bool {
    let raft = &rafts[slot as usize];
    raft.last_index() == LogIndex(0)
        && raft.lost() == Lost::default()
        && !parts.dynamic.is_log_untouched(slot)
}

/// The slot of this core's replica of the group with that id and origin.
pub(super) fn find_replica(
    rafts: &[Group],
    groups: &Groups,
    group: u64,
    origin: &[u8],
) -> Result<u32, Refusal> {
    let slot = groups.slot_of(GroupId(group)).filter(|slot| has_replica(rafts, groups, *slot));
    slot.filter(|slot| encoded(groups.table().origin(*slot)) == origin).ok_or(Refusal::NoReplica)
}

fn has_replica(rafts: &[Group], groups: &Groups, slot: u32) -> bool {
    // A new replica of a dynamic group may not have its configuration yet.
    match groups.table().is_dynamic(slot) {
        true => !groups.table().is_free(slot) && !groups.is_vacant(slot),
        false => is_hosted(rafts, groups, slot),
    }
}

fn departure(group: GroupId, origin: &GroupOrigin, (index, members): &CommittedMembership) -> Departure {
    Departure { group: group.0, origin: encoded(Some(origin)), index: index.0, membership: members.encode() }
}

fn encoded(origin: Option<&GroupOrigin>) -> Vec<u8> {
    let mut bytes = Vec::new();
    origin.inspect(|origin| origin.encode(&mut bytes));
    bytes
}
