//! Wing and Gong's search, with Lowe's memory of the states that it has visited.
//!
//! These shortcuts lose no solution, because each write has its own value:
//!
//! - An operation that changes nothing is placed as soon as it fits.
//! - A value that cannot come back is left only when all operations that saw it are placed.
//! - Of the unanswered writes whose values nobody saw, only the first is tried, and only on an absent key.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;

use fastrand::Rng;

use super::model::{ABSENT, Action, NEVER, Operation, origin};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Linearizable,
    Violated,
    /// The search has reached its limit.
    Undecided,
}

/// A state on the present path.
struct Frame {
    value: i64,
    /// The answered operations before this one are all placed.
    first: usize,
    /// What was placed on the way here.
    placed: Vec<usize>,
    /// What is left to try from here, last first.
    choices: Vec<usize>,
}

struct Search {
    /// The answered ones first. Both parts are sorted by the time at which they began.
    operations: Vec<Operation>,
    answered: usize,
    is_placed: Vec<bool>,
    /// A random number for each operation, and the XOR of those that are placed.
    hashes: Vec<u128>,
    hash: u128,
    visited: BTreeSet<(u128, i64)>,
    /// How many operations that are not placed yet need each value.
    needed: BTreeMap<i64, usize>,
    /// By origin, the highest value that anybody saw.
    highest_seen: BTreeMap<i64, i64>,
    /// It is never set or deleted.
    is_counter: bool,
}

/// Visits at most `states_max` states.
pub(crate) fn decide(operations: &[Operation], states_max: usize) -> Verdict {
    let mut search = Search::new(operations);
    let mut path = vec![search.enter(ABSENT, 0, Vec::new())];
    while let Some(frame) = path.last_mut() {
        if frame.first == search.answered {
            return Verdict::Linearizable;
        }
        if search.visited.len() > states_max {
            return Verdict::Undecided;
        }
        let Some(at) = frame.choices.pop() else {
            frame.placed.iter().for_each(|at| search.toggle(*at));
            path.pop();
            continue;
        };
        let (value, first) = (search.operations[at].action.execute(frame.value).0, frame.first);
        search.toggle(at);
        path.push(search.enter(value, first, vec![at]));
    }
    Verdict::Violated
}

impl Search {
    fn new(operations: &[Operation]) -> Search {
        let mut operations = operations.to_vec();
        operations.retain(|operation| operation.is_answered() || operation.action != Action::Get);
        operations.sort_by_key(|operation| (!operation.is_answered(), operation.begun));
        let answered = operations.partition_point(Operation::is_answered);
        let (mut needed, mut highest_seen) = (BTreeMap::new(), BTreeMap::new());
        for value in operations[..answered].iter().filter_map(Operation::value_needed) {
            *needed.entry(value).or_default() += 1;
        }
        for value in operations.iter().filter_map(Operation::value_shown) {
            let highest = highest_seen.entry(origin(value)).or_insert(value);
            *highest = value.max(*highest);
        }
        let mut rng = Rng::with_seed(7);
        Search {
            answered,
            is_placed: vec![false; operations.len()],
            hashes: operations.iter().map(|_| rng.u128(..)).collect(),
            hash: 0,
            visited: BTreeSet::new(),
            needed,
            highest_seen,
            is_counter: operations.iter().all(|it| matches!(it.action, Action::Get | Action::Increment)),
            operations,
        }
    }

    /// Places an operation, or takes it back.
    fn toggle(&mut self, at: usize) {
        self.is_placed[at] ^= true;
        self.hash ^= self.hashes[at];
        let value = self.operations[at].value_needed().filter(|_| at < self.answered);
        if let Some(count) = value.and_then(|value| self.needed.get_mut(&value)) {
            *count = if self.is_placed[at] { *count - 1 } else { *count + 1 };
        }
    }

    /// Places the reads that fit `value`, and lists what may come next.
    fn enter(&mut self, value: i64, mut first: usize, mut placed: Vec<usize>) -> Frame {
        let (mut choices, mut deadline) = (Vec::new(), NEVER);
        let candidates = first..self.answered;
        for at in candidates {
            let operation = self.operations[at];
            if operation.begun > deadline {
                break;
            }
            let fits = operation.apply(value).is_some();
            if !self.is_placed[at] && fits && operation.is_read() {
                self.toggle(at);
                placed.push(at);
            }
            if !self.is_placed[at] {
                deadline = deadline.min(operation.ended);
                choices.extend(fits.then_some(at));
            } else if at == first {
                first += 1;
            }
        }
        if !self.visited.insert((self.hash, value)) {
            return Frame { value, first, placed, choices: Vec::new() };
        }
        let cannot_return = value != ABSENT && (self.is_counter || origin(value) != 0);
        let waiting = if cannot_return { self.needed.get(&value).copied().unwrap_or(0) } else { 0 };
        choices
            .retain(|at| waiting == 0 || waiting == 1 && self.operations[*at].value_needed() == Some(value));
        choices.sort_by_key(|at| {
            let Operation { action, ended, .. } = self.operations[*at];
            (matches!(action, Action::Set(written) if self.is_seen(written)), ended)
        });
        if waiting == 0 {
            self.add_unanswered(value, deadline, &mut choices);
        }
        choices.reverse();
        Frame { value, first, placed, choices }
    }

    fn add_unanswered(&self, value: i64, deadline: u64, choices: &mut Vec<usize>) {
        let (mut has_delete, mut has_increment, mut has_unseen) = (false, false, false);
        let is_outgrown =
            value == ABSENT || self.highest_seen.get(&origin(value)).is_some_and(|seen| *seen > value);
        let begun =
            (self.answered..self.operations.len()).take_while(|at| self.operations[*at].begun <= deadline);
        choices.extend(begun.filter(|at| !self.is_placed[*at]).filter(
            |at| match self.operations[*at].action {
                Action::Delete => value != ABSENT && !replace(&mut has_delete, true),
                Action::Increment => is_outgrown && !replace(&mut has_increment, true),
                Action::SetIfAbsent(written) if self.is_seen(written) => value == ABSENT,
                Action::Set(written) | Action::Swap(written) if self.is_seen(written) => true,
                _ => value == ABSENT && !replace(&mut has_unseen, true),
            },
        ));
    }

    fn is_seen(&self, written: i64) -> bool {
        self.highest_seen.contains_key(&origin(written))
    }
}
