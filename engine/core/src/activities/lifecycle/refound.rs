//! A core's part in a recovery or a restore. `shard/src/refound.rs` has the steps, and `maintenance/recover/` the coordinator.

use logdrive_shard::{Group, GroupId, LogEnd, LogIndex, Membership, ReplicaNumber, SessionTable, Term};

use super::damage::give_up_untouched_log;
use super::handler::LifecycleHandler;
use crate::activities::proposals::append::append_if;
use crate::base::replica::LocalReplica;
use crate::base::slot::SlotFlags;
use crate::consensus::discard::discard_unborn;
use crate::consensus::hosting::hosted_slot;
use crate::consensus::identity::is_outdated;
use crate::consensus::numbers::on_removal_reported;
use crate::consensus::step::end_step;
use crate::ids::Slot;
use crate::owners::lifecycle::retirements::Need;
use crate::owners::log::record::{RECORD_BYTES, decode_origin, decode_state};
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::EntryKind;
use crate::wire::groups::GroupOrigin;
use crate::wire::maintenance::recovery::{
    Abandon, Discard, Dissolve, Fence, Fenced, Position, Probe, Refound, ReplicaReport, SURVEYED_MAX, Survey,
    Surveyed,
};

impl LifecycleHandler<'_> {
    pub(crate) fn probe(&mut self, Probe { groups }: Probe) -> Vec<Position> {
        // The operator has probably freed the disk since a snapshot failed.
        self.snapshots.failures.shorten();
        let append = |group: u64| {
            let slot = Slot(hosted_slot(&self.parts.groups, GroupId(group))?);
            let admit = |parts: &Parts, _: &[Group], slot: Slot, _| match parts.groups[slot.0]
                .flags
                .has(SlotFlags::UNWRITTEN)
            {
                true => Err(parts.log.out_of_space()),
                false => parts.log.admit_into_headroom(RECORD_BYTES),
            };
            let (index, term) =
                append_if(self.parts, self.rafts, self.machine, slot, (EntryKind::Empty, &[]), admit).ok()?;
            Some(Position { group, term: term.0, index: index.0 })
        };
        groups.into_iter().filter_map(append).collect()
    }

    pub(crate) fn fence(&mut self, Fence { floors, create }: Fence) -> Fenced {
        for (group, number) in create {
            if let Some(slot) = self.parts.groups.slot_of(GroupId(group))
                && !self.parts.groups.table().is_dynamic(slot)
                && !self.parts.groups.replica(slot).number.is_some()
                && self.parts.groups.replica(slot).lowest.0 <= number
            {
                self.create_replica(slot, ReplicaNumber(number));
            }
        }
        for position in floors {
            if let Some((slot, floor)) = replica_at(self.parts, position)
                && give_up_untouched_log(self.parts, self.rafts, slot)
            {
                self.rafts.step(self.parts, slot, |group, env| group.fence(env, floor));
                end_step(self.parts, self.rafts, slot);
            }
        }
        Fenced { boot: self.parts.boot, written: self.parts.log.wal().last_ticket().0 }
    }

    pub(crate) fn refound(&mut self, Refound { groups }: Refound) {
        for (position, entries) in groups {
            let Some((slot, floor)) = replica_at(self.parts, position) else { continue };
            let Ok(entries) = entries.iter().map(|entry| Membership::decode(entry)).collect() else {
                continue;
            };
            let last = self.rafts[slot as usize].last_index();
            if self.rafts.step(self.parts, slot, |group, env| group.force(env, floor, entries)) {
                self.parts.retirements.forget(slot);
                tracing::warn!(
                    group = position.group,
                    %last,
                    index = position.index,
                    "recovering the group by force from this node's log; writes that only lost nodes had are gone"
                );
            }
            end_step(self.parts, self.rafts, slot);
        }
    }

    pub(crate) fn discard(&mut self, Discard { groups }: Discard) {
        for group in groups.into_iter().map(GroupId) {
            let slot = hosted_slot(&self.parts.groups, group);
            if let Some(origin) = slot.and_then(|slot| self.parts.groups.table().origin(slot)).cloned() {
                discard_unborn(self.parts, self.rafts, group, &origin);
            }
        }
    }

    pub(crate) fn dissolve(&mut self, Dissolve { groups }: Dissolve) {
        for (group, index, last) in groups {
            let slot = hosted_slot(&self.parts.groups, GroupId(group));
            if let Some(slot) = slot.filter(|slot| self.parts.groups.table().is_dynamic(*slot))
                && let Some(last) = Membership::decode(&last).ok().filter(Membership::is_removal)
            {
                self.stop_keeping(slot);
                self.parts.retirements.released.insert(slot);
                // It may learn only now that it has ended, and a later census must not keep it.
                self.parts.retirements.set_need(slot, Need::Ended);
                on_removal_reported(self.parts, self.rafts, slot, (LogIndex(index), last));
            }
        }
    }

    pub(crate) fn abandon(&mut self, Abandon { groups }: Abandon) {
        for group in groups {
            if let Some(slot) = hosted_slot(&self.parts.groups, GroupId(group))
                && let Some(why) = problem(self.parts, self.rafts, slot)
            {
                // They wait for entries that it never applies, and would hold it up.
                self.parts.requests.fail_all_reads(&mut self.parts.groups, slot);
                if self.empty_replica(slot) {
                    tracing::warn!(group, why, "a recovery gives up this node's copy of the group");
                }
            }
        }
    }

    /// Takes the next step for a group whose log ends with `Intent::Refound`.
    pub(crate) fn advance_refounding(&mut self, slot: u32) {
        self.rafts.step(self.parts, slot, |group, env| group.commit_refounding(env));
        end_step(self.parts, self.rafts, slot);
        if self.parts.groups[slot].applied == self.rafts[slot as usize].last_index() {
            self.install_handler().restart_from_snapshot(slot);
        }
    }
}

