//! A depth-first search for an order that explains a key's history.
//!
//! The problem is NP-complete, so the work is bounded. These rules keep the search small, and none of them loses a solution:
//!
//! - An answer that no write can be the source of ends the search before it starts. That covers stale reads and lost writes.
//! - An operation that changes nothing is placed as soon as it fits.
//! - Of several equal operations, the one that ends first is placed first. Writes of values that nobody saw count as equal.
//! - An unanswered write is placed only where the next operation can observe it.
//! - A state is skipped if the search has been there with no more unanswered writes used up.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use super::history::{Answer, KeyOp, Value};
use crate::machine::range::KeyAction;

/// Stands for every value that no answer depends on. No real value comes near it.
const UNSEEN: u64 = 1 << 62;

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Linearizable,
    /// No order explains the answers up to this event.
    Violated {
        at: u64,
    },
    /// The work ran out. The best order so far ends before this event.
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
    value: Value,
    /// The unanswered writes that were placed, in ascending order.
    used: Vec<usize>,
    /// Nothing has observed the last of those yet, so it must not be overwritten.
    awaits_observer: bool,
}

/// A [`Prefix`] without its `used`.
type State = (usize, Vec<usize>, Value, bool);

struct Search {
    /// Both lists are sorted by the time at which an operation began.
    answered: Vec<KeyOp>,
    unanswered: Vec<KeyOp>,
    /// See [`reach`].
    reach: (i64, i64),
    /// The sets of unanswered writes with which each state was reached.
    visited: BTreeMap<State, Vec<Vec<usize>>>,
    /// Operations looked at or copied. This bounds both time and memory.
    work: usize,
}

/// Decides whether a history is linearizable, in about `work_max` steps at most.
pub(super) fn decide(ops: &[KeyOp], work_max: usize) -> Verdict {
    let reach = reach(ops);
    let mut ops = merge_unseen_values(ops, reach);
    ops.sort_by_key(|op| op.begun);
    let (answered, unanswered) = ops.into_iter().partition(|op| op.answer.is_some());
    let mut search = Search { answered, unanswered, reach, visited: BTreeMap::new(), work: 0 };
    if let Some(op) = search.find_without_source(work_max) {
        return Verdict::Violated { at: op.ended };
    }
    let (mut stack, mut at) = (vec![Prefix::default()], 0);
    while let Some(mut prefix) = stack.pop() {
        let deadline = search.place_reads(&mut prefix);
        if prefix.open.is_empty() {
            return Verdict::Linearizable;
        }
        at = at.max(deadline);
        if search.work > work_max {
            return Verdict::Undecided { at };
        }
        if search.visit(&prefix) {
            // What is pushed last is tried first.
            search.push_unanswered(&prefix, deadline, &mut stack);
            search.push_answered(&prefix, &mut stack);
        }
    }
    Verdict::Violated { at }
}

/// How far the unanswered increments can move a value, down and up.
fn reach(ops: &[KeyOp]) -> (i64, i64) {
    ops.iter().fold((0, 0), |(down, up), op| match (op.action, op.answer) {
        (KeyAction::Increment(by), None) => (down + by.min(0), up + by.max(0)),
        _ => (down, up),
    })
}

/// The number that the key held just before an operation, if its answer tells.
fn number_seen(op: &KeyOp) -> Option<i64> {
    match (op.action, op.answer?) {
        (KeyAction::Get, Answer::Value(value)) => value,
        (KeyAction::Increment(by), Answer::Integer(sum)) => Some(sum.saturating_sub(by)),
        _ => None,
    }
}

/// Replaces the values that no answer can stem from with [`UNSEEN`].
fn merge_unseen_values(ops: &[KeyOp], (down, up): (i64, i64)) -> Vec<KeyOp> {
    let seen: BTreeSet<i64> = ops.iter().filter_map(number_seen).collect();
    let is_seen = |value: i64| seen.range(value + down..=value + up).next().is_some();
    let merge = |op: &KeyOp| match op.action {
        KeyAction::Set(value) if !is_seen(value as i64) => KeyOp { action: KeyAction::Set(UNSEEN), ..*op },
        _ => *op,
    };
    ops.iter().map(merge).collect()
}

/// Whether an operation can have found `value`, or what unanswered increments made of it.
fn may_follow(op: &KeyOp, value: Value, (down, up): (i64, i64)) -> bool {
    match number_seen(op) {
        Some(seen) => (down..=up).contains(&seen.saturating_sub(value.unwrap_or(0))),
        None => op.apply(value).is_some() || op.apply(Some(0)).is_some(),
    }
}

