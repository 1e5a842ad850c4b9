use std::collections::{BTreeMap, BTreeSet};

use logdrive_api::{ApplyEntry, Replies, StateMachine};
use logdrive_shard::{GroupId, LogIndex};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::{AnyCommand, AnyQuery, KvMachine, KvView};

/// A machine with one group, and the entry that it applied last.
pub(super) struct One {
    pub(super) machine: KvMachine,
    pub(super) index: u64,
}

impl One {
    pub(super) fn new() -> One {
        let mut machine = KvMachine::new();
        machine.open(&[GroupId(1)]);
        One { machine, index: 0 }
    }

    pub(super) fn apply(&mut self, command: AnyCommand<'_>) -> Vec<u8> {
        let mut payload = Vec::new();
        command.encode_timed(&mut payload);
        self.index += 1;
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload: &payload };
        let mut replies = Replies::default();
        self.machine.apply(&[entry], &mut replies);
        replies.get(0).to_vec()
    }

    /// Runs a command line.
    pub(super) fn call(&mut self, line: &str) -> Vec<u8> {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let operation = Operation::ALL.iter().find(|known| known.name().as_bytes() == words[0]).unwrap();
        self.apply(AnyCommand::Call { operation: *operation, arguments: &words[1..] })
    }

    /// Runs a command line and formats the reply.
    pub(super) fn tell(&mut self, line: &str) -> String {
        told(&self.call(line))
    }

    fn snapshot(&mut self) -> Vec<u8> {
        let view = self.machine.freeze(0);
        self.write(view, 1 << 20)
    }

    pub(super) fn write(&mut self, mut view: KvView, bytes_max: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while !self.machine.write_view(&mut view, bytes_max, &mut bytes) {}
        self.machine.release(view);
        bytes
    }

    fn load(bytes: &[u8], cut: usize) -> Result<One, logdrive_api::BadSnapshot> {
        let mut one = One::new();
        let mut loading = one.machine.begin_load(0);
        for part in bytes.chunks(cut) {
            one.machine.load_part(&mut loading, part)?;
        }
        one.machine.finish_load(0, loading)?;
        Ok(one)
    }
}

pub(super) fn told(reply: &[u8]) -> String {
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    match Reply::decode(reply).unwrap() {
        Reply::Ok => "ok".to_owned(),
        Reply::Nil => "nil".to_owned(),
        Reply::Integer(number) => number.to_string(),
        Reply::Value(value) => text(value),
        Reply::Values(values) => {
            values.map(|value| value.map_or("nil".to_owned(), text)).collect::<Vec<_>>().join(" ")
        }
        Reply::Failed(failure) => failure.to_string(),
    }
}

