//! Writes that add far more than their own size.

use super::*;

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 200 * MIB;

/// A node with a set of 4 MB at `{a}set`.
fn node() -> (Fixture, u32) {
    let (mut fixture, key) = fixture();
    fixture.limit_memory(LIMIT);
    for n in 0..1_000 {
        assert_eq!(fixture.ask(key, &format!("SADD {{a}}set {n:x<4000}")), ":1\r\n");
    }
    (fixture, key)
}

/// Answers all requests, in waves of all that is in flight. No tick measures the memory meanwhile.
fn replies(fixture: &mut Fixture, keys: &[u32]) -> String {
    let mut text = String::new();
    while !keys.iter().all(|key| fixture.frontend.is_idle(*key)) {
        fixture.answer_all();
        fixture.resume();
        text.extend(keys.iter().map(|key| fixture.received(*key)));
    }
    text
}

#[test]
#[ignore = "long"]
fn writes_that_each_fit_do_not_exceed_the_limit_together() {
    let lines = [
        "SUNIONSTORE {a}# {a}set",
        "SETRANGE {a}# 4000000 x",
        "MULTI\r\nSETRANGE {a}# 4000000 x\r\nEXEC",
        "MULTI\r\nSUNIONSTORE {a}# {a}set\r\nEXEC",
    ];
    for (line, clients) in lines.into_iter().flat_map(|line| [(line, 1), (line, 100)]) {
        let (mut fixture, _) = node();
        let keys: Vec<u32> = (0..clients).map(|_| fixture.connect()).collect();
        for n in 0..100 {
            fixture.send(keys[n % clients], line.replace('#', &n.to_string()) + "\r\n");
        }
        let replies = replies(&mut fixture, &keys);
        let used = fixture.frontend.context.memory_bytes;
        assert!((LIMIT * 3 / 4..LIMIT * 115 / 100).contains(&used), "{used} bytes after {line}");
        assert!(replies.contains("-OOM") && !replies.contains("-BUSY"), "{replies}");

        let names: String = (0..100).map(|n| format!(" {{a}}{n}")).collect();
        fixture.send(keys[0], format!("MULTI\r\nDEL{names}\r\nEXEC\r\n"));
        assert!(!self::replies(&mut fixture, &keys).contains('-'));
        fixture.frontend.context.measure_memory();
        fixture.send(keys[0], format!("{line}\r\n"));
        assert!(!self::replies(&mut fixture, &keys).contains('-'), "{line}");
        keys.iter().for_each(|key| fixture.frontend.close(*key));
        assert!(fixture.frontend.context.budget.taken() < MIB);
    }
}

#[test]
fn only_one_padded_write_crosses_the_limit() {
    for line in ["SETBIT {a}# 32000000 1", "BITFIELD {a}# SET u8 32000000 1", "SETRANGE {a}# 4000000 x"] {
        let (mut fixture, _) = fixture();
        fixture.limit_memory(MIB);
        let keys: Vec<u32> = (0..10).map(|_| fixture.connect()).collect();
        keys.iter().for_each(|key| fixture.send(*key, line.replace('#', &key.to_string()) + "\r\n"));
        assert_eq!(replies(&mut fixture, &keys).matches("-OOM").count(), 9, "{line}");
    }
}

#[test]
fn second_attempt_keeps_its_place_among_writes() {
    let (mut fixture, key) = node();
    fixture.send(key, "SUNIONSTORE {a}copy {a}set\r\nSADD {a}copy more\r\nSCARD {a}copy\r\n");
    fixture.answer(0);
    fixture.resume();
    assert_eq!(
        fixture.asked().len(),
        2,
        "the first attempt had too little, and the second holds nothing back"
    );
    assert_eq!(replies(&mut fixture, &[key]), ":1000\r\n:1\r\n:1001\r\n");
}

#[test]
fn small_results_take_one_entry_each_and_run_concurrently() {
    let (mut fixture, key) = node();
    fixture.ask(key, "SADD {a}small member");
    let keys: Vec<u32> = (0..100).map(|_| fixture.connect()).collect();
    keys.iter().for_each(|key| fixture.send(*key, "SUNIONSTORE {a}copy {a}small\r\n"));
    assert_eq!(fixture.asked().len(), 100);
    fixture.answer_all();
    assert!(keys.iter().all(|key| fixture.received(*key) == ":1\r\n"));
}