/// The value that an operation leaves, if it is a write that tells.
fn value_written(op: &KeyOp) -> Option<Value> {
    match (op.action, op.answer) {
        (KeyAction::Set(value), _) => Some(Some(value as i64)),
        (KeyAction::Delete, _) => Some(None),
        (KeyAction::Increment(_), Some(Answer::Integer(sum))) => Some(Some(sum)),
        _ => None,
    }
}

impl Search {
    /// Finds an answer for which every write that fits it was certainly overwritten before it began.
    fn find_without_source(&mut self, work_max: usize) -> Option<KeyOp> {
        let (answered, reach, work) = (&self.answered, self.reach, Cell::new(0));
        let count = |_: &&KeyOp| work.set(work.get() + 1);
        let empty_key = KeyOp { action: KeyAction::Delete, begun: 0, ended: 0, answer: None };
        let found = answered.iter().take_while(|_| work.get() < work_max / 2).find(|op| {
            let earlier = &answered[..answered.partition_point(|other| other.begun <= op.ended)];
            let unanswered = self.unanswered.iter().take_while(|write| write.begun <= op.ended);
            let mut writes = earlier.iter().rev().chain(unanswered).chain([&empty_key]).inspect(count);
            !writes.any(|write| {
                let Some(value) = value_written(write).filter(|value| may_follow(op, *value, reach)) else {
                    return false;
                };
                let later = &earlier[earlier.partition_point(|other| other.begun <= write.ended)..];
                let mut between = later.iter().inspect(count).filter(|other| other.ended < op.begun);
                between.all(|other| other.action == KeyAction::Get && may_follow(other, value, reach))
            })
        });
        self.work += work.get();
        found.copied()
    }

    /// Opens the operations that may come next, and places those that change nothing. Returns when the first open one ends.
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
            prefix.open.retain(|&at| {
                let op = &self.answered[at];
                let is_read = matches!(
                    (op.action, op.answer),
                    (KeyAction::Get, _) | (KeyAction::Delete, Some(Answer::Integer(0)))
                );
                !is_read || op.apply(prefix.value).is_none()
            });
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
        self.work += visits.iter().map(Vec::len).sum::<usize>();
        let is_subset = |used: &Vec<usize>| used.iter().all(|at| prefix.used.binary_search(at).is_ok());
        let is_new = !visits.iter().any(is_subset);
        if is_new {
            visits.push(prefix.used.clone());
        }
        is_new
    }

    fn push_answered(&mut self, prefix: &Prefix, stack: &mut Vec<Prefix>) {
        let mut open = prefix.open.clone();
        open.sort_by_key(|&at| self.answered[at].ended);
        let (first, mut tried) = (stack.len(), Vec::new());
        for at in open {
            let op = self.answered[at];
            let Some(value) = op.apply(prefix.value) else { continue };
            let overwrites = prefix.awaits_observer && matches!(op.action, KeyAction::Set(_));
            // Operations that fit the same value are equal if their actions are.
            if overwrites || tried.contains(&op.action) {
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
        let mut tried = Vec::new();
        for at in 0..self.unanswered.partition_point(|op| op.begun <= deadline) {
            self.work += 1;
            let op = self.unanswered[at];
            let Err(place) = prefix.used.binary_search(&at) else { continue };
            let Some(value) = op.apply(prefix.value).filter(|value| *value != prefix.value) else { continue };
            let overwrites = prefix.awaits_observer && !matches!(op.action, KeyAction::Increment(_));
            if overwrites || tried.contains(&op.action) || !self.may_be_observed(prefix, value) {
                continue;
            }
            tried.push(op.action);
            let mut longer = Prefix { value, awaits_observer: true, ..self.copy(prefix) };
            longer.used.insert(place, at);
            stack.push(longer);
        }
    }

    /// Whether an open operation could tell `value`, or what unanswered increments make of it, from the present value.
    fn may_be_observed(&mut self, prefix: &Prefix, value: Value) -> bool {
        self.work += prefix.open.len();
        prefix.open.iter().map(|&at| &self.answered[at]).any(|op| match number_seen(op) {
            Some(_) => may_follow(op, value, self.reach),
            None => op.apply(value).is_some() && op.apply(prefix.value).is_none(),
        })
    }

    fn copy(&mut self, prefix: &Prefix) -> Prefix {
        self.work += 1 + prefix.open.len() + prefix.used.len();
        prefix.clone()
    }
}
