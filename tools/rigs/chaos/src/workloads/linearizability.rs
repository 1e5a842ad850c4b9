//! Counts and reports the verdicts on the keys' histories.

use std::time::Duration;

pub(super) use logdrive_linear::{ABSENT, Action, INVALID, NEVER, Operation};
use logdrive_linear::{Verdict, decide, reduce};

use crate::report::{after, count, now, say, seconds};

/// The steps that the search may take for one key.
const WORK_MAX: usize = 200_000_000;
const REDUCTION_MAX: Duration = Duration::from_secs(10);

pub(super) fn is_violated(key: &str, operations: &[Operation]) -> bool {
    let verdict = decide(operations, WORK_MAX);
    match verdict {
        Verdict::Linearizable => count("keys", "linearizable"),
        Verdict::Violated { .. } => count("keys", "violated"),
        Verdict::Undecided { .. } => {
            count("keys", "undecided");
            say(format_args!("the {} operations on {key} are undecided", operations.len()));
        }
    }
    matches!(verdict, Verdict::Violated { .. })
}

/// The few operations that show a violation, each on a new line.
pub(super) fn evidence(operations: &[Operation]) -> String {
    let deadline = after(REDUCTION_MAX);
    let line = |op: &Operation| {
        let ended = if op.is_answered() { format!("{:.4}", seconds(op.ended)) } else { String::new() };
        format!("\n    {:.4}..{ended} {op}", seconds(op.begun))
    };
    reduce(operations, || now() < deadline).iter().take(24).map(line).collect()
}
