//! Checks a user's machine against a sequential replay of the committed log. `oracle/commands.rs` has shown that each answer names the
//! right position in that log, so matching the replay there makes the history linearizable.

use std::rc::Rc;

use logdrive::api::{ApplyEntry, Error, Replies, StateMachine};
use logdrive_shard::{GroupId, LogIndex, Random};

use crate::check::{CheckResult, Violation, ensure};
use crate::cluster::node::CoreAt;
use crate::machine::effects::{Step, StepLog};
use crate::machine::simulated::Applied;
use crate::plan::inputs::Plan;
use crate::random::{RandomPurpose, chance, stream};
use crate::workload::ops::counter_of;
use crate::world::state::{Observer, World};

const SNAPSHOTS: &str = "a snapshot restores the state";

const REPLICAS: &str = "replicas match a sequential replay";

/// One command in this many is applied while a snapshot is written.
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
    payload: Vec<u8>,
    effect: Effect,
}

impl Command {
    fn expect(&self, assertion: &'static str, reply: Option<&[u8]>, digest: Option<u64>) -> CheckResult {
        let (index, expected) = (self.index, &self.effect);
        let what = match (reply, digest) {
            (Some(reply), _) if reply != expected.reply => {
                format!("the reply {} instead of {}", show(reply), show(&expected.reply))
            }
            (_, Some(digest)) if digest != expected.digest => {
                format!("the digest {digest:#x} instead of {:#x}", expected.digest)
            }
            _ => return Ok(()),
        };
        Err(Violation::new(
            assertion,
            format!("command {} at index {index} gave {what}", show(&self.payload)),
        ))
    }
}

pub(super) struct Replay<M> {
    new_machine: Rc<dyn Fn() -> M>,
    invariants: Vec<Invariant<M>>,
    steps: StepLog,
    random: Random,
    /// The commands of each group, by slot.
    logs: Vec<Vec<Command>>,
    reference: M,
    /// Gets the same commands as the reference, and nothing else.
    twin: M,
    /// Keeps loading snapshots of the reference.
    restored: M,
}

fn show(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_BYTES_MAX { "..." } else { "" };
    format!("\"{}\"{more}", bytes[..bytes.len().min(SHOWN_BYTES_MAX)].escape_ascii())
}

fn slot_of(group: GroupId) -> u32 {
    group.0 as u32 - 1
}

fn open<M: StateMachine>(mut machine: M, plan: &Plan) -> M {
    machine.open(&(1..=plan.groups.into()).map(GroupId).collect::<Vec<_>>());
    machine
}

fn apply(
    machine: &mut impl StateMachine,
    group: GroupId,
    index: LogIndex,
    payload: &[u8],
) -> Result<Effect, Box<Violation>> {
    let (slot, mut replies) = (slot_of(group), Replies::default());
    machine.apply(&[ApplyEntry { slot, group, index, payload }], &mut replies);
    ensure(replies.len() == 1, "each command gets one reply", || {
        format!("{} got {}", show(payload), replies.len())
    })?;
    Ok(Effect { reply: replies.get(0).to_vec(), digest: machine.digest(slot) })
}

impl<M: StateMachine> Replay<M> {
    pub(super) fn new(
        new_machine: Rc<dyn Fn() -> M>,
        invariants: Vec<Invariant<M>>,
        plan: &Plan,
        steps: StepLog,
    ) -> Replay<M> {
        let [reference, twin, restored] = [(); 3].map(|()| open(new_machine(), plan));
        Replay {
            new_machine,
            invariants,
            steps,
            random: stream(plan.seed, RandomPurpose::Clients, 3),
            logs: (0..plan.groups).map(|_| Vec::new()).collect(),
            reference,
            twin,
            restored,
        }
    }

    fn check_step(&mut self, group: GroupId, place: u64, step: Step) -> CheckResult {
        match (step, self.logs[slot_of(group) as usize].get(place as usize)) {
            (Step::Command(index, payload), None) => self.append(group, index, payload),
            (Step::Reply(reply), Some(command)) => command.expect(REPLICAS, Some(&reply), None),
            (Step::Digest(digest), Some(command)) => command.expect(REPLICAS, None, Some(digest)),
            _ => Ok(()),
        }
    }

