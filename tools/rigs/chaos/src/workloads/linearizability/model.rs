//! The operations on one key, and what they do when they run one after another.

use std::fmt;

use crate::report::seconds;

/// The value of a key that does not exist.
pub(crate) const ABSENT: i64 = i64::MIN;

/// When an operation with an unknown outcome ends. It may take effect at any time after it began, or never.
pub(crate) const NEVER: u64 = u64::MAX;

/// Each value that is written is another multiple of this, so increments never make one out of another.
pub(crate) const UNIQUE_STEP: i64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Get,
    Set(i64),
    SetIfAbsent(i64),
    /// Sets a value, and returns the old one.
    Swap(i64),
    Delete,
    Increment,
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
            Action::Increment if before == ABSENT => (1, 1),
            Action::Increment => (before.wrapping_add(1), before.wrapping_add(1)),
        }
    }

    pub(super) fn value_written(self) -> Option<i64> {
        match self {
            Action::Set(value) | Action::SetIfAbsent(value) | Action::Swap(value) => Some(value),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) action: Action,
    pub(crate) result: i64,
    pub(crate) begun: u64,
    pub(crate) ended: u64,
}

impl Operation {
    pub(super) fn is_answered(&self) -> bool {
        self.ended != NEVER
    }

    /// The value afterwards; `None` if the result is impossible with the value `before`.
    pub(super) fn apply(&self, before: i64) -> Option<i64> {
        let (after, result) = self.action.execute(before);
        (result == self.result || !self.is_answered()).then_some(after)
    }

    /// Whether its result says that it changed nothing.
    pub(super) fn is_read(&self) -> bool {
        matches!((self.action, self.result), (Action::Get, _) | (Action::SetIfAbsent(_) | Action::Delete, 0))
    }

    /// The value that its result shows, if any.
    pub(super) fn value_shown(&self) -> Option<i64> {
        let shows = matches!(self.action, Action::Get | Action::Swap(_) | Action::Increment);
        (shows && self.is_answered() && self.result != ABSENT).then_some(self.result)
    }

    /// The only value with which its result is possible, if there is one.
    pub(super) fn value_needed(&self) -> Option<i64> {
        match self.action {
            Action::Get | Action::Swap(_) => Some(self.result),
            Action::Increment if self.result != 1 => Some(self.result.wrapping_sub(1)),
            _ => None,
        }
    }
}

/// The write that a value stems from; 0 for what increments made of an absent key.
pub(super) fn origin(value: i64) -> i64 {
    value.div_euclid(UNIQUE_STEP)
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.4}..", seconds(self.begun))?;
        match (self.is_answered(), self.result) {
            (false, _) => write!(out, " {:?}, even if it never happened", self.action),
            (true, ABSENT) => write!(out, "{:.4} {:?} -> nil", seconds(self.ended), self.action),
            (true, result) => write!(out, "{:.4} {:?} -> {result}", seconds(self.ended), self.action),
        }
    }
}
