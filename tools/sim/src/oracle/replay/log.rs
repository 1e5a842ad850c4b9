//! What each group has applied, in a form that can be applied again.

use std::rc::Rc;

use logdrive::api::{ApplyEntry, Replies, StateMachine};
use logdrive::core::ErasedMachine;
use logdrive_shard::{GroupId, LogIndex, Term};

use crate::check::{CheckResult, Violation, ensure};
use crate::machine::commands::PROBE;

pub(super) const REPLICAS: &str = "replicas match a sequential replay";

const SPLITS: &str = "a split gives two states";

/// How much of a command or reply a report shows.
const SHOWN_BYTES_MAX: usize = 200;

pub(super) fn show(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_BYTES_MAX { "..." } else { "" };
    format!("\"{}\"{more}", bytes[..bytes.len().min(SHOWN_BYTES_MAX)].escape_ascii())
}

/// What a command does.
#[derive(PartialEq)]
pub(super) struct Effect {
    pub(super) reply: Vec<u8>,
    pub(super) digest: u64,
}

pub(super) struct Command {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) payload: Vec<u8>,
}

impl Command {
    pub(super) fn apply(
        &self,
        machine: &mut ErasedMachine,
        slot: u32,
        group: GroupId,
    ) -> Result<Effect, Box<Violation>> {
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

    pub(super) fn expect_reply(&self, assertion: &'static str, reply: &[u8], expected: &[u8]) -> CheckResult {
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

pub(super) struct Split {
    pub(super) child: GroupId,
    pub(super) child_slot: u32,
    pub(super) argument: Vec<u8>,
}

impl Split {
    /// Returns the digests of both halves. `in_memory` prefers `split_in_memory`.
    pub(super) fn apply(
        &self,
        machine: &mut ErasedMachine,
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

/// What changes a group between two of its commands.
pub(super) enum Interlude {
    Split(Split),
    /// It absorbs this group, which has this state.
    Merge(GroupId, Vec<u8>),
    /// An entry of the engine advances or corrects its time.
    Time(Command),
}

impl Interlude {
    /// Returns the group's digest.
    pub(super) fn apply(
        &self,
        machine: &mut ErasedMachine,
        slot: u32,
        group: GroupId,
    ) -> Result<u64, Box<Violation>> {
        match self {
            Interlude::Split(split) => _ = split.apply(machine, slot, false)?,
            Interlude::Time(entry) => _ = entry.apply(machine, slot, group)?,
            Interlude::Merge(right, state) => machine
                .merge(slot, *right, state)
                .map_err(|error| Violation::new("a merge that was accepted succeeds", error.to_string()))?,
        }
        Ok(machine.digest(slot))
    }
}

/// What a group has applied.
#[derive(Default)]
pub(super) struct GroupLog {
    pub(super) slot: u32,
    /// A child begins with its parent's commands before the split. Probes fill the places that a merge takes.
    pub(super) commands: Vec<Rc<(Command, Effect)>>,
    pub(super) inherited: usize,
    /// Each with the number of commands before it.
    pub(super) interludes: Vec<(usize, Interlude)>,
    /// The digests that those and its own birth gave it, likewise.
    pub(super) digests: Vec<(usize, u64)>,
    /// The index of its last entry of the engine.
    pub(super) timed_at: LogIndex,
}

impl GroupLog {
    pub(super) fn add(&mut self, interlude: Interlude, digest: u64) {
        self.interludes.push((self.commands.len(), interlude));
        self.digests.push((self.commands.len(), digest));
    }

    pub(super) fn expect_digest(&self, commands: usize, digest: u64) -> CheckResult {
        let last = commands.checked_sub(1).and_then(|place| self.commands.get(place));
        let Some((command, effect)) = last.map(|last| &**last) else { return Ok(()) };
        let later = self.digests.iter().filter(|it| it.0 == commands).map(|it| it.1);
        let own = (commands > self.inherited).then_some(effect.digest);
        let expected: Vec<u64> = own.into_iter().chain(later).collect();
        ensure(expected.contains(&digest), REPLICAS, || {
            format!("after {command}, the digest is {digest:#x} instead of {expected:#x?}")
        })
    }
}
