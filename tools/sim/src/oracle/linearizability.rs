//! Checks per-key linearizability at the end of a run, with the same checker as the consensus tests. Its cost
//! grows with the number of unanswered operations, so keys with many are skipped, and long histories are cut
//! at a point with nothing in flight.

use std::collections::BTreeMap;

use logdrive::api::Error;
use logdrive::kv::Reply;
use logdrive_shard::GroupId;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History as Recorded};
use todc_utils::specifications::Specification;

use crate::observer::{CheckResult, Observer, ensure};
use crate::ops::{ClientOp, ClientOpKind, KeyAction};
use crate::world::World;

/// Maximum number of operations checked per key, earliest first.
const OPS_MAX: usize = 48;
/// Keys with more unknown outcomes than this are skipped.
const UNKNOWN_MAX: usize = 6;

/// An operation on a key and its reply; `None` if the outcome is unknown.
#[derive(Clone, Debug, PartialEq)]
struct KeyOp {
    action: KeyAction,
    reply: Option<Vec<u8>>,
}

/// The sequential model of one key.
struct KeyModel;

impl Specification for KeyModel {
    type State = Option<Vec<u8>>;
    type Operation = KeyOp;

    fn init() -> Self::State {
        None
    }

    fn apply(key_op: &KeyOp, state: &Self::State) -> (bool, Self::State) {
        let mut expected = Vec::new();
        let after = take(key_op.action, state, &mut expected);
        (key_op.reply.as_ref().is_none_or(|reply| *reply == expected), after)
    }
}

/// Writes an action's expected reply into `reply` and returns the new value.
fn take(action: KeyAction, state: &Option<Vec<u8>>, reply: &mut Vec<u8>) -> Option<Vec<u8>> {
    let state = state.clone();
    let (answer, after) = match action {
        KeyAction::Set(value) => (Reply::Ok, Some(value.to_string().into_bytes())),
        KeyAction::Delete => (Reply::Integer(i64::from(state.is_some())), None),
        KeyAction::Get => {
            match &state {
                Some(value) => Reply::Value(value).encode(reply),
                None => Reply::Nil.encode(reply),
            }
            return state;
        }
        KeyAction::Increment(by) => {
            // All values are small integers, so this cannot overflow.
            let before = state.as_deref().and_then(|bytes| std::str::from_utf8(bytes).ok()?.parse().ok());
            let sum = before.unwrap_or(0_i64) + by;
            (Reply::Integer(sum), Some(sum.to_string().into_bytes()))
        }
    };
    answer.encode(reply);
    after
}

/// An operation with the event sequence numbers of its call and, if answered, its response.
struct TimedKeyOp {
    key_op: KeyOp,
    begun: u64,
    ended: Option<u64>,
}

/// Converts a history entry; `None` if it constrains nothing or certainly had no effect.
fn timed(op: &ClientOp) -> Option<TimedKeyOp> {
    let (_, action) = op.key?;
    let begun = op.begun.1;
    let unknown = TimedKeyOp { key_op: KeyOp { action, reply: None }, begun, ended: None };
    match (op.kind, op.answer) {
        (ClientOpKind::ReadLocal | ClientOpKind::OpenSession, _) => None,
        (_, Some(Ok(_))) => {
            let reply = op.reply.get(8..).map(<[u8]>::to_vec);
            Some(TimedKeyOp {
                key_op: KeyOp { action, reply },
                begun,
                ended: op.ended.map(|(_, place)| place),
            })
        }
        (ClientOpKind::Propose, Some(Err(error))) if error != Error::Indeterminate => None,
        (kind, _) if kind.is_write() => Some(unknown),
        _ => None,
    }
}

/// The longest prefix of a key's operations that can be checked alone: all later operations began after its
/// last response. Returns `None` if it has too many unknown outcomes.
fn window(ops: &[TimedKeyOp]) -> Option<&[TimedKeyOp]> {
    let (mut end, mut latest) = (0, 0);
    for (count, op) in ops.iter().enumerate() {
        if op.begun > latest {
            end = count;
        }
        if count == OPS_MAX {
            break;
        }
        latest = latest.max(op.ended.unwrap_or(0));
        if count + 1 == ops.len() {
            end = ops.len();
        }
    }
    let window = &ops[..end];
    let unknown = window.iter().filter(|op| op.ended.is_none()).count();
    (unknown <= UNKNOWN_MAX && !window.is_empty()).then_some(window)
}