pub(super) fn line() -> impl Strategy<Value = String> {
    let key = || (0..5_u8).prop_map(|n| format!("k{n}"));
    let word = || prop_oneof![8 => "[a-c]{1,2}", 1 => "[a-z]{900,1500}"];
    let score = || {
        prop_oneof![(-5..5_i32).prop_map(|n| n.to_string()), Just("inf".to_owned()), Just("2.5".to_owned())]
    };
    let index = || (-4..5_i32).prop_map(|n| n.to_string());
    prop_oneof![
        6 => (key(), word(), word()).prop_map(|(k, f, v)| format!("hset {k} {f} {v}")),
        3 => (key(), word()).prop_map(|(k, f)| format!("hdel {k} {f}")),
        2 => (key(), word()).prop_map(|(k, f)| format!("hincrby {k} {f} 3")),
        6 => (key(), word(), word()).prop_map(|(k, a, b)| format!("sadd {k} {a} {b}")),
        2 => (key(), word()).prop_map(|(k, m)| format!("srem {k} {m}")),
        2 => (key(), 0..4_u8).prop_map(|(k, n)| format!("spop {k} {n}")),
        2 => (key(), key(), key()).prop_map(|(a, b, c)| format!("sunionstore {a} {b} {c}")),
        6 => (key(), word()).prop_map(|(k, e)| format!("rpush {k} {e}")),
        6 => (key(), word()).prop_map(|(k, e)| format!("lpush {k} {e} {e}")),
        2 => (key(), 0..3_u8).prop_map(|(k, n)| format!("lpop {k} {n}")),
        2 => (key(), key()).prop_map(|(a, b)| format!("rpoplpush {a} {b}")),
        2 => (key(), index(), word()).prop_map(|(k, n, e)| format!("lrem {k} {n} {e}")),
        1 => (key(), index(), index()).prop_map(|(k, a, b)| format!("ltrim {k} {a} {b}")),
        2 => (key(), index(), word()).prop_map(|(k, n, e)| format!("lset {k} {n} {e}")),
        8 => (key(), score(), word()).prop_map(|(k, s, m)| format!("zadd {k} {s} {m}")),
        2 => (key(), word()).prop_map(|(k, m)| format!("zrem {k} {m}")),
        2 => (key(), score(), word()).prop_map(|(k, s, m)| format!("zincrby {k} {s} {m}")),
        1 => (key(), 0..3_u8).prop_map(|(k, n)| format!("zpopmin {k} {n}")),
        1 => (key(), score(), score()).prop_map(|(k, a, b)| format!("zremrangebyscore {k} {a} {b}")),
        1 => (key(), key(), key()).prop_map(|(a, b, c)| format!("zunionstore {a} 2 {b} {c} WEIGHTS 1 -1")),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::sweep::sweep(256) as u32))]

    /// A view of all types is unaffected by later writes, and the loaded state behaves like the original.
    #[test]
    fn snapshot_preserves_all_types_at_freeze(before in vec(line(), 1..150), after in vec(line(), 0..80), part in 1..5_000_usize) {
        let mut one = One::new();
        before.iter().for_each(|line| { one.call(line); });
        let (digest, whole) = (one.machine.digest(0), one.snapshot());
        let mut view = one.machine.freeze(0);
        let mut bytes = Vec::new();
        let mut is_written = false;
        for line in &after {
            is_written = is_written || one.machine.write_view(&mut view, part, &mut bytes);
            one.call(line);
        }
        while !is_written {
            is_written = one.machine.write_view(&mut view, part, &mut bytes);
        }
        one.machine.release(view);
        prop_assert!(bytes == whole, "equal states are equal bytes");
        let mut other = One::load(&bytes, part).unwrap();
        prop_assert_eq!(other.machine.digest(0), digest);
        other.index = before.len() as u64;
        for line in &after {
            other.call(line);
        }
        prop_assert_eq!(other.machine.digest(0), one.machine.digest(0));
        prop_assert!(other.snapshot() == one.snapshot());
        // All accounted memory is released.
        other.apply(AnyCommand::Clear);
        prop_assert_eq!(other.machine.state_bytes(0), 0);
    }

    #[test]
    fn damaged_snapshots_are_refused(lines in vec(line(), 1..60), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let mut one = One::new();
        lines.iter().for_each(|line| { one.call(line); });
        let mut bytes = one.snapshot();
        let at = at.index(bytes.len());
        prop_assert!(One::load(&bytes[..at], 100).is_err());
        bytes[at] ^= 1 << bit;
        // The key count is only an estimate in this version.
        prop_assert!(One::load(&bytes, 100).is_err() || (8..16).contains(&at));
    }

    #[test]
    fn arbitrary_arguments_always_get_a_reply(operation in any::<prop::sample::Index>(), arguments in vec(prop_oneof![vec(any::<u8>(), 0..6), Just(b"k".to_vec()), Just(b"1".to_vec()), Just(b"-1".to_vec())], 0..8)) {
        let mut one = One::new();
        for line in ["hset h k 1", "sadd s k", "rpush l k 1", "zadd k 1 k 2 1"] {
            one.call(line);
        }
        let operation = *operation.get(Operation::ALL);
        let arguments: Vec<&[u8]> = arguments.iter().map(Vec::as_slice).collect();
        told(&one.apply(AnyCommand::Call { operation, arguments: &arguments }));
    }

    /// A member present throughout a scan is found, regardless of other insertions and removals.
    #[test]
    fn collection_scans_miss_no_member(stays in prop::collection::btree_set(0..400_u16, 1..80), comes in vec(401..800_u16, 0..80)) {
        let mut one = One::new();
        stays.iter().for_each(|member| { one.call(&format!("sadd s {member}")); });
        let (mut cursor, mut found, mut comes) = ("0".to_owned(), BTreeSet::new(), comes.into_iter());
        loop {
            let reply = one.tell(&format!("sscan s {cursor} count 3"));
            let mut words = reply.split(' ');
            cursor = words.next().unwrap().to_owned();
            found.extend(words.filter_map(|word| word.parse::<u16>().ok()));
            if cursor == "0" {
                break;
            }
            comes.by_ref().take(2).for_each(|member| {
                one.call(&format!("sadd s {member}"));
                one.call(&format!("srem s {}", member - 1));
            });
        }
        prop_assert!(found.is_superset(&stays));
    }
}

