//! Commands that go through much data: their results, their limits, and where they run.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_api::{ApplyEntry, Plan, Replies, StateMachine};
use logdrive_shard::{GroupId, LogIndex};
use proptest::collection::vec;
use proptest::prelude::*;

use super::tests::{One, line, told};
use super::*;
use crate::order::hash_of;
use crate::{AnyCommand, AnyQuery, Command, Condition, ExpireIf, Expiry, limit_entry};

/// A step that is estimated to take long, and does nothing.
const LONG_STEP: &str = "srandmember absent -9000000";

/// Encodes a command line. Operations that only read become queries.
fn encoded(line: &str) -> Vec<u8> {
    let (words, mut bytes) = (line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), Vec::new());
    let (key, arguments) = (words[1], &words[1..]);
    let command = match Operation::ALL.iter().find(|known| known.name().as_bytes() == words[0]) {
        Some(&operation) if !operation.is_write() => {
            AnyQuery::Call { operation, arguments }.encode(&mut bytes);
            return bytes;
        }
        Some(&operation) => AnyCommand::Call { operation, arguments },
        None => match words[0] {
            b"set" => Command::Set { key, value: words[2], condition: Condition::Always, get: false }.into(),
            b"del" => Command::Delete { keys: arguments }.into(),
            b"append" => AnyCommand::Append { key, value: words[2] },
            b"watch" => AnyCommand::Watch { keys: arguments },
            _ => AnyCommand::Expire { key, expiry: Expiry::After(3), condition: ExpireIf::default() },
        },
    };
    command.encode_timed(&mut bytes);
    bytes
}

fn transaction(watched: &[(&[u8], u64)], lines: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<u8> {
    let (steps, mut payload) =
        (lines.into_iter().map(|line| encoded(line.as_ref())).collect::<Vec<_>>(), Vec::new());
    AnyCommand::Transaction { watched, steps: &steps.iter().map(Vec::as_slice).collect::<Vec<_>>() }
        .encode_timed(&mut payload);
    payload
}

fn limited(mut payload: Vec<u8>) -> Vec<u8> {
    limit_entry(&mut payload, u64::MAX);
    payload
}

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    (0..count).map(word).collect::<Vec<_>>().join(" ")
}

impl One {
    /// Applies an entry a millisecond after the last, as the engine does if `plans`. Also returns whether it left the core.
    fn run(&mut self, mut payload: Vec<u8>, plans: bool) -> (Vec<u8>, bool) {
        self.index += 1;
        let at = self.machine.time_at(&payload).unwrap();
        payload[at..at + 8].copy_from_slice(&self.index.to_le_bytes());
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload: &payload };
        let plan = if plans { self.machine.plan_entry(&entry, false) } else { Plan::Now(0) };
        let is_aside = matches!(plan, Plan::Aside(_));
        if let Plan::Aside(task) = plan {
            let digest = self.machine.digest(0);
            std::thread::spawn(|| task(&mut Vec::new())).join().unwrap();
            assert!(matches!(self.machine.plan_entry(&entry, false), Plan::Now(_)));
            assert_eq!(self.machine.digest(0), digest);
        }
        let mut replies = Replies::default();
        self.machine.apply(&[entry], &mut replies);
        (replies.get(0).to_vec(), is_aside)
    }

    fn ask(&self, line: &str) -> Vec<u8> {
        let mut reply = Vec::new();
        self.machine.query(0, &encoded(line), &mut reply);
        reply
    }

    fn stays_on_core(&self, line: &str) -> bool {
        let payload = &encoded(line);
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(hash_of(payload)), payload };
        let mut plans =
            [self.machine.plan_query(0, 0, payload, false), self.machine.plan_entry(&entry, false)]
                .into_iter();
        plans.all(|plan| matches!(plan, Plan::Now(_)))
    }
}

fn count_of(reply: &[u8]) -> Option<usize> {
    if let Ok(Reply::Values(values)) = Reply::decode(reply) { Some(values.left()) } else { None }
}

