//! Checks a user's machine, the key-value one or the catalog against a sequential replay of the committed log. `oracle/commands.rs` has shown that each answer names the
//! right position in that log, so matching the replay there makes the history linearizable.

mod log;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::BTreeMap;
use std::rc::Rc;

use logdrive::api::{Error, StateMachine};
use logdrive::core::ErasedMachine;
use logdrive::kv::KvMachine;
use logdrive_shard::{GroupId, LogIndex, Random, Term};

use self::log::{Command, Effect, GroupLog, Interlude, REPLICAS, Split, show};
use crate::check::{ChangedSlot, CheckResult, Violation, ensure};
use crate::cluster::directory::CATALOG;
use crate::cluster::node::CoreAt;
use crate::machine::commands::{Applied, PROBE};
use crate::machine::effects::Step;
use crate::machine::replayed::replayed_machine;
use crate::plan::inputs::Plan;
use crate::random::{RandomPurpose, chance, stream};
use crate::workload::ops::{ClientOpKind, counter_of};
use crate::workload::slots::probes;
use crate::world::state::{Observer, World};

const SNAPSHOTS: &str = "a snapshot restores the state";

const DETERMINISM: &str = "the machine is deterministic";

const MOVED: &str = "`Moved` leads to the group that has the data";

/// How many of the last commands before a split are used to test `entry_moved`.
const OFFERED_COMMANDS: usize = 64;

/// One command or split in this many is applied while a snapshot is written.
const SNAPSHOT_ONE_IN: u64 = 4;

/// A view that needs more calls makes no progress.
const PARTS_MAX: usize = 1 << 20;

pub(crate) struct Replay {
    new_machine: Rc<dyn Fn() -> ErasedMachine>,
    invariants: Vec<Invariant>,
    /// Queries whose answers no split or merge may change, each with its answer in an empty group.
    probes: Vec<(Vec<u8>, Vec<u8>)>,
    /// The time of each attempt that read at one.
    read_times: BTreeMap<u64, u64>,
    random: Random,
    logs: BTreeMap<GroupId, GroupLog>,
    reference: ErasedMachine,
    /// Gets the same commands and splits as the reference, and nothing else.
    twin: ErasedMachine,
    /// Keeps loading snapshots of the reference.
    restored: ErasedMachine,
}

/// The answer to a read; `None` if its data has moved. A time of 0 is unknown.
fn query(machine: &ErasedMachine, slot: u32, time: u64, request: &[u8]) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    match time {
        _ if machine.supports_splits() && machine.query_moved(slot, request).is_some() => return None,
        0 => machine.query(slot, request, &mut reply),
        _ => _ = machine.query_at(time, slot, request, &mut reply),
    }
    Some(reply)
}

/// The integers in key ranges need no replay, and have another snapshot and digest on disk.
fn is_replayed(world: &World, group: GroupId) -> bool {
    group == CATALOG || world.setup.shape.has_slots || !world.setup.shape.has_catalog
}

fn open(mut machine: ErasedMachine, plan: &Plan) -> ErasedMachine {
    machine.open(&(1..=plan.groups.into()).map(GroupId).collect::<Vec<_>>());
    machine
}

impl Replay {
    pub(crate) fn new(
        new_machine: Rc<dyn Fn() -> ErasedMachine>,
        invariants: Vec<Invariant>,
        plan: &Plan,
    ) -> Replay {
        let [reference, twin, restored] = [(); 3].map(|()| open(new_machine(), plan));
        let log = |slot: u32| (GroupId(u64::from(slot) + 1), GroupLog { slot, ..GroupLog::default() });
        Replay {
            new_machine,
            invariants,
            probes: Vec::new(),
            read_times: BTreeMap::new(),
            random: stream(plan.seed, RandomPurpose::Clients, 3),
            logs: (0..plan.groups).map(log).collect(),
            reference,
            twin,
            restored,
        }
    }

    /// The replay of the key-value machine or the catalog. It is in memory, also if the replicas are on disk.
    pub(super) fn of_builtin(plan: &Plan) -> Option<Replay> {
        let replay = Replay::new(Rc::new(replayed_machine(plan)?), Vec::new(), plan);
        if !plan.has_slots() {
            return Some(replay);
        }
        let blank = |probe: Vec<u8>| Some((query(&replay.reference, 0, 0, &probe)?, probe));
        let probes = probes().into_iter().filter_map(blank).map(|(answer, probe)| (probe, answer)).collect();
        Some(Replay { probes, ..replay })
    }

