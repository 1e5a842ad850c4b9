//! Key expiry is identical on all replicas, regardless of when each frees its memory.

use std::collections::BTreeMap;

use logdrive_api::{ApplyEntry, Replies, StateMachine};
use logdrive_shard::{GroupId, LogIndex};
use proptest::collection::vec;
use proptest::prelude::*;

use super::expiry::NEVER;
use super::*;

const OK: Reply<'_> = Reply::Ok;

fn machine() -> KvMachine {
    let mut machine = KvMachine::new();
    machine.open(&[GroupId(1), GroupId(2)]);
    machine
}

/// Applies a command with the given timestamp and passes on the reply.
fn apply_at<R>(
    machine: &mut KvMachine,
    time: u64,
    command: AnyCommand<'_>,
    show: impl FnOnce(Reply<'_>) -> R,
) -> R {
    let mut payload = Vec::new();
    command.encode_timed(&mut payload);
    let at = machine.time_at(&payload).expect("it has room for the time");
    payload[at..at + 8].copy_from_slice(&time.to_le_bytes());
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload: &payload };
    let mut replies = Replies::default();
    machine.apply(&[entry], &mut replies);
    show(Reply::decode(replies.get(0)).unwrap())
}

fn check(machine: &mut KvMachine, time: u64, command: AnyCommand<'_>, expected: Reply<'_>) {
    apply_at(machine, time, command, |reply| assert_eq!(reply, expected, "{command:?} at {time}"));
}

fn advance_clock(machine: &mut KvMachine, time: u64) {
    let mut payload = machine.time_entry().to_vec();
    let at = machine.time_at(&payload).unwrap();
    payload[at..at + 8].copy_from_slice(&time.to_le_bytes());
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload: &payload };
    machine.apply(&[entry], &mut Replies::default());
}

fn ask(machine: &KvMachine, time: u64, query: AnyQuery<'_>) -> (i64, bool) {
    let (mut request, mut reply) = (Vec::new(), Vec::new());
    query.encode(&mut request);
    let needs_time = machine.query_at(time, 0, &request, &mut reply);
    match Reply::decode(&reply).unwrap() {
        Reply::Integer(number) => (number, needs_time),
        other => panic!("{other:?}"),
    }
}

fn set<'a>(key: &'a [u8], value: &'a [u8], expiry: Expiry) -> AnyCommand<'a> {
    AnyCommand::SetFor { key, value, condition: Condition::Always, get: false, expiry }
}

fn snapshot(machine: &mut KvMachine) -> Vec<u8> {
    let (mut view, mut bytes) = (machine.freeze(0), Vec::new());
    while !machine.write_view(&mut view, 700, &mut bytes) {}
    machine.release(view);
    bytes
}

fn loaded(bytes: &[u8], cut: usize) -> KvMachine {
    let mut machine = machine();
    let mut loading = machine.begin_load(0);
    bytes.chunks(cut).for_each(|part| machine.load_part(&mut loading, part).expect("its own snapshot"));
    machine.finish_load(0, loading).expect("its own snapshot");
    machine
}

#[test]
fn key_expires_once_an_entry_passes_its_deadline() {
    let mut m = machine();
    check(&mut m, 1_000, set(b"lock", b"a", Expiry::After(500)), OK);
    assert_eq!(ask(&m, 1_200, AnyQuery::TimeLeft { key: b"lock" }), (300, false));
    assert_eq!(ask(&m, 1_200, AnyQuery::End { key: b"lock" }), (1_500, false));
    // A read ahead of the group's clock reports that the time must be committed first.
    assert_eq!(ask(&m, 1_500, AnyQuery::Basic(Query::Exists { keys: &[b"lock"] })), (0, true));
    assert_eq!(ask(&m, 0, AnyQuery::Basic(Query::Exists { keys: &[b"lock"] })), (1, false));
    assert_eq!(m.next_end(None), Some((1_500, 0)));
    // A leader with a slower clock does not move the group's clock back.
    check(&mut m, 1_500, AnyCommand::Basic(Command::Increment { key: b"n", by: 1 }), Reply::Integer(1));
    check(
        &mut m,
        1_100,
        AnyCommand::Basic(Command::Set {
            key: b"lock",
            value: b"b",
            condition: Condition::IfPresent,
            get: true,
        }),
        Reply::Nil,
    );
    assert_eq!(ask(&m, 1_100, AnyQuery::Basic(Query::Exists { keys: &[b"lock"] })), (0, false));
    assert_eq!(m.next_end(None), None);
    // Relative times count from the highest timestamp.
    check(&mut m, 1_100, set(b"lock", b"c", Expiry::After(10)), OK);
    assert_eq!(ask(&m, 0, AnyQuery::End { key: b"lock" }), (1_510, false));
}

