//! A depth-first search for an order that explains a key's history.
//!
//! The problem is NP-complete, so the work is bounded. These rules keep the search small, and none of them
//! loses a solution:
//!
//! - An answer that no write can be the source of ends the search before it starts. That covers stale reads
//!   and lost writes.
//! - An operation that changes nothing is placed as soon as it fits.
//! - A value that cannot come back is left only when all operations that saw it are placed.
//! - Of several equal operations, the one that ends first is placed first. Writes of values that nobody saw
//!   count as equal.
//! - An unanswered write is placed only where the next operation can observe it.
//! - A state is skipped if the search has been there with no more unanswered writes used up.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::rc::Rc;

use super::model::{ABSENT, Action, Operation, number};

/// Stands for every value that no answer depends on. No real value comes near it.
const UNSEEN: i64 = 1 << 62;

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// No order explains the answers up to this time.
    Violated {
        at: u64,
    },
    /// The work ran out. The best order so far ends before this time.
    Undecided {
        at: u64,
    },
}

/// The state after some operations were placed.
#[derive(Clone, Default)]
struct Prefix {
    /// The answered operations from this one on begin after an open one ends.
    next: usize,
    /// The earlier ones that are not placed yet, in ascending order.
    open: Vec<usize>,
    value: i64,
    /// The unanswered writes that were placed, in ascending order.
    used: Rc<Vec<usize>>,
    /// Nothing has observed the last of those yet, so it must not be overwritten.
    awaits_observer: bool,
    /// No answered operation leads on from here, so the unanswered ones are next.
    is_stuck: bool,
}

/// A [`Prefix`] without `used` and `is_stuck`.
type State = (usize, Vec<usize>, i64, bool);

struct Search {
    /// Both lists are sorted by the time at which an operation began.
    answered: Vec<Operation>,
    unanswered: Vec<Operation>,
    /// See [`reach`].
    reach: (i64, i64),
    /// See [`last_observers`].
    last_observers: BTreeMap<i64, usize>,
    /// The sets of unanswered writes with which each state was reached.
    visited: BTreeMap<State, Vec<Rc<Vec<usize>>>>,
    /// Operations looked at or copied. This bounds both time and memory.
    work: usize,
}

/// Decides whether a history is linearizable, in about `work_max` steps at most.
pub fn decide(ops: &[Operation], work_max: usize) -> Verdict {
    let mut ops = simplify(ops);
    ops.sort_by_key(|op| op.begun);
    let (reach, last_observers) = (reach(&ops), last_observers(&ops));
    let (answered, unanswered) = ops.into_iter().partition(Operation::is_answered);
    let mut search =
        Search { answered, unanswered, reach, last_observers, visited: BTreeMap::new(), work: 0 };
    if let Some(op) = search.find_without_source(work_max) {
        return Verdict::Violated { at: op.ended };
    }
    let (mut stack, mut at) = (vec![Prefix { value: ABSENT, ..Prefix::default() }], 0);
    while let Some(mut prefix) = stack.pop() {
        let deadline = search.place_reads(&mut prefix);
        if prefix.open.is_empty() {
            return Verdict::Linearizable;
        }
        at = at.max(deadline);
        if search.work > work_max {
            return Verdict::Undecided { at };
        }
        if take(&mut prefix.is_stuck) {
            search.push_unanswered(&prefix, deadline, &mut stack);
        } else if search.visit(&prefix) {
            // What is pushed last is tried first.
            if !search.is_needed(&prefix, None) {
                stack.push(Prefix { is_stuck: true, ..search.copy(&prefix) });
            }
            search.push_answered(&prefix, &mut stack);
        }
    }
    Verdict::Violated { at }
}

/// How far the unanswered increments can move a value, down and up.
fn reach(ops: &[Operation]) -> (i64, i64) {
    ops.iter().fold((0, 0), |(down, up), op| match op.action {
        Action::Increment(by) if !op.is_answered() => (down + by.min(0), up + by.max(0)),
        _ => (down, up),
    })
}

