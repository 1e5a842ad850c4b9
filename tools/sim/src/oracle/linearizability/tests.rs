use logdrive_shard::Random;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use super::history::{Value, execute};
use super::*;

fn answered(action: KeyAction, answer: Answer, begun: u64, ended: u64) -> KeyOp {
    KeyOp { action, begun, ended, answer: Some(answer) }
}

fn unanswered(action: KeyAction, begun: u64) -> KeyOp {
    KeyOp { action, begun, ended: u64::MAX, answer: None }
}

fn read(value: Value, begun: u64, ended: u64) -> KeyOp {
    answered(KeyAction::Get, Answer::Value(value), begun, ended)
}

/// A correct history of `count` operations. About `overlap` are in flight at a time, and one write in `lost_one_in` gets no answer.
fn correct_history(random: &mut Random, count: u64, overlap: u64, lost_one_in: u64) -> Vec<Positioned> {
    let (mut ops, mut value, mut commands) = (Vec::new(), None, 0);
    for number in 0..count {
        let action = match random.below(8) {
            0..3 => KeyAction::Get,
            3 => KeyAction::Delete,
            4 | 5 => KeyAction::Increment(1 + random.below(3) as i64),
            _ => KeyAction::Set(5 * number),
        };
        // Calls have even times and answers odd ones, so that they never coincide.
        let at = 4 * (overlap + number);
        let (begun, ended) = (at - 2 * random.below(2 * overlap), at + 1 + 2 * random.below(2 * overlap));
        let is_lost = action != KeyAction::Get && random.below(lost_one_in) == 0;
        if is_lost && random.below(2) == 0 {
            ops.push((unanswered(action, begun), None));
            continue;
        }
        let (after, answer) = execute(action, value);
        (value, commands) = (after, commands + u64::from(action != KeyAction::Get));
        let op = if is_lost { unanswered(action, begun) } else { answered(action, answer, begun, ended) };
        ops.push((op, Some(commands)));
    }
    ops
}

fn without_positions(ops: &[Positioned]) -> Vec<KeyOp> {
    ops.iter().map(|(op, _)| *op).collect()
}

struct Model;

impl Specification for Model {
    type State = Value;
    type Operation = KeyOp;

    fn init() -> Value {
        None
    }

    fn apply(op: &KeyOp, before: &Value) -> (bool, Value) {
        op.apply(*before).map_or((false, *before), |after| (true, after))
    }
}

/// The verdict of Wing and Gong's search, which has no shortcuts.
fn reference_verdict(ops: &[KeyOp]) -> bool {
    let calls = ops.iter().enumerate().map(|(at, op)| (op.begun, at, Action::Call(*op)));
    let responses = ops.iter().enumerate().map(|(at, op)| (op.ended, at, Action::Response(*op)));
    let mut events: Vec<_> = calls.chain(responses).collect();
    events.sort_by_key(|event| event.0);
    let actions = events.into_iter().map(|(_, at, action)| (at, action)).collect();
    WGLChecker::<Model>::is_linearizable(History::from_actions(actions))
}

#[test]
fn verdicts_match_an_exhaustive_search() {
    let (mut random, mut violations) = (Random::new(1), 0);
    for _ in 0..20_000 {
        let (count, overlap) = (2 + random.below(9), 1 + random.below(4));
        let lost_one_in = 2 + random.below(5);
        let mut ops = correct_history(&mut random, count, overlap, lost_one_in);
        for _ in 0..random.below(3) {
            let (op, _) = &mut ops[random.below(count) as usize];
            let other = (random.below(4) > 0).then(|| random.below(5 * count) as i64);
            op.answer = op.answer.map(|_| execute(op.action, other).1);
        }
        let history = without_positions(&ops);
        let expected = reference_verdict(&history);
        let verdict = decide(&history, WORK_MAX);
        assert!(!matches!(verdict, Verdict::Undecided { .. }), "{history:#?}");
        assert_eq!(verdict == Verdict::Linearizable, expected, "{history:#?}");
        assert_eq!(check(0, &ops, WORK_MAX).is_ok(), expected, "{ops:#?}");
        violations += u32::from(!expected);
    }
    assert!((4_000..16_000).contains(&violations), "{violations} histories were violations");
}

