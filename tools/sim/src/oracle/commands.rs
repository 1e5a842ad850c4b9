//! Commands and answers across all nodes and restarts. A group's state is its count of applied commands, so
//! every reply names a position in the group's single command sequence.

use std::collections::BTreeMap;

use logdrive::api::Error;
use logdrive_shard::{GroupId, LogIndex, Term};

use crate::check::{ChangedSlot, CheckResult, Violation, ensure};
use crate::cluster::disaster::Refounding;
use crate::cluster::node::CoreAt;
use crate::cluster::stores::replica_counter;
use crate::machine::commands::{Applied, next_digest};
use crate::workload::ops::{ClientOpKind, counter_of};
use crate::world::state::{Observer, World};

/// One group.
#[derive(Default)]
struct Sequence {
    /// Commands in the order first applied: index, attempt, checksum.
    applied: Vec<(LogIndex, u64, u32)>,
    /// The highest counter that a client has been shown.
    floor: u64,
    /// The term of each committed entry, in runs with a recovery.
    terms: BTreeMap<LogIndex, Term>,
    /// The index up to which the latest recovery kept the committed log.
    kept: LogIndex,
    /// The fewest commands that a recovery has kept. A child's survivor may have an earlier split than the lost nodes had.
    kept_count: Option<u64>,
    /// The number of merges that have their places in `applied`.
    joins: usize,
    /// By fenced replica: its commit index at the fence, and what it has applied since. That counts only if it is chosen.
    fenced: BTreeMap<CoreAt, (LogIndex, Vec<Applied>)>,
}

/// What the check knows about an operation.
#[derive(Clone, Copy, Default)]
struct TrackedOp {
    /// The highest counter returned before the operation began.
    floor: u64,
    was_asked: bool,
    /// Its place in the group's sequence, once some node applied it.
    place: Option<u64>,
    /// The group that applied it, and at which index.
    applied_in: Option<(GroupId, LogIndex)>,
}

/// Checks applied commands against client answers.
#[derive(Default)]
pub struct Commands {
    groups: BTreeMap<GroupId, Sequence>,
    /// Indexed by operation number.
    ops: Vec<TrackedOp>,
}

/// The sequence of a group. That of a child begins with its parent's commands before the split. A merge takes places too.
fn sequence_of<'a>(
    groups: &'a mut BTreeMap<GroupId, Sequence>,
    world: &World,
    group: GroupId,
) -> &'a mut Sequence {
    let record = &world.cluster.directory[group];
    if let Some((parent, cut)) = record.parent.zip(record.cut).filter(|_| !groups.contains_key(&group)) {
        let applied =
            sequence_of(groups, world, parent).applied.iter().take(cut.place as usize).copied().collect();
        groups.insert(group, Sequence { applied, ..Sequence::default() });
    }
    let sequence = groups.entry(group).or_default();
    while let Some(join) =
        record.joins.get(sequence.joins).filter(|join| join.place == sequence.applied.len() as u64)
    {
        let index = world.cluster.directory[join.right].successor.map(|(_, index)| index).unwrap_or_default();
        sequence.applied.extend(join.places().map(|_| (index, u64::MAX, join.crc())));
        sequence.joins += 1;
    }
    sequence
}

/// Whether a replica is fenced, and has not been chosen for that fence.
fn awaits_choice(world: &World, at: CoreAt, group: GroupId) -> bool {
    let refounding = world.cluster.disaster.refoundings.get(&group);
    let replica = world.replica(world.node_of(at), group).filter(|_| world.cluster.disaster.has_struck);
    let Some(raft) = replica.map(|(core, slot)| core.group_status(slot).raft) else { return false };
    raft.lost.log.is_some_and(|floor| {
        (raft.last.0 + (1 << 39)..u64::MAX).contains(&floor.index.0)
            && refounding.is_none_or(|it| (it.at, it.restart) != (at, floor.index))
    })
}

/// Whether a chosen survivor has a command in neither log nor snapshot: a start replayed it before it found that replica retired.
fn is_of_retired_replica(world: &World, refounding: &Refounding, applied: &Applied) -> bool {
    world.replica(world.node_of(refounding.at), applied.group).is_some_and(|(core, slot)| {
        let (last, term) = (core.group_status(slot).raft.last, core.term_at(slot, applied.index));
        // Until its log restarts, a survivor may compact what it has applied since its fence.
        let is_compacted = term.is_none() && applied.index < last && last < refounding.restart;
        world.mark("commands that a fenced survivor has compacted", is_compacted);
        !is_compacted && (term.is_none() || term == core.term_at(slot, last))
    })
}