#[test]
fn commands_keep_set_and_clear_ttl_as_in_redis() {
    let mut m = machine();
    let expire = |expiry, condition| AnyCommand::Expire { key: b"k", expiry, condition };
    let (always, number) = (ExpireIf::default(), Reply::Integer);
    let end = |m: &KvMachine| ask(m, 0, AnyQuery::End { key: b"k" }).0;
    check(&mut m, 100, expire(Expiry::After(5), always), number(0));
    check(&mut m, 100, set(b"k", b"1", Expiry::At(900)), OK);
    check(&mut m, 100, AnyCommand::Basic(Command::Increment { key: b"k", by: 4 }), number(5));
    check(&mut m, 100, AnyCommand::Append { key: b"k", value: b"0" }, number(2));
    check(&mut m, 100, AnyCommand::SetRange { key: b"k", offset: 3, value: b"x" }, number(4));
    check(&mut m, 100, set(b"k", b"2.5", Expiry::Keep), OK);
    check(&mut m, 100, AnyCommand::IncrementDecimal { key: b"k", by: b"0.5" }, Reply::Value(b"3"));
    assert_eq!(end(&m), 900);
    check(&mut m, 100, expire(Expiry::After(700), ExpireIf { later: true, ..always }), number(0));
    check(&mut m, 100, expire(Expiry::After(700), ExpireIf { endless: true, ..always }), number(0));
    check(
        &mut m,
        100,
        expire(Expiry::After(700), ExpireIf { ends: true, earlier: true, ..always }),
        number(1),
    );
    assert_eq!(end(&m), 800);
    check(&mut m, 100, expire(Expiry::Never, always), number(1));
    check(&mut m, 100, expire(Expiry::Never, always), number(0));
    assert_eq!(end(&m), -1);
    check(&mut m, 100, AnyCommand::GetExpire { key: b"k", expiry: Expiry::After(1) }, Reply::Value(b"3"));
    check(
        &mut m,
        100,
        AnyCommand::Basic(Command::Set { key: b"k", value: b"v", condition: Condition::Always, get: false }),
        OK,
    );
    assert_eq!(end(&m), -1);
    check(&mut m, 100, expire(Expiry::After(-1), always), number(1));
    assert_eq!(end(&m), -2);
    check(&mut m, 100, set(b"k", b"v", Expiry::At(100)), OK);
    assert_eq!((end(&m), m.len(0)), (-2, 0));
    check(&mut m, 100, AnyCommand::GetDelete { key: b"k" }, Reply::Nil);
}

#[test]
fn string_growth_is_capped_at_loadable_size() {
    let mut m = machine();
    let write = |offset, value| AnyCommand::SetRange { key: b"k", offset, value };
    check(&mut m, 1, write(0, b""), Reply::Integer(0));
    assert_eq!(m.len(0), 0);
    check(&mut m, 1, write(KEY_BYTES_MAX as u64, b"x"), Reply::Failed(Failure::TooLarge));
    check(&mut m, 1, write(u64::MAX, b"x"), Reply::Failed(Failure::TooLarge));
    let last = KEY_BYTES_MAX - 2;
    check(&mut m, 1, write(last as u64, b"x"), Reply::Integer(last as i64 + 1));
    check(&mut m, 1, AnyCommand::Append { key: b"k", value: b"x" }, Reply::Failed(Failure::TooLarge));
    assert!(
        m.get(0, b"k").is_some_and(|value| value.len() == last + 1 && value[..last].iter().all(|b| *b == 0))
    );
    let (digest, bytes) = (m.digest(0), snapshot(&mut m));
    assert_eq!(loaded(&bytes, 1 << 20).digest(0), digest);
    check(&mut m, 1, AnyCommand::Append { key: b"new", value: b"" }, Reply::Integer(0));
    assert_eq!(m.get(0, b"new"), Some(&b""[..]));
}