    fn check_steps(&mut self, world: &World, at: CoreAt) -> CheckResult {
        world.cluster.steps.take().into_iter().try_for_each(|(group, place, step)| {
            if !is_replayed(world, group) {
                return Ok(());
            }
            if !self.logs.contains_key(&group) && world.cluster.directory[group].parent.is_none() {
                self.create(group);
            }
            let before = matches!(step, Step::Time(..)).then(|| self.kv_size(group)).flatten();
            self.check_step(group, place as usize, step)
                .map_err(|broken| broken.in_group(group).on_node(world.node_id(at)))?;
            if let Some((keys, bytes)) = before {
                let has_shrunk = self.kv_size(group).is_some_and(|now| now.0 == keys && now.1 < bytes);
                world.mark("key-value: marks of watched keys aged", has_shrunk);
            }
            Ok(())
        })
    }

    /// The number of a group's keys and its size, if the machine is the key-value one.
    fn kv_size(&self, group: GroupId) -> Option<(usize, u64)> {
        let (kv, slot) = (self.reference.downcast_ref::<KvMachine>()?, self.logs.get(&group)?.slot);
        Some((kv.len(slot), self.reference.state_bytes(slot)))
    }

    fn machines(&mut self) -> [&mut ErasedMachine; 3] {
        [&mut self.reference, &mut self.twin, &mut self.restored]
    }

    fn create(&mut self, group: GroupId) {
        let slot = self.logs.len() as u32;
        self.machines().into_iter().for_each(|machine| machine.add_group(slot, group));
        self.logs.insert(group, GroupLog { slot, ..GroupLog::default() });
    }

