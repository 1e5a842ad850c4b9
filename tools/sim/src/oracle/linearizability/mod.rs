//! Checks at the end of a run that all operations on each key are linearizable.
//!
//! The order in which the groups applied them is tried first. It is verified against the clients' times and answers, not trusted, and
//! takes one pass. Only if it fails does `search` look for another order.

mod history;
mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write;

use logdrive::api::Error;
use logdrive_shard::GroupId;

use self::history::{Answer, KeyOp, is_valid_order};
use self::search::{Verdict, decide};
use crate::check::{CheckResult, Violation};
use crate::machine::range::KeyAction;
use crate::workload::ops::{ClientOp, ClientOpKind, counter_of};
use crate::world::state::{Observer, World};

/// The steps that the search may take for one key: about a second.
const WORK_MAX: usize = 20_000_000;

/// An operation, and its group's count of commands once it had taken effect, if it did.
type Positioned = (KeyOp, Option<u64>);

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
        let header_bytes = 8 + usize::from(world.setup.shape.has_rows);
        for (number, op) in (0..).zip(&world.client_history().ops) {
            let (Some((key, _)), Some(key_op)) = (op.key, key_op(op, header_bytes)) else { continue };
            if world.clients.request_of(number).is_some() {
                continue;
            }
            let position = match key_op.answer {
                Some(_) => counter_of(&op.reply),
                None => world.history.applied_position(number),
            };
            keys.entry((world.cluster.directory[op.group].root, key)).or_default().push((key_op, position));
        }
        keys.into_iter().try_for_each(|((group, key), ops)| {
            check(key, &ops, WORK_MAX).map_err(|broken| broken.in_group(group))
        })
    }
}

/// Converts a history entry; `None` if it constrains nothing or certainly had no effect.
fn key_op(op: &ClientOp, header_bytes: usize) -> Option<KeyOp> {
    let (_, action) = op.key?;
    let unanswered = KeyOp { action, begun: op.begun.1, ended: u64::MAX, answer: None };
    match (op.kind, op.answer) {
        (ClientOpKind::ReadLocal | ClientOpKind::OpenSession, _) => None,
        (_, Some(Ok(_))) => {
            let answer = op.reply.get(header_bytes..).map_or(Answer::Invalid, Answer::decode);
            Some(KeyOp { ended: op.ended?.1, answer: Some(answer), ..unanswered })
        }
        (ClientOpKind::Propose, Some(Err(error))) if error != Error::Indeterminate => None,
        (kind, _) if kind.is_write() => Some(unanswered),
        _ => None,
    }
}

fn check(key: u32, ops: &[Positioned], work_max: usize) -> CheckResult {
    let mut order: Vec<_> =
        ops.iter().filter(|(op, position)| op.answer.is_some() || position.is_some()).collect();
    order.sort_by_key(|(op, position)| (*position, op.action == KeyAction::Get, op.begun));
    if is_valid_order(order.into_iter().map(|(op, _)| op)) {
        return Ok(());
    }
    let ops: Vec<KeyOp> = ops.iter().map(|(op, _)| *op).collect();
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
        let _ = write!(what, "\n  {op}");
    }
    Err(Violation::new(assertion, what))
}