#[test]
#[ignore = "long"]
fn mass_expiry_frees_keys_incrementally() {
    let mut m = machine();
    for n in 0..100_000_u32 {
        check(&mut m, 1, set(&n.to_le_bytes(), b"session", Expiry::At(50)), OK);
    }
    let digest_of_nothing = {
        let mut empty = machine();
        advance_clock(&mut empty, 50);
        empty.digest(0)
    };
    advance_clock(&mut m, 50);
    assert!(m.len(0) > 99_000, "one entry does not free them all");
    assert_eq!((m.digest(0), m.get(0, &7_u32.to_le_bytes())), (digest_of_nothing, None));
    let mut calls = 0;
    while m.tidy() {
        calls += 1;
    }
    assert!(calls > 100, "{calls} calls");
    assert_eq!((m.len(0), m.digest(0), m.state_bytes(0)), (0, digest_of_nothing, 0));
}

#[test]
fn scan_with_long_pattern_visits_few_long_keys_per_call() {
    let mut m = machine();
    let calls = |m: &KvMachine, pattern: &[u8]| {
        let (mut calls, mut next) = (0, Some(0));
        while let Some(from) = next {
            let (mut request, mut reply) = (Vec::new(), Vec::new());
            AnyQuery::Scan { from, looks: 1_000, pattern, type_name: b"" }.encode(&mut request);
            m.query(0, &request, &mut reply);
            (calls, next) = (calls + 1, Scanned::decode(&reply).unwrap().next);
        }
        calls
    };
    for n in 0..50_u8 {
        check(&mut m, 1, set(&[n; 10_000], b"", Expiry::Never), OK);
    }
    assert_eq!(calls(&m, b"*"), 1);
    assert!(calls(&m, &[b'?'; 1_000]) >= 50, "one key takes ten million steps");
}

#[test]
fn a_cleared_group_keeps_its_time() {
    let mut m = machine();
    check(&mut m, 70, set(b"k", b"v", Expiry::After(5)), OK);
    check(&mut m, 60, AnyCommand::Clear, OK);
    assert_eq!((m.len(0), m.next_end(None)), (0, None));
    check(&mut m, 60, set(b"k", b"v", Expiry::After(5)), OK);
    assert_eq!(ask(&m, 0, AnyQuery::End { key: b"k" }), (75, false));
}

#[derive(Clone, Debug)]
enum TimeAction {
    Set(u8, u8, Option<u8>),
    Expire(u8, i8),
    Persist(u8),
    Append(u8, u8),
    Delete(u8),
    Increment(u8),
    Pass(u8),
    Clear,
    /// One replica frees memory, or is rebuilt from a snapshot.
    Tidy,
    Restart(usize),
}

fn steps() -> impl Strategy<Value = Vec<TimeAction>> {
    let key = 0..12_u8;
    let step = prop_oneof![
        8 => (key.clone(), any::<u8>(), prop::option::of(any::<u8>())).prop_map(|(k, v, end)| TimeAction::Set(k, v, end)),
        4 => (key.clone(), any::<i8>()).prop_map(|(k, end)| TimeAction::Expire(k, end)),
        1 => key.clone().prop_map(TimeAction::Persist),
        3 => (key.clone(), any::<u8>()).prop_map(|(k, len)| TimeAction::Append(k, len)),
        2 => key.clone().prop_map(TimeAction::Delete),
        2 => key.prop_map(TimeAction::Increment),
        5 => any::<u8>().prop_map(TimeAction::Pass),
        1 => Just(TimeAction::Clear),
        3 => Just(TimeAction::Tidy),
        2 => (1..300_usize).prop_map(TimeAction::Restart),
    ];
    vec(step, 1..80)
}

