//! SCAN, KEYS and FLUSHALL.

use logdrive::api::{Error, ReadPolicy};
use logdrive_shard::{GroupId, NodeId};

use crate::connection::all_keys::ROUND;
use crate::fake::{Fixture, GROUPS, NOBODY, check, fixture};

/// The cursor and the keys of a reply to SCAN.
fn scanned(answer: &str) -> (u64, Vec<String>) {
    let lines: Vec<&str> = answer.split("\r\n").filter(|line| !line.starts_with(['$', '*'])).collect();
    let (cursor, keys) = lines.split_first().unwrap();
    (
        cursor.parse().unwrap(),
        keys.iter().filter(|key| !key.is_empty()).map(|key| (*key).to_owned()).collect(),
    )
}

fn scan(fixture: &mut Fixture, key: u32, options: &str) -> Vec<String> {
    let (mut cursor, mut found) = (0, Vec::new());
    loop {
        let (next, keys) = scanned(&fixture.ask(key, &format!("SCAN {cursor} {options}")));
        assert!(next < 1 << 53, "{next} is no number of JavaScript");
        found.extend(keys);
        if next == 0 {
            found.sort();
            return found;
        }
        cursor = next;
    }
}

#[test]
fn scan_covers_groups_led_here_now_or_recently() {
    let (mut fixture, key) = fixture();
    let mut all: Vec<String> = (0..500).map(|n| format!("key:{n}")).collect();
    all.iter().for_each(|name| assert_eq!(fixture.ask(key, &format!("SET {name} v")), "+OK\r\n"));
    all.sort();
    for options in ["", "COUNT 1", "COUNT 7 TYPE string", "COUNT 5000", "MATCH key:*"] {
        assert_eq!(scan(&mut fixture, key, options), all, "{options}");
    }
    assert_eq!(
        scan(&mut fixture, key, "MATCH key:1?"),
        (10..20).map(|n| format!("key:{n}")).collect::<Vec<_>>()
    );
    assert!(scan(&mut fixture, key, "TYPE hash").is_empty());
    assert_eq!(fixture.ask(key, "KEYS *").split("\r\n").next(), Some("*500"));
    assert_eq!(fixture.ask(key, "KEYS key:33?").split("\r\n").next(), Some("*10"));
    // Half of the leaders move during the scan.
    (1..=GROUPS / 2).for_each(|group| fixture.lead(GroupId(group), NodeId(2)));
    assert_eq!(scan(&mut fixture, key, "COUNT 100"), all);
    fixture.pass(ROUND.as_millis() as u64 + 1);
    let keys = fixture.ask(key, "KEYS *");
    assert!(keys.starts_with('*') && !keys.starts_with("*500"), "KEYS is about now");
    assert_eq!(fixture.ask(key, "FLUSHALL"), "+OK\r\n");
    assert_eq!(fixture.ask(key, "FLUSHDB ASYNC"), "+OK\r\n");
    assert_eq!(fixture.ask(key, "DBSIZE"), ":0\r\n");
}

#[test]
fn scan_misses_no_key_that_a_merge_brings_behind_its_cursor() {
    let (mut fixture, key) = fixture();
    let names = (0..).map(|n| format!("key:{n}")).filter(|name| crate::slots::slot_of(name.as_bytes()) < 128);
    let mut all: Vec<String> = names.take(60).collect();
    all.iter().for_each(|name| assert_eq!(fixture.ask(key, &format!("SET {name} v")), "+OK\r\n"));
    fixture.split(64);
    fixture.reveal_split(64);
    let (mut cursor, mut found) = scanned(&fixture.ask(key, "SCAN 0 COUNT 15"));
    assert!((1..1 << 32).contains(&cursor), "it is inside the first group");
    fixture.merge(64);
    while cursor > 0 {
        let (next, keys) = scanned(&fixture.ask(key, &format!("SCAN {cursor} COUNT 15")));
        (cursor, _) = (next, found.extend(keys));
    }
    assert_eq!(std::collections::BTreeSet::from_iter(found), all.drain(..).collect());
    assert!(fixture.ask(key, "KEYS *").starts_with("*60\r\n"));
}

#[test]
fn dbsize_does_not_count_keys_that_a_merge_has_just_brought_from_another_node() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "SET foo v");
    fixture.split(12_170);
    fixture.lead(crate::fake::CHILD, NodeId(2));
    fixture.reveal_split(12_170);
    fixture.ask(key, "DBSIZE");
    fixture.pass(ROUND.as_millis() as u64 + 1);
    assert_eq!(fixture.ask(key, "DBSIZE"), ":0\r\n");
    fixture.merge(12_170);
    assert!(fixture.ask(key, "DBSIZE").starts_with("-BUSY"));
    fixture.pass(ROUND.as_millis() as u64 + 1);
    assert_eq!(fixture.ask(key, "DBSIZE"), ":1\r\n");
}

#[test]
fn scan_of_formerly_led_group_checks_with_leader() {
    let (mut fixture, key) = fixture();
    fixture.lead(GroupId(1), NodeId(2));
    fixture.send(key, "SCAN 0\r\n");
    // A restarted node may be behind, so it must check with the leader.
    assert_eq!(fixture.asked()[0].policy, Some(ReadPolicy::Follower));
    fixture.answer_all();
    assert!(fixture.received(key).starts_with("*2\r\n"));
}

