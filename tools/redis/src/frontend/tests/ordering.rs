//! Request order, redirects, and requests that wait for a leader.

use logdrive::api::{ApplyFailure, DiskFault};
use logdrive_shard::LogIndex;

use super::*;

#[test]
fn replies_keep_request_order() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET a 1\r\nPING\r\nSET b 2\r\nECHO hi\r\nINCR c\r\n");
    assert_eq!(fixture.asked().len(), 3);
    fixture.answer(2);
    assert_eq!(fixture.received(key), "");
    fixture.answer(1);
    assert_eq!(fixture.received(key), "");
    fixture.answer(0);
    assert_eq!(fixture.received(key), "+OK\r\n+PONG\r\n+OK\r\n$2\r\nhi\r\n:1\r\n");
}

#[test]
fn get_waits_only_for_own_last_write_to_same_group() {
    let (mut fixture, key) = fixture();
    let (one, other) = (key_of(GroupId(3), 0), key_of(GroupId(4), 0));
    fixture.send(key, format!("SET {one} 1\r\nSET {one} 2\r\nGET {one}\r\nGET {other}\r\nSET {one} 3\r\n"));
    let asked = fixture.asked();
    assert_eq!(asked.len(), 3, "two pipelined writes and the read of the other group: {asked:?}");
    assert_eq!(asked[2].group, GroupId(4));
    fixture.answer(0);
    assert_eq!(fixture.asked().len(), 2, "the second write is not answered yet");
    fixture.answer(0);
    let asked = fixture.asked();
    assert_eq!(asked.len(), 2);
    assert_eq!(asked[1].policy, Some(ReadPolicy::Linearizable));
    fixture.answer(1);
    assert_eq!(fixture.asked().len(), 2, "the write behind the read came after it");
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n+OK\r\n$1\r\n2\r\n$-1\r\n+OK\r\n");
}

#[test]
fn client_is_redirected_to_leader() {
    let (mut fixture, key) = fixture();
    fixture.lead(group_of("foo"), NodeId(3));
    assert_eq!(fixture.ask(key, "GET foo"), "-MOVED 12182 127.0.0.1:7003\r\n");
    assert_eq!(fixture.ask(key, "MSET {foo}1 x {foo}2 y"), "-MOVED 12182 127.0.0.1:7003\r\n");
    fixture.lead(group_of("foo"), NodeId(1));
    fixture.send(key, "SET foo 1\r\n");
    fixture.lead(group_of("foo"), NodeId(2));
    fixture.fail(0, Error::NotLeader { leader: NodeId(2) });
    assert_eq!(fixture.received(key), "-MOVED 12182 127.0.0.1:7002\r\n");
}

#[test]
fn client_is_not_redirected_to_unreachable_leader() {
    let (mut fixture, key) = fixture();
    let group = group_of("foo");
    fixture.lead(group, NodeId(2));
    fixture.hear(NodeId(2), false);
    fixture.send(key, "SET foo 1\r\n");
    fixture.pass(50);
    assert_eq!(fixture.received(key), "");
    assert!(!fixture.ask(key, "").contains("MOVED"));
    let other = fixture.connect();
    assert!(!fixture.ask(other, "CLUSTER SLOTS").contains("7002"));
    assert!(
        fixture
            .ask(other, "CLUSTER NODES")
            .contains("127.0.0.1:7002@9002 master,fail - 0 0 2 disconnected\n")
    );
    fixture.lead(group, NodeId(3));
    fixture.pass(2);
    assert_eq!(fixture.received(key), "-MOVED 12182 127.0.0.1:7003\r\n");
    fixture.lead(group, NodeId(2));
    fixture.hear(NodeId(2), true);
    assert_eq!(fixture.ask(key, "GET foo"), "-MOVED 12182 127.0.0.1:7002\r\n");
}

