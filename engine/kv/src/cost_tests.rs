//! Requests that reach little of a large key are accepted, and those that reach much are not.

use logdrive_api::{ApplyEntry, Replies};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_testkit_base::heap::peak_of;

use crate::released_tests::workload::{COMMANDS, Group, encode, transaction};
use crate::stored::StoredGroup;
use crate::{Failure, Operation, Reply, limit_entry_at};

fn step(line: &str) -> Vec<u8> {
    encode(&line.split(' ').collect::<Vec<_>>())
}

/// Keys of 2 MB each, as trees in the store. The 21st member of `ranks` is long.
fn large() -> Group {
    let mut group = Group::new(7, "");
    group.stored.set_level(7);
    for start in
        ["sadd set", "sadd other", "rpush list", "rpush queue", "zadd ranks", "zadd times", "hset hash"]
    {
        let score = |n| if start.starts_with(['z', 'h']) { format!(" {n}") } else { String::new() };
        let name = start.replace(' ', "").repeat(120);
        let items = String::from_iter((0..2_000).map(|n| format!("{} {n}{name}", score(n))));
        group.apply(step(&format!("{start}{items}")));
    }
    group.run(&format!("zadd ranks 19.5 {}", "x".repeat(600_000)));
    ["sadd few x y z", "setrange text 2000000 x", "lpush list x", "lpush queue x"]
        .iter()
        .for_each(|line| group.run(line));
    group
}

/// Whether both stores would run these steps, of which the last is repeated. A stale watch keeps them from doing so.
fn accepts(group: &mut Group, (level, bytes): (u16, u64), lines: &str, times: usize) -> bool {
    let steps = Vec::from_iter(lines.split("; ").map(step));
    let steps =
        Vec::from_iter(steps.iter().chain(vec![&steps[steps.len() - 1]; times - 1]).map(Vec::as_slice));
    let mut payload = transaction(&[(b"stale", 1)], &steps);
    limit_entry_at(&mut payload, bytes, level);
    let [memory, stored] = group.apply(payload);
    assert_eq!(memory, stored, "{lines}");
    match Reply::decode(&memory).unwrap() {
        Reply::Nil => true,
        Reply::Failed(Failure::NoRoom | Failure::EntryTooLarge) => false,
        other => panic!("{lines}: {other:?}"),
    }
}

#[test]
#[ignore = "long"]
fn cheap_transaction_is_accepted_from_level_7() {
    let mut group = large();
    for (lines, times) in [
        ("sinter set few", 200),
        ("sadd set x; sunionstore copy few; sinterstore out copy set", 200),
        ("zinter 2 few ranks", 200),
        ("sdiff few set", 200),
        ("sintercard 2 set set limit 1", 200),
        ("zadd times 0 x; zintercard 2 times times limit 3", 200),
        ("sscan set 0 count 10", 200),
        ("hset hash x y; hscan hash 0 match abc*", 200),
        ("zadd ranks 0 x; zrangestore out ranks 0 2", 40),
        ("zremrangebyscore ranks 0 1; zrangestore out ranks 0 inf byscore limit 0 3", 40),
        ("zremrangebyrank ranks 0 1; zremrangebyscore times 0 1", 1),
        ("lrem list 1 x; lrem queue 1 x", 1),
        ("rpoplpush list queue", 5),
        ("exists text", 2_200),
        ("type text", 2_200),
        ("setnx text x", 2_200),
    ] {
        assert_eq!(
            [6, 7].map(|level| accepts(&mut group, (level, 1 << 20), lines, times)),
            [false, true],
            "{lines}"
        );
    }
    for lines in ["append text x", "expire text 50", "setrange text 5 x"] {
        assert_eq!(
            [6, 7].map(|level| accepts(&mut group, (level, u64::MAX), lines, 2_200)),
            [false, true],
            "{lines}"
        );
    }
}

#[test]
#[ignore = "long"]
fn costly_transaction_is_still_refused() {
    let mut group = large();
    group.run("setrange long 5000000 x");
    for (lines, times) in [
        ("sinter set other", 200),
        ("sdiff set few", 200),
        ("sunionstore few set; sinter few other", 200),
        ("rename set few; sinter few other", 200),
        ("sintercard 2 set other limit 1", 200),
        ("sscan set 0 count 5000", 200),
        // Earlier steps bring the long member into the range.
        ("zpopmin ranks 20; zrangestore out ranks 0 0", 400),
        ("zremrangebyscore ranks 0 19; zrangestore out ranks 0 inf byscore limit 0 1", 400),
        ("zadd ranks 0 x; zrangestore out ranks 21 21", 400),
        ("zadd ranks 0 x; zrangestore out ranks 21 -1981", 400),
        ("get text", 2_200),
        ("persist text", 2_200),
        ("setrange long 0 x", 2_200),
    ] {
        assert!(!accepts(&mut group, (7, u64::MAX), lines, times), "{lines}");
    }
}