/// The model of a group: its clock, and values with their expiry times.
#[derive(Default)]
struct Model {
    time: u64,
    keys: BTreeMap<u8, (Vec<u8>, u64)>,
}

impl Model {
    fn pass(&mut self, time: u64) {
        self.time = time;
        self.keys.retain(|_, (_, end)| *end > time);
    }

    /// Executes a step and returns the command.
    fn step(&mut self, machine: &mut [KvMachine; 2], step: &TimeAction) {
        let time = self.time;
        let mut run = |key: u8, command: &dyn Fn(&[u8], &mut KvMachine)| {
            machine.iter_mut().for_each(|machine| command(&[key], machine));
        };
        match *step {
            TimeAction::Set(key, len, end) => {
                let (value, expiry) = (
                    vec![b'v'; len.into()],
                    end.map_or(Expiry::Never, |end| Expiry::After(i64::from(end) + 1)),
                );
                run(key, &|key, m| check(m, time, set(key, &value, expiry), OK));
                self.keys.insert(key, (value, end.map_or(NEVER, |end| time + u64::from(end) + 1)));
            }
            TimeAction::Expire(key, by) => {
                let end = time.saturating_add_signed(by.into());
                let expected = Reply::Integer(i64::from(self.keys.contains_key(&key)));
                run(key, &|key, m| {
                    let (expiry, condition) = (Expiry::After(by.into()), ExpireIf::default());
                    check(m, time, AnyCommand::Expire { key, expiry, condition }, expected.clone());
                });
                self.keys.entry(key).and_modify(|value| value.1 = end);
                self.pass(time);
            }
            TimeAction::Persist(key) => {
                let had_end = self.keys.get(&key).is_some_and(|value| value.1 != NEVER);
                run(key, &|key, m| {
                    let (expiry, condition) = (Expiry::Never, ExpireIf::default());
                    check(
                        m,
                        time,
                        AnyCommand::Expire { key, expiry, condition },
                        Reply::Integer(had_end.into()),
                    );
                });
                self.keys.entry(key).and_modify(|value| value.1 = NEVER);
            }
            TimeAction::Append(key, len) => {
                let value = &mut self.keys.entry(key).or_insert((Vec::new(), NEVER)).0;
                value.extend(std::iter::repeat_n(b'a', len.into()));
                let whole = value.len() as i64;
                run(key, &|key, m| {
                    check(
                        m,
                        time,
                        AnyCommand::Append { key, value: &vec![b'a'; len.into()] },
                        Reply::Integer(whole),
                    );
                });
            }
            TimeAction::Delete(key) => {
                let was_there = self.keys.remove(&key).is_some();
                run(key, &|key, m| {
                    check(
                        m,
                        time,
                        AnyCommand::Basic(Command::Delete { keys: &[key] }),
                        Reply::Integer(was_there.into()),
                    )
                });
            }
            TimeAction::Increment(key) => {
                let is_new = !self.keys.contains_key(&key);
                let expected = if is_new { Reply::Integer(1) } else { Reply::Failed(Failure::NotAnInteger) };
                if is_new {
                    run(key, &|key, m| {
                        check(m, time, AnyCommand::Basic(Command::Increment { key, by: 1 }), expected.clone())
                    });
                    // Overwrite the number, so that every increment starts afresh.
                    run(key, &|key, m| check(m, time, set(key, b"v", Expiry::Never), OK));
                    self.keys.insert(key, (b"v".to_vec(), NEVER));
                } else {
                    run(key, &|key, m| {
                        check(m, time, AnyCommand::Basic(Command::Increment { key, by: 1 }), expected.clone())
                    });
                }
            }
            TimeAction::Pass(by) => {
                self.pass(time + u64::from(by));
                let time = self.time;
                machine.iter_mut().for_each(|machine| advance_clock(machine, time));
            }
            TimeAction::Clear => {
                machine.iter_mut().for_each(|machine| check(machine, time, AnyCommand::Clear, OK));
                self.keys.clear();
            }
            TimeAction::Tidy => while machine[0].tidy() {},
            TimeAction::Restart(cut) => {
                let bytes = snapshot(&mut machine[1]);
                machine[0] = loaded(&bytes, cut);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn replicas_agree_regardless_of_cleanup_and_reload_timing(steps in steps()) {
        let (mut model, mut machines) = (Model { time: 1_000, ..Model::default() }, [machine(), machine()]);
        for step in &steps {
            model.step(&mut machines, step);
            prop_assert_eq!(machines[0].digest(0), machines[1].digest(0), "after {:?}", step);
            for machine in &machines {
                for key in 0..12 {
                    let expected = model.keys.get(&key).map(|value| &value.0[..]);
                    prop_assert_eq!(machine.get(0, &[key]), expected, "key {}", key);
                }
                let next = model.keys.values().map(|value| value.1).filter(|end| *end != NEVER).min();
                prop_assert_eq!(machine.next_end(None), next.map(|end| (end, 0)));
            }
        }
        while machines[1].tidy() {}
        prop_assert_eq!(machines[1].len(0), model.keys.len());
    }

}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_scan_finds_each_key_once_while_others_come_and_go(
        looks in 1..40_u32, before in 0..600_u32, added in vec(0..900_u32, 0..12),
    ) {
        let mut m = machine();
        let name = |n: u32| format!("stays:{n}").into_bytes();
        (0..before).for_each(|n| check(&mut m, 1, set(&name(n), b"", Expiry::Never), OK));
        let (mut found, mut next, mut added) = (Vec::new(), Some(0), added.into_iter());
        while let Some(from) = next {
            let (mut request, mut reply) = (Vec::new(), Vec::new());
            AnyQuery::Scan { from, looks, pattern: b"stays:*", type_name: b"" }.encode(&mut request);
            m.query(0, &request, &mut reply);
            let Scanned { next: then, keys } = Scanned::decode(&reply).unwrap();
            found.extend(keys.flatten().map(<[u8]>::to_vec));
            prop_assert!(then.is_none_or(|then| then > from));
            next = then;
            // Grow the table so that its chunks split.
            for n in 0..added.next().unwrap_or(0) {
                check(&mut m, 1, set(format!("new:{from}:{n}").as_bytes(), b"", Expiry::Never), OK);
            }
        }
        found.sort();
        let mut expected: Vec<_> = (0..before).map(name).collect();
        expected.sort();
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn time_correction_survives_snapshots_splits_and_flushes() {
    let mut m = machine();
    check(&mut m, 9_000, set(b"old", b"v", Expiry::After(300)), OK);
    let mut correction = m.correction_entry().to_vec();
    correction[3..].copy_from_slice(&1_000_u64.to_le_bytes());
    let digest = m.digest(0);
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload: &correction };
    m.apply(&[entry], &mut Replies::default());
    assert_ne!(m.digest(0), digest);
    assert_eq!((m.applied_time(0), m.next_end(None)), (1_000, Some((1_300, 0))));
    assert_eq!(ask(&m, 1_100, AnyQuery::TimeLeft { key: b"old" }), (200, false));
    assert_eq!(ask(&m, 1_300, AnyQuery::TimeLeft { key: b"old" }), (-2, true));

    let whole = snapshot(&mut m);
    assert_eq!(whole[..16], [&b"LDKV\x05\0\0\0"[..], &8_000_u64.to_le_bytes()].concat());
    let half = m.split(0, GroupId(3), &slots::Split::new(0..16_384, 1).unwrap().encode()).unwrap();
    for bytes in [whole, half] {
        let mut loading = m.begin_load(0);
        m.load_part(&mut loading, &bytes).unwrap();
        m.finish_load(0, loading).unwrap();
        assert_eq!(ask(&m, 1_100, AnyQuery::End { key: b"old" }), (1_300, false));
        check(&mut m, 1_100, AnyCommand::Clear, OK);
        check(&mut m, 1_100, set(b"new", b"v", Expiry::At(1_500)), OK);
        assert_eq!(ask(&m, 1_200, AnyQuery::TimeLeft { key: b"new" }), (300, false));
        assert_eq!(m.draft(0, 1_200).time(), 1_200);
    }
}