#[test]
fn a_request_waits_while_leadership_is_handed_over() {
    let (mut fixture, key) = fixture();
    let group = group_of("foo");
    fixture.send(key, "INCR foo\r\n");
    fixture.fail(0, Error::Busy { why: Busy::Transferring, retry_after: Duration::from_millis(5) });
    for _ in 0..100 {
        fixture.pass(10);
        if !fixture.asked().is_empty() {
            // The engine names the next leader before it leads. A redirect now would bounce back.
            fixture.fail(0, Error::NotLeader { leader: NodeId(2) });
        }
    }
    assert_eq!(fixture.received(key), "");
    fixture.lead(group, NodeId(2));
    fixture.pass(2);
    assert_eq!(fixture.received(key), "-MOVED 12182 127.0.0.1:7002\r\n");
}

#[test]
fn read_refused_during_transfer_takes_later_reads_with_it() {
    let transferring = Error::Busy { why: Busy::Transferring, retry_after: Duration::from_millis(5) };
    for (leader, reply) in [(NodeId(2), "-MOVED 12182 127.0.0.1:7002\r\n"), (NodeId(1), "$-1\r\n")] {
        let (mut fixture, key) = fixture();
        fixture.send(key, "GET {foo}expired\r\nGET foo\r\n");
        fixture.fail(0, transferring);
        fixture.answer(0);
        assert_eq!(fixture.received(key), "");
        fixture.lead(group_of("foo"), leader);
        fixture.pass(2);
        fixture.answer_all();
        assert_eq!(fixture.received(key), reply.repeat(2));
    }
}

#[test]
fn read_refused_during_transfer_off_a_full_log_takes_later_reads_with_it() {
    let (mut fixture, key) = fixture();
    let writer = fixture.connect();
    fixture.send(writer, "SET bar 1\r\n");
    fixture.fail(0, Error::OutOfSpace { used: 9, budget: 10 });
    fixture.send(key, "GET {foo}expired\r\nGET foo\r\n");
    fixture.fail(0, Error::Busy { why: Busy::Transferring, retry_after: Duration::from_millis(5) });
    fixture.answer(0);
    assert_eq!(fixture.received(key), "");
    fixture.lead(group_of("foo"), NodeId(2));
    fixture.pass(2);
    assert_eq!(fixture.received(key), "-MOVED 12182 127.0.0.1:7002\r\n".repeat(2));
}

#[test]
fn requests_without_a_leader_wait_for_one_and_keep_their_order() {
    let (mut fixture, key) = fixture();
    let group = group_of("foo");
    fixture.lead(group, NodeId::NONE);
    fixture.send(key, "SET foo 1\r\nINCR foo\r\nGET foo\r\nSET foo 9\r\n");
    assert!(fixture.asked().is_empty() && fixture.frontend.is_waiting());
    fixture.pass(50);
    assert!(fixture.asked().is_empty());
    fixture.lead(group, NodeId(1));
    fixture.pass(2);
    assert_eq!(fixture.asked().len(), 2, "the two writes; the read waits for them");
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n:2\r\n$1\r\n2\r\n+OK\r\n");
    assert!(!fixture.frontend.is_waiting());
    assert_eq!(fixture.frontend.context.held_bytes, 0);
}

#[test]
fn parked_requests_are_redirected_when_another_node_wins() {
    let (mut fixture, key) = fixture();
    fixture.lead(group_of("foo"), NodeId::NONE);
    fixture.send(key, "SET foo 1\r\nGET foo\r\n");
    fixture.lead(group_of("foo"), NodeId(2));
    fixture.pass(2);
    assert_eq!(fixture.received(key), "-MOVED 12182 127.0.0.1:7002\r\n".repeat(2));
    assert!(!fixture.frontend.is_waiting());
}

