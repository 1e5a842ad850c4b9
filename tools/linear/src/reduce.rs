//! Shrinks a history that is not linearizable until a person can read it.

use super::model::{ABSENT, NEVER, Operation};
use super::search::{Verdict, decide, seen_values};

const WORK_MAX: usize = 20_000_000;

/// Each step only weakens the history: it ends earlier, or no longer insists on an answer. So what is left is
/// a violation of the whole.
pub fn reduce(operations: &[Operation], has_time: impl Fn() -> bool) -> Vec<Operation> {
    let is_violated = |ops: &[Operation]| matches!(decide(ops, WORK_MAX), Verdict::Violated { .. });
    let until = |time: u64| -> Vec<Operation> {
        let begun = operations.iter().filter(|operation| operation.begun <= time);
        begun.map(|it| if it.ended > time { Operation { ended: NEVER, ..*it } } else { *it }).collect()
    };
    let mut ends: Vec<u64> = operations.iter().map(|operation| operation.ended).collect();
    ends.sort_unstable();
    let first = ends.partition_point(|time| !is_violated(&until(*time)));
    let mut kept = until(ends.get(first).copied().unwrap_or(NEVER));
    let mut size = kept.len();
    while size > 1 {
        size /= 2;
        for start in (0..kept.len()).step_by(size).take_while(|_| has_time()) {
            let mut weaker = kept.clone();
            weaker.iter_mut().skip(start).take(size).for_each(|operation| operation.ended = NEVER);
            if weaker != kept && is_violated(&weaker) {
                kept = weaker;
            }
        }
    }
    // Of the writes that may have happened, only those are shown whose values were seen.
    let is_seen = seen_values(&kept);
    kept.retain(|op| op.is_answered() || op.value_written().is_some_and(|it| it != ABSENT && is_seen(it)));
    kept.sort_by_key(|operation| operation.begun);
    kept
}
