//! Checks at the end of a run that all operations on each key are linearizable.
//!
//! The order in which the groups applied them is tried first. It is verified against the clients' times and
//! answers, not trusted, and takes one pass. Only if it fails does a search look for another order.

use std::collections::BTreeMap;
use std::fmt::Write;

use logdrive::api::Error;
use logdrive::kv::Reply;
use logdrive_linear::{ABSENT, Action, INVALID, NEVER, Operation, Verdict, decide, is_valid_order};
use logdrive_shard::GroupId;

use crate::check::{CheckResult, Violation};
use crate::machine::keys::KeyAction;
use crate::workload::ops::{ClientOp, ClientOpKind, counter_of};
use crate::world::state::{Observer, World};

/// The steps that the search may take for one key: about a second.
const WORK_MAX: usize = 20_000_000;

/// An operation, and its group's count of commands once it had taken effect, if it did.
type Positioned = (Operation, Option<u64>);

/// Checks that client histories are linearizable.
#[derive(Default)]
pub struct Linearizability;

impl Observer for Linearizability {
    fn name(&self) -> &'static str {
        "linear"
    }

    fn interrupted(&mut self, world: &World) -> CheckResult {
        self.finished(world)
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        let mut keys: BTreeMap<(GroupId, u32), Vec<Positioned>> = BTreeMap::new();
        // The counter, and the status that the machine over rows adds.
        let header_bytes = 8 + usize::from(world.setup.shape.has_ranges());
        for (number, op) in (0..).zip(&world.client_history().ops) {
            let (Some((key, _)), Some(key_op)) = (op.key, key_op(op, header_bytes)) else { continue };
            if world.clients.request_of(number).is_some() {
                continue;
            }
            let position = match key_op.is_answered() {
                true => counter_of(&op.reply),
                false => world.history.applied_position(number),
            };
            keys.entry((world.cluster.directory[op.group].root, key)).or_default().push((key_op, position));
        }
        keys.into_iter().try_for_each(|((group, key), ops)| {
            check(key, &ops, WORK_MAX).map_err(|broken| broken.in_group(group))
        })
    }
}

/// Converts a history entry; `None` if it constrains nothing or certainly had no effect.
fn key_op(op: &ClientOp, header_bytes: usize) -> Option<Operation> {
    let action = match op.key?.1 {
        KeyAction::Set(value) => Action::Set(value as i64),
        KeyAction::Increment(by) => Action::Increment(by),
        KeyAction::Delete => Action::Delete,
        KeyAction::Get => Action::Get,
    };
    let unanswered = Operation { action, result: 0, begun: op.begun.1, ended: NEVER };
    match (op.kind, op.answer) {
        (ClientOpKind::ReadLocal | ClientOpKind::OpenSession, _) => None,
        (_, Some(Ok(_))) => {
            let result = op.reply.get(header_bytes..).and_then(|reply| result_of(action, reply));
            Some(Operation { ended: op.ended?.1, result: result.unwrap_or(INVALID), ..unanswered })
        }
        (ClientOpKind::Propose, Some(Err(error))) if error != Error::Indeterminate => None,
        (kind, _) if kind.is_write() => Some(unanswered),
        _ => None,
    }
}

fn result_of(action: Action, reply: &[u8]) -> Option<i64> {
    match (action, Reply::decode(reply).ok()?) {
        (Action::Set(_), Reply::Ok) => Some(0),
        (Action::Increment(_) | Action::Delete, Reply::Integer(number)) => Some(number),
        (Action::Get, Reply::Nil) => Some(ABSENT),
        (Action::Get, Reply::Value(text)) => {
            let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
            (number != ABSENT && number.to_string().as_bytes() == text).then_some(number)
        }
        _ => None,
    }
}

fn check(key: u32, ops: &[Positioned], work_max: usize) -> CheckResult {
    let mut order: Vec<_> =
        ops.iter().filter(|(op, position)| op.is_answered() || position.is_some()).collect();
    order.sort_by_key(|(op, position)| (*position, op.action == Action::Get, op.begun));
    if is_valid_order(order.into_iter().map(|(op, _)| op)) {
        return Ok(());
    }
    let ops: Vec<Operation> = ops.iter().map(|(op, _)| *op).collect();
    let (assertion, mut what) = match decide(&ops, work_max) {
        Verdict::Linearizable => return Ok(()),
        Verdict::Violated { at } => {
            ("each key's history is linearizable", format!("key {key}: no order explains event {at}"))
        }
        Verdict::Undecided { at } => (
            "each key's history is decided",
            format!(
                "key {key}: undecided. The applied order does not explain the answers, and {work_max} steps \
                 found no other order that gets past event {at}"
            ),
        ),
    };
    for op in &ops {
        let ended = if op.is_answered() { op.ended.to_string() } else { String::new() };
        let _ = write!(what, "\n  {}..{ended} {op}", op.begun);
    }
    Err(Violation::new(assertion, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_order_is_verified_and_undecided_history_fails() {
        let op =
            |action, result, begun, at| (Operation { action, result, begun, ended: begun + 1 }, Some(at));
        let mut ops =
            vec![op(Action::Get, 8, 5, 2), op(Action::Set(7), 0, 1, 1), op(Action::Set(8), 0, 3, 2)];
        assert_eq!(check(0, &ops, 0), Ok(()), "a correct history needs no search");
        ops[0] = op(Action::Get, 7, 5, 1);
        for (work_max, verdict) in [(WORK_MAX, "linearizable"), (0, "decided")] {
            let broken = check(0, &ops, work_max).unwrap_err();
            assert_eq!(broken.assertion, format!("each key's history is {verdict}"));
            assert!(
                broken.what.ends_with("5..6 Get -> 7\n  1..2 Set(7) -> 0\n  3..4 Set(8) -> 0"),
                "{broken:?}"
            );
        }
    }
}
