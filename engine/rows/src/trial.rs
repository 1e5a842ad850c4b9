//! Finding a new command that was sent without its version.
//!
//! An older build rejects such a command, but a rejection alone says nothing: the leader may have rejected it too. So a leader that is
//! ahead of its cluster tries each command on an empty range, and *marks* the entry with the outcome. A replica that rejects a marked
//! command repeats the trial. Builds that know a command agree on it in every state, so a contradiction proves that they differ in it.
//!
//! ```text
//! version field with a mark   version (1), outcome (2), 254
//! ```
//!
//! The outcome is 0 if the trial has succeeded, 65,535 if it has panicked, and otherwise a hash of the error's text. The empty range and
//! its time are part of the format.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use logdrive_api::panics::contained;
use logdrive_api::{DiskResult, KeyRange};
use rustix::time::{ClockId, clock_gettime};
use xxhash_rust::xxh3::xxh3_64;

use crate::bounds::Bounds;
use crate::layout::Extents;
use crate::machine::Machine;
use crate::memory::MemoryStore;
use crate::numbers::Numbers;
use crate::rows::{Partitions, Rows, RowsMut};
use crate::view::{Staged, View};
use crate::wire::{Command, KEY_BYTES_MAX};

const MARK: u8 = 254;
const ACCEPTED: u16 = 0;
const PANICKED: u16 = u16::MAX;
/// Not 0, because a machine may subtract from the time.
const TIME_MS: u64 = 1 << 40;
/// The CPU time for trials that each command earns.
const EARNED_NANOS: i64 = 100_000;
/// The most that can be saved up.
const CREDIT_NANOS_MAX: i64 = 50_000_000;

/// Limits the CPU time of a leader's trials, which run on the event loops. All cores of a node share it.
pub(crate) struct TrialBudget {
    credit_nanos: AtomicI64,
}

/// What a build does with a command on an empty range.
enum Trial {
    Accepted,
    /// It has failed, but might succeed in another state.
    Failed(u16),
    /// It was rejected before it reached any state, as an unknown command usually is.
    AlwaysRejected(u16),
}

/// The version field for a command without a mark.
pub(crate) fn marked<M: Machine>(
    machine: &M,
    budget: &TrialBudget,
    command: Command<'_>,
    part: Option<Bounds<'_>>,
) -> u32 {
    // The trial runs on the event loop, and may panic where the real state would not.
    let is_safe = cfg!(panic = "unwind")
        && command.key.len() <= KEY_BYTES_MAX
        && contained(|| machine.is_costly(command.body)) == Ok(false);
    let Some(version) = u8::try_from(command.version).ok().filter(|_| is_safe && has_marks::<M>()) else {
        return command.version;
    };
    if !budget.earn() {
        return command.version;
    }
    let began = thread_cpu_nanos();
    let trial = run(machine, command, part);
    budget.spend(thread_cpu_nanos() - began);
    let [low, high] = match trial {
        Trial::Accepted => ACCEPTED.to_le_bytes(),
        Trial::Failed(outcome) => outcome.to_le_bytes(),
        // No write can be lost, and builds may describe bad input in different words.
        Trial::AlwaysRejected(_) => return command.version,
    };
    u32::from_le_bytes([version, low, high, MARK])
}

/// The command with its plain version, and the outcome of its leader's trial.
pub(crate) fn unmark<M: Machine>(command: Command<'_>) -> (Command<'_>, Option<u16>) {
    match command.version.to_le_bytes() {
        [version, low, high, MARK] if has_marks::<M>() => {
            (Command { version: u32::from(version), ..command }, Some(u16::from_le_bytes([low, high])))
        }
        _ => (command, None),
    }
}