impl Sequence {
    /// A survivor may have its own entry for a merge that the lost history had at another index. The digests show whether it does.
    fn maybe_add_merge(&mut self, world: &World, group: GroupId, count: u64) {
        let (gap, is_refounded) =
            (self.applied.len() as u64..count, world.cluster.disaster.refoundings.contains_key(&group));
        if let Some(join) =
            world.cluster.directory[group].joins.iter().find(|join| is_refounded && join.places() == gap)
        {
            world.mark("merges that a survivor has at another index", true);
            self.applied.extend(gap.map(|_| (self.kept, u64::MAX, join.crc())));
        }
    }

    fn count_and_digest(&self) -> (u64, u64) {
        (self.applied.len() as u64, self.applied.iter().map(|applied| applied.2).fold(0, next_digest))
    }
}

impl Commands {
    fn fits(&mut self, world: &World, core: CoreAt, applied: &Applied) -> CheckResult {
        let Applied { group, place, index, attempt, crc, .. } = *applied;
        let Some(attempt) =
            attempt.filter(|&attempt| (attempt as usize) < world.client_history().attempts.len())
        else {
            return Err(Violation::new(
                "only proposed commands are applied",
                format!("index {index}: {attempt:?}"),
            ));
        };
        let sequence = sequence_of(&mut self.groups, world, group);
        if awaits_choice(world, core, group) {
            sequence.fenced.entry(core).or_insert((LogIndex(u64::MAX), Vec::new())).1.push(*applied);
            return Ok(());
        }
        let refounding = world.cluster.disaster.refoundings.get(&group);
        let forced = refounding.filter(|refounding| sequence.kept < index && index < refounding.restart);
        if forced.is_some_and(|forced| forced.at != core || is_of_retired_replica(world, forced, applied)) {
            // The rest of the old history, which the new one's snapshot will replace.
            return Ok(());
        }
        if let Some(known) = sequence.applied.get(place as usize) {
            return ensure(*known == (index, attempt, crc), "all nodes apply the same commands", || {
                format!("position {place}: first applied {:?}, now {:?}", known, (index, attempt, crc))
            });
        }
        sequence.maybe_add_merge(world, group, place);
        ensure(sequence.applied.len() as u64 == place, "no entry is skipped", || {
            format!("position {place} is applied after {}", sequence.applied.len())
        })?;
        ensure(
            sequence.applied.last().is_none_or(|last| last.0 < index),
            "applied indexes increase",
            || format!("{index} after {:?}", sequence.applied.last()),
        )?;
        sequence.applied.push((index, attempt, crc));
        let op = world.client_history().op_of(attempt);
        ensure(
            op.kind.is_write() && world.group_of_attempt(attempt) == group,
            "a command is applied in its group",
            || format!("attempt {attempt} is a {:?} in group {}", op.kind, op.group),
        )?;
        let refused = world.client_history().attempts[attempt as usize]
            .answer
            .is_some_and(|answer| answer.is_err_and(|error| error != Error::Indeterminate));
        let number = world.client_history().attempts[attempt as usize].op;
        let known = &mut self.ops[number as usize];
        ensure(!refused || forced.is_some(), "a refused command is not applied", || {
            format!("attempt {attempt}")
        })?;
        ensure(known.place.is_none() || forced.is_some(), "a command is executed once", || {
            format!("attempt {attempt} of operation {number}, already applied at position {:?}", known.place)
        })?;
        (known.place, known.applied_in) = (Some(place), Some((group, index)));
        Ok(())
    }