#[test]
fn parked_requests_time_out_with_clusterdown() {
    let mut fixture = Fixture::new(Limits { park_ms: 1_500, ..Limits::default() });
    let key = fixture.connect();
    fixture.lead(group_of("foo"), NodeId::NONE);
    fixture.send(key, "SET foo 1\r\n");
    fixture.pass(1_000);
    fixture.send(key, "GET foo\r\n");
    fixture.pass(499);
    assert_eq!(fixture.received(key), "");
    fixture.pass(1);
    assert_eq!(fixture.received(key), "-CLUSTERDOWN Hash slot not served\r\n");
    fixture.pass(1_000);
    assert_eq!(fixture.received(key), "-CLUSTERDOWN Hash slot not served\r\n");
    assert!(!fixture.frontend.is_waiting());
    fixture.lead(group_of("foo"), NodeId(1));
    assert_eq!(fixture.ask(key, "GET foo"), "$-1\r\n", "nothing was written");
}

#[test]
fn parked_requests_are_dropped_on_disconnect() {
    let (mut fixture, key) = fixture();
    let group = group_of("foo");
    let down = "-CLUSTERDOWN Hash slot not served\r\n";
    fixture.lead(group, NodeId::NONE);
    fixture.send(key, "INCR foo\r\nINCR foo\r\n");
    fixture.frontend.on_end_of_input(key);
    assert_eq!(fixture.received(key), down.repeat(2));
    assert!(fixture.frontend.is_finished(key));

    // Reading is paused, so the end of input has not been seen.
    let key = fixture.connect();
    fixture.send(key, "INCR foo\r\nINCR foo\r\n");
    fixture.presence.insert(key, Presence::HungUp);
    fixture.lead(group, NodeId(1));
    fixture.pass(2);
    assert_eq!(fixture.received(key), down.repeat(2));
    fixture.send(key, "INCR foo\r\n");
    assert!(fixture.asked().is_empty(), "it may be gone, and that will show soon");
    fixture.presence.insert(key, Presence::Gone);
    fixture.pass(2);
    assert!(fixture.frontend.is_finished(key) && fixture.asked().is_empty());

    // A request that the engine returned is not retried either.
    let key = fixture.connect();
    fixture.send(key, "INCR foo\r\n");
    fixture.frontend.on_end_of_input(key);
    fixture.fail(0, NOBODY);
    assert_eq!(fixture.received(key), down);
    let key = fixture.connect();
    assert_eq!(fixture.ask(key, "GET foo"), "$-1\r\n");
}

#[test]
fn requests_queued_behind_slow_one_are_dropped_on_disconnect() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "INCR foo\r\nGET foo\r\nINCR foo\r\n");
    fixture.pass(500);
    fixture.presence.insert(key, Presence::Gone);
    fixture.answer(0);
    fixture.pass(2);
    assert!(fixture.asked().is_empty() && fixture.frontend.is_finished(key));

    // Nor is unprocessed input executed.
    let mut fixture = Fixture::new(Limits { pipeline_requests_max: 1, ..Limits::default() });
    let key = fixture.connect();
    fixture.send(key, "INCR foo\r\nINCR bar\r\n");
    fixture.pass(500);
    fixture.presence.insert(key, Presence::Gone);
    fixture.answer(0);
    fixture.received(key);
    fixture.pass(2);
    assert!(fixture.asked().is_empty() && fixture.frontend.is_finished(key));

    // A client that is still connected only waits for the next tick.
    let (mut fixture, key) = self::fixture();
    fixture.send(key, "INCR foo\r\nGET foo\r\n");
    fixture.pass(500);
    fixture.answer(0);
    fixture.pass(2);
    fixture.answer(0);
    assert_eq!(fixture.received(key), ":1\r\n$1\r\n1\r\n");
}

#[test]
fn unread_input_is_answered_after_half_close() {
    let (mut fixture, key) = fixture();
    fixture.lead(group_of("foo"), NodeId::NONE);
    fixture.send(key, "INCR foo\r\n");
    fixture.presence.insert(key, Presence::HungUp);
    fixture.lead(group_of("foo"), NodeId(1));
    fixture.pass(2);
    fixture.send(key, "INCR foo\r\n");
    fixture.pass(200);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "-CLUSTERDOWN Hash slot not served\r\n:1\r\n");
}

