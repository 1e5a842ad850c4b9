use fastrand::Rng;
use logdrive_testkit_base::sweep::sweep;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action as Event, History};
use todc_utils::specifications::Specification;

use super::model::Action::{Delete, Get, Increment, Set, SetIfAbsent, Swap};
use super::model::{ABSENT, Action, NEVER, Operation, UNIQUE_STEP};
use super::reduce::reduce;
use super::search::{Verdict, decide};

const A: i64 = UNIQUE_STEP;
const B: i64 = 2 * UNIQUE_STEP;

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

fn reference(operations: &[Operation]) -> Verdict {
    let mut events: Vec<_> =
        (0..).zip(operations).flat_map(|(id, it)| [(it.begun, false, id), (it.ended, true, id)]).collect();
    events.sort_unstable();
    let event = |&(_, is_end, id): &(u64, bool, usize)| {
        (id, if is_end { Event::Response(operations[id]) } else { Event::Call(operations[id]) })
    };
    let history = History::from_actions(events.iter().map(event).collect());
    if WGLChecker::<Register>::is_linearizable(history) { Verdict::Linearizable } else { Verdict::Violated }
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
        ("lost increment", &[(Increment, 1, 1, 5), (Increment, 1, 2, 6)]),
        ("repeated increment", &[(Increment, 1, 1, 5), (Get, 2, 6, 7)]),
        ("two winners", &[(SetIfAbsent(A), 1, 1, 5), (SetIfAbsent(B), 1, 2, 6)]),
        ("refused write seen", &[(Get, A, 1, 2)]),
        ("seen and gone", &[(Set(A), 0, 1, NEVER), (Get, A, 3, 4), (Get, ABSENT, 5, 6)]),
    ];
    for (name, rows) in anomalies {
        assert_eq!(decide(&history(rows), 1000), Verdict::Violated, "{name}");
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
    assert_eq!(reduce(&history(&rows)), history(&expected));
}

/// What a real register would answer, with some answers lost.
fn random_history(rng: &mut Rng) -> Vec<Operation> {
    let is_counter = rng.u32(..4) == 0;
    let mut times: Vec<u64> = (0..rng.u32(4..13)).map(|_| rng.u64(10..70)).collect();
    times.sort_unstable();
    let mut value = ABSENT;
    let operation = |(number, time): (i64, u64)| {
        let all = [Get, Increment, Get, Set(number * A), SetIfAbsent(number * A), Swap(number * A), Delete];
        let action = all[rng.usize(..if is_counter { 2 } else { all.len() })];
        let (after, result) = action.execute(value);
        let is_lost = rng.u32(..6) == 0;
        if !is_lost || rng.bool() {
            value = after;
        }
        let ended = if is_lost { NEVER } else { time + rng.u64(1..10) };
        Operation { action, result, begun: time - rng.u64(1..10), ended }
    };
    (1..).zip(times).map(operation).collect()
}

#[test]
fn random_histories_get_the_verdict_of_todc() {
    let (mut rng, mut violations) = (Rng::with_seed(42), 0);
    let rounds = sweep(60_000);
    for round in 0..rounds {
        let mut operations = random_history(&mut rng);
        let count = operations.len();
        let falsified = &mut operations[rng.usize(..count)];
        match falsified.action {
            _ if round % 3 == 0 => {}
            Get | Swap(_) if rng.u32(..3) == 0 => falsified.result = ABSENT,
            Get | Swap(_) => falsified.result = rng.i64(1..=count as i64) * A,
            SetIfAbsent(_) | Delete => falsified.result ^= 1,
            Increment => falsified.result += 1,
            Set(_) => {}
        }
        let verdict = reference(&operations);
        assert_eq!(decide(&operations, 1 << 20), verdict, "{operations:#?}");
        if verdict == Verdict::Violated {
            assert_eq!(reference(&reduce(&operations)), Verdict::Violated, "{operations:#?}");
            violations += 1;
        }
    }
    assert!((rounds / 5..rounds * 4 / 5).contains(&violations), "{violations} violations");
}