    fn answer_fits(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        let number = world.client_history().attempts[attempt as usize].op;
        let op = world.client_history().op_of(attempt);
        let known = self.ops[number as usize];
        let Some(answer) = world.client_history().attempts[attempt as usize].answer else { return Ok(()) };
        let sequence = sequence_of(&mut self.groups, world, world.group_of_attempt(attempt));
        let index = match answer {
            Ok(index) => index,
            Err(Error::Indeterminate) => {
                return ensure(
                    op.kind.is_write() || op.kind == ClientOpKind::OpenSession,
                    "reads are not indeterminate",
                    || format!("attempt {attempt}"),
                );
            }
            Err(error) => {
                let executed = known.place.and_then(|place| sequence.applied.get(place as usize));
                return ensure(
                    executed.is_none_or(|executed| executed.1 != attempt),
                    "an applied command is not refused",
                    || format!("attempt {attempt}: {error}"),
                );
            }
        };
        if op.kind == ClientOpKind::OpenSession {
            return Ok(());
        }
        let Some(counter) = counter_of(reply) else {
            return Err(Violation::new("an answer has a counter", format!("attempt {attempt}")));
        };
        if op.kind.is_write() {
            let Some(place) = known.place else {
                return Err(Violation::new(
                    "an acknowledged command was applied",
                    format!("attempt {attempt}"),
                ));
            };
            // The successor of a merged group answers for it.
            let elsewhere = known
                .applied_in
                .filter(|it| world.plan().has_merges() && it.0 != world.group_of_attempt(attempt));
            let applied_at = elsewhere.map_or_else(|| sequence.applied[place as usize].0, |it| it.1);
            ensure(
                (place + 1, applied_at) == (counter, index),
                "an answer reports the command's position",
                || {
                    format!(
                        "attempt {attempt}: position {place} at {applied_at}, reported {counter} at {index}"
                    )
                },
            )?;
            ensure(counter > known.floor, "a command takes effect after it began", || {
                format!(
                    "attempt {attempt} has position {counter}, but {} was returned before it began",
                    known.floor
                )
            })?;
        } else if op.kind.is_fresh_read() {
            ensure(counter >= known.floor, "a read sees all earlier acknowledged writes", || {
                format!(
                    "attempt {attempt} ({:?}) saw {counter}, but {} was returned before it began",
                    op.kind, known.floor
                )
            })?;
        }
        sequence.maybe_add_merge(world, world.group_of_attempt(attempt), counter);
        let is_fenced_state = op.kind == ClientOpKind::ReadLocal
            && sequence.fenced.values().flat_map(|it| &it.1).any(|it| it.place + 1 == counter);
        // What such a node applies is not recorded, and it may be the first to apply entries that were committed before its loss.
        let node = world.client_history().attempts[attempt as usize].node;
        let is_unrecorded = op.kind == ClientOpKind::ReadLocal
            && counter > sequence.applied.len() as u64
            && world.has_lost_data(node.0 as usize - 1);
        world.mark("local reads of commands that only a refused node has applied", is_unrecorded);
        ensure(
            counter <= sequence.applied.len() as u64 || is_fenced_state || is_unrecorded,
            "no answer is ahead of the commands",
            || format!("attempt {attempt} saw {counter} of {}", sequence.applied.len()),
        )?;
        if op.kind != ClientOpKind::ReadLocal {
            sequence.floor = sequence.floor.max(counter);
        }
        Ok(())
    }
}