fn any_line() -> impl Strategy<Value = String> {
    let on_key = (prop::sample::select(&["set", "del", "append", "expire"][..]), 0..5_u8, "a{0,2}");
    let on_two = (prop::sample::select(&["rename", "copy", "bitop or", "smove"][..]), 0..5_u8, 0..5_u8);
    let on_two = on_two.prop_map(|(name, from, to)| {
        format!("{name} k{from} k{to}{}", if name == "smove" { " a" } else { "" })
    });
    let others =
        ["setbit k0 9 1", "xadd k1 * f v", "xgroup create k1 g 0", "xreadgroup group g c streams k1 >"];
    let others = prop::sample::select(others.map(String::from).to_vec());
    prop_oneof![4 => line(), 1 => on_two, 1 => others, 2 => on_key.prop_map(|(name, key, value)| format!("{name} k{key} {value}"))]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::sweep::sweep(64) as u32))]

    #[test]
    fn rehearsed_entry_has_the_same_effect(
        rounds in vec((0..5_u8, any_line(), vec(any_line(), 1..6), 0..3_u8), 1..12),
    ) {
        let (mut planned, mut plain) = (One::new(), One::new());
        for (watched, between, steps, form) in rounds {
            let key = format!("k{watched}");
            let results = [(&mut planned, true), (&mut plain, false)].map(|(one, plans)| {
                let version = one.run(encoded(&format!("watch {key}")), plans).0;
                one.run(encoded(&between), plans);
                let watched = [(key.as_bytes(), u64::from_le_bytes(version[1..].try_into().unwrap()))];
                let mut payload = transaction(&watched, steps.iter().map(String::as_str).chain([LONG_STEP]));
                if form > 0 {
                    limit_entry(&mut payload, if form == 1 { 8 } else { u64::MAX });
                }
                let view = one.machine.freeze(0);
                let (reply, is_aside) = one.run(payload, plans);
                assert_eq!(is_aside, plans);
                // The count of keys in a snapshot includes those that have expired.
                (reply, one.write(view, 1 << 20).split_off(16).len(), one.machine.digest(0))
            });
            prop_assert_eq!(&results[0], &results[1]);
        }
    }

    #[test]
    fn algebra_matches_a_model(
        sources in vec(prop_oneof![vec((0..90_u8, -3..4_i8), 0..3), vec((0..90_u8, -3..4_i8), 20..120)], 1..5),
    ) {
        let (mut one, sources) = (One::new(), sources.into_iter().map(BTreeMap::from_iter).collect::<Vec<_>>());
        for (n, source) in sources.iter().enumerate() {
            for (member, score) in source {
                one.call(&format!("sadd s{n} {member}"));
                one.call(&format!("zadd z{n} {score} {member}"));
            }
        }
        let (count, keys) = (sources.len(), |kind| words(sources.len(), |n| format!("{kind}{n}")));
        for name in ["union", "inter", "diff"] {
            let mut model = BTreeMap::new();
            for member in 0..90 {
                let scores: Vec<_> = sources.iter().filter_map(|source| source.get(&member).copied()).collect();
                let is_kept = match name {
                    "union" => !scores.is_empty(),
                    "inter" => scores.len() == count,
                    _ => scores.len() == 1 && sources[0].contains_key(&member),
                };
                model.extend(is_kept.then(|| (member.to_string(), scores.iter().sum::<i8>())));
            }
            one.call(&format!("s{name}store set {}", keys("s")));
            one.call(&format!("z{name}store sorted {count} {}", keys("z")));
            one.apply(Command::Delete { keys: &[b"model"] }.into());
            model.iter().for_each(|(member, score)| _ = one.call(&format!("zadd model {score} {member}")));
            for line in [format!("s{name} {}", keys("s")), "smembers set".to_owned()] {
                let members = one.tell(&line);
                let mut members: Vec<_> = members.split_whitespace().collect();
                members.sort_unstable();
                prop_assert!(members.into_iter().eq(model.keys()), "{line}");
            }
            let expected = one.call("zrange model 0 -1 withscores");
            prop_assert_eq!(&one.call("zrange sorted 0 -1 withscores"), &expected);
            prop_assert_eq!(&one.call(&format!("z{name} {count} {} withscores", keys("z"))), &expected);
            prop_assert_eq!(one.call("zscan sorted 0 count 100"), one.call("zscan model 0 count 100"));
        }
    }

    #[test]
    fn searches_of_a_list_match_a_model(list in vec(0..3_usize, 1..60), rank in -4..5_i64, looks in 0..70_usize, count in -40..40_i64) {
        let element = |n: usize| ["x".to_owned(), "y".repeat(100), "z".repeat(900)][n].clone();
        let mut one = One::new();
        one.call(&format!("rpush l {}", words(list.len(), |at| element(list[at]))));
        let from = |end: i64| (0..list.len()).map(|at| if end < 0 { list.len() - 1 - at } else { at }).collect::<Vec<_>>();
        if rank != 0 {
            let looked = from(rank).into_iter().take(if looks == 0 { usize::MAX } else { looks });
            let found: Vec<_> = looked.filter(|at| list[*at] == 2).skip(rank.unsigned_abs() as usize - 1).collect();
            let reply = one.tell(&format!("lpos l {} rank {rank} count 0 maxlen {looks}", element(2)));
            prop_assert_eq!(reply, words(found.len(), |n| found[n].to_string()));
        }
        let most = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
        let gone: BTreeSet<_> = from(count).into_iter().filter(|at| list[*at] == 2).take(most).collect();
        prop_assert_eq!(one.tell(&format!("lrem l {count} {}", element(2))), gone.len().to_string());
        let kept: Vec<_> = (0..list.len()).filter(|at| !gone.contains(at)).collect();
        prop_assert_eq!(one.tell("lrange l 0 -1"), words(kept.len(), |n| element(list[kept[n]])));
    }
}