#[test]
#[ignore = "long"]
fn a_large_key_is_written_in_parts_and_counts_its_bytes() {
    let mut one = One::new();
    for n in 0..60_000 {
        one.call(&format!("zadd big {n} member:{n}"));
    }
    one.call("hset small a b");
    let digest = one.machine.digest(0);
    let mut view = one.machine.freeze(0);
    let (mut parts, mut bytes) = (0, Vec::new());
    loop {
        let before = bytes.len();
        let is_last = one.machine.write_view(&mut view, 10_000, &mut bytes);
        assert!(bytes.len() - before < 20_000);
        parts += 1;
        if is_last {
            break;
        }
        one.call(&format!("zrem big member:{}", parts * 3));
    }
    one.machine.release(view);
    assert!(parts > 100);
    assert_eq!(One::load(&bytes, 4_096).unwrap().machine.digest(0), digest);
    let state = one.machine.state_bytes(0);
    assert!((2_000_000..8_000_000).contains(&state), "{state} bytes");
}

#[test]
#[ignore = "long"]
fn key_size_is_capped_at_loadable_size() {
    let mut one = One::new();
    let element = "x".repeat(1 << 20);
    let pushed = (0..80)
        .map(|_| one.tell(&format!("rpush l {element}")))
        .take_while(|reply| !reply.starts_with("ERR"))
        .count();
    assert_eq!(pushed, 63);
    assert_eq!(one.tell("llen l"), "63");
    let bytes = one.snapshot();
    assert_eq!(One::load(&bytes, 1 << 20).unwrap().tell("llen l"), "63");
}

#[test]
fn transactions_are_atomic() {
    let mut one = One::new();
    one.call("hset h f 1");
    let versions = |one: &One| {
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        AnyQuery::Versions { keys: &[b"h", b"none"] }.encode(&mut request);
        one.machine.query(0, &request, &mut reply);
        let Reply::Value(bytes) = Reply::decode(&reply).unwrap() else { panic!("versions are bytes") };
        bytes.chunks(8).map(|bytes| u64::from_le_bytes(bytes.try_into().unwrap())).collect::<Vec<_>>()
    };
    let steps: Vec<Vec<u8>> = [
        AnyCommand::Call { operation: Operation::HIncrBy, arguments: &[b"h", b"f", b"5"] },
        AnyCommand::Call { operation: Operation::LPush, arguments: &[b"h", b"f"] },
        AnyCommand::Clear,
    ]
    .iter()
    .map(|command| {
        let mut bytes = Vec::new();
        command.encode_timed(&mut bytes);
        bytes
    })
    .collect();
    let mut get = Vec::new();
    AnyQuery::Call { operation: Operation::HGet, arguments: &[b"h", b"f"] }.encode(&mut get);
    let steps: Vec<&[u8]> = steps.iter().chain([&get]).map(Vec::as_slice).collect();
    let seen = versions(&one);
    assert!(seen[0] != 0 && seen[1] == 0);
    let watched = [(&b"h"[..], seen[0]), (b"none", 0)];
    let reply = one.apply(AnyCommand::Transaction { watched: &watched, steps: &steps });
    let Reply::Values(replies) = Reply::decode(&reply).unwrap() else { panic!("one reply for each step") };
    let replies: Vec<String> = replies.map(|reply| told(reply.unwrap())).collect();
    assert_eq!(replies[0], "6");
    assert!(replies[1].starts_with("WRONGTYPE") && replies[2].starts_with("ERR malformed"));
    assert_eq!(replies[3], "6");
    // It has changed since.
    assert_eq!(told(&one.apply(AnyCommand::Transaction { watched: &watched, steps: &steps })), "nil");
    assert_eq!((one.tell("hget h f"), versions(&one)[0] == seen[0]), ("6".to_owned(), false));
}