#[test]
fn a_client_that_ends_its_input_still_gets_its_answers() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\nGET foo\r\nINCR foo\r\n");
    fixture.frontend.on_end_of_input(key);
    assert!(!fixture.frontend.is_finished(key));
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n$1\r\n1\r\n:2\r\n");
    assert!(fixture.frontend.is_finished(key));
}

#[test]
fn parking_is_bounded_in_number_and_bytes() {
    let limits = Limits { parked_requests_max: 3, ..Limits::default() };
    let mut fixture = Fixture::new(limits);
    let (one, other) = (fixture.connect(), fixture.connect());
    fixture.lead(group_of("foo"), NodeId::NONE);
    fixture.send(one, "SET foo 1\r\nSET foo 2\r\n");
    fixture.send(other, "SET foo 3\r\nSET foo 4\r\nPING\r\n");
    assert_eq!(fixture.received(other), "");
    fixture.lead(group_of("foo"), NodeId(1));
    fixture.pass(2);
    fixture.answer_all();
    assert_eq!(fixture.received(one), "+OK\r\n+OK\r\n");
    assert_eq!(fixture.received(other), "+OK\r\n-CLUSTERDOWN Hash slot not served\r\n+PONG\r\n");

    let mut fixture = Fixture::new(Limits { parked_bytes_max: 1_000, ..Limits::default() });
    let key = fixture.connect();
    fixture.lead(group_of("foo"), NodeId::NONE);
    fixture.send(key, format!("SET foo {}\r\nSET foo 2\r\n", "x".repeat(1_200)));
    fixture.lead(group_of("foo"), NodeId(1));
    fixture.pass(2);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n-CLUSTERDOWN Hash slot not served\r\n");
}

#[test]
fn a_closed_connection_leaves_nothing_parked() {
    let (mut fixture, key) = fixture();
    fixture.lead(group_of("foo"), NodeId::NONE);
    fixture.send(key, "SET foo 1\r\nSET foo 2\r\nSET bar 1\r\n");
    fixture.frontend.close(key);
    assert_eq!(fixture.frontend.context.held_bytes, 0);
    assert_eq!(fixture.frontend.connections(), 0);
    let next = fixture.connect();
    assert_ne!(next, key, "the engine still owes the old connection an answer");
    fixture.answer_all();
    assert_eq!(fixture.connect(), key);
    fixture.lead(group_of("foo"), NodeId(1));
    fixture.pass(2);
    assert!(fixture.asked().is_empty());
    assert_eq!(fixture.ask(next, "GET foo"), "$-1\r\n");
}

#[test]
fn unappended_requests_are_retried_in_order() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\nINCR foo\r\nINCR foo\r\n");
    fixture.fail(2, NOBODY);
    fixture.fail(0, NOBODY);
    assert_eq!(fixture.asked().len(), 1, "nothing is sent again before all are back");
    fixture.fail(0, NOBODY);
    fixture.pass(2);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n:2\r\n:3\r\n");
}

#[test]
fn returned_request_is_not_retried_after_later_one_was_accepted() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\nSET foo 2\r\nSET foo 3\r\n");
    fixture.fail(0, NOBODY);
    fixture.answer(0);
    fixture.fail(0, BUSY);
    assert_eq!(fixture.received(key), "-CLUSTERDOWN Hash slot not served\r\n+OK\r\n");
    fixture.pass(5);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n");
    assert_eq!(fixture.ask(key, "GET foo"), "$1\r\n3\r\n");
}

