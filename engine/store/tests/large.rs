//! Large collections and many expiry times: a command costs what it touches.

use logdrive::api::{ApplyEntry, Replies, StateMachine};
use logdrive::kv::stored::StoredGroup;
use logdrive::kv::{
    AnyCommand, AnyQuery, Command, Draft, ExpireIf, Expiry, Operation, Query, with_load_limit,
};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive::{GroupId, LogIndex};

use crate::heap::peak_of;
use crate::pair::Pair;
use crate::requests::{Random, call, encode, request, set};

/// Adds the members with these numbers to a hash `h`, a set `s`, a list `l` and a sorted set `z`.
fn fill(pair: &mut Pair, numbers: std::ops::Range<usize>, member: impl Fn(usize) -> String) {
    for numbers in numbers.collect::<Vec<_>>().chunks(10_000) {
        let add = |operation, key: &str, words: &dyn Fn(usize) -> Vec<String>| {
            let words: Vec<_> =
                [key.to_owned()].into_iter().chain(numbers.iter().flat_map(|n| words(*n))).collect();
            call(operation, &words.iter().map(String::as_bytes).collect::<Vec<_>>())
        };
        pair.apply(vec![
            add(Operation::HSet, "h", &|n| vec![member(n), n.to_string()]),
            add(Operation::SAdd, "s", &|n| vec![member(n)]),
            add(Operation::RPush, "l", &|n| vec![member(n)]),
            add(Operation::ZAdd, "z", &|n| vec![(n / 100).to_string(), member(n)]),
        ]);
    }
}

/// Runs a command such as `hget h field` on both sides.
pub(crate) fn run(pair: &mut Pair, line: &str) {
    let (name, arguments) = line.split_once(' ').unwrap();
    let operation = *Operation::ALL.iter().find(|operation| operation.name() == name).unwrap();
    let arguments = &arguments.split(' ').map(str::as_bytes).collect::<Vec<_>>();
    if operation.is_write() {
        pair.apply(vec![call(operation, arguments)]);
    } else {
        pair.query(0, &request(AnyQuery::Call { operation, arguments }));
    }
}

/// The bytes that `work` reads and writes, with nothing in memory.
pub(crate) fn cost(pair: &mut Pair, work: impl FnOnce(&mut Pair)) -> usize {
    pair.reopen();
    let before = pair.rows.read_bytes.get() + pair.rows.written_bytes.get();
    work(pair);
    pair.rows.read_bytes.get() + pair.rows.written_bytes.get() - before
}

const POINT_COMMANDS: &str = "hget h member-5000, hset h member-5000 v, hset h new v, hdel h member-77, hlen h, \
    hincrby h member-9 1, hscan h 2000000000, sismember s member-5000, sadd s new, srem s member-77, spop s, scard s, \
    smove s other member-78, lindex l 5000, lset l 5000 v, lrange l 5000 5009, lpush l v, rpush l v, lpop l, rpop l 3, \
    lmove l l left right, ltrim l 1 -1, lpush l w, lrem l 1 w, zscore z member-5000, zrank z member-5000, zadd z 33 new, \
    zincrby z 9 member-9, zrem z member-77, zpopmin z, zpopmax z, zrange z 5000 5009, zcount z 10 90, \
    zrangebyscore z 50 90 limit 0 10, zremrangebyrank z 3000 3001, rpush l w, lpos l w rank -1, lrem l -1 w, \
    lpos l none rank -1 maxlen 9, sinter s other, sdiff other s, zinter 2 z other, sintercard 2 s s limit 3, \
    zintercard 2 z s limit 3";

#[test]
#[ignore = "long"]
fn point_commands_touch_few_bytes_at_any_size() {
    let mut pair = Pair::new();
    for numbers in [0..10_000, 10_000..100_000] {
        fill(&mut pair, numbers, |n| format!("member-{n}"));
        for line in POINT_COMMANDS.split(", ") {
            let bytes = cost(&mut pair, |pair| run(pair, line));
            assert!(bytes < 48 << 10, "{bytes} bytes for {line}");
        }
    }
    let expire = AnyCommand::Expire { key: b"z", expiry: Expiry::After(9), condition: ExpireIf::default() };
    for payload in [encode(expire), encode(Command::Delete { keys: &[b"h", b"s", b"l", b"z", b"other"] })] {
        assert!(cost(&mut pair, |pair| drop(pair.apply(vec![payload]))) < 48 << 10);
    }
    pair.tidy();
    assert_eq!((pair.rows.rows.borrow().len(), pair.stored.bytes()), (1, 0));
}

#[test]
#[ignore = "long"]
fn load_limit_stops_long_reads_and_spares_point_reads() {
    let mut pair = Pair::new();
    fill(&mut pair, 0..50_000, |n| format!("member-{n}"));
    let mut is_refused = |may_exceed: fn() -> bool, operation, arguments: &[&[u8]]| {
        let request = request(AnyQuery::Call { operation, arguments });
        pair.reopen();
        let read = || pair.stored.query_at(&pair.rows, 0, &request, &mut Vec::new());
        let (result, is_refused) = with_load_limit(100_000, may_exceed, read);
        assert_eq!(result.is_err(), is_refused);
        is_refused
    };
    assert!(is_refused(|| false, Operation::SInterCard, &[b"2", b"s", b"s"]));
    assert!(is_refused(|| false, Operation::LPos, &[b"l", b"absent"]));
    assert!(!is_refused(|| true, Operation::LPos, &[b"l", b"absent"]));
    assert!(!is_refused(|| false, Operation::HGet, &[b"h", b"member-40000"]));
}

