//! Checks a user's machine against a sequential replay of the committed log. `oracle/commands.rs` has shown that each answer names the
//! right position in that log, so matching the replay there makes the history linearizable.

use std::any::Any;
use std::collections::BTreeMap;
use std::rc::Rc;

use logdrive::api::{ApplyEntry, Error, Replies};
use logdrive_shard::{GroupId, LogIndex, Random, Term};

use crate::check::{ChangedSlot, CheckResult, Violation, ensure};
use crate::cluster::node::CoreAt;
use crate::machine::effects::{Step, StepLog};
use crate::machine::erased::{AnyMachine, Opaque};
use crate::machine::simulated::{Applied, PROBE};
use crate::plan::inputs::Plan;
use crate::random::{RandomPurpose, chance, stream};
use crate::workload::ops::counter_of;
use crate::world::state::{Observer, World};

const SNAPSHOTS: &str = "a snapshot restores the state";

const REPLICAS: &str = "replicas match a sequential replay";

const DETERMINISM: &str = "the machine is deterministic";

const SPLITS: &str = "a split gives two states";

const MOVED: &str = "`Moved` leads to the group that has the data";

/// How many of the last commands before a split are used to test `entry_moved`.
const OFFERED_COMMANDS: usize = 64;

/// One command or split in this many is applied while a snapshot is written.
const SNAPSHOT_ONE_IN: u64 = 4;

/// A view that needs more calls makes no progress.
const PARTS_MAX: usize = 1 << 20;

/// How much of a command or reply a report shows.
const SHOWN_BYTES_MAX: usize = 200;

/// What a command does.
#[derive(PartialEq)]
struct Effect {
    reply: Vec<u8>,
    digest: u64,
}

struct Command {
    index: LogIndex,
    term: Term,
    payload: Vec<u8>,
}

impl Command {
    fn apply(&self, machine: &mut AnyMachine, slot: u32, group: GroupId) -> Result<Effect, Box<Violation>> {
        let (Command { index, term, payload }, mut replies) = (self, Replies::default());
        replies.set_term(0, *term);
        match payload == PROBE {
            true => replies.push(&[]),
            false => machine.apply(&[ApplyEntry { slot, group, index: *index, payload }], &mut replies),
        }
        ensure(replies.len() == 1, "each command gets one reply", || {
            format!("{} got {}", show(payload), replies.len())
        })?;
        Ok(Effect { reply: replies.get(0).to_vec(), digest: machine.digest(slot) })
    }

    fn expect_reply(&self, assertion: &'static str, reply: &[u8], expected: &[u8]) -> CheckResult {
        ensure(reply == expected, assertion, || {
            format!("{self} gave the reply {} instead of {}", show(reply), show(expected))
        })
    }
}

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "command {} at index {}", show(&self.payload), self.index)
    }
}

struct Split {
    /// The number of commands before it.
    place: usize,
    child: GroupId,
    child_slot: u32,
    argument: Vec<u8>,
}

impl Split {
    /// Returns the digests of both halves. `in_memory` prefers `split_in_memory`.
    fn apply(
        &self,
        machine: &mut AnyMachine,
        slot: u32,
        in_memory: bool,
    ) -> Result<[u64; 2], Box<Violation>> {
        let Split { child, child_slot, ref argument, .. } = *self;
        let broken = |why: &dyn std::fmt::Display| Violation::new(SPLITS, format!("{self}: {why}"));
        let loading = match in_memory.then(|| machine.split_in_memory(slot, child, argument)).flatten() {
            Some(loading) => {
                machine.add_group(child_slot, child);
                loading
            }
            None => {
                let bytes =
                    machine.split(slot, child, argument).ok_or_else(|| broken(&"`split` returned `None`"))?;
                machine.add_group(child_slot, child);
                let mut loading = machine.begin_load(child_slot);
                machine.load_part(&mut loading, &bytes).map_err(|error| broken(&error))?;
                loading
            }
        };
        machine.finish_load(child_slot, loading).map_err(|error| broken(&error))?;
        Ok([slot, child_slot].map(|slot| machine.digest(slot)))
    }
}

impl std::fmt::Display for Split {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the split at {} into group {}", show(&self.argument), self.child)
    }
}

/// What a group has applied.
#[derive(Default)]
struct GroupLog {
    slot: u32,
    /// A child begins with its parent's commands before the split.
    commands: Vec<Rc<(Command, Effect)>>,
    inherited: usize,
    splits: Vec<Split>,
    /// The digests that splits gave it, each with the number of commands before.
    split_digests: Vec<(usize, u64)>,
}

impl GroupLog {
    fn expect_digest(&self, commands: usize, digest: u64) -> CheckResult {
        let last = commands.checked_sub(1).and_then(|place| self.commands.get(place));
        let Some((command, effect)) = last.map(|last| &**last) else { return Ok(()) };
        let after_splits = self.split_digests.iter().filter(|it| it.0 == commands).map(|it| it.1);
        let own = (commands > self.inherited).then_some(effect.digest);
        let expected: Vec<u64> = own.into_iter().chain(after_splits).collect();
        ensure(expected.contains(&digest), REPLICAS, || {
            format!("after {command}, the digest is {digest:#x} instead of {expected:#x?}")
        })
    }
}

pub(crate) struct Replay {
    new_machine: Rc<dyn Fn() -> AnyMachine>,
    invariants: Vec<Invariant>,
    steps: StepLog,
    random: Random,
    logs: BTreeMap<GroupId, GroupLog>,
    reference: AnyMachine,
    /// Gets the same commands and splits as the reference, and nothing else.
    twin: AnyMachine,
    /// Keeps loading snapshots of the reference.
    restored: AnyMachine,
}