/// Tells whether any answer can stem from a value.
pub(super) fn seen_values(ops: &[Operation]) -> impl Fn(i64) -> bool + use<> {
    let ((down, up), seen) = (reach(ops), BTreeSet::from_iter(ops.iter().filter_map(Operation::number_seen)));
    move |value| seen.range(value + down..=value + up).next().is_some()
}

/// Drops the unanswered reads, and replaces the values that nobody saw with [`UNSEEN`].
fn simplify(ops: &[Operation]) -> Vec<Operation> {
    let is_seen = seen_values(ops);
    let merged = |value| if is_seen(value) { value } else { UNSEEN };
    let action = |op: &Operation| match op.action {
        Action::Swap(value) if op.is_answered() => Action::Swap(merged(value)),
        Action::Set(value) | Action::Swap(value) => Action::Set(merged(value)),
        Action::SetIfAbsent(value) => Action::SetIfAbsent(merged(value)),
        action => action,
    };
    let ops = ops.iter().filter(|op| op.is_answered() || !op.is_read());
    ops.map(|op| Operation { action: action(op), ..*op }).collect()
}

/// For each value that cannot come back, the last operation that saw it. That holds if values only grow
/// between two writes that replace them, and only one such write can lead to this one.
fn last_observers(ops: &[Operation]) -> BTreeMap<i64, usize> {
    let (mut starts, mut growth) = (vec![0], 0);
    for op in ops {
        match op.action {
            Action::Increment(..0) => return BTreeMap::new(),
            Action::Increment(by) => growth += by,
            _ => starts.extend(op.value_written().map(number)),
        }
    }
    starts.sort_unstable();
    let has_one_start = |value: i64| {
        let lower = starts.partition_point(|start| *start < value.saturating_sub(growth));
        starts.get(lower + 1).is_none_or(|second| *second > value)
    };
    let seen = ops.iter().filter(|op| op.is_answered()).map(Operation::number_seen).enumerate();
    seen.filter_map(|(at, seen)| Some((seen.filter(|it| has_one_start(*it))?, at))).collect()
}

/// Whether an operation can have found `value`, or what unanswered increments made of it.
fn may_follow(op: &Operation, value: i64, (down, up): (i64, i64)) -> bool {
    match op.number_seen() {
        Some(seen) => (down..=up).contains(&seen.saturating_sub(number(value))),
        None => op.apply(value).is_some() || op.apply(0).is_some(),
    }
}

impl Search {
    /// Finds an answer for which every write that fits it was certainly overwritten before it began.
    fn find_without_source(&mut self, work_max: usize) -> Option<Operation> {
        let (answered, reach, work) = (&self.answered, self.reach, Cell::new(0));
        let count = |_: &&Operation| work.set(work.get() + 1);
        let empty_key = Operation { action: Action::Delete, result: 1, begun: 0, ended: 0 };
        let found = answered.iter().take_while(|_| work.get() < work_max / 2).find(|op| {
            let earlier = &answered[..answered.partition_point(|other| other.begun <= op.ended)];
            let unanswered = self.unanswered.iter().take_while(|write| write.begun <= op.ended);
            let mut writes = earlier.iter().rev().chain(unanswered).chain([&empty_key]).inspect(count);
            !writes.any(|write| {
                let Some(value) = write.value_written().filter(|value| may_follow(op, *value, reach)) else {
                    return false;
                };
                let later = &earlier[earlier.partition_point(|other| other.begun <= write.ended)..];
                let mut between = later.iter().inspect(count).filter(|other| other.ended < op.begun);
                between.all(|other| other.is_read() && may_follow(other, value, reach))
            })
        });
        self.work += work.get();
        found.copied()
    }

    /// Opens the operations that may come next, and places those that change nothing. Returns when the first
    /// open one ends.
    fn place_reads(&mut self, prefix: &mut Prefix) -> u64 {
        loop {
            let mut deadline =
                prefix.open.iter().map(|&at| self.answered[at].ended).min().unwrap_or(u64::MAX);
            while let Some(op) = self.answered.get(prefix.next).filter(|op| op.begun <= deadline) {
                deadline = deadline.min(op.ended);
                prefix.open.push(prefix.next);
                prefix.next += 1;
            }
            let before = prefix.open.len();
            self.work += before;
            let fits = |op: &Operation| op.is_read() && op.apply(prefix.value).is_some();
            prefix.open.retain(|&at| !fits(&self.answered[at]));
            if prefix.open.len() == before {
                return deadline;
            }
            prefix.awaits_observer = false;
        }
    }