#[test]
fn lrem_of_many_elements_needs_no_second_list() {
    let mut pair = Pair::new();
    let elements = [&b"a"[..], b"b"].into_iter().cycle().take(50_000);
    let push = call(Operation::RPush, &[&b"l"[..]].into_iter().chain(elements).collect::<Vec<_>>());
    pair.apply(vec![push; 8]);
    for line in
        ["lrem l -70 a", "lrem l 70 b", "lrem l -64 b", "lrem l 3 a", "lrange l 0 200", "lrange l -200 -1"]
    {
        run(&mut pair, line);
    }
    let payload = call(Operation::LRem, &[b"l", b"-100", b"a"]);
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(99), payload: &payload };
    let peak = peak_of(|| pair.memory.apply(&[entry], &mut Replies::default()));
    assert!(peak < 400_000, "{peak} bytes for a list of 1,200,000");
}

/// Two members fill a part, so the trees have three levels. Some names differ only after the part that links hold.
fn long_member(n: usize) -> String {
    if n.is_multiple_of(2) { format!("{n:x<700}") } else { format!("{n:x>700}") }
}

#[test]
#[ignore = "long"]
fn deep_trees_match_model_for_any_history() {
    let (mut pair, mut random) = (Pair::new(), Random::new(7));
    fill(&mut pair, 0..7000, long_member);
    let templates = "hget h M, hset h M N, hdel h M M, hscan h N000000, sadd s M M, srem s M, spop s 9, spop s F, \
        lindex l N, lset l N M, linsert l before M M, lpush l M M M, rpush l M, lpop l F, rpop l F, ltrim l F -F, \
        lrem l -1 M, rpoplpush l l, lrange l N N, zadd z F M, zrank z M, zrem z M, zpopmin z F, zpopmax z F, zcount z F N, \
        zrange z N N, zremrangebyscore z F F, zremrangebyrank z F F, zrangestore z z 1 -1, sunionstore s s";
    let templates: Vec<_> = templates.split(", ").collect();
    for step in 0..700 {
        let mut line = String::new();
        for letter in random.pick(&templates[..if step % 8 == 0 { 30 } else { 28 }]).chars() {
            line += &match letter {
                'M' => long_member(random.below(9000)),
                'N' => random.below(7000).to_string(),
                'F' => random.below(150).to_string(),
                letter => letter.to_string(),
            };
        }
        pair.rows.fails_in.set(random.below(40));
        run(&mut pair, &line);
        match step % 250 {
            // The successors of dropped trees must survive their deletion.
            100 => pair.run(|stored, rows| stored.tidy(rows)),
            200 => pair.query(0, &request(Query::Digest)),
            249 => fill(&mut pair, step..step + 1500, long_member),
            _ => {}
        }
    }
    pair.tidy();
    pair.query(0, &request(Query::Digest));
    pair.split(false);
    pair.exchange(1 << 20);
    pair.apply(vec![encode(Command::Delete { keys: &[b"h", b"s", b"l", b"z"] })]);
    pair.tidy();
    assert_eq!((pair.rows.rows.borrow().len(), pair.stored.bytes()), (1, 0));
}

#[test]
fn chains_stay_below_level_6_and_become_trees_once_used() {
    let mut pair = Pair::at_level(LEVEL_WITH_LIMITS - 1);
    fill(&mut pair, 0..20_000, |n| format!("member-{n}"));
    pair.tidy();
    let sections = |pair: &Pair| pair.rows.rows.borrow().keys().filter_map(|key| key.get(17).copied()).max();
    assert_eq!(sections(&pair), Some(1), "only heads and parts");
    pair.level = LEVEL_WITH_LIMITS;
    let lines = ["hget h member-5", "sadd s new", "lpop l", "zscore z member-5"];
    for line in lines {
        assert!(cost(&mut pair, |pair| run(pair, line)) > 200 << 10);
        pair.tidy();
        assert!(cost(&mut pair, |pair| run(pair, line)) < 32 << 10);
    }
    assert!(pair.rows.rows.borrow().keys().all(|key| key.get(17) != Some(&1)), "no part is left");
    pair.query(0, &request(Query::Digest));
}

#[test]
fn failed_page_read_fails_draft_without_unwinding() {
    let mut pair = Pair::new();
    fill(&mut pair, 0..1000, |n| format!("member-{n}"));
    let mut has_ended = false;
    let script = |mut draft: Draft<'_>| {
        pair.rows.fails_in.set(1);
        (0..2).for_each(|_| draft.command(&[b"z"], &call(Operation::ZPopMin, &[b"z"]), &mut Vec::new()));
        has_ended = true;
    };
    assert_eq!(pair.stored.draft(&pair.rows, 0, &[b"z"], script).unwrap_err().to_string(), "injected");
    assert!(has_ended);
    run(&mut pair, "zpopmin z");
}

#[test]
fn expiry_scans_tombstones_of_refreshed_keys_once() {
    const KEYS: u32 = 3000;
    let mut pair = Pair::new();
    for end in [1_000_000, 2_000_000] {
        pair.apply((0..KEYS).map(|n| set(&n.to_be_bytes(), b"v", Expiry::After(end))).collect());
    }
    for round in 0..100 {
        let short = |n: u8| set(&[n], b"v", Expiry::After(50 + i64::from(n)));
        pair.apply((0..[1, 2, 40][round % 3]).map(short).collect());
        while pair.memory.len(0) > KEYS as usize {
            pair.time += 20;
            pair.apply(vec![StoredGroup::TIME_ENTRY.to_vec()]);
            pair.tidy();
        }
    }
    assert!(pair.rows.tombstones_passed.get() < 2 * KEYS as usize, "{}", pair.rows.tombstones_passed.get());
    assert_eq!(pair.stored.next_expiry(), Some(2_000_001 + u64::from(KEYS)));
}