#[test]
fn transaction_or_script_that_does_not_fit_writes_nothing() {
    let copies = |count| (0..count).map(|n| format!("SUNIONSTORE {{a}}{n} {{a}}set\r\n")).collect::<String>();
    // Each mention of the set counts.
    let script = "EVAL \"local set = KEYS[1] redis.call('SET', '{a}0', 1) \
        return redis.call('SDIFFSTORE', '{a}1', set, set, set, set)\" 1 {a}set";
    let (mut fixture, key) = node();
    for (count, error) in [(30, "-OOM the command"), (100, "-ERR the command")] {
        fixture.send(key, format!("MULTI\r\n{}EXEC\r\n", copies(count)));
        let replies = replies(&mut fixture, &[key]);
        assert!(replies.lines().last().unwrap().starts_with(error), "{replies}");
    }
    fixture.limit_memory(MIB);
    fixture.send(key, format!("{script}\r\n"));
    let replies = replies(&mut fixture, &[key]);
    assert!(replies.starts_with("-OOM the command"), "{replies}");
    assert_eq!(fixture.ask(key, "EXISTS {a}0 {a}1"), ":0\r\n");
}

#[test]
fn growth_stays_reserved_after_its_client_has_gone() {
    let (mut fixture, key) = node();
    fixture.send(key, "SETRANGE d 6000000 x\r\n");
    fixture.frontend.close(key);
    assert!(fixture.frontend.context.budget.taken() >= 6_000_000);
    fixture.answer_all();
    assert_eq!(fixture.frontend.context.budget.taken(), 0);
    assert!(fixture.frontend.context.memory_bytes > 10_000_000);
}

#[test]
fn writes_and_scripts_get_the_configured_limit_from_level_7() {
    let value = "x".repeat(60_000);
    let script = format!("EVAL \"return redis.pcall('RPUSH', KEYS[1], ARGV[1])\" 1 {{a}}list {value}");
    for level in [6, 7] {
        let (mut fixture, key) = fixture();
        fixture.set_level(level);
        fixture.frontend.context.resources.collection_bytes_max = MIB;
        (0..17).for_each(|_| assert!(fixture.ask(key, &format!("RPUSH {{a}}list {value}")).starts_with(':')));
        for line in [&format!("RPUSH {{a}}list {value}"), &script] {
            fixture.send(key, format!("{line}\r\n"));
            let reply = replies(&mut fixture, &[key]);
            assert_eq!(reply.contains("clients.collection_bytes_max"), level == 7, "{reply}");
        }
    }
}

#[test]
fn script_whose_writes_exceed_a_payload_is_compressed_from_level_7() {
    let script =
        "EVAL \"for n = 1, 20 do redis.call('RPUSH', KEYS[1], n .. string.rep('x', 1000)) end\" 1 {a}list";
    for level in [6, 7] {
        let (mut fixture, key) = fixture();
        fixture.set_level(level);
        fixture.send(key, format!("{script}\r\n"));
        while fixture.asked()[0].policy.is_some() {
            fixture.answer(0);
            fixture.resume();
        }
        assert_eq!(fixture.asked()[0].bytes.len() <= 4_096, level == 7);
        replies(&mut fixture, &[key]);
        assert_eq!(fixture.ask(key, "LLEN {a}list"), ":20\r\n");
    }
}

#[test]
fn write_waits_for_the_snapshot_of_its_group_from_level_7() {
    use logdrive::api::{Busy, Error};
    let full = Error::Busy { why: Busy::GroupLog, retry_after: std::time::Duration::ZERO };
    for (level, millis, reply) in [(6, 1_000, "-BUSY"), (7, 3_000, "+OK"), (7, 6_000, "-BUSY")] {
        let (mut fixture, key) = fixture();
        fixture.set_level(level);
        fixture.send(key, "SET foo 1\r\n");
        for _ in 0..millis / 50 {
            (0..fixture.asked().len()).for_each(|_| fixture.fail(0, full));
            fixture.pass(50);
        }
        fixture.answer_all();
        assert!(fixture.received(key).starts_with(reply), "{millis} ms at level {level}");
    }
}

#[test]
fn deadlines_take_no_script_over_a_payload() {
    let script =
        "EVAL \"for n = 1, 12 do redis.call('SET', KEYS[1] .. n, 1, 'PXAT', '4102444800000') end return 1\"";
    let (mut fixture, key) = fixture();
    fixture.set_level(6);
    fixture.send(key, format!("{script} 1 {{a}}{:k<100}\r\n", ""));
    while fixture.asked()[0].policy.is_some() {
        fixture.answer(0);
        fixture.resume();
    }
    assert!((3_000..=4_096).contains(&fixture.asked()[0].bytes.len()));
    assert_eq!(replies(&mut fixture, &[key]), ":1\r\n");
    assert_eq!(fixture.ask(key, &format!("PEXPIRETIME {{a}}{:k<100}12", "")), ":4102444800000\r\n");
}