    /// Records a state. Returns false if an earlier visit could do everything that this one can.
    fn visit(&mut self, prefix: &Prefix) -> bool {
        let state = (prefix.next, prefix.open.clone(), prefix.value, prefix.awaits_observer);
        let visits = self.visited.entry(state).or_default();
        self.work += visits.iter().map(|used| used.len()).sum::<usize>();
        let is_subset =
            |used: &Rc<Vec<usize>>| used.iter().rev().all(|at| prefix.used.binary_search(at).is_ok());
        let is_new = !visits.iter().any(is_subset);
        if is_new {
            visits.push(prefix.used.clone());
        }
        is_new
    }

    /// Whether the value cannot come back, and an operation other than `except` has yet to see it.
    fn is_needed(&self, prefix: &Prefix, except: Option<usize>) -> bool {
        let sees = |&at: &usize| Some(at) != except && self.answered[at].number_seen() == Some(prefix.value);
        let last = self.last_observers.get(&prefix.value);
        last.is_some_and(|last| *last >= prefix.next || prefix.open.iter().any(sees))
    }

    fn push_answered(&mut self, prefix: &Prefix, stack: &mut Vec<Prefix>) {
        let mut open = prefix.open.clone();
        open.sort_by_key(|&at| {
            let Operation { action, ended, .. } = self.answered[at];
            (matches!(action, Action::Set(value) if value != UNSEEN), ended)
        });
        let (first, mut tried) = (stack.len(), Vec::new());
        for at in open {
            let op = self.answered[at];
            let Some(value) = op.apply(prefix.value) else { continue };
            let overwrites = prefix.awaits_observer && matches!(op.action, Action::Set(_));
            // Operations that fit the same value are equal if their actions are.
            if overwrites
                || tried.contains(&op.action)
                || (value != prefix.value && self.is_needed(prefix, Some(at)))
            {
                continue;
            }
            tried.push(op.action);
            let mut longer = Prefix { value, awaits_observer: false, ..self.copy(prefix) };
            longer.open.retain(|&other| other != at);
            stack.push(longer);
        }
        stack[first..].reverse();
    }

    fn push_unanswered(&mut self, prefix: &Prefix, deadline: u64, stack: &mut Vec<Prefix>) {
        let (mut tried, begun) =
            (BTreeSet::new(), self.unanswered.partition_point(|op| op.begun <= deadline));
        self.work += begun;
        let enables =
            |op: &Operation| matches!(op.action, Action::SetIfAbsent(it) if self.may_be_observed(prefix, it));
        let absence_matters = self.unanswered[..begun].iter().any(enables);
        for at in 0..begun {
            let op = self.unanswered[at];
            let Err(place) = prefix.used.binary_search(&at) else { continue };
            let Some(value) = op.apply(prefix.value).filter(|value| *value != prefix.value) else { continue };
            let overwrites = prefix.awaits_observer && matches!(op.action, Action::Set(_) | Action::Delete);
            if overwrites || !tried.insert(op.action) {
                continue;
            }
            self.work += prefix.open.len();
            if self.may_be_observed(prefix, value) || (value == ABSENT && absence_matters) {
                let mut longer = Prefix { value, awaits_observer: true, ..self.copy(prefix) };
                Rc::make_mut(&mut longer.used).insert(place, at);
                stack.push(longer);
            }
        }
    }

    /// Whether an open operation could tell `value`, or what unanswered increments make of it, from the
    /// present value.
    fn may_be_observed(&self, prefix: &Prefix, value: i64) -> bool {
        prefix.open.iter().map(|&at| &self.answered[at]).any(|op| match op.number_seen() {
            Some(_) => may_follow(op, value, self.reach),
            None => op.apply(value).is_some() && op.apply(prefix.value).is_none(),
        })
    }

    fn copy(&mut self, prefix: &Prefix) -> Prefix {
        self.work += 1 + prefix.open.len();
        prefix.clone()
    }
}