    fn check_step(&mut self, group: GroupId, place: usize, step: Step) -> CheckResult {
        let Some(log) = self.logs.get(&group) else { return Ok(()) };
        match (step, log.commands.get(place).map(|known| &**known)) {
            (Step::Command(index, term, payload), None) => {
                self.append(group, Command { index, term, payload })
            }
            (Step::Command(index, term, _), Some((command, _))) => {
                ensure((index, term) == (command.index, command.term), REPLICAS, || {
                    format!(
                        "index {index} of term {term} takes the place of {command} of term {}",
                        command.term
                    )
                })
            }
            (Step::Reply(reply), Some((command, effect))) => {
                command.expect_reply(REPLICAS, &reply, &effect.reply)
            }
            (Step::Digest(digest), _) => log.expect_digest(place, digest),
            (Step::Split(child, argument), None) if !self.logs.contains_key(&child) => {
                self.split(group, Split { child, child_slot: self.logs.len() as u32, argument })
            }
            (Step::Merge(right, state), None) => self.merge(group, right, state),
            (Step::Time(index, payload), None) if index > log.timed_at => {
                self.log_mut(group).timed_at = index;
                self.interpose(group, Interlude::Time(Command { index, term: Term(0), payload })).map(drop)
            }
            (Step::Read { attempt, time }, _) => {
                self.read_times.insert(attempt, time);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn log_mut(&mut self, group: GroupId) -> &mut GroupLog {
        self.logs.get_mut(&group).expect("`check_step` has found it")
    }

    fn append(&mut self, group: GroupId, command: Command) -> CheckResult {
        let slot = self.logs[&group].slot;
        if let Some(owner) = self.moved(slot, &command.payload) {
            return Err(Violation::new(
                REPLICAS,
                format!("a replica applied {command}, which belongs to group {owner}"),
            ));
        }
        let frozen = self.maybe_freeze(slot);
        let effect = command.apply(&mut self.reference, slot, group)?;
        let repeat = |machine: &mut ErasedMachine, assertion| {
            let Effect { reply, digest } = command.apply(machine, slot, group)?;
            command.expect_reply(assertion, &reply, &effect.reply)?;
            ensure(digest == effect.digest, assertion, || {
                format!("{command} gave the digest {digest:#x} instead of {:#x}", effect.digest)
            })
        };
        repeat(&mut self.twin, DETERMINISM)?;
        if let Some((digest, view)) = frozen {
            self.restore(slot, view, digest)
                .and_then(|()| self.compare_owners(group))
                .map_err(|why| Violation::new(SNAPSHOTS, format!("before {command}: {why}")))?;
        }
        repeat(&mut self.restored, SNAPSHOTS)?;
        self.check_invariants(slot, &command)?;
        self.log_mut(group).commands.push(Rc::new((command, effect)));
        Ok(())
    }

    fn split(&mut self, group: GroupId, split: Split) -> CheckResult {
        let slot = self.logs[&group].slot;
        let frozen = self.maybe_freeze(slot);
        let commands = self.logs[&group].commands.clone();
        let recent = commands.iter().rev().take(OFFERED_COMMANDS).map(|known| &known.0);
        let owned: Vec<_> = recent.filter(|command| self.moved(slot, &command.payload).is_none()).collect();
        let before = self.contents(&[slot]);
        let digests = split.apply(&mut self.reference, slot, false)?;
        self.expect_contents(&[slot, split.child_slot], before)?;
        let repeat = |machine: &mut ErasedMachine, in_memory, assertion| {
            let again = split.apply(machine, slot, in_memory)?;
            ensure(again == digests, assertion, || {
                format!("{split} gave the digests {again:x?} instead of {digests:x?}")
            })
        };
        repeat(&mut self.twin, false, DETERMINISM)?;
        if let Some((digest, view)) = frozen {
            self.restore(slot, view, digest)
                .map_err(|why| Violation::new(SNAPSHOTS, format!("before {split}: {why}")))?;
        }
        repeat(&mut self.restored, true, "a split has one result, also after a snapshot and in memory")?;
        [slot, split.child_slot].into_iter().try_for_each(|slot| self.check_invariants(slot, &split))?;
        for command in owned {
            let [parent, child] = [slot, split.child_slot].map(|slot| self.moved(slot, &command.payload));
            ensure(parent != Some(split.child) || child.is_none(), MOVED, || {
                format!("after {split}, neither half takes {}", show(&command.payload))
            })?;
        }
        let (slot, inherited) = (split.child_slot, commands.len());
        let child = GroupLog {
            slot,
            commands,
            inherited,
            digests: vec![(inherited, digests[1])],
            ..GroupLog::default()
        };
        self.logs.insert(split.child, child);
        self.log_mut(group).add(Interlude::Split(split), digests[0]);
        Ok(())
    }

    fn merge(&mut self, group: GroupId, right: GroupId, state: Vec<u8>) -> CheckResult {
        let (left, Some(absorbed)) = (&self.logs[&group], self.logs.get(&right)) else {
            return Err(Violation::new(
                REPLICAS,
                format!("it absorbs group {right}, which no split has made"),
            ));
        };
        let (slot, places) = (left.slot, left.commands.len().max(absorbed.commands.len()) + 1);
        let before = self.contents(&[slot, absorbed.slot]);
        let digest = self.interpose(group, Interlude::Merge(right, state))?;
        let probe = Command { index: LogIndex(0), term: Term(0), payload: PROBE.to_vec() };
        self.log_mut(group).commands.resize(places, Rc::new((probe, Effect { reply: Vec::new(), digest })));
        self.expect_contents(&[slot], before)
    }

    /// Applies a merge or an entry of the engine to all machines. Returns the group's digest.
    fn interpose(&mut self, group: GroupId, interlude: Interlude) -> Result<u64, Box<Violation>> {
        let slot = self.logs[&group].slot;
        let [digest, twin, restored] = self.machines().map(|machine| interlude.apply(machine, slot, group));
        let digest = digest?;
        for (other, assertion) in [(twin?, DETERMINISM), (restored?, SNAPSHOTS)] {
            ensure(other == digest, assertion, || {
                format!("a merge or a new time gave the digest {other:#x} instead of {digest:#x}")
            })?;
        }
        self.log_mut(group).add(interlude, digest);
        Ok(digest)
    }

    /// For each probe, the answers of those groups that have something.
    fn contents(&self, slots: &[u32]) -> Vec<Vec<Vec<u8>>> {
        let found = |(probe, blank): &(Vec<u8>, Vec<u8>)| {
            let answers = slots.iter().filter_map(|slot| query(&self.reference, *slot, 0, probe));
            answers.filter(|answer| answer != blank).collect()
        };
        self.probes.iter().map(found).collect()
    }

    fn expect_contents(&self, slots: &[u32], before: Vec<Vec<Vec<u8>>>) -> CheckResult {
        self.probes.iter().zip(before).zip(self.contents(slots)).try_for_each(
            |(((probe, _), before), after)| {
                ensure(before == after, "splits and merges keep every value", || {
                    format!(
                        "{} gave {}, and now {}",
                        show(probe),
                        show(&before.concat()),
                        show(&after.concat())
                    )
                })
            },
        )
    }

    fn moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        let may_move = payload != PROBE && self.reference.supports_splits();
        may_move.then(|| self.reference.entry_moved(slot, payload)).flatten()
    }

    /// Checks that the restored machine remembers the splits of a group.
    fn compare_owners(&self, group: GroupId) -> Result<(), String> {
        let GroupLog { slot, commands, interludes, .. } = &self.logs[&group];
        let earlier = &commands[..interludes.last().map_or(0, |(place, _)| *place)];
        let mut payloads = earlier.iter().rev().take(OFFERED_COMMANDS).map(|known| &known.0.payload[..]);
        let is_forgotten = |payload: &&[u8]| {
            self.moved(*slot, payload)
                .is_some_and(|owner| self.restored.entry_moved(*slot, payload) != Some(owner))
        };
        payloads
            .find(is_forgotten)
            .map_or(Ok(()), |payload| Err(format!("it forgets where {} has moved", show(payload))))
    }

    fn check_invariants(&self, slot: u32, cause: &dyn std::fmt::Display) -> CheckResult {
        let checked = self.invariants.iter().try_for_each(|check| check(&self.reference, slot));
        checked.map_err(|why| Violation::new("the invariant holds", format!("{why}, after {cause}")))
    }

    fn maybe_freeze(&mut self, slot: u32) -> Option<(u64, Box<dyn Any>)> {
        chance(&mut self.random, SNAPSHOT_ONE_IN)
            .then(|| (self.reference.digest(slot), self.reference.freeze(slot)))
    }

    /// Writes a view of the reference and loads it, both in parts of random sizes.
    fn restore(&mut self, slot: u32, mut view: Box<dyn Any>, digest: u64) -> Result<(), String> {
        let mut bytes = Vec::new();
        if !(0..PARTS_MAX)
            .any(|_| self.reference.write_view(&mut view, 1 << self.random.below(13), &mut bytes))
        {
            return Err("`write_view` never returns true".to_owned());
        }
        self.reference.release(view);
        if chance(&mut self.random, 2) {
            self.restored.forget(slot);
        }
        let mut loading = self.restored.begin_load(slot);
        for part in bytes.chunks(1 + self.random.below(bytes.len() as u64) as usize) {
            self.restored.load_part(&mut loading, part).map_err(|error| error.to_string())?;
        }
        self.restored.finish_load(slot, loading).map_err(|error| error.to_string())?;
        match self.restored.digest(slot) {
            loaded if loaded == digest => Ok(()),
            loaded => Err(format!(
                "the frozen state had the digest {digest:#x}, and the loaded one has {loaded:#x}"
            )),
        }
    }

    /// Replays a group's log once more, and repeats each read at the position that its answer names. Where interludes share
    /// that position, any of its states may explain the read.
    fn check_reads(&self, world: &World, machine: &mut ErasedMachine, group: GroupId) -> CheckResult {
        let mut reads: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (number, op) in (0..).zip(&world.client_history().ops) {
            let is_served = op.group == group && !op.kind.is_write() && matches!(op.answer, Some(Ok(_)));
            let request = world.clients.request_of(number).filter(|_| is_served);
            if let Some((commands, request)) = counter_of(&op.reply).zip(request) {
                let time = self.read_times.get(&op.attempt).copied().unwrap_or(0);
                reads.entry(commands as usize).or_default().push((time, request, &op.reply[8..]));
            }
        }
        let log = &self.logs[&group];
        let differs = |machine: &ErasedMachine, &(time, request, reply): &(u64, &[u8], &[u8])| {
            query(machine, log.slot, time, request).as_deref() != Some(reply)
        };
        for place in log.inherited..=log.commands.len() {
            let mut open = reads.remove(&place).unwrap_or_default();
            open.retain(|read| differs(machine, read));
            for (_, interlude) in log.interludes.iter().filter(|it| it.0 == place) {
                interlude.apply(machine, log.slot, group)?;
                open.retain(|read| differs(machine, read));
            }
            if let Some(&(time, request, reply)) = open.first() {
                let expected = query(machine, log.slot, time, request);
                let expected = expected.map_or("`Moved`".to_owned(), |reply| show(&reply));
                let what = format!(
                    "after {place} commands, query {} gave {} instead of {expected}",
                    show(request),
                    show(reply)
                );
                return Err(Violation::new("reads match a sequential replay", what));
            }
            if let Some(known) = log.commands.get(place) {
                known.0.apply(machine, log.slot, group)?;
            }
        }
        Ok(())
    }
}

impl Observer for Replay {
    fn name(&self) -> &'static str {
        "replay"
    }

    fn opened(&mut self, world: &World, at: CoreAt) -> CheckResult {
        let can_split = self.reference.supports_splits() && self.reference.supports_dynamic_groups();
        ensure(can_split || !world.plan().has_dynamic_groups(), "the machine supports splits", || {
            "set `GroupState::SPLITS`, or implement `supports_splits` and `supports_dynamic_groups`"
                .to_owned()
        })?;
        self.check_steps(world, at)
    }

    fn turned(&mut self, world: &World, at: CoreAt, _: &[ChangedSlot]) -> CheckResult {
        self.check_steps(world, at)
    }

    fn applied(&mut self, world: &World, at: CoreAt, _: &Applied) -> CheckResult {
        self.check_steps(world, at)
    }

    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        let (what, group) =
            (world.client_history().attempts[attempt as usize], world.group_of_attempt(attempt));
        self.check_steps(world, world.home(what.node.0 as usize - 1, group).0)?;
        let request = || show(world.clients.request_of(what.op).unwrap_or_default());
        let checked = match what.answer {
            _ if !is_replayed(world, group) => Ok(()),
            Some(Err(error @ (Error::QueryFailed | Error::PayloadTooLarge { .. }))) => {
                Err(Violation::new("each request can be served", format!("{}: {error}", request())))
            }
            Some(Err(Error::Moved { group: owner })) => {
                ensure(owner != group && self.logs.contains_key(&owner), MOVED, || {
                    format!("{} is sent to group {owner}", request())
                })
            }
            Some(Ok(_)) if world.client_history().op_of(attempt).kind.is_write() => {
                let place = counter_of(reply).and_then(|count| count.checked_sub(1));
                let at_place = |log: &GroupLog| log.commands.get(place? as usize).cloned();
                // The successor of a merged group answers a repeated command with what that group did.
                let may_be_repeat = world.plan().has_merges()
                    && world.client_history().op_of(attempt).kind == ClientOpKind::InSession;
                let is_repeat =
                    |log| may_be_repeat && at_place(log).is_some_and(|known| known.1.reply == reply[8..]);
                let known =
                    self.logs.get(&group).and_then(at_place).filter(|_| !self.logs.values().any(is_repeat));
                known.map_or(Ok(()), |known| {
                    known.0.expect_reply("answers match a sequential replay", &reply[8..], &known.1.reply)
                })
            }
            _ => Ok(()),
        };
        checked.map_err(|broken| broken.in_group(group).on_node(what.node))
    }

    fn interrupted(&mut self, world: &World) -> CheckResult {
        self.finished(world)
    }

    /// Each group is replayed to its end before the next, and a parent has a lower id than its children.
    fn finished(&mut self, world: &World) -> CheckResult {
        let mut machine = open((self.new_machine)(), world.plan());
        self.logs.iter().try_for_each(|(&group, log)| {
            if world.cluster.is_dynamic(group) && world.cluster.directory[group].parent.is_none() {
                machine.add_group(log.slot, group);
            }
            self.check_reads(world, &mut machine, group).map_err(|broken| broken.in_group(group))
        })
    }
}

pub(crate) type Invariant = Rc<dyn Fn(&ErasedMachine, u32) -> Result<(), String>>;
