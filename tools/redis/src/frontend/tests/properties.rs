//! Properties that hold for any input and any order of completions.

use proptest::prelude::*;

use super::*;

/// What a client may do to one of a few keys.
#[derive(Clone, Debug)]
enum Op {
    Set(u8, u8),
    Incr(u8),
    Get(u8),
    Del(u8),
}

/// The engine's next action, and the request that it applies to.
#[derive(Clone, Debug)]
enum EngineAction {
    Answer(prop::sample::Index),
    Busy(prop::sample::Index),
    Nobody(prop::sample::Index),
    Pass,
}

fn op() -> impl Strategy<Value = Op> {
    let key = 0..6u8;
    prop_oneof![
        (key.clone(), any::<u8>()).prop_map(|(k, v)| Op::Set(k, v)),
        key.clone().prop_map(Op::Incr),
        key.clone().prop_map(Op::Get),
        key.prop_map(Op::Del),
    ]
}

fn engine_action() -> impl Strategy<Value = EngineAction> {
    prop_oneof![
        6 => any::<prop::sample::Index>().prop_map(EngineAction::Answer),
        1 => any::<prop::sample::Index>().prop_map(EngineAction::Busy),
        2 => any::<prop::sample::Index>().prop_map(EngineAction::Nobody),
        2 => Just(EngineAction::Pass),
    ]
}

impl Op {
    fn request(&self) -> String {
        match self {
            Op::Set(k, v) => format!("SET key{k} {v}\r\n"),
            Op::Incr(k) => format!("INCR key{k}\r\n"),
            Op::Get(k) => format!("GET key{k}\r\n"),
            Op::Del(k) => format!("DEL key{k}\r\n"),
        }
    }

    /// What a single-threaded Redis would reply.
    fn execute(&self, state: &mut [Option<i64>; 6]) -> String {
        match *self {
            Op::Set(k, v) => {
                state[k as usize] = Some(i64::from(v));
                "+OK".to_owned()
            }
            Op::Incr(k) => {
                let value = state[k as usize].unwrap_or(0) + 1;
                state[k as usize] = Some(value);
                format!(":{value}")
            }
            Op::Get(k) => match state[k as usize] {
                Some(value) => format!("${}\r\n{value}", value.to_string().len()),
                None => "$-1".to_owned(),
            },
            Op::Del(k) => format!(":{}", u8::from(state[k as usize].take().is_some())),
        }
    }
}

/// The engine's choice among its requests: a group's writes take effect in the order they were proposed, reads at any time.
fn choose(fixture: &Fixture, index: &prop::sample::Index) -> Option<usize> {
    let asked = fixture.asked();
    let allowed: Vec<usize> = (0..asked.len())
        .filter(|&n| {
            asked[n].policy.is_some()
                || asked[..n].iter().all(|a| a.policy.is_some() || a.group != asked[n].group)
        })
        .collect();
    if allowed.is_empty() { None } else { Some(*index.get(&allowed)) }
}

proptest! {
    /// A connection sees the same replies as from a single-threaded Redis, however the engine reorders, returns or delays
    /// requests. Only refused requests have no effect.
    #[test]
    fn a_connection_sees_its_requests_in_order(
        ops in prop::collection::vec(op(), 1..40),
        deeds in prop::collection::vec(engine_action(), 0..120),
    ) {
        let (mut fixture, key) = fixture();
        fixture.send(key, ops.iter().map(Op::request).collect::<String>());
        for engine_action in &deeds {
            match engine_action {
                EngineAction::Answer(index) => choose(&fixture, index).into_iter().for_each(|n| fixture.answer(n)),
                EngineAction::Busy(index) => choose(&fixture, index).into_iter().for_each(|n| fixture.fail(n, BUSY)),
                EngineAction::Nobody(index) => choose(&fixture, index).into_iter().for_each(|n| fixture.fail(n, NOBODY)),
                EngineAction::Pass => fixture.pass(3),
            }
        }
        for _ in 0..2_000 {
            fixture.answer_all();
            fixture.pass(5);
        }
        let received = fixture.received(key);
        let mut rest = received.as_str();
        let mut state = [None; 6];
        for op in &ops {
            if rest.starts_with("-CLUSTERDOWN") || rest.starts_with("-BUSY") {
                rest = &rest[rest.find("\r\n").unwrap() + 2..];
                continue;
            }
            let expected = op.execute(&mut state) + "\r\n";
            prop_assert!(rest.starts_with(&expected), "{op:?}: expected {expected:?} at {rest:?}");
            rest = &rest[expected.len()..];
        }
        prop_assert_eq!(rest, "");
        prop_assert!(fixture.frontend.is_idle(key) && !fixture.frontend.is_waiting());
        prop_assert_eq!(fixture.frontend.context.held_bytes, 0);
    }

    /// Arbitrary bytes in arbitrary fragments produce replies or an error, never a panic or a leak.
    #[test]
    fn arbitrary_input_never_panics(
        pieces in prop::collection::vec(prop_oneof![
            prop::collection::vec(any::<u8>(), 0..60),
            prop::sample::select(vec![
                "SET a 1\r\n", "GET a\r\n", "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n", "x\r\n", "*2\r\n$3\r\nGET\r\n", "$1\r\na\r\n",
                "MGET {a}1 {a}2\r\n", "DBSIZE\r\n", "HELLO 3\r\n", "CLUSTER SLOTS\r\n", "CLUSTER NODES\r\n", "INFO\r\n", "QUIT\r\n",
                "COMMAND DOCS\r\n", "CONFIG GET *\r\n", "WAIT 0 0\r\n", "LOGDRIVE STATUS\r\n", "*-1\r\n", "\r\n", "SET a b GET NX\r\n",
            ]).prop_map(|text| text.as_bytes().to_vec()),
        ], 0..30),
    ) {
        let (mut fixture, key) = fixture();
        for piece in &pieces {
            fixture.send(key, piece);
            fixture.answer_all();
            fixture.reply_with_status(&Default::default());
            fixture.received(key);
        }
        fixture.answer_all();
        fixture.frontend.close(key);
        prop_assert_eq!(fixture.frontend.connections(), 0);
        prop_assert_eq!(fixture.connect(), key);
    }
}
