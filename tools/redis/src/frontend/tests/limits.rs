//! Backpressure, limits, and input that closes a connection.

use super::*;

#[test]
fn reading_pauses_at_pipeline_limit_and_resumes() {
    let limits = Limits { pipeline_requests_max: 4, ..Limits::default() };
    let mut fixture = Fixture::new(limits);
    let key = fixture.connect();
    let requests: String = (0..20).map(|n| format!("SET k{n} {n}\r\n")).collect();
    fixture.send(key, requests);
    assert_eq!(fixture.asked().len(), 4);
    assert!(!fixture.frontend.wants_input(key));
    let mut replies = String::new();
    while !fixture.asked().is_empty() {
        fixture.answer(0);
        replies += &fixture.received(key);
        assert!(fixture.asked().len() <= 4);
    }
    assert_eq!(replies, "+OK\r\n".repeat(20));
    assert!(fixture.frontend.wants_input(key));
}

#[test]
fn reading_pauses_while_the_client_does_not_take_its_replies() {
    let limits = Limits { output_bytes_max: 100, ..Limits::default() };
    let mut fixture = Fixture::new(limits);
    let key = fixture.connect();
    fixture.send(key, "PING\r\n".repeat(50));
    assert!(fixture.frontend.output(key).len() < 110);
    assert!(!fixture.frontend.wants_input(key));
    assert_eq!(fixture.received(key), "+PONG\r\n".repeat(50));
    assert!(fixture.frontend.wants_input(key));
}

#[test]
fn a_client_may_write_all_of_a_pipeline_before_it_reads() {
    let limits = Limits { output_bytes_max: 100, ..Limits::default() };
    let mut fixture = Fixture::new(limits);
    fixture.frontend.context.resources.unread_bytes_max = 7_000;
    let key = fixture.connect();
    fixture.send(key, "PING\r\n".repeat(1_000));
    fixture.pass(50);
    assert!(fixture.frontend.output(key).len() < 110, "it may be about to read");
    for _ in 0..8 {
        fixture.pass(100);
    }
    assert_eq!(fixture.frontend.output(key).len(), 7_000);
    assert_eq!(fixture.received(key), "+PONG\r\n".repeat(1_000));
    assert_eq!(fixture.frontend.context.output_bytes, 0);
    fixture.send(key, "PING\r\n".repeat(50));
    assert!(fixture.frontend.output(key).len() < 110, "one that reads is waited for");
}

#[test]
fn clients_with_too_many_unread_replies_are_disconnected() {
    let limits = Limits { output_bytes_max: 100, ..Limits::default() };
    let mut fixture = Fixture::new(limits);
    let resources = &mut fixture.frontend.context.resources;
    (resources.unread_bytes_max, resources.unread_bytes_sum_max) = (7_000, 10_000);
    let keys = [fixture.connect(), fixture.connect(), fixture.connect()];
    for (key, pings) in keys.into_iter().zip([1_001, 900, 700]) {
        fixture.send(key, "PING\r\n".repeat(pings));
        for _ in 0..8 {
            fixture.pass(100);
        }
    }
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [false; 3], "they may only have paused");
    assert!(fixture.frontend.context.output_bytes < 14_000);
    fixture.pass(8_000);
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [true, false, false], "over its own bound");
    for _ in 0..40 {
        fixture.pass(100);
        fixture.resume();
    }
    let finished = keys.map(|key| fixture.frontend.is_finished(key));
    assert_eq!(finished, [true, true, false], "then the largest of the rest");
    assert_eq!(fixture.received(keys[2]), "+PONG\r\n".repeat(700));
    for key in keys {
        fixture.frontend.close(key);
    }
    assert_eq!((fixture.frontend.context.output_bytes, fixture.frontend.connections()), (0, 0));
}

#[test]
fn oversized_value_is_refused_and_adjacent_requests_run() {
    let (mut fixture, key) = fixture();
    let big = "x".repeat(5_000);
    fixture.send(key, "INCR foo\r\n*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n$5000\r\n");
    for piece in big.as_bytes().chunks(1_000) {
        fixture.send(key, piece);
    }
    fixture.send(key, "\r\nINCR foo\r\n");
    fixture.answer_all();
    let error = "-ERR an argument of 5000 bytes is over the limit of 4096 (limits.payload_bytes); the request was not executed";
    assert_eq!(fixture.received(key), format!(":1\r\n{error}\r\n:2\r\n"));
}

#[test]
fn a_web_page_cannot_send_requests() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "POST / HTTP/1.1\r\nHost: localhost:7001\r\n\r\nSET foo 1\r\n");
    assert!(fixture.frontend.is_finished(key) && fixture.asked().is_empty());
    assert_eq!(fixture.received(key), "");
    let key = fixture.connect();
    fixture.send(key, "PUT /x HTTP/1.1\r\nhost: localhost:7001\r\n\r\nSET foo 1\r\n");
    assert!(fixture.received(key).starts_with("-ERR unknown command 'PUT'"));
    assert!(fixture.frontend.is_finished(key) && fixture.asked().is_empty());
}

#[test]
fn reading_pauses_while_large_values_are_awaited() {
    let mut fixture = Fixture::new(Limits { output_bytes_max: 32 * 1024, ..Limits::default() });
    let key = fixture.connect();
    let value = "x".repeat(4_000);
    assert_eq!(fixture.ask(key, &format!("SET foo {value}")), "+OK\r\n");
    let reply = format!("$4000\r\n{value}\r\n");
    let mut asked_max = Vec::new();
    for _ in 0..20 {
        fixture.send(key, "GET foo\r\n".repeat(100));
        let (mut received, mut most) = (String::new(), 0);
        while !fixture.asked().is_empty() {
            most = most.max(fixture.asked().len());
            fixture.answer(0);
            received += &fixture.received(key);
        }
        assert_eq!(received, reply.repeat(100));
        asked_max.push(most);
    }
    assert!(asked_max.iter().all(|most| (2..=12).contains(most)), "about 32 KiB under way: {asked_max:?}");
    fixture.ask(key, "SET foo x");
    for _ in 0..100 {
        fixture.ask(key, "GET foo");
    }
    fixture.send(key, "GET foo\r\n".repeat(100));
    assert_eq!(fixture.asked().len(), 100, "small ones are not held back");
}

#[test]
fn protocol_error_follows_earlier_replies_and_closes_connection() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\n*1\r\nPING\r\nGET foo\r\n");
    assert!(!fixture.frontend.is_finished(key));
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n-ERR Protocol error: expected '$', got 'P'\r\n");
    assert!(fixture.frontend.is_finished(key));
}

#[test]
fn quit_answers_and_ends_the_connection() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\nQUIT\r\nSET foo 2\r\n");
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n+OK\r\n");
    assert!(fixture.frontend.is_finished(key));
}

#[test]
fn one_connection_too_many_is_refused() {
    let mut fixture = Fixture::new(Limits { connections_max: 2, ..Limits::default() });
    let key = fixture.connect();
    fixture.connect();
    assert_eq!(fixture.frontend.open(fixture.now), None);
    fixture.frontend.close(key);
    assert_eq!(fixture.frontend.open(fixture.now), Some(key));
}