/// Fails if this build, which has rejected the command, contradicts the outcome of the leader's trial.
pub(crate) fn check_rejection<M: Machine>(
    machine: &M,
    command: Command<'_>,
    part: Option<Bounds<'_>>,
    leader_outcome: u16,
) -> DiskResult<()> {
    let agrees = match run(machine, command, part) {
        Trial::Accepted => true,
        // An error that was only reworded stops no replica.
        Trial::Failed(_) => leader_outcome != ACCEPTED,
        Trial::AlwaysRejected(outcome) => outcome == leader_outcome,
    };
    if agrees {
        return Ok(());
    }
    Err("this program rejects a command that its leader's program can run, and that was sent without its version; upgrade this \
         node, and implement `Machine::version_of`"
        .into())
}

impl TrialBudget {
    pub(crate) fn new() -> TrialBudget {
        TrialBudget { credit_nanos: AtomicI64::new(CREDIT_NANOS_MAX) }
    }

    /// Adds the share of one command. Returns whether that command may be tried.
    fn earn(&self) -> bool {
        let add = |credit: i64| (credit + EARNED_NANOS).min(CREDIT_NANOS_MAX);
        let (Ok(before) | Err(before)) = self.credit_nanos.fetch_update(Relaxed, Relaxed, |it| Some(add(it)));
        add(before) >= 0
    }

    fn spend(&self, nanos: i64) {
        self.credit_nanos.fetch_sub(nanos, Relaxed);
    }
}

/// This clock stands still while a busy machine runs other threads, so that costs no marks.
fn thread_cpu_nanos() -> i64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_nanos() as i64
}

/// Whether no version of the machine looks like a mark.
fn has_marks<M: Machine>() -> bool {
    M::VERSION.to_le_bytes()[3] < MARK
}

fn run<M: Machine>(machine: &M, command: Command<'_>, part: Option<Bounds<'_>>) -> Trial {
    let (store, keys, staged) = (MemoryStore::default(), KeyRange::default(), Staged::new());
    let extents = Extents::fresh(&store, &keys).expect("a store in memory does not fail");
    let view = View { store: &store, extents: &extents, staged: &staged };
    let prefix_bytes = |key: &[u8]| machine.partition(key).len();
    let mut rows =
        RowsMut(Rows::new((view, &keys), Partitions(&prefix_bytes), command.key, TIME_MS, Staged::new()));
    rows.0.wide = part.or(M::WHOLE_RANGE.then(|| Bounds::of(&keys)));
    rows.0.numbers = M::WHOLE_RANGE.then_some(&Numbers::ZERO);
    let result = contained(|| match part {
        Some(_) => machine.apply_span(command.body, &mut rows),
        None => machine.apply(command.key, command.body, &mut rows),
    });
    match result {
        Ok(Ok(_)) => Trial::Accepted,
        Ok(Err(error)) => {
            let outcome = (xxh3_64(error.to_string().as_bytes()) as u16).clamp(1, PANICKED - 1);
            let has_reached_state = rows.0.has_reached_rows.get() || rows.0.has_read_time.get();
            if has_reached_state { Trial::Failed(outcome) } else { Trial::AlwaysRejected(outcome) }
        }
        Err(_) => Trial::Failed(PANICKED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `commands` are tried, if each trial takes `nanos`.
    fn trials(budget: &TrialBudget, commands: usize, nanos: i64) -> usize {
        let mut count = 0;
        for _ in 0..commands {
            if budget.earn() {
                budget.spend(nanos);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn quick_commands_are_all_tried() {
        assert_eq!(trials(&TrialBudget::new(), 10_000, EARNED_NANOS), 10_000);
    }

    #[test]
    fn trials_resume_once_the_debt_is_paid() {
        let budget = TrialBudget::new();
        assert_eq!(trials(&budget, 100, CREDIT_NANOS_MAX + 100 * EARNED_NANOS), 1);
        assert!(budget.earn());
    }

    #[test]
    fn slow_trials_get_their_share_and_a_capped_credit() {
        let budget = TrialBudget::new();
        assert_eq!(trials(&budget, 10_000, 0), 10_000);
        // Each costs the share of 100 commands, and the credit pays for five.
        assert_eq!(trials(&budget, 10_000, 100 * EARNED_NANOS), 105);
    }
}
