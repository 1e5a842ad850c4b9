//! The memory of requests and replies.

use super::*;

const MIB: u64 = 1 << 20;
/// The budget of [`full_node`].
const BUDGET: u64 = 40 * MIB;

/// A node at its memory limit, with a string of 2 MiB at `big`.
fn full_node() -> (Fixture, u32) {
    let (mut fixture, key) = fixture();
    fixture.ask(key, &format!("SETRANGE big {} x", 2 * MIB - 1));
    fixture.frontend.context.budget.resize(10 * BUDGET, 10 * BUDGET);
    (fixture, key)
}

/// Answers all that can be answered while no client reads.
fn settle(fixture: &mut Fixture) {
    fixture.resume();
    while !fixture.asked().is_empty() {
        fixture.answer_all();
        fixture.resume();
    }
}

/// Reads what a client has been sent. Returns its size.
fn read(fixture: &mut Fixture, key: u32) -> u64 {
    settle(fixture);
    let output = fixture.frontend.output(key);
    assert!(!output.starts_with(b"-"), "{}", String::from_utf8_lossy(output));
    let bytes = output.len();
    if bytes > 0 {
        fixture.frontend.on_sent(fixture.now, key, bytes);
    }
    bytes as u64
}

fn assert_nothing_is_left(mut fixture: Fixture, keys: &[u32]) {
    keys.iter().for_each(|key| fixture.frontend.close(*key));
    fixture.answer_all();
    assert_eq!(fixture.frontend.context.budget.taken(), 0);
}

#[test]
fn replies_are_built_as_the_client_reads_them() {
    for line in
        ["GET big", "MGET big big", "EVAL \"return redis.call('GET', KEYS[1])\" 1 big", "READONLY\r\nGET big"]
    {
        let (mut fixture, key) = full_node();
        if line.starts_with("READONLY") {
            fixture.lead(group_of("big"), NodeId(2));
        }
        // Small replies first, so that the estimate is wrong.
        (0..100).for_each(|_| drop(fixture.ask(key, "GET nothing")));
        fixture.send(key, format!("{line}\r\n").repeat(20));
        let mut received = 0;
        while !fixture.frontend.is_idle(key) {
            // Far longer than any deadline.
            (0..3).for_each(|_| fixture.pass(5_000));
            settle(&mut fixture);
            assert!(fixture.built_bytes as u64 <= received + 9 * MIB, "{line}");
            received += read(&mut fixture, key);
        }
        assert_eq!(received / (2 * MIB), if line.starts_with("MGET") { 40 } else { 20 }, "{line}");
        assert_nothing_is_left(fixture, &[key]);
    }
}

#[test]
fn repeated_read_keeps_its_place_on_a_follower() {
    let (mut fixture, key) = full_node();
    let other = fixture.connect();
    fixture.ask(key, "SET {big}n 1");
    fixture.ask(key, "READONLY");
    fixture.send(other, "INCR {big}n\r\n");
    fixture.lead(group_of("big"), NodeId(2));
    fixture.send(key, "MGET {big}n big\r\nGET {big}n\r\n");
    // Both reads run before the write is applied, but the first reply exceeds its allowance.
    [1, 1, 0].into_iter().for_each(|n| fixture.answer(n));
    let mut replies = String::new();
    while !fixture.frontend.is_idle(key) {
        settle(&mut fixture);
        replies += &fixture.received(key);
    }
    assert!(replies.starts_with("*2\r\n$1\r\n2\r\n"));
    assert_eq!(&replies[replies.len() - 10..], "x\r\n$1\r\n2\r\n");
}

#[test]
fn repeated_read_keeps_its_place_among_reads_and_writes() {
    let (mut fixture, key) = full_node();
    let other = fixture.connect();
    fixture.ask(key, "SET {big}n 1");
    fixture.send(key, "MGET {big}n big\r\nGET {big}n\r\nSET {big}n 3\r\n");
    fixture.answer(0);
    fixture.answer(0);
    assert_eq!(fixture.ask(other, "INCR {big}n"), ":2\r\n");
    let mut replies = String::new();
    while !fixture.frontend.is_idle(key) {
        settle(&mut fixture);
        replies += &fixture.received(key);
    }
    assert!(replies.starts_with("*2\r\n$1\r\n2\r\n"));
    assert_eq!(&replies[replies.len() - 15..], "x\r\n$1\r\n2\r\n+OK\r\n");
}

#[test]
fn deferred_requests_survive_an_election_and_a_split() {
    for splits in [false, true] {
        let (mut fixture, key) = full_node();
        fixture.send(key, "STRLEN big\r\n".repeat(3) + "APPEND big y\r\nSTRLEN big\r\n");
        fixture.answer_all();
        fixture.resume();
        if splits {
            fixture.split(slot_of(b"big"));
            fixture.reveal_split(slot_of(b"big"));
        } else {
            fixture.fail(0, NOBODY);
        }
        for _ in 0..10 {
            settle(&mut fixture);
            fixture.pass(25);
        }
        assert_eq!(fixture.received(key), ":2097152\r\n".repeat(3) + &":2097153\r\n".repeat(2));
        assert_nothing_is_left(fixture, &[key]);
    }
}