impl Observer for Commands {
    fn name(&self) -> &'static str {
        "commands"
    }

    fn outlasts_recovery(&self) -> bool {
        true
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        let Some(core) = world.core(at).filter(|_| world.plan().has_recovery()) else { return Ok(()) };
        for &ChangedSlot { slot, before, now } in changed.iter().filter(|it| it.now.commit > it.before.commit)
        {
            let Sequence { terms, fenced, .. } = sequence_of(&mut self.groups, world, now.id);
            if awaits_choice(world, at, now.id) {
                let (commit, _) = fenced.entry(at).or_insert((before.commit, Vec::new()));
                *commit = before.commit.min(*commit);
                continue;
            }
            let new = (0..=now.commit.0).rev().map(LogIndex).take_while(|index| !terms.contains_key(index));
            let new: Vec<_> = new.map_while(|index| Some((index, core.term_at(slot, index)?))).collect();
            terms.extend(new);
        }
        Ok(())
    }

    /// The sequence continues where the survivor's log leaves it.
    fn refounded(&mut self, world: &World, at: CoreAt, changed: &ChangedSlot) -> CheckResult {
        let (Some(core), ChangedSlot { slot, before, now }) = (world.core(at), *changed) else {
            return Ok(());
        };
        for cut in &world.cluster.directory[now.id].children {
            sequence_of(&mut self.groups, world, cut.child);
        }
        let sequence = sequence_of(&mut self.groups, world, now.id);
        let held = sequence
            .terms
            .range(..now.last)
            .rfind(|(index, term)| core.term_at(slot, **index) == Some(**term));
        let (commit, tail) = sequence.fenced.remove(&at).unwrap_or((before.commit, Vec::new()));
        let commit = commit.min(before.commit);
        let kept = held.map_or(commit, |held| commit.max(*held.0));
        sequence.terms.split_off(&kept.next());
        let count = sequence.applied.partition_point(|applied| applied.0 <= kept);
        sequence.applied.truncate(count);
        (sequence.kept, sequence.floor) = (kept, sequence.floor.min(count as u64));
        sequence.kept_count = Some(sequence.kept_count.unwrap_or(u64::MAX).min(count as u64));
        let ops = self.ops.iter_mut().zip(&world.client_history().ops);
        // An operation that has followed its key to a child returns if the recovery discards that.
        for (known, _) in
            ops.filter(|(_, op)| [op.group, world.group_of_attempt(op.attempt)].contains(&now.id))
        {
            known.floor = known.floor.min(count as u64);
        }
        tail.iter().try_for_each(|applied| self.fits(world, at, applied))
    }

    fn asked(&mut self, world: &World, attempt: u64) -> CheckResult {
        let number = world.client_history().attempts[attempt as usize].op as usize;
        self.ops.resize(self.ops.len().max(number + 1), TrackedOp::default());
        if !std::mem::replace(&mut self.ops[number].was_asked, true) {
            let group = world.client_history().ops[number].group;
            self.ops[number].floor = self.groups.get(&group).map_or(0, |sequence| sequence.floor);
        }
        if world.client_history().ops[number].group != world.group_of_attempt(attempt) {
            // The operation has followed its key to a child, which lacks the parent's later commands.
            let child = world.group_of_attempt(attempt);
            let inherited = world.cluster.directory[child].cut.map_or(0, |cut| cut.place);
            let kept = self.groups.get(&child).and_then(|it| it.kept_count).unwrap_or(inherited);
            world.mark("operations in a child that a recovery has cut earlier", kept < inherited);
            self.ops[number].floor = self.ops[number].floor.min(inherited).min(kept);
        }
        Ok(())
    }

    fn applied(&mut self, world: &World, core: CoreAt, applied: &Applied) -> CheckResult {
        if world.has_lost_data(world.node_of(core)) {
            return Ok(());
        }
        self.fits(world, core, applied)
            .map_err(|broken| broken.in_group(applied.group).on_node(world.node_id(core)))
    }

    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        let group = world.group_of_attempt(attempt);
        self.answer_fits(world, attempt, reply).map_err(|broken| broken.in_group(group))
    }

    /// Everything that was acknowledged or applied anywhere is applied everywhere, in one order.
    fn finished(&mut self, world: &World) -> CheckResult {
        for (number, op) in (0..).zip(&world.client_history().ops) {
            let acknowledged = op.kind.is_write() && op.answer.is_some_and(|answer| answer.is_ok());
            let known: Option<&TrackedOp> = self.ops.get::<usize>(number);
            let is_there = known.is_some_and(|known| known.place.is_some());
            ensure(!acknowledged || is_there, "acknowledged writes survive", || {
                format!("operation {number}: {:?}", op.answer)
            })
            .map_err(|broken| broken.in_group(op.group))?;
        }
        for group in world.cluster.directory.ids().filter(|it| !world.cluster.directory[*it].joins.is_empty())
        {
            sequence_of(&mut self.groups, world, group);
        }
        for (group, sequence) in self.groups.iter().filter(|it| !world.cluster.directory[*it.0].is_contested)
        {
            let expected = sequence.count_and_digest();
            if let Some(join) =
                world.cluster.directory[*group].joined.filter(|_| !world.cluster.disaster.has_struck)
            {
                ensure(join.taken == expected, "a merge takes every command of the absorbed group", || {
                    format!("{join:x?}, and it ran {expected:x?}")
                })
                .map_err(|broken| broken.in_group(*group))?;
            }
            let Some(leader) = world.leader_of(*group) else { continue };
            let (at, slot) = world.home(leader, *group);
            let Some(core) = world.core(at) else { continue };
            let members = core.membership(slot).0.members().map(|node| node.0 as usize - 1);
            let is_whole = |node: &usize| {
                world.is_up(*node)
                    && !world.has_lost_data(*node)
                    && !world.waits_for_lost_voter(*node, *group)
            };
            for node in members.filter(is_whole) {
                let (at, slot) = world.home(node, *group);
                let counter = replica_counter(&world.cluster, at, slot);
                let counted = (counter.count, counter.digest);
                ensure(counted == expected, "all members end with every applied command", || {
                    format!("expected count and digest {expected:x?}, found {counted:x?}")
                })
                .map_err(|broken| broken.in_group(*group).on_node(world.node_id(at)))?;
            }
        }
        Ok(())
    }
}