#[test]
fn sharing_lane_with_leaderless_group_fails_no_requests() {
    let (mut fixture, key) = fixture();
    let (sick, well) = (GroupId(5), GroupId(5 + QUEUES as u64));
    let (one, two, three) = (key_of(sick, 0), key_of(well, 0), key_of(sick, 1));
    fixture.send(key, format!("SET {one} 1\r\nSET {two} 2\r\nSET {three} 3\r\n"));
    fixture.lead(sick, NodeId::NONE);
    fixture.fail(0, NOBODY);
    fixture.fail(1, NOBODY);
    fixture.answer(0);
    fixture.pass(100);
    assert_eq!(fixture.received(key), "", "the later request of the other group has not overtaken anything");
    fixture.lead(sick, NodeId(1));
    fixture.pass(2);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n+OK\r\n+OK\r\n");
}

#[test]
fn busy_is_retried_briefly_then_reported() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\n");
    fixture.fail(0, BUSY);
    fixture.pass(4);
    assert!(fixture.asked().is_empty(), "not before the pause the engine asked for");
    fixture.pass(1);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n");

    fixture.send(key, "SET foo 2\r\n");
    for _ in 0..40 {
        if !fixture.asked().is_empty() {
            fixture.fail(0, BUSY);
        }
        fixture.pass(5);
    }
    assert!(fixture.received(key).starts_with("-BUSY "));
    assert_eq!(fixture.ask(key, "GET foo"), "$1\r\n1\r\n");
}

#[test]
fn writes_wait_for_log_space_and_fail_fast_if_log_stays_full() {
    const FULL: Error = Error::OutOfSpace { used: 9, budget: 10 };
    let (mut fixture, key) = fixture();
    let refuse_for = |fixture: &mut Fixture, ms: u64| {
        for _ in 0..ms / 50 {
            while fixture.asked().iter().any(|asked| asked.policy.is_none()) {
                fixture.fail(0, FULL);
            }
            fixture.pass(50);
        }
    };
    for round in 0..2 {
        fixture.send(key, "INCR foo\r\nINCR foo\r\n");
        refuse_for(&mut fixture, 3_000);
        assert_eq!(fixture.received(key), "");
        fixture.answer_all();
        assert_eq!(fixture.received(key), format!(":{}\r\n:{}\r\n", 2 * round + 1, 2 * round + 2));

        fixture.send(key, "INCR foo\r\nEXISTS foo\r\n");
        refuse_for(&mut fixture, 5_100);
        fixture.answer_all();
        assert_eq!(fixture.received(key), format!("-OUTOFSPACE {FULL}\r\n:1\r\n"));
        assert_eq!(fixture.ask(key, "SET bar 1"), "+OK\r\n", "another group has room");
        fixture.send(key, "INCR foo\r\n");
        fixture.fail(0, FULL);
        assert_eq!(fixture.received(key), format!("-OUTOFSPACE {FULL}\r\n"));
        assert_eq!(fixture.ask(key, "SET {foo}other 1"), "+OK\r\n");
    }
}

#[test]
fn reads_wait_while_a_group_with_a_full_store_finds_another_leader() {
    let message = format!("in its store: {}", DiskFault::Full);
    let failure = ApplyFailure { group: group_of("foo"), index: LogIndex(7), message };
    let stopped = Error::ApplyFailed(Box::leak(Box::new(failure)));
    let (mut fixture, key) = fixture();
    fixture.send(key, "GET foo\r\n");
    fixture.fail(0, stopped);
    assert_eq!(fixture.received(key), "");
    fixture.lead(group_of("foo"), NodeId(2));
    fixture.pass(100);
    assert!(fixture.received(key).starts_with("-MOVED "));

    fixture.lead(group_of("foo"), NodeId(1));
    fixture.send(key, "GET foo\r\n");
    for _ in 0..110 {
        (0..fixture.asked().len()).for_each(|_| fixture.fail(0, stopped));
        fixture.pass(50);
    }
    assert!(fixture.received(key).starts_with("-OUTOFSPACE the store's disk is full"));
}