#[test]
fn unlimited_entry_keeps_the_limits_and_the_order_of_the_releases() {
    let mut one = One::new();
    one.call(&format!("sadd a {}", words(3_000, |n| n.to_string())));
    one.call("sadd b 1 x y z");
    let added =
        one.tell("smembers b").split(' ').filter(|member| *member != "1").collect::<Vec<_>>().join(" ");
    assert_eq!(one.tell("sunion a b"), format!("{} {added}", one.tell("smembers a")));

    let many = words(3_000, |n| format!("absent{n}"));
    for line in [format!("sunionstore out a {many}"), format!("zunionstore out 3001 a {many}")] {
        assert_eq!(one.tell(&line), Failure::KeysTooLarge.to_string());
        assert_eq!(told(&one.run(limited(encoded(&line)), false).0), "3000");
    }
    assert_eq!(one.tell("srandmember b -200000"), Failure::ReplyTooLarge.to_string());
    assert_eq!(count_of(&one.ask("srandmember b -200000")), Some(200_000));
    assert_eq!(count_of(&one.ask(&format!("sunion a {many}"))), Some(3_000));
}

#[test]
#[ignore = "long"]
fn ordinary_work_is_accepted_and_only_long_work_leaves_the_core() {
    let mut one = One::new();
    one.call(&format!("zadd z {}", words(10_000, |n| format!("{n} m{n}"))));
    let union = format!("zunionstore out 30 {}", words(30, |_| "z".to_owned()));
    assert_eq!(one.run(limited(encoded(&union)), true), (one.call("zcard z"), true));
    (0..100).for_each(|n| _ = one.call(&format!("zrangestore z{n} z 0 999")));
    assert_eq!(count_of(&one.ask(&format!("zunion 100 {}", words(100, |n| format!("z{n}"))))), Some(1_000));

    let long = "x".repeat(1_000);
    one.call(&format!("rpush l {} last", words(40_000, |n| format!("{n}{long}"))));
    let removals = limited(transaction(&[], (0..700).map(|n| format!("lrem l 1 {n}{long}"))));
    let (reply, is_aside) = one.run(removals, true);
    assert_eq!((count_of(&reply), is_aside, one.tell("llen l").as_str()), (Some(700), true, "39301"));
    for line in [
        "lpos l last rank -1",
        "lrem l -1 last",
        "lrange l 5 50",
        "ltrim l 1 -1",
        "lpop l 9",
        "zinter 2 z z0",
    ] {
        assert!(one.stays_on_core(line), "{line}");
    }
    for line in ["lpos l none rank -1", "lrem l 0 last", "lrange l 0 -1", "lpop l 39000"] {
        assert!(!one.stays_on_core(line), "{line}");
    }
}

#[test]
fn unlimited_range_of_names_is_not_rehearsed() {
    let (mut one, payload) = (One::new(), transaction(&[], ["zremrangebylex z [a [b", LONG_STEP]));
    assert_eq!([payload.clone(), limited(payload)].map(|payload| one.run(payload, true).1), [false, true]);
}

#[test]
fn long_read_sees_the_state_in_which_it_began() {
    let mut one = One::new();
    one.run(transaction(&[], ["sadd s old", "expire s"]), false);
    let request = encoded("srandmember s -60000");
    assert!(
        matches!(one.machine.plan_query(9, 0, &request, true), Plan::Later),
        "the key has expired by then"
    );
    let Plan::Aside(task) = one.machine.plan_query(0, 0, &request, true) else { panic!("it is long") };
    one.run(transaction(&[], ["sadd s new", "srem s old"]), false);
    let mut reply = Vec::new();
    task(&mut reply);
    assert_eq!(told(&reply), words(60_000, |_| "old".to_owned()));
}

#[test]
fn rehearsal_is_dropped_with_the_state_that_it_saw() {
    let mut one = One::new();
    one.call("sadd s a");
    let payload = &transaction(&[], ["sunionstore out s", LONG_STEP]);
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(2), payload };
    assert!(matches!(one.machine.plan_entry(&entry, true), Plan::Later));
    let Plan::Aside(task) = one.machine.plan_entry(&entry, false) else { panic!("it is long") };
    task(&mut Vec::new());
    one.machine.forget(0);
    one.machine.apply(&[entry], &mut Replies::default());
    assert!(one.machine.is_empty(0));
}

#[test]
fn draft_counts_work_and_refuses_a_long_command() {
    let one = One::new();
    let (mut draft, mut reply) = (one.machine.draft(0, 0), Vec::new());
    draft.command(&[b"s"], &encoded("sadd s a"), &mut Vec::new());
    assert!(draft.work() > 0 && draft.has(b"s") && !draft.has(b"t"));
    draft.query(&[b"absent"], &encoded(LONG_STEP), &mut reply);
    assert_eq!(Reply::decode(&reply), Ok(Reply::Failed(Failure::TooLongForScript)));
}

#[test]
fn deleted_large_collection_is_freed_afterwards() {
    let mut one = One::new();
    one.call(&format!("rpush l {}", words(1_000, |_| "x".repeat(1_000))));
    one.run(encoded("del l"), false);
    assert!(one.machine.is_empty(0) && one.machine.has_garbage());
    assert!(!one.machine.tidy());
}