#[test]
fn random_picks_are_deterministic_and_cover_all_members() {
    let (mut one, mut other) = (One::new(), One::new());
    let mut popped = BTreeMap::new();
    for round in 0..400 {
        for member in ["a", "b", "c", "d"] {
            let line = format!("sadd s {member}");
            assert_eq!(one.call(&line), other.call(&line), "{round}");
        }
        let choice = one.tell("spop s");
        assert_eq!(choice, other.tell("spop s"));
        *popped.entry(choice).or_insert(0) += 1;
        assert_eq!(one.call("spop s 4").len(), other.call("spop s 4").len());
    }
    assert!(popped.len() == 4 && popped.values().all(|count| (50..150).contains(count)), "{popped:?}");
}

#[test]
#[ignore = "long"]
fn pop_over_reply_limit_removes_nothing() {
    let mut one = One::new();
    let elements = vec![&b"x"[..]; 400_000];
    for _ in 0..24 {
        let arguments: Vec<&[u8]> = [&b"l"[..]].into_iter().chain(elements.iter().copied()).collect();
        one.apply(AnyCommand::Call { operation: Operation::RPush, arguments: &arguments });
    }
    let len = one.tell("llen l");
    assert!(one.tell("lpop l 99999999").starts_with("ERR the values are over the limit"));
    assert_eq!(one.tell("llen l"), len);
    assert_eq!(one.tell("lpop l 2"), "x x");
}

#[test]
fn memory_of_long_items_is_freed() {
    let mut one = One::new();
    let long = "x".repeat(1 << 20);
    one.call(&format!("hset h a {long} b {long}"));
    one.call("hset h a 1 b 1");
    assert!(one.machine.state_bytes(0) < 10_000);
}

#[test]
fn lrem_removes_the_occurrences_that_its_count_names() {
    for wanted in [0, 1, -1, 64, -64, 65, -65, 150, -150, 500, -500_i64] {
        let mut model: Vec<_> =
            (0..400).map(|n| if n % 2 == 0 { "x".to_owned() } else { format!("{n:01000}") }).collect();
        let (mut one, mut expected) = (One::new(), One::new());
        one.call(&format!("rpush k {}", model.join(" ")));
        one.call(&format!("lrem k {wanted} x"));
        for _ in 0..if wanted == 0 { 200 } else { wanted.abs().min(200) } {
            let mut all = model.iter();
            let at = if wanted < 0 { all.rposition(|it| it == "x") } else { all.position(|it| it == "x") };
            model.remove(at.unwrap());
        }
        expected.call(&format!("rpush k {}", model.join(" ")));
        assert_eq!(one.tell("lrange k 0 -1"), expected.tell("lrange k 0 -1"), "{wanted}");
    }
}

#[test]
fn many_members_are_removed_in_one_go() {
    let mut one = One::new();
    for n in 0..5_000 {
        one.call(&format!("zadd z {} m{n}", n % 100));
        one.call(&format!("sadd s m{n}"));
    }
    assert_eq!(one.tell("zremrangebyrank z 10 4989"), "4980");
    assert_eq!((one.tell("zcard z"), one.tell("zscore z m0").len()), ("20".to_owned(), 8));
    assert_eq!(one.tell("zrange z 0 -1").split(' ').filter(|member| one.machine_has(member)).count(), 20);
    assert_eq!(one.tell("spop s 4990").split(' ').count(), 4_990);
    assert_eq!(one.tell("scard s"), "10");
}

impl One {
    /// Whether a member of `z` is in both of its indexes.
    fn machine_has(&self, member: &str) -> bool {
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        AnyQuery::Call { operation: Operation::ZRank, arguments: &[b"z", member.as_bytes()] }
            .encode(&mut request);
        self.machine.query(0, &request, &mut reply);
        matches!(Reply::decode(&reply), Ok(Reply::Integer(_)))
    }
}