#[test]
fn scans_refuse_what_redis_refuses() {
    check(&[
        ("SCAN x", "-ERR invalid cursor~"),
        ("SCAN 0 COUNT 0", "-ERR syntax error~"),
        ("SCAN 0 COUNT x", "-ERR value is not an integer or out of range~"),
        ("SCAN 0 MATCH", "-ERR syntax error~"),
        ("SCAN 0 FOO 1", "-ERR syntax error~"),
        ("SCAN 18446744073709551615", "*2~$1~0~*0~"),
        ("SCAN 0", "*2~$14~35184372088832~*0~"),
        ("KEYS *", "*0~"),
        ("FLUSHALL NOW", "-ERR syntax error~"),
    ]);
}

#[test]
fn leadership_loss_makes_scan_ask_leader_and_flush_report_it() {
    let (mut fixture, key) = fixture();
    assert_eq!(fixture.ask(key, "SET foo v"), "+OK\r\n");
    fixture.send(key, "SCAN 0 COUNT 1000\r\n");
    fixture.fail(0, NOBODY);
    assert_eq!(fixture.forward(), 1);
    fixture.answer_all();
    assert!(fixture.received(key).starts_with("*2\r\n"));
    fixture.send(key, "FLUSHALL\r\n");
    fixture.fail(3, NOBODY);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "-BUSY not all groups of this node were emptied, try again\r\n");
}

/// The group of `foo`.
const FOO: GroupId = GroupId(96);

#[test]
fn scan_follows_a_group_that_has_left_this_node_or_fails() {
    for is_reachable in [true, false] {
        let (mut fixture, key) = fixture();
        fixture.ask(key, "SET foo v");
        fixture.lead(FOO, NodeId(2));
        fixture.send(key, format!("SCAN {}\r\n", 12_160_u64 << 32));
        fixture.fail(0, Error::NoSuchGroup);
        assert_eq!((fixture.forward(), fixture.asked()[0].group), (1, FOO));
        if !is_reachable {
            fixture.fail(0, Error::Timeout);
        }
        fixture.answer_all();
        let reply = fixture.received(key);
        assert!(
            if is_reachable { reply.ends_with("foo\r\n") } else { reply.starts_with("-BUSY") },
            "{reply}"
        );
    }
}

#[test]
fn commands_on_all_keys_wait_for_a_missing_leader_and_then_fail() {
    for (line, expected) in [
        ("DBSIZE", ":1\r\n"),
        ("KEYS *", "foo\r\n"),
        ("SCAN 52226802319360", "foo\r\n"),
        ("FLUSHALL", "+OK\r\n"),
    ] {
        let (mut fixture, key) = fixture();
        fixture.ask(key, "SET foo v");
        fixture.lead(FOO, NodeId::NONE);
        assert_eq!(fixture.ask(key, line), "");
        fixture.pass(5_000);
        assert!(fixture.received(key).starts_with("-CLUSTERDOWN"), "{line}");
        assert_eq!(fixture.ask(key, line), "");
        fixture.lead(FOO, NodeId(1));
        fixture.pass(20);
        fixture.answer_all();
        assert!(fixture.received(key).ends_with(expected), "{line}");
    }
}

#[test]
fn flush_of_a_client_that_has_left_does_not_run() {
    let (mut fixture, key) = fixture();
    fixture.lead(FOO, NodeId::NONE);
    fixture.send(key, "FLUSHALL\r\n");
    fixture.presence.insert(key, logdrive_port::net::socket::Presence::Gone);
    fixture.lead(FOO, NodeId(1));
    fixture.pass(20);
    assert!(fixture.asked().is_empty() && fixture.received(key).starts_with("-CLUSTERDOWN"));
}

#[test]
fn deposed_leader_does_not_count_its_keys() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "DBSIZE\r\n");
    assert!(fixture.asked().iter().all(|asked| asked.policy == Some(ReadPolicy::Linearizable)));
    fixture.fail(0, NOBODY);
    fixture.answer_all();
    assert!(fixture.received(key).starts_with("-BUSY"));
}

#[test]
fn commands_on_all_keys_fail_just_after_a_group_with_keys_has_moved() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "SET foo v");
    let ask = |fixture: &mut Fixture| {
        ["DBSIZE", "KEYS *", "FLUSHALL"].map(|line| fixture.ask(key, line)[..3].to_owned())
    };
    fixture.lead(GroupId(1), NodeId(2));
    assert_eq!(fixture.ask(key, "DBSIZE"), ":1\r\n", "an empty group does not matter");
    fixture.lead(FOO, NodeId(2));
    assert_eq!(ask(&mut fixture), ["-BU"; 3]);
    fixture.pass(ROUND.as_millis() as u64 + 1);
    assert_eq!(ask(&mut fixture), [":0\r", "*0\r", "+OK"]);
    fixture.lead(FOO, NodeId(1));
    assert_eq!(ask(&mut fixture), ["-BU", "*1\r", "+OK"], "only a count suffers from a duplicate");
}