#[test]
fn an_unanswered_write_takes_effect_once_or_never() {
    for (seen, holds) in [(1, true), (4, true), (3, false), (7, false)] {
        let ops = [
            answered(KeyAction::Increment(1), Answer::Integer(1), 1, 2),
            unanswered(KeyAction::Increment(3), 3),
            read(Some(seen), 5, 6),
        ];
        assert_eq!(decide(&ops, WORK_MAX) == Verdict::Linearizable, holds, "{seen}");
    }
}

#[test]
fn a_correct_history_needs_no_search() {
    let ops = correct_history(&mut Random::new(2), 50_000, 100, 10);
    assert_eq!(check(0, &ops, 0), Ok(()));
}

#[test]
fn stale_reads_and_lost_writes_are_found_in_long_history() {
    let mut ops = correct_history(&mut Random::new(3), 2_000, 4, 50);
    ops.push((answered(KeyAction::Set(70_000), Answer::Ok, 10_000, 10_001), Some(5_000)));
    ops.push((answered(KeyAction::Set(80_000), Answer::Ok, 10_002, 10_003), Some(5_001)));
    let increment = |sum| answered(KeyAction::Increment(1), Answer::Integer(sum), 10_004, 10_005);
    for (last, position, holds) in [
        (read(Some(80_000), 10_004, 10_005), 5_001, true),
        (read(Some(70_000), 10_004, 10_005), 5_000, false),
        (increment(80_001), 5_002, true),
        (increment(70_001), 5_002, false),
    ] {
        let checked = check(0, &[&ops[..], &[(last, Some(position))]].concat(), WORK_MAX);
        let found = checked.err().map(|broken| (broken.assertion, broken.what.contains("event 10005")));
        assert_eq!(found, (!holds).then_some(("each key's history is linearizable", true)), "{last}");
    }
}

#[test]
fn an_undecided_history_fails_and_is_printed() {
    // The last two reads cannot both be right, which shows only after every order of the writes has been tried.
    let writes = (0..40).map(|value| answered(KeyAction::Set(value), Answer::Ok, 1, 2));
    let reads = (0..40).map(|value| read(Some(value), 1, 2));
    let ops: Vec<_> = writes
        .chain(reads)
        .chain([read(Some(0), 3, 4), read(Some(1), 3, 4)])
        .map(|op| (op, Some(0)))
        .collect();
    let broken = check(7, &ops, 100_000).unwrap_err();
    assert_eq!(broken.assertion, "each key's history is decided");
    assert!(broken.what.starts_with("key 7: undecided"), "{}", broken.what);
    assert!(ops.iter().all(|(op, _)| broken.what.contains(&op.to_string())), "{}", broken.what);
}

/// Parses a line of a report about an answered operation.
fn parse(line: &str) -> KeyOp {
    let words: Vec<&str> = line.split([' ', '.', '(', ')']).filter(|word| !word.is_empty()).collect();
    let action = match words[2..] {
        ["Set", value, ..] => KeyAction::Set(value.parse().unwrap()),
        ["Increment", by, ..] => KeyAction::Increment(by.parse().unwrap()),
        ["Delete", ..] => KeyAction::Delete,
        _ => KeyAction::Get,
    };
    let answer = match words[..] {
        [.., "Integer", number] => Answer::Integer(number.parse().unwrap()),
        [.., "Some", number] => Answer::Value(number.parse().ok()),
        [.., "None"] => Answer::Value(None),
        _ => Answer::Ok,
    };
    let op = answered(action, answer, words[0].parse().unwrap(), words[1].parse().unwrap());
    assert_eq!(op.to_string(), line);
    op
}

/// A simulated group held 38 writes of one key while it served reads, and then answered them all. Its orders are too many to try.
#[test]
fn stalled_group_history_is_decided_without_apply_order() {
    let mut ops: Vec<KeyOp> = include_str!("stalled_group.txt").lines().map(parse).collect();
    assert_eq!(decide(&ops, 20_000), Verdict::Linearizable);
    let read = ops.iter_mut().find(|op| op.begun == 1622).unwrap();
    read.answer = Some(Answer::Value(None));
    assert_eq!(decide(&ops, WORK_MAX), Verdict::Violated { at: 1634 });
}