    fn append(&mut self, group: GroupId, index: LogIndex, payload: Vec<u8>) -> CheckResult {
        let slot = slot_of(group);
        let frozen = chance(&mut self.random, SNAPSHOT_ONE_IN)
            .then(|| (self.reference.digest(slot), self.reference.freeze(slot)));
        let command = Command { index, effect: apply(&mut self.reference, group, index, &payload)?, payload };
        let repeat = |machine: &mut M, assertion| {
            let Effect { reply, digest } = apply(machine, group, index, &command.payload)?;
            command.expect(assertion, Some(&reply), Some(digest))
        };
        repeat(&mut self.twin, "the machine is deterministic")?;
        if let Some((digest, view)) = frozen {
            self.restore(slot, view, digest)
                .map_err(|why| Violation::new(SNAPSHOTS, format!("before index {index}: {why}")))?;
        }
        repeat(&mut self.restored, SNAPSHOTS)?;
        self.invariants.iter().try_for_each(|check| check(&self.reference, slot)).map_err(|why| {
            Violation::new(
                "the invariant holds",
                format!("{why}, after command {} at index {index}", show(&command.payload)),
            )
        })?;
        self.logs[slot as usize].push(command);
        Ok(())
    }

    /// Writes a view of the reference and loads it, both in parts of random sizes.
    fn restore(&mut self, slot: u32, mut view: M::View, digest: u64) -> Result<(), String> {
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

    /// Replays a group's log once more, and repeats each read at the position that its answer names.
    fn check_reads(&self, world: &World, machine: &mut M, group: GroupId) -> CheckResult {
        let ops = world
            .client_history()
            .ops
            .iter()
            .zip(world.clients.user().into_iter().flat_map(|user| &user.requests));
        let mut reads: Vec<_> = ops
            .filter(|(op, _)| op.group == group && !op.kind.is_write() && matches!(op.answer, Some(Ok(_))))
            .filter_map(|(op, request)| {
                Some((counter_of(&op.reply)? as usize, request.as_ref()?, &op.reply[8..]))
            })
            .collect();
        reads.sort_unstable();
        let mut applied = 0;
        for (commands, request, reply) in reads {
            for command in &self.logs[slot_of(group) as usize][applied..commands] {
                apply(machine, group, command.index, &command.payload)?;
            }
            applied = commands;
            let mut expected = Vec::new();
            machine.query(slot_of(group), request, &mut expected);
            ensure(reply == expected, "reads match a sequential replay", || {
                format!(
                    "after {commands} commands, query {} gave {} instead of {}",
                    show(request),
                    show(reply),
                    show(&expected)
                )
            })?;
        }
        Ok(())
    }
}

impl<M: StateMachine> Observer for Replay<M> {
    fn name(&self) -> &'static str {
        "replay"
    }

    fn applied(&mut self, world: &World, at: CoreAt, _: &Applied) -> CheckResult {
        self.steps.take().into_iter().try_for_each(|(group, place, step)| {
            self.check_step(group, place, step)
                .map_err(|broken| broken.in_group(group).on_node(world.node_id(at)))
        })
    }

    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        let (op, what) =
            (world.client_history().op_of(attempt), world.client_history().attempts[attempt as usize]);
        let checked = match what.answer {
            Some(Err(error @ (Error::QueryFailed | Error::PayloadTooLarge { .. }))) => {
                let request =
                    world.clients.user().and_then(|user| user.requests[what.op as usize].as_deref());
                Err(Violation::new(
                    "each request can be served",
                    format!("{}: {error}", show(request.unwrap_or_default())),
                ))
            }
            Some(Ok(_)) if op.kind.is_write() => {
                let log = &self.logs[slot_of(op.group) as usize];
                let command = counter_of(reply).and_then(|count| log.get(count.checked_sub(1)? as usize));
                command.map_or(Ok(()), |command| {
                    command.expect("answers match a sequential replay", reply.get(8..), None)
                })
            }
            _ => Ok(()),
        };
        checked.map_err(|broken| broken.in_group(op.group).on_node(what.node))
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        let mut machine = open((self.new_machine)(), world.plan());
        world.groups().try_for_each(|group| {
            self.check_reads(world, &mut machine, group).map_err(|broken| broken.in_group(group))
        })
    }
}

pub(super) type Invariant<M> = Rc<dyn Fn(&M, u32) -> Result<(), String>>;
