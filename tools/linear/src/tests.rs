use logdrive_random::Random;
use logdrive_testkit_base::sweep::sweep;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action as Event, History};
use todc_utils::specifications::Specification;

use super::model::Action::{Delete, Get, Increment, Set, SetIfAbsent, Swap};
use super::model::{ABSENT, Action, NEVER, Operation, is_valid_order};
use super::reduce::reduce;
use super::search::{Verdict, decide};

const A: i64 = 1 << 20;
const B: i64 = 2 * A;
const WORK_MAX: usize = 20_000_000;

struct Register;

impl Specification for Register {
    type State = i64;
    type Operation = Operation;

    fn init() -> i64 {
        ABSENT
    }

    fn apply(operation: &Operation, value: &i64) -> (bool, i64) {
        operation.apply(*value).map_or((false, *value), |after| (true, after))
    }
}

/// Asks Wing and Gong's search, which has no shortcuts.
fn is_linearizable(operations: &[Operation]) -> bool {
    let mut events: Vec<_> =
        (0..).zip(operations).flat_map(|(id, it)| [(it.begun, false, id), (it.ended, true, id)]).collect();
    events.sort_unstable();
    let event = |&(_, is_end, id): &(u64, bool, usize)| {
        (id, if is_end { Event::Response(operations[id]) } else { Event::Call(operations[id]) })
    };
    let history = History::from_actions(events.iter().map(event).collect());
    WGLChecker::<Register>::is_linearizable(history)
}

fn history(rows: &[(Action, i64, u64, u64)]) -> Vec<Operation> {
    rows.iter().map(|&(action, result, begun, ended)| Operation { action, result, begun, ended }).collect()
}

#[test]
fn known_anomalies_are_violations() {
    let anomalies: [(&str, &[_]); 8] = [
        ("stale read", &[(Set(A), 0, 1, 2), (Set(B), 0, 3, 4), (Get, A, 5, 6)]),
        ("lost write", &[(Set(A), 0, 1, 2), (Get, ABSENT, 3, 4)]),
        ("new, then old", &[(Set(A), 0, 1, 2), (Set(B), 0, 3, 20), (Get, B, 4, 5), (Get, A, 6, 7)]),
        ("lost increment", &[(Increment(1), 1, 1, 5), (Increment(1), 1, 2, 6)]),
        ("repeated increment", &[(Increment(1), 1, 1, 5), (Get, 2, 6, 7)]),
        ("two winners", &[(SetIfAbsent(A), 1, 1, 5), (SetIfAbsent(B), 1, 2, 6)]),
        ("refused write seen", &[(Get, A, 1, 2)]),
        ("seen and gone", &[(Set(A), 0, 1, NEVER), (Get, A, 3, 4), (Get, ABSENT, 5, 6)]),
    ];
    for (name, rows) in anomalies {
        assert!(matches!(decide(&history(rows), 1000), Verdict::Violated { .. }), "{name}");
    }
}

#[test]
fn unanswered_writes_may_happen_late() {
    let histories: [&[_]; 3] = [
        &[(Set(A), 0, 1, NEVER), (Get, ABSENT, 3, 4), (Get, A, 5, 6)],
        &[(Set(A), 0, 1, 2), (Delete, 0, 3, NEVER), (Get, A, 4, 5), (Get, ABSENT, 6, 7)],
        &[(Set(A), 0, 1, NEVER), (SetIfAbsent(B), 0, 3, 4), (Delete, 1, 5, 6), (Get, ABSENT, 7, 8)],
    ];
    for rows in histories {
        assert_eq!(decide(&history(rows), 1000), Verdict::Linearizable, "{rows:?}");
    }
}

#[test]
fn stale_read_is_reduced_to_three_operations() {
    let mut rows: Vec<_> = (1..100).map(|n| (Set(n * A), 0, n as u64 * 10, n as u64 * 10 + 1)).collect();
    rows.push((Get, 49 * A, 505, 506));
    let expected = [(Set(49 * A), 0, 490, 491), (Set(50 * A), 0, 500, 501), (Get, 49 * A, 505, 506)];
    assert_eq!(reduce(&history(&rows), || true), history(&expected));
}

#[test]
fn unanswered_write_takes_effect_once_or_never() {
    for (seen, holds) in [(1, true), (4, true), (3, false), (7, false)] {
        let rows = [(Increment(1), 1, 1, 2), (Increment(3), 0, 3, NEVER), (Get, seen, 5, 6)];
        assert_eq!(decide(&history(&rows), 1000) == Verdict::Linearizable, holds, "{seen}");
    }
}