pub(crate) fn survey(parts: &Parts, rafts: &Rafts, sessions: &Sessions, Survey { from }: Survey) -> Surveyed {
    let table = parts.groups.table();
    let with_slot = table.sorted().iter().map(|(group, _)| *group).filter(|group| group.0 >= from);
    let buried = table.tombstones().range(GroupId(from)..).map(|(group, _)| *group);
    let buried = buried.filter(|group| report_tombstone(parts, *group).is_some());
    let mut groups: Vec<GroupId> = with_slot.take(SURVEYED_MAX).chain(buried.take(SURVEYED_MAX)).collect();
    groups.sort_unstable();
    let report = |&group: &GroupId| match table.slot_of(group) {
        Some(slot) => Some(report_slot(parts, rafts, sessions, slot)),
        None => report_tombstone(parts, group),
    };
    let replicas = groups.iter().filter_map(report).take(SURVEYED_MAX).collect();
    Surveyed { boot: parts.boot, durable: parts.log.wal().durable().0, replicas }
}

fn report_replica(group: GroupId, origin: Option<&GroupOrigin>, replica: &LocalReplica) -> ReplicaReport {
    let mut report = ReplicaReport {
        group: group.0,
        number: replica.number.0,
        lowest: replica.lowest.0,
        retired_by: replica.retired_by.as_ref().map(|by| (by.0.0, by.1.encode())),
        is_durable: true,
        ..ReplicaReport::default()
    };
    origin.inspect(|origin| origin.encode(&mut report.origin));
    report
}

fn report_tombstone(parts: &Parts, group: GroupId) -> Option<ReplicaReport> {
    let (origin, state) = decode_origin(&parts.groups.table().tombstones().get(&group)?.state)?;
    let (state, _, replica) = decode_state(state)?;
    if replica.retired_by.as_ref().is_some_and(|by| is_outdated(parts, group, by)) {
        return None;
    }
    Some(ReplicaReport { term: state.term.0, ..report_replica(group, Some(&origin), &replica) })
}