#[test]
fn many_clients_share_the_budget() {
    for request in ["GET big\r\n", "GETEX big PERSIST\r\n", "MULTI\r\nGET big\r\nEXEC\r\n"] {
        let (mut fixture, first) = full_node();
        let keys: Vec<u32> = (0..30).map(|_| fixture.connect()).collect();
        keys.iter().for_each(|key| fixture.send(*key, request.repeat(2)));
        let mut received = 0;
        while !keys.iter().all(|key| fixture.frontend.is_idle(*key)) {
            settle(&mut fixture);
            let unsent = fixture.frontend.context.output_bytes;
            assert!(unsent < BUDGET && fixture.frontend.context.budget.taken() < BUDGET, "{request}");
            assert_eq!(fixture.ask(first, "GET small"), "$-1\r\n", "small requests do not wait");
            for key in &keys {
                received += read(&mut fixture, *key);
            }
            fixture.pass(1);
        }
        assert_eq!(received / (2 * MIB), 60, "{request}");
        assert_nothing_is_left(fixture, &[&keys[..], &[first]].concat());
    }
}

#[test]
fn only_clients_that_stopped_reading_are_evicted() {
    let (mut fixture, slow) = full_node();
    let others: Vec<u32> = (0..20).map(|_| fixture.connect()).collect();
    for key in [&[slow], &others[..]].concat() {
        fixture.send(key, "GET big\r\n");
    }
    for _ in 0..12 {
        settle(&mut fixture);
        fixture.frontend.on_sent(fixture.now, slow, 1);
        fixture.pass(1_000);
    }
    assert!(!fixture.frontend.is_finished(slow) && fixture.frontend.is_finished(others[0]));
    assert!(read(&mut fixture, others[19]) > 2 * MIB);
    assert_nothing_is_left(fixture, &[&others[..], &[slow]].concat());
}

#[test]
fn write_waiting_for_memory_is_dropped_on_disconnect() {
    let (mut fixture, key) = full_node();
    fixture.frontend.context.budget.overdraw(BUDGET);
    fixture.send(key, "GETDEL big\r\n");
    let entry = fixture.frontend.connections[key as usize].as_deref_mut().unwrap();
    entry.connection.hang_up(&mut fixture.frontend.context);
    fixture.frontend.context.budget.release(BUDGET);
    settle(&mut fixture);
    assert!(fixture.received(key).starts_with("-BUSY"));
    let other = fixture.connect();
    assert_eq!(fixture.ask(other, "EXISTS big"), ":1\r\n");
}

#[test]
fn oversized_reply_is_refused_without_being_built() {
    let (mut fixture, key) = full_node();
    fixture.ask(key, &format!("SADD set {}", "x".repeat(4_000)));
    for line in [format!("MGET{}", " big".repeat(30)), "SRANDMEMBER set -15000".to_owned()] {
        fixture.send(key, format!("{line}\r\nPING\r\n"));
        (0..3).for_each(|_| settle(&mut fixture));
        let reply = fixture.received(key);
        assert!(
            reply.starts_with("-OOM the reply or the new value does not fit") && reply.ends_with("+PONG\r\n"),
            "{reply:.99}"
        );
    }
    assert!(fixture.built_bytes < 1_000);
}

#[test]
fn incomplete_requests_and_open_transactions_are_bounded_together() {
    let argument = format!("$4000\r\n{}\r\n", "x".repeat(4_000));
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{argument}");
    for (start, part, end) in [("*1001\r\n$3\r\nDEL\r\n", &argument, ""), ("MULTI\r\n", &set, "EXEC\r\n")] {
        let (mut fixture, first) = full_node();
        let keys: Vec<u32> = (0..20).map(|_| fixture.connect()).collect();
        for key in &keys {
            fixture.send(*key, start);
            for _ in 0..999 {
                fixture.send(*key, part);
                assert!(fixture.frontend.context.budget.taken() < BUDGET + 5 * MIB);
                fixture.received(*key);
            }
        }
        fixture.send(keys[19], format!("{part}{end}PING\r\n"));
        let reply = fixture.received(keys[19]);
        assert!(
            (reply.starts_with("-BUSY") || reply.contains("-EXECABORT")) && reply.ends_with("+PONG\r\n"),
            "{reply}"
        );
        assert_eq!(fixture.ask(first, "SET k v"), "+OK\r\n");
        assert_nothing_is_left(fixture, &[&keys[..], &[first]].concat());
    }
}

#[test]
fn long_reply_is_converted_off_the_core_and_keeps_its_place() {
    let (mut fixture, key) = fixture();
    let (other, gone) = (fixture.connect(), fixture.connect());
    fixture.ask(key, "SADD s a");
    let long = format!("*120000\r\n{}", "$1\r\na\r\n".repeat(120_000));
    fixture
        .send(key, "SRANDMEMBER s -120000\r\nSCARD s\r\nMULTI\r\nSRANDMEMBER s -120000\r\nPING\r\nEXEC\r\n");
    fixture.send(gone, "SRANDMEMBER s -120000\r\n");
    settle(&mut fixture);
    assert!(fixture.frontend.is_waiting());
    assert_eq!(fixture.ask(other, "SCARD s"), ":1\r\n");
    fixture.frontend.close(gone);
    let mut received = String::new();
    while !fixture.frontend.is_idle(key) || fixture.frontend.is_waiting() {
        fixture.pass(0);
        settle(&mut fixture);
        received += &fixture.received(key);
    }
    assert!(received == format!("{long}:1\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n{long}+PONG\r\n"));
    assert_nothing_is_left(fixture, &[key, other]);
}
