//! Requests that meet a split or a merge. The key `b` goes to the child.

use super::*;
use crate::fake::CHILD;

/// The slot of `b`.
const AT: u16 = 3_300;

/// A key that stays with the parent.
fn staying() -> String {
    (0..).map(|n| key_of(group_of("b"), n)).find(|key| slot_of(key.as_bytes()) < AT).unwrap()
}

/// Lets parked requests run, and returns the replies.
fn finish(fixture: &mut Fixture, key: u32) -> String {
    for _ in 0..4 {
        fixture.answer_all();
        fixture.pass(25);
    }
    fixture.received(key)
}

#[test]
fn pipeline_keeps_order_regardless_of_split_timing() {
    let other = format!("INCR {}", staying());
    let lines = ["APPEND b 1", &other, "APPEND b 2", "GET b", "APPEND b 3", &other, "GET b"];
    for (cut, news, answered) in
        (0..343).map(|n| (n / 49, n / 7 % 7, n % 7)).filter(|(cut, news, _)| cut <= news)
    {
        let (mut fixture, key) = fixture();
        for (at, line) in lines.iter().enumerate() {
            if at == answered {
                fixture.answer_all();
            }
            if at == cut {
                fixture.split(AT);
            }
            if at == news {
                fixture.reveal_split(AT);
            }
            fixture.send(key, format!("{line}\r\n"));
        }
        let expected = ":1~:1~:2~$2~12~:3~:2~$3~123~".replace('~', "\r\n");
        assert_eq!(finish(&mut fixture, key), expected, "cut {cut}, news {news}, answered {answered}");
    }
}

#[test]
fn request_after_split_gets_one_redirect_to_child_leader() {
    let (mut fixture, key) = fixture();
    fixture.split(AT);
    fixture.lead(CHILD, NodeId(2));
    assert_eq!(fixture.ask(key, "SET b 1"), "");
    fixture.reveal_split(AT);
    assert_eq!(finish(&mut fixture, key), "-MOVED 3300 127.0.0.1:7002\r\n");
    assert!(fixture.ask(key, "CLUSTER NODES").contains("2 connected 3300-3327\n"));
    for command in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
        assert!(fixture.ask(key, command).contains(":3300\r\n:3327\r\n"), "{command}");
    }
}

#[test]
fn a_watch_holds_across_a_split() {
    for (meanwhile, expected) in [("LLEN b", "*1\r\n:2\r\n"), ("RPUSH b y", "*-1\r\n")] {
        let (mut fixture, key) = fixture();
        for line in ["RPUSH b x", "WATCH b", meanwhile, "MULTI", "RPUSH b z"] {
            fixture.ask(key, line);
        }
        fixture.split(AT);
        assert_eq!(fixture.ask(key, "EXEC"), "");
        fixture.reveal_split(AT);
        assert_eq!(finish(&mut fixture, key), expected);
    }
}

#[test]
fn script_takes_effect_once_across_split() {
    for has_run in [false, true] {
        let (mut fixture, key) = fixture();
        fixture.ask(key, "SET b 5");
        fixture.send(key, "EVAL \"return redis.call('incr', KEYS[1])\" 1 b\r\n");
        if has_run {
            fixture.answer(0);
        }
        fixture.split(AT);
        fixture.answer_all();
        fixture.reveal_split(AT);
        assert_eq!(finish(&mut fixture, key), ":6\r\n");
        assert_eq!(fixture.ask(key, "GET b"), "$1\r\n6\r\n");
    }
}

#[test]
fn replica_does_not_report_split_off_key_as_missing() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "SET b 5\r\nREADONLY");
    fixture.split(AT);
    fixture.lead(group_of("b"), NodeId(2));
    assert_eq!(fixture.ask(key, "GET b"), "-MOVED 3300 127.0.0.1:7002\r\n");
}