fn report_slot(parts: &Parts, rafts: &Rafts, sessions: &Sessions, slot: u32) -> ReplicaReport {
    let (parts, raft) = (parts, &rafts[slot as usize]);
    let absorbed = sessions.table(slot).map_or(&[][..], SessionTable::absorbed);
    let numbers = |end: LogEnd| (end.term.0, end.index.0);
    ReplicaReport {
        term: raft.term().0,
        leads: raft.is_leader(),
        terms: raft.terms_from_commit().into_iter().map(numbers).collect(),
        floor: raft.lost().log.map(numbers),
        membership: if raft.membership().is_empty() { Vec::new() } else { raft.membership().encode() },
        committed_membership: raft.committed_membership().0.0,
        is_durable: raft.durable() == raft.last_index()
            && !parts.groups[slot].flags.has(SlotFlags::UNWRITTEN)
            && parts.dynamic.vacant.get(&slot).is_none_or(|(_, ticket)| *ticket <= parts.log.wal().durable()),
        is_loading: parts.problems.is_restoring(slot) || awaits_seed(parts, slot),
        problem: problem(parts, rafts, slot),
        absorbed: absorbed.iter().map(|(index, group)| (group.0, index.0)).collect(),
        ..report_replica(parts.groups.id(slot), parts.groups.table().origin(slot), parts.groups.replica(slot))
    }
}

/// Why a replica cannot apply its log, lead, or finish its refounding.
pub(super) fn problem(parts: &Parts, rafts: &Rafts, slot: u32) -> Option<String> {
    let (parts, raft) = (parts, &rafts[slot as usize]);
    let needs_room =
        raft.is_leader() || raft.is_being_refounded() || parts.groups[slot].flags.has(SlotFlags::UNWRITTEN);
    let is_unapplied = parts.groups[slot].applied < raft.last_index();
    match parts.stops.failure(slot) {
        Some(failure) => Some(failure.to_string()),
        None if parts.problems.is_store_damaged(slot) => Some("its store is damaged".into()),
        None if parts.repairs.is_damaged(slot) && is_unapplied => {
            Some("it cannot read entries of its log; restart the node, which cuts the log there".into())
        }
        None if needs_room && parts.log.admit_into_headroom(RECORD_BYTES).is_err() => Some(
            "the node's log is full; free disk space, or restart it with a larger `[log] budget_bytes`"
                .into(),
        ),
        None if raft.is_being_refounded() => {
            // Its snapshot waits for theirs.
            let children = awaited_children(parts, parts.groups.id(slot))
                .filter_map(|child| parts.groups.slot_of(child));
            children.chain([slot]).find_map(|slot| parts.problems.snapshot_failure(slot)).map(Into::into)
        }
        None => parts.problems.snapshot_failure(slot).filter(|_| awaits_seed(parts, slot)).map(Into::into),
    }
}

/// The children that are yet to store the states that this group has for them.
fn awaited_children(parts: &Parts, parent: GroupId) -> impl Iterator<Item = GroupId> {
    parts
        .dynamic
        .seeds
        .range((parent, LogIndex(0))..=(parent, LogIndex(u64::MAX)))
        .map(|(_, seed)| seed.child)
}

fn awaits_seed(parts: &Parts, slot: u32) -> bool {
    let parent = parts.groups.table().origin(slot).and_then(|origin| origin.parent);
    parent.is_some_and(|parent| {
        awaited_children(parts, parent.group).any(|child| child == parts.groups.id(slot))
    })
}

/// The replica that a position is for, and the position as a floor.
fn replica_at(parts: &Parts, Position { group, term, index }: Position) -> Option<(u32, LogEnd)> {
    let groups = &parts.groups;
    let slot = groups.slot_of(GroupId(group)).filter(|slot| groups.replica(*slot).number.is_some())?;
    Some((slot, LogEnd { term: Term(term), index: LogIndex(index) }))
}
