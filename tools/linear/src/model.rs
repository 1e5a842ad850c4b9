//! The operations on one key, and what they do when they run one after another.

use std::fmt;

/// The value of a key that does not exist.
pub const ABSENT: i64 = i64::MIN;

/// When an operation with an unknown outcome ends. It may take effect at any time after it began, or never.
pub const NEVER: u64 = u64::MAX;

/// A result that no operation can have.
pub const INVALID: i64 = i64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Get,
    Set(i64),
    SetIfAbsent(i64),
    /// Sets a value, and returns the old one.
    Swap(i64),
    Delete,
    Increment(i64),
}

impl Action {
    /// The new value and the result.
    pub(super) fn execute(self, before: i64) -> (i64, i64) {
        match self {
            Action::Get => (before, before),
            Action::Set(value) => (value, 0),
            Action::SetIfAbsent(value) if before == ABSENT => (value, 1),
            Action::SetIfAbsent(_) => (before, 0),
            Action::Swap(value) => (value, before),
            Action::Delete => (ABSENT, (before != ABSENT).into()),
            Action::Increment(by) => {
                let sum = number(before).saturating_add(by);
                (sum, sum)
            }
        }
    }
}

/// What an increment takes a value for.
pub(super) fn number(value: i64) -> i64 {
    if value == ABSENT { 0 } else { value }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub action: Action,
    pub result: i64,
    pub begun: u64,
    pub ended: u64,
}

impl Operation {
    pub fn is_answered(&self) -> bool {
        self.ended != NEVER
    }

    /// The value afterwards; `None` if the result is impossible with the value `before`.
    pub(super) fn apply(&self, before: i64) -> Option<i64> {
        let (after, result) = self.action.execute(before);
        (result == self.result || !self.is_answered()).then_some(after)
    }

    /// Whether it is known to have changed nothing.
    pub(super) fn is_read(&self) -> bool {
        match self.action {
            Action::SetIfAbsent(_) | Action::Delete => self.is_answered() && self.result == 0,
            action => action == Action::Get,
        }
    }

    /// The number that the key held just before, if the result tells.
    pub(super) fn number_seen(&self) -> Option<i64> {
        match self.action {
            _ if !self.is_answered() || self.result == ABSENT => None,
            Action::Get | Action::Swap(_) => Some(self.result),
            Action::Increment(by) => Some(self.result.saturating_sub(by)),
            _ => None,
        }
    }

    /// The value that it leaves, if it is a write that tells.
    pub(super) fn value_written(&self) -> Option<i64> {
        match self.action {
            _ if self.is_read() => None,
            Action::Increment(_) => self.is_answered().then_some(self.result),
            action => Some(action.execute(ABSENT).0),
        }
    }
}

/// Whether `order` respects real time and the model. If it has every answered operation, that proves the
/// history linearizable.
pub fn is_valid_order<'a>(order: impl IntoIterator<Item = &'a Operation>) -> bool {
    let state = order.into_iter().try_fold((ABSENT, 0), |(value, latest_begin), op| {
        let after = op.apply(value).filter(|_| op.ended >= latest_begin)?;
        Some((after, op.begun.max(latest_begin)))
    });
    state.is_some()
}

/// Without the times, whose unit only the caller knows.
impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.result {
            _ if !self.is_answered() => write!(out, "{:?}, even if it never happened", self.action),
            ABSENT => write!(out, "{:?} -> nil", self.action),
            INVALID => write!(out, "{:?} -> an invalid reply", self.action),
            result => write!(out, "{:?} -> {result}", self.action),
        }
    }
}