#[test]
fn stores_agree_on_measured_costs() {
    let mut group = Group::filled(7, "", 900);
    group.stored.set_level(7);
    let templates = Vec::from_iter(COMMANDS.lines().filter(|line| !line.is_empty()));
    for _ in 0..crate::sweep::sweep(2_000) {
        let first = group.below(templates.len() - 12);
        let steps = [(); 3].map(|()| {
            let template = templates[first + group.below(13)];
            let mut words = group.draw(template);
            let at = 2 + group.below(12);
            if let Some(word) = words.get_mut(at).filter(|_| template.starts_with(['h', 'l', 'z'])) {
                *word = [i64::MIN, i64::MAX][at % 2].to_string();
            }
            encode(&words)
        });
        let (payload, code) = (transaction(&[], &steps.each_ref().map(Vec::as_slice)), group.below(120));
        let [memory, stored] = group.apply(group.limited(payload, code as u8));
        assert_eq!(memory, stored);
        group.run(["hset H w w", "sadd T w w w", "rpush L w w w", "zadd Z f w f w f w"][code % 4]);
    }
}

#[test]
fn draft_counts_only_what_a_command_reaches() {
    let mut group = large();
    group.run("expire text 5000");
    for (line, is_cheap) in [
        ("lpos list y count 2 maxlen 10", true),
        ("lpos list y rank -1 maxlen 10", true),
        ("lpos list x count 1", true),
        ("lpos list x count 2", false),
        ("sintercard 2 set set limit 1", true),
        ("zintercard 2 times times limit 5", true),
        ("sintercard 2 set other limit 1", false),
        ("sscan set 0 match 99999", true),
        ("hkeys hash", true),
        ("hvals hash", false),
        ("type text", true),
        ("append text x", true),
        ("setrange text 1999999 x", true),
        ("setnx text x", true),
        ("expire text 50", true),
        ("persist text", false),
        ("get text", false),
    ] {
        let mut draft = group.machine.draft(0, 0);
        draft.step(&step(line), &mut (1 << 30), &mut Vec::new());
        assert_eq!(draft.work() < 200_000, is_cheap, "{line}: {}", draft.work());
    }
}

/// The keys that templates name. Those with a 0 have 2 MB, and the other sets three members.
fn mixed() -> Group {
    let mut group = Group::filled(7, "", 20);
    group.stored.set_level(7);
    for (start, item) in [("hset H0", "# 1"), ("sadd T0", "#"), ("rpush L0", "#"), ("zadd Z0", "2 #")] {
        let item = |n| format!(" {}", item.replace('#', &format!("m{n:0999}")));
        group.apply(step(&format!("{start}{}", String::from_iter((0..2_000).map(item)))));
    }
    ["setrange S0 2000000 x", "del T1 Z1", "sadd T1 w w w", "zadd Z1 f w f w f w"]
        .iter()
        .for_each(|line| group.run(line));
    group
}

/// The memory that a call takes on disk, where it holds every page that it reads until it ends. Its changes are dropped.
fn loaded_bytes(group: &Group, step: &[u8]) -> usize {
    let mut stored = StoredGroup::open(&group.rows, GroupId(1)).unwrap();
    stored.set_level(7);
    let payload = &group.limited(transaction(&[], &[step]), u8::MAX);
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload };
    peak_of(|| stored.apply(&group.rows, &[entry], &mut Replies::default()).unwrap())
}

/// 5fc7dd0 has these commands and no estimates, so only their real work may get them refused. That is measured in bytes: those loaded
/// for a collection, and those copied for a string.
#[test]
#[ignore = "long"]
fn random_command_that_touches_little_is_estimated_low() {
    let (mut group, mut cheap, draws) = (mixed(), 0, crate::sweep::sweep(5_000) as usize);
    for template in COMMANDS.lines().take_while(|line| !line.is_empty()).cycle().take(draws) {
        let words = group.draw(template);
        let (line, step, mut reply) = (words.join(" "), encode(&words), Vec::new());
        let (is_read, is_call) = (step[0] == 1, Operation::ALL.iter().any(|it| it.name() == words[0]));
        // VERSIONS hashes a string without copying it. A write by name among unequal scores counts the whole set.
        if words[0] == "versions" || (!is_read && line.contains("bylex")) {
            continue;
        }
        let mut draft = group.machine.draft(0, 0);
        draft.query(&[b"S0"], &encode(&["exists", "none"]), &mut Vec::new());
        let copied = peak_of(|| drop(draft.step(&step, &mut (1 << 30), &mut reply)));
        let (nanos, real) = (draft.work(), if is_call { loaded_bytes(&group, &step) } else { copied });
        drop(draft);
        if real > 128 << 10 || matches!(Reply::decode(&reply), Ok(Reply::Failed(_))) {
            continue;
        }
        assert!(nanos < 400_000, "{line} touches {real} bytes, but counts as {nanos} ns in a script");
        // Only a read does the same each time. A store needs room to rewrite a string.
        let times = if is_read { ((8 << 20) / real).min(2_200) } else { 1 };
        let allowance = if is_call { 1 << 20 } else { u64::MAX };
        assert!(
            accepts(&mut group, (7, allowance), &line, times),
            "{line} touches {real} bytes, but {times} are refused"
        );
        cheap += 1;
    }
    assert!(cheap > draws / 2, "{cheap}");
}