#[test]
fn commands_on_all_keys_cover_child_missing_from_slot_map() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "SET b 5");
    fixture.split(AT);
    let cursor = fixture.ask(key, "SCAN 0").lines().nth(2).unwrap().to_owned();
    assert_eq!(fixture.ask(key, &format!("SCAN {cursor}")).lines().nth(2), Some(&*cursor));
    for command in ["KEYS *", "DBSIZE", "FLUSHALL"] {
        assert!(fixture.ask(key, command).starts_with("-BUSY"), "{command}");
    }
    fixture.reveal_split(AT);
    for command in [&format!("SCAN {cursor}"), "KEYS *"] {
        assert!(fixture.ask(key, command).ends_with("*1\r\n$1\r\nb\r\n"), "{command}");
    }
    assert_eq!(
        ["DBSIZE", "FLUSHALL", "DBSIZE"].map(|line| fixture.ask(key, line)).concat(),
        ":1\r\n+OK\r\n:0\r\n"
    );
}

#[test]
fn read_of_empty_half_is_not_retried_after_later_write() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "SET b old\r\nREADONLY");
    fixture.split(AT);
    fixture.lead(CHILD, NodeId::NONE);
    fixture.reveal_split(AT);
    fixture.send(key, "GET b\r\nSET b new\r\n");
    fixture.fail(0, Error::Timeout);
    fixture.lead(CHILD, NodeId(1));
    assert_eq!(finish(&mut fixture, key), "-TRYAGAIN the slot is moving to another group\r\n+OK\r\n");
}

const MERGING: Error = Error::Busy { why: Busy::Merging, retry_after: Duration::from_millis(5) };

fn after_split() -> (Fixture, u32) {
    let (mut fixture, key) = fixture();
    fixture.split(AT);
    fixture.reveal_split(AT);
    (fixture, key)
}

/// Refuses all requests for a time, as a frozen group does.
fn stay_frozen(fixture: &mut Fixture, millis: u64) {
    for _ in 0..millis / 25 {
        fixture.pass(25);
        fixture.resume();
        while !fixture.asked().is_empty() {
            fixture.fail(0, MERGING);
        }
    }
}

#[test]
fn merge_holds_requests_in_order() {
    for is_called_off in [false, true] {
        let (mut fixture, key) = after_split();
        fixture.send(key, "APPEND b 1\r\nAPPEND b 2\r\nGET b\r\n");
        stay_frozen(&mut fixture, 4_000);
        if !is_called_off {
            fixture.merge(AT);
        }
        assert_eq!(finish(&mut fixture, key), ":1\r\n:2\r\n$2\r\n12\r\n");
    }
}

#[test]
fn only_blocking_command_waits_for_merge_beyond_park_time() {
    let (mut fixture, key) = after_split();
    let waiter = fixture.connect();
    fixture.send(waiter, "BLPOP b 0\r\n");
    fixture.send(key, "RPUSH b x\r\n");
    stay_frozen(&mut fixture, 6_000);
    assert_eq!(fixture.received(key), "-CLUSTERDOWN Hash slot not served\r\n");
    fixture.merge(AT);
    assert_eq!(fixture.ask(key, "RPUSH b y"), ":1\r\n");
    fixture.pass(25);
    super::blocking::settle(&mut fixture);
    assert_eq!(fixture.received(waiter), "*2\r\n$1\r\nb\r\n$1\r\ny\r\n");
}

#[test]
fn write_to_absorbing_group_does_not_fail_held_write() {
    let (mut fixture, key) = after_split();
    fixture.send(key, format!("INCR b\r\nINCR {}\r\n", staying()));
    fixture.fail(0, MERGING);
    fixture.merge(AT);
    assert_eq!(finish(&mut fixture, key), ":1\r\n:1\r\n");
}

#[test]
fn cancelled_merge_does_not_reorder_writes() {
    let (mut fixture, key) = after_split();
    fixture.send(key, "SET b 1\r\nSET b 2\r\n");
    fixture.fail(0, MERGING);
    assert_eq!(finish(&mut fixture, key), "-CLUSTERDOWN Hash slot not served\r\n+OK\r\n");
    assert_eq!(fixture.ask(key, "GET b"), "$1\r\n2\r\n");
}