fn show(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_BYTES_MAX { "..." } else { "" };
    format!("\"{}\"{more}", bytes[..bytes.len().min(SHOWN_BYTES_MAX)].escape_ascii())
}

fn open(mut machine: AnyMachine, plan: &Plan) -> AnyMachine {
    machine.open(&(1..=plan.groups.into()).map(GroupId).collect::<Vec<_>>());
    machine
}

impl Replay {
    pub(crate) fn new(
        new_machine: Rc<dyn Fn() -> AnyMachine>,
        invariants: Vec<Invariant>,
        plan: &Plan,
        steps: StepLog,
    ) -> Replay {
        let [reference, twin, restored] = [(); 3].map(|()| open(new_machine(), plan));
        let log = |slot: u32| (GroupId(u64::from(slot) + 1), GroupLog { slot, ..GroupLog::default() });
        Replay {
            new_machine,
            invariants,
            steps,
            random: stream(plan.seed, RandomPurpose::Clients, 3),
            logs: (0..plan.groups).map(log).collect(),
            reference,
            twin,
            restored,
        }
    }

    fn check_steps(&mut self, world: &World, at: CoreAt) -> CheckResult {
        self.steps.take().into_iter().try_for_each(|(group, place, step)| {
            self.check_step(group, place as usize, step)
                .map_err(|broken| broken.in_group(group).on_node(world.node_id(at)))
        })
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
                self.split(group, Split { place, child, child_slot: self.logs.len() as u32, argument })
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
        let repeat = |machine: &mut AnyMachine, assertion| {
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
        let digests = split.apply(&mut self.reference, slot, false)?;
        let repeat = |machine: &mut AnyMachine, in_memory, assertion| {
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
        let (inherited, split_digests) = (split.place, vec![(split.place, digests[1])]);
        let child =
            GroupLog { slot: split.child_slot, commands, inherited, splits: Vec::new(), split_digests };
        self.logs.insert(split.child, child);
        self.log_mut(group).split_digests.push((split.place, digests[0]));
        self.log_mut(group).splits.push(split);
        Ok(())
    }

    fn moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        let may_move = payload != PROBE && self.reference.supports_splits();
        may_move.then(|| self.reference.entry_moved(slot, payload)).flatten()
    }

    /// Checks that the restored machine remembers the splits of a group.
    fn compare_owners(&self, group: GroupId) -> Result<(), String> {
        let GroupLog { slot, commands, splits, .. } = &self.logs[&group];
        let earlier = &commands[..splits.last().map_or(0, |split| split.place)];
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
        let checked = self.invariants.iter().try_for_each(|check| check(self.reference.original(), slot));
        checked.map_err(|why| Violation::new("the invariant holds", format!("{why}, after {cause}")))
    }

    fn maybe_freeze(&mut self, slot: u32) -> Option<(u64, Opaque)> {
        chance(&mut self.random, SNAPSHOT_ONE_IN)
            .then(|| (self.reference.digest(slot), self.reference.freeze(slot)))
    }

    /// Writes a view of the reference and loads it, both in parts of random sizes.
    fn restore(&mut self, slot: u32, mut view: Opaque, digest: u64) -> Result<(), String> {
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

    /// Replays a group's log once more, and repeats each read at the position that its answer names. Where splits share that
    /// position, any of its states may explain the read.
    fn check_reads(&self, world: &World, machine: &mut AnyMachine, group: GroupId) -> CheckResult {
        let requests = world.clients.user().into_iter().flat_map(|user| &user.requests);
        let mut reads: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (op, request) in world.client_history().ops.iter().zip(requests) {
            let is_served = op.group == group && !op.kind.is_write() && matches!(op.answer, Some(Ok(_)));
            if let (true, Some(commands), Some(request)) = (is_served, counter_of(&op.reply), request) {
                reads.entry(commands as usize).or_default().push((&request[..], &op.reply[8..]));
            }
        }
        let log = &self.logs[&group];
        let query = |machine: &AnyMachine, request: &[u8]| {
            let mut reply = Vec::new();
            let has_moved = machine.supports_splits() && machine.query_moved(log.slot, request).is_some();
            (!has_moved).then(|| machine.query(log.slot, request, &mut reply)).map(|()| reply)
        };
        for place in log.inherited..=log.commands.len() {
            let mut open = reads.remove(&place).unwrap_or_default();
            open.retain(|(request, reply)| query(machine, request).as_deref() != Some(reply));
            for split in log.splits.iter().filter(|split| split.place == place) {
                split.apply(machine, log.slot, false)?;
                open.retain(|(request, reply)| query(machine, request).as_deref() != Some(reply));
            }
            if let Some((request, reply)) = open.first() {
                let expected = query(machine, request).map_or("`Moved`".to_owned(), |reply| show(&reply));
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
        let request = world.clients.user().and_then(|user| user.requests[what.op as usize].as_deref());
        let request = || show(request.unwrap_or_default());
        let checked = match what.answer {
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
                let known = place.and_then(|place| self.logs.get(&group)?.commands.get(place as usize));
                known.map_or(Ok(()), |known| {
                    known.0.expect_reply("answers match a sequential replay", &reply[8..], &known.1.reply)
                })
            }
            _ => Ok(()),
        };
        checked.map_err(|broken| broken.in_group(group).on_node(what.node))
    }

    /// Each group is replayed to its end before the next, and a parent has a lower id than its children.
    fn finished(&mut self, world: &World) -> CheckResult {
        let mut machine = open((self.new_machine)(), world.plan());
        self.logs.keys().try_for_each(|&group| {
            self.check_reads(world, &mut machine, group).map_err(|broken| broken.in_group(group))
        })
    }
}

pub(crate) type Invariant = Rc<dyn Fn(&dyn Any, u32) -> Result<(), String>>;