/// What a real register would answer, with some answers lost. About `overlap` operations are in flight. The
/// values that are written are `step` apart; with 0, the register is a counter.
fn random_history(
    random: &mut Random,
    count: u64,
    overlap: u64,
    lost_one_in: u64,
    step: i64,
) -> Vec<Operation> {
    let mut value = ABSENT;
    let operation = |number: u64| {
        let (new, by) = (number as i64 * step, random.pick(if step % A == 0 { &[1] } else { &[1, 2, 3] }));
        let all = [Get, Increment(by), Get, Set(new), SetIfAbsent(new), Swap(new), Delete];
        let action = random.pick(if step == 0 { &all[..2] } else { &all });
        let ((after, result), is_lost) = (action.execute(value), random.one_in(lost_one_in));
        if !is_lost || random.one_in(2) {
            value = after;
        }
        let at = 2 * (overlap + number);
        let ended = if is_lost { NEVER } else { at + random.below(2 * overlap) };
        Operation { action, result, begun: at - random.below(2 * overlap), ended }
    };
    (1..=count).map(operation).collect()
}

#[test]
#[ignore = "long"]
fn random_histories_get_the_verdict_of_todc() {
    let (mut random, mut violations, rounds) = (Random::new(42), 0, sweep(80_000).max(20_000));
    for _ in 0..rounds {
        let (count, overlap, lost_one_in) = (2 + random.below(11), 1 + random.below(4), 2 + random.below(5));
        let step = random.pick(&[0, 1, 5, A, A]);
        let mut ops = random_history(&mut random, count, overlap, lost_one_in, step);
        for _ in 0..random.below(3) {
            let op = &mut ops[random.below(count) as usize];
            let other = random.below(count) as i64 * step + random.pick(&[0, 0, 1, 2]);
            op.result = op.action.execute(random.pick(&[ABSENT, other, other])).1;
        }
        let holds = is_linearizable(&ops);
        assert!(holds || !is_valid_order(&ops), "{ops:#?}");
        match decide(&ops, WORK_MAX) {
            Verdict::Linearizable if holds => {}
            Verdict::Violated { .. } if !holds && !is_linearizable(&reduce(&ops, || true)) => violations += 1,
            verdict => panic!("{verdict:?}: {ops:#?}"),
        }
    }
    assert!((rounds / 5..rounds * 4 / 5).contains(&violations), "{violations} violations");
}

#[test]
fn long_histories_are_decided() {
    for step in [0, 5, A] {
        let ops = random_history(&mut Random::new(3), 2_000, 4, 50, step);
        let (violated, holds) = (Verdict::Violated { at: 10_005 }, Verdict::Linearizable);
        for (action, result, verdict) in [
            (Get, 80_000, holds),
            (Get, 70_000, violated),
            (Increment(1), 80_001, holds),
            (Increment(1), 70_001, violated),
        ] {
            let writes = history(&[(Set(70_000), 0, 10_000, 10_001), (Set(80_000), 0, 10_002, 10_003)]);
            let all = [ops.clone(), writes, history(&[(action, result, 10_004, 10_005)])].concat();
            assert_eq!(decide(&all, WORK_MAX), verdict, "{step}: {action:?} -> {result}");
        }
    }
}

/// A simulated group held 38 writes of one key while it served reads, and then answered them all. Its orders
/// are too many to try.
#[test]
fn history_of_stalled_group_is_decided() {
    let parse = |line: &str| {
        let words = Vec::from_iter(line.split([' ', '.', '(', ')']).filter(|word| !word.is_empty()));
        let number = |at: usize| words[at].parse().unwrap_or(ABSENT);
        let action = match words[2] {
            "Set" => Set(number(3)),
            "Increment" => Increment(number(3)),
            "Delete" => Delete,
            _ => Get,
        };
        Operation {
            action,
            result: number(words.len() - 1),
            begun: number(0) as u64,
            ended: number(1) as u64,
        }
    };
    let mut ops = Vec::from_iter(include_str!("stalled_group.txt").lines().map(parse));
    assert_eq!(decide(&ops, 20_000), Verdict::Linearizable);
    ops.iter_mut().find(|op| op.begun == 1622).unwrap().result = ABSENT;
    assert_eq!(decide(&ops, WORK_MAX), Verdict::Violated { at: 1634 });
}