fn is_linearizable(ops: &[TimedKeyOp]) -> bool {
    let mut events: Vec<(u64, usize, Action<KeyOp>)> = Vec::new();
    for (process, op) in ops.iter().enumerate() {
        events.push((op.begun, process, Action::Call(KeyOp { reply: None, ..op.key_op.clone() })));
        // Unanswered operations complete last, where they constrain nothing.
        events.push((op.ended.unwrap_or(u64::MAX), process, Action::Response(op.key_op.clone())));
    }
    events.sort_by_key(|(place, process, action)| (*place, *process, matches!(action, Action::Response(_))));
    let actions = events.into_iter().map(|(_, process, action)| (process, action)).collect();
    WGLChecker::<KeyModel>::is_linearizable(Recorded::from_actions(actions))
}

/// Checks that client histories are linearizable.
#[derive(Default)]
pub struct Linearizability;

impl Observer for Linearizability {
    fn name(&self) -> &'static str {
        "linear"
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        let mut keys: BTreeMap<(GroupId, u32), Vec<TimedKeyOp>> = BTreeMap::new();
        for op in &world.client_history().ops {
            if let (Some((key, _)), Some(timed)) = (op.key, timed(op)) {
                keys.entry((world.directory[op.group].root, key)).or_default().push(timed);
            }
        }
        for ((group, key), ops) in keys {
            let Some(ops) = window(&ops) else { continue };
            ensure(is_linearizable(ops), "each key's history is linearizable", || {
                let told = ops.iter().map(|op| format!("{}..{:?} {:?}", op.begun, op.ended, op.key_op));
                format!("key {key}: {}", told.collect::<Vec<_>>().join("; "))
            })
            .map_err(|broken| broken.in_group(group))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timed(action: KeyAction, value: Option<Reply<'_>>, begun: u64, ended: u64) -> TimedKeyOp {
        let reply = value.map(|value| {
            let mut bytes = Vec::new();
            value.encode(&mut bytes);
            bytes
        });
        let ended = reply.is_some().then_some(ended);
        TimedKeyOp { key_op: KeyOp { action, reply }, begun, ended }
    }

    #[test]
    fn a_read_that_misses_a_write_is_seen() {
        let set = timed(KeyAction::Set(7), Some(Reply::Ok), 1, 2);
        assert!(is_linearizable(&[set, timed(KeyAction::Get, Some(Reply::Value(b"7")), 3, 4)]));
        let set = timed(KeyAction::Set(7), Some(Reply::Ok), 1, 2);
        assert!(!is_linearizable(&[set, timed(KeyAction::Get, Some(Reply::Nil), 3, 4)]));
    }

    #[test]
    fn an_unknown_outcome_may_be_either_and_nothing_else() {
        for (seen, holds) in [(&b"1"[..], true), (b"4", true), (b"3", false)] {
            let ops = [
                timed(KeyAction::Increment(1), Some(Reply::Integer(1)), 1, 2),
                timed(KeyAction::Increment(3), None, 3, 0),
                timed(KeyAction::Get, Some(Reply::Value(seen)), 5, 6),
            ];
            assert_eq!(is_linearizable(&ops), holds, "{seen:?}");
        }
    }

    #[test]
    fn windows_end_where_nothing_is_under_way() {
        let mut ops = vec![timed(KeyAction::Delete, Some(Reply::Integer(0)), 1, 1_000)];
        for number in 0..OPS_MAX as u64 + 10 {
            let begun = 2 + 2 * number;
            ops.push(timed(KeyAction::Set(number), Some(Reply::Ok), begun, begun + 1));
        }
        assert!(window(&ops).is_none(), "one operation spans the whole history");
        assert_eq!(window(&ops[1..]).unwrap().len(), OPS_MAX);
        assert_eq!(window(&ops[1..8]).unwrap().len(), 7);
    }
}
