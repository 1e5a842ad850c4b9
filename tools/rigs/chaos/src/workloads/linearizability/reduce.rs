//! Shrinks a history that is not linearizable until a person can read it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::model::{Action, NEVER, Operation, origin};
use super::search::{Verdict, decide};
use crate::report::{after, now};

const STATES_MAX: usize = 300_000;
const TIME_MAX: Duration = Duration::from_secs(10);

/// Each step only weakens the history: it ends earlier, or no longer insists on an answer. So what is left is a violation of the whole.
pub(crate) fn reduce(operations: &[Operation]) -> Vec<Operation> {
    let is_violated = |operations: &[Operation]| decide(operations, STATES_MAX) == Verdict::Violated;
    let until = |time: u64| -> Vec<Operation> {
        let begun = operations.iter().filter(|operation| operation.begun <= time);
        begun.map(|it| if it.ended > time { Operation { ended: NEVER, ..*it } } else { *it }).collect()
    };
    let mut ends: Vec<u64> = operations.iter().map(|operation| operation.ended).collect();
    ends.sort_unstable();
    let first = ends.partition_point(|time| !is_violated(&until(*time)));
    let mut kept = until(ends.get(first).copied().unwrap_or(NEVER));
    let (deadline, mut size) = (after(TIME_MAX), kept.len());
    while size > 1 {
        size /= 2;
        for start in (0..kept.len()).step_by(size).take_while(|_| now() < deadline) {
            let mut weaker = kept.clone();
            weaker.iter_mut().skip(start).take(size).for_each(|operation| operation.ended = NEVER);
            if weaker != kept && is_violated(&weaker) {
                kept = weaker;
            }
        }
    }
    // Of the writes that may have happened, only those are shown whose values were seen.
    let seen: BTreeSet<i64> = kept.iter().filter_map(Operation::value_shown).map(origin).collect();
    let is_seen = |action: Action| action.value_written().is_some_and(|value| seen.contains(&origin(value)));
    kept.retain(|operation| operation.is_answered() || is_seen(operation.action));
    kept.sort_by_key(|operation| operation.begun);
    kept
}