#[test]
fn writes_that_wait_for_leaders_to_leave_a_full_log_name_the_log() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\n");
    fixture.pass(1_000);
    fixture.fail(0, Error::OutOfSpace { used: 9, budget: 10 });
    for _ in 0..900 {
        let transferring = Error::Busy { why: Busy::Transferring, retry_after: Duration::ZERO };
        (0..fixture.asked().len()).for_each(|_| fixture.fail(0, transferring));
        fixture.pass(5);
    }
    assert!(fixture.received(key).starts_with("-OUTOFSPACE the log "));
}

#[test]
fn engine_errors_have_distinct_codes() {
    let (mut fixture, key) = fixture();
    for (error, code) in [
        (Error::Indeterminate, "-INDETERMINATE "),
        (Error::Timeout, "-INDETERMINATE "),
        (Error::PayloadTooLarge { bytes: 9, limit: 8 }, "-ERR a payload of 9 bytes"),
        (Error::Stopped, "-CLUSTERDOWN "),
    ] {
        fixture.send(key, "SET foo 1\r\n");
        fixture.fail(0, error);
        let answer = fixture.received(key);
        assert!(answer.starts_with(code), "{error:?}: {answer}");
    }
}

#[test]
fn after_readonly_a_follower_answers_from_its_own_state() {
    let (mut fixture, key) = fixture();
    fixture.lead(group_of("foo"), NodeId(2));
    assert!(fixture.ask(key, "GET foo").starts_with("-MOVED"));
    assert_eq!(fixture.ask(key, "READONLY"), "+OK\r\n");
    fixture.send(key, "GET foo\r\nGET bar\r\nSET foo 1\r\n");
    let policies: Vec<_> = fixture.asked().iter().map(|asked| asked.policy).collect();
    let stale =
        ReadPolicy::Local { min_index: logdrive_shard::LogIndex(0), max_wait: std::time::Duration::ZERO };
    assert_eq!(policies, [Some(stale), Some(ReadPolicy::Linearizable)]);
    fixture.answer_all();
    assert_eq!(fixture.received(key), "$-1\r\n$-1\r\n-MOVED 12182 127.0.0.1:7002\r\n");
    fixture.lead(group_of("foo"), NodeId::NONE);
    assert_eq!(fixture.ask(key, "GET foo"), "$-1\r\n", "without a leader, too");
    assert_eq!(fixture.ask(key, "READWRITE"), "+OK\r\n");
    fixture.lead(group_of("foo"), NodeId(2));
    assert!(fixture.ask(key, "GET foo").starts_with("-MOVED"));
}

#[test]
fn dbsize_counts_earlier_writes_in_locally_led_groups() {
    let (mut fixture, key) = fixture();
    fixture.lead(GroupId(2), NodeId(3));
    let (one, two) = (key_of(GroupId(3), 0), key_of(GroupId(4), 0));
    fixture.send(key, format!("SET {one} 1\r\nDBSIZE\r\nSET {two} 2\r\nDBSIZE\r\n"));
    assert_eq!(fixture.asked().len(), 1, "the count waits for the write, and the second write for the count");
    fixture.answer(0);
    assert_eq!(fixture.asked().len() as u64, GROUPS - 1);
    fixture.answer_all();
    let mut answers = fixture.received(key);
    fixture.answer_all();
    answers += &fixture.received(key);
    fixture.answer_all();
    answers += &fixture.received(key);
    assert_eq!(answers, "+OK\r\n:1\r\n+OK\r\n:2\r\n");
}

#[test]
fn wait_answers_when_the_writes_before_it_are_acknowledged() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "SET foo 1\r\nWAIT 1 0\r\nPING\r\n");
    assert_eq!(fixture.received(key), "");
    fixture.answer_all();
    assert_eq!(fixture.received(key), "+OK\r\n:1\r\n+PONG\r\n");
}
