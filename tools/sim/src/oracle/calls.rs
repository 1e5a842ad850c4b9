//! What programs are told of their commands is true, and the commands of a pipeline apply in order. `commands` checks that each
//! applies once.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::api::{CallOutcome, Error};

use crate::check::{CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::machine::commands::Applied;
use crate::workload::programs::builtin::Piped;
use crate::world::state::{Observer, World};

const NEVER_RAN: &str = "a command that never ran is not applied";

#[derive(Default)]
pub(super) struct Calls {
    /// The attempts of programs that were applied.
    attempts: BTreeSet<u64>,
    applied: BTreeMap<Piped, Applied>,
}

fn piped(world: &World, attempt: u64) -> Option<Piped> {
    Piped::decode(world.programs.call_of(attempt)?.request.payload()).filter(|_| world.plan().has_programs())
}

impl Calls {
    fn check_order(&mut self, command: Piped, applied: &Applied) -> CheckResult {
        let first = *self.applied.entry(command).or_insert(*applied);
        ensure(first.attempt == applied.attempt, "a pipeline's commands apply once", || {
            format!("{command:?}: {first:?} and {applied:?}")
        })?;
        let previous = command.number.checked_sub(1).map(|number| Piped { number, ..command });
        ensure(
            previous.is_none_or(|it| self.applied.contains_key(&it)),
            "a pipeline's commands apply in order",
            || format!("{command:?} is applied at {}, before its predecessor", applied.index),
        )
    }
}

impl Observer for Calls {
    fn name(&self) -> &'static str {
        "calls"
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        let Some(attempt) = applied.attempt.filter(|it| world.programs.call_of(*it).is_some()) else {
            return Ok(());
        };
        self.attempts.insert(attempt);
        let checked = piped(world, attempt).map_or(Ok(()), |command| self.check_order(command, applied));
        checked.map_err(|broken| broken.in_group(applied.group).on_node(world.node_id(at)))
    }

    /// No run is long enough for a session to expire.
    fn answered(&mut self, world: &World, attempt: u64, _: &[u8]) -> CheckResult {
        let answer = world.client_history().attempts[attempt as usize].answer;
        let lost =
            piped(world, attempt).filter(|_| matches!(answer, Some(Err(Error::UnknownSession { .. }))));
        ensure(lost.is_none(), "a pipeline continues in both halves", || {
            format!("attempt {attempt}: {lost:?}")
        })
        .map_err(|broken| broken.in_group(world.group_of_attempt(attempt)))
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        for &attempt in &self.attempts {
            let outcome = world.programs.call_of(attempt).and_then(|call| call.outcome);
            ensure(outcome != Some(CallOutcome::NeverRan), NEVER_RAN, || format!("attempt {attempt}"))
                .map_err(|broken| broken.in_group(world.group_of_attempt(attempt)))?;
        }
        for (command, report) in &world.programs.ledger.borrow().reports {
            let applied = self.applied.get(command);
            let describe = || format!("{command:?} got {report:?}: {applied:?}");
            match report {
                Err((CallOutcome::NeverRan, _)) => ensure(applied.is_none(), NEVER_RAN, describe)?,
                Ok(()) | Err((CallOutcome::Ran, _)) => {
                    ensure(applied.is_some(), "a command that ran is applied", describe)?
                }
                Err(_) => {}
            }
        }
        Ok(())
    }
}
