//! The operations on one key, and the sequential model that they must fit.

use std::fmt;

use logdrive::kv::Reply;

use crate::machine::range::KeyAction;

/// What a key holds. All values are small integers.
pub(super) type Value = Option<i64>;

/// A decoded reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Ok,
    Integer(i64),
    Value(Value),
    /// No operation may reply this way.
    Invalid,
}

impl Answer {
    pub(super) fn decode(reply: &[u8]) -> Answer {
        let number = |text: &[u8]| {
            let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
            (number.to_string().as_bytes() == text).then_some(Answer::Value(Some(number)))
        };
        match Reply::decode(reply) {
            Ok(Reply::Ok) => Answer::Ok,
            Ok(Reply::Integer(number)) => Answer::Integer(number),
            Ok(Reply::Nil) => Answer::Value(None),
            Ok(Reply::Value(text)) => number(text).unwrap_or(Answer::Invalid),
            _ => Answer::Invalid,
        }
    }
}

/// An operation on a key. Its times are event numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KeyOp {
    pub(super) action: KeyAction,
    pub(super) begun: u64,
    /// `u64::MAX` without an answer.
    pub(super) ended: u64,
    /// Without an answer, it may take effect at any time after it began, or never.
    pub(super) answer: Option<Answer>,
}

impl KeyOp {
    /// The value after this operation; `None` if its answer is impossible with the value `before`.
    pub(super) fn apply(&self, before: Value) -> Option<Value> {
        let (after, expected) = execute(self.action, before);
        self.answer.is_none_or(|answer| answer == expected).then_some(after)
    }
}

/// The model: returns the new value and the answer.
pub(super) fn execute(action: KeyAction, before: Value) -> (Value, Answer) {
    match action {
        KeyAction::Set(value) => (Some(value as i64), Answer::Ok),
        KeyAction::Delete => (None, Answer::Integer(before.is_some().into())),
        KeyAction::Get => (before, Answer::Value(before)),
        KeyAction::Increment(by) => {
            let sum = before.unwrap_or(0).saturating_add(by);
            (Some(sum), Answer::Integer(sum))
        }
    }
}

/// Whether `order` respects real time and the model. If it has every answered operation, that proves the history linearizable.
pub(super) fn is_valid_order<'a>(order: impl IntoIterator<Item = &'a KeyOp>) -> bool {
    let state = order.into_iter().try_fold((None, 0), |(value, latest_begin), op| {
        let after = op.apply(value).filter(|_| op.ended >= latest_begin)?;
        Some((after, op.begun.max(latest_begin)))
    });
    state.is_some()
}

impl fmt::Display for KeyOp {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.answer {
            Some(answer) => write!(out, "{}..{} {:?} -> {answer:?}", self.begun, self.ended, self.action),
            None => write!(out, "{}.. {:?} -> unknown", self.begun, self.action),
        }
    }
}
