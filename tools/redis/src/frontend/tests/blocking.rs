//! Blocking commands: their order, their cost, and their races with timeouts, disconnects and leaders.

use super::*;
use crate::blocking::request::KEYS_MAX;
use crate::blocking::room::WAITING_BYTES_MAX;
use crate::fake::{CHILD, ME};

const TIMEOUT: &str = "*-1\r\n";

/// Completes all requests until nothing more happens. Returns the number of reads and of log entries.
pub(super) fn settle(fixture: &mut Fixture) -> (usize, usize) {
    let (mut reads, mut entries) = (0, 0);
    loop {
        fixture.resume();
        let context = &fixture.frontend.context;
        let has_news = context.shared.room.has_news(context.core, std::task::Waker::noop());
        match fixture.asked().first() {
            Some(request) if request.policy.is_some() => reads += 1,
            Some(_) => entries += 1,
            None if has_news || context.waits.next_alarm() <= fixture.now => continue,
            None => return (reads, entries),
        }
        fixture.answer(0);
    }
}

/// A new client that has sent a command, which has come as far as it can.
pub(super) fn client(fixture: &mut Fixture, line: &str) -> u32 {
    let key = fixture.connect();
    fixture.send(key, format!("{line}\r\n"));
    settle(fixture);
    key
}

/// Runs commands, and leaves the waiters that they wake alone.
pub(super) fn apply(fixture: &mut Fixture, lines: &str) {
    let key = fixture.connect();
    let earlier = fixture.asked().len();
    fixture.send(key, lines.replace(';', "\r\n") + "\r\n");
    while fixture.asked().len() > earlier {
        fixture.answer(earlier);
    }
    let replies = String::from_utf8_lossy(fixture.frontend.output(key)).into_owned();
    assert!(!replies.is_empty() && !replies.contains("-ERR"), "{lines}: {replies}");
}

pub(super) fn blocked(fixture: &Fixture) -> u64 {
    fixture.frontend.context.shared.sum(|core| &core.blocked)
}

fn popped(key: &str, element: &str) -> String {
    format!("*2\r\n${}\r\n{key}\r\n${}\r\n{element}\r\n", key.len(), element.len())
}

fn answer_at_once(fixture: &mut Fixture, line: &str) -> String {
    let key = fixture.connect();
    fixture.send(key, format!("{line}\r\n"));
    String::from_utf8_lossy(fixture.frontend.output(key)).into_owned()
}

fn length(fixture: &mut Fixture, list: &str) -> String {
    let key = client(fixture, &format!("LLEN {list}"));
    fixture.received(key)
}

/// A client of `BLPOP q 1` whose pop of `a` is proposed, and followed by its fence.
fn popping() -> (Fixture, u32) {
    let (mut fixture, _) = fixture();
    let key = client(&mut fixture, "BLPOP q 1");
    apply(&mut fixture, "RPUSH q a");
    fixture.resume();
    fixture.answer(0);
    fixture.resume();
    assert_eq!(Vec::from_iter(fixture.asked().iter().map(|it| it.policy.is_none())), [true, false]);
    (fixture, key)
}

#[test]
fn idle_waiters_cost_nothing_and_a_push_wakes_the_first() {
    let (mut fixture, _) = fixture();
    let waiters = Vec::from_iter((0..1_000).map(|_| client(&mut fixture, "BLPOP q 0")));
    fixture.pass(60_000);
    assert_eq!((settle(&mut fixture), blocked(&fixture)), ((0, 0), 1_000));
    assert!(!fixture.frontend.needs_ticks());
    let counters = fixture.frontend.context.counters();
    assert_eq!([&counters.held, &counters.parked].map(|counter| counter.get()), [0, 0]);

    apply(&mut fixture, "SET {q}other v;RPUSH {q}list v");
    assert_eq!(settle(&mut fixture), (0, 0));
    apply(&mut fixture, "RPUSH q a");
    assert_eq!(settle(&mut fixture), (3, 1), "a probe, the pop with its fence, and the next waiter's probe");
    assert_eq!((fixture.received(waiters[0]), blocked(&fixture)), (popped("q", "a"), 999));
    assert_eq!(fixture.ask(waiters[0], "SLOWLOG LEN"), ":0\r\n");

    waiters.iter().for_each(|key| fixture.frontend.close(*key));
    assert!(fixture.frontend.context.shared.room.is_empty() && blocked(&fixture) == 0);
}

#[test]
fn waiters_on_two_cores_pop_in_order_of_arrival_without_waiting_for_commits() {
    let mut fixture = Fixture::on_two_cores();
    let waiters = [(); 4].map(|()| {
        fixture.switch_core();
        client(&mut fixture, "BLPOP q 0")
    });
    apply(&mut fixture, "RPUSH q 0 1 2");
    fixture.resume();
    assert!(fixture.asked().is_empty(), "the first waiter is on the other core");
    for turn in 0..3 {
        fixture.switch_core();
        fixture.resume();
        if turn == 0 {
            fixture.answer(0);
            fixture.resume();
        }
        fixture.switch_core();
        let before = fixture.asked().len();
        fixture.resume();
        assert_eq!(fixture.asked().len(), before, "the next pop waits for the fence");
        fixture.switch_core();
        fixture.answer(fixture.asked().len() - 1);
        assert_eq!(fixture.asked().len(), 1 + turn / 2);
    }
    for (turn, key) in waiters[..3].iter().enumerate() {
        if turn > 0 {
            fixture.switch_core();
        }
        fixture.answer(0);
        assert_eq!(fixture.received(*key), popped("q", &turn.to_string()));
    }
    fixture.switch_core();
    assert_eq!((settle(&mut fixture).1, fixture.received(waiters[3]).as_str()), (0, ""));
}

#[test]
fn waiters_on_one_core_propose_their_pops_together() {
    let (mut fixture, _) = fixture();
    let waiters = [(); 4].map(|()| client(&mut fixture, "BLPOP q 0"));
    apply(&mut fixture, "RPUSH q 0 1 2");
    fixture.resume();
    fixture.answer(0);
    waiters.iter().for_each(|_| fixture.resume());
    assert_eq!(fixture.asked().iter().filter(|request| request.policy.is_none()).count(), 3);
    settle(&mut fixture);
    assert_eq!(
        waiters.map(|key| fixture.received(key)),
        [popped("q", "0"), popped("q", "1"), popped("q", "2"), "".into()]
    );
}

#[test]
fn newcomer_does_not_overtake_and_counts_are_served_in_turn() {
    let (mut fixture, _) = fixture();
    let mut waiters = ["LEFT", "RIGHT COUNT 10", "LEFT COUNT 2"]
        .map(|end| client(&mut fixture, &format!("BLMPOP 0 2 {{t}}a {{t}}b {end}")))
        .to_vec();
    apply(&mut fixture, "MULTI;RPUSH {t}a 1 2 3;RPUSH {t}b 4 5 6;EXEC");
    waiters.push(client(&mut fixture, "BLPOP {t}b {t}b 0"));
    let digits = |reply: String| String::from_iter(reply.lines().filter(|line| line.len() == 1));
    assert_eq!(
        Vec::from_iter(waiters.iter().map(|key| digits(fixture.received(*key)))),
        ["1", "32", "45", "6"]
    );
}

#[test]
fn every_way_of_filling_a_key_wakes_its_waiter() {
    let (mut fixture, _) = fixture();
    for (waits, fills) in [
        ("BRPOP {t}k 0", "RPUSH {t}from v;LMOVE {t}from {t}k LEFT LEFT"),
        ("BLPOP {t}none {t}k 0", "MULTI;SET {t}s v;LPUSH {t}k v;EXEC"),
        ("BLMOVE {t}k {t}to LEFT LEFT 0", "EVAL \"redis.call('rpush', '{t}k', 'v')\" 1 {t}other"),
        ("BZPOPMIN {t}k 0", "ZADD {t}z 1 v;ZUNIONSTORE {t}k 1 {t}z"),
        ("BZMPOP 0 1 {t}k MAX", "ZRANGESTORE {t}k {t}z 0 -1"),
        ("BLPOP {t}k 0", "RPUSH {t}from v;RENAME {t}from {t}k"),
        ("BZPOPMIN {t}k 0", "COPY {t}z {t}k"),
        ("BZPOPMAX {t}k 0", "ZINCRBY {t}k 1 v"),
    ] {
        let key = client(&mut fixture, waits);
        assert_eq!(blocked(&fixture), 1, "{waits}");
        apply(&mut fixture, fills);
        settle(&mut fixture);
        assert!(fixture.received(key).contains("$1\r\nv\r\n"), "{fills}");
    }
    let chain = ["BLPOP {t}c 0", "BRPOPLPUSH {t}b {t}c 0", "BRPOPLPUSH {t}a {t}b 0"]
        .map(|line| client(&mut fixture, line));
    client(&mut fixture, "RPUSH {t}a v");
    assert_eq!(fixture.received(chain[0]), popped("{t}c", "v"));
}

#[test]
fn snapshot_wakes_waiters() {
    let (mut source, _) = fixture();
    apply(&mut source, "RPUSH q a");
    let (mut fixture, _) = fixture();
    let key = client(&mut fixture, "BLPOP q 0");
    fixture.install(group_of("q"), &mut source);
    settle(&mut fixture);
    assert_eq!(fixture.received(key), popped("q", "a"));
}

#[test]
fn push_between_a_probe_and_its_completion_is_not_missed() {
    let (mut fixture, key) = fixture();
    fixture.send(key, "BLPOP q 0\r\n");
    fixture.resume();
    let (token, reply) = fixture.run_query(0);
    apply(&mut fixture, "RPUSH q a");
    fixture.resume();
    fixture.frontend.on_answer(fixture.now, token, Ok(logdrive_shard::LogIndex(0)), &reply);
    settle(&mut fixture);
    assert_eq!(fixture.received(key), popped("q", "a"));
}

#[test]
fn waiter_that_loses_its_element_keeps_its_place() {
    for thief in ["LPOP q", "SET q text"] {
        let (mut fixture, first) = popping();
        let second = fixture.connect();
        fixture.send(second, "BLPOP q 0\r\n");
        apply(&mut fixture, thief);
        fixture.answer(0);
        apply(&mut fixture, "DEL q");
        settle(&mut fixture);
        assert_eq!(blocked(&fixture), 2, "{thief}");
        client(&mut fixture, "RPUSH q b c");
        assert_eq!([first, second].map(|key| fixture.received(key)), [popped("q", "b"), popped("q", "c")]);
    }
}

#[test]
fn other_types_do_not_end_a_wait_and_a_failed_move_passes_the_element_on() {
    let (mut fixture, _) = fixture();
    let waiters = ["BZPOPMIN {t}q 0", "BRPOPLPUSH {t}q {t}text 0", "BLPOP {t}q 0"]
        .map(|line| client(&mut fixture, line));
    client(&mut fixture, "MSET {t}q v {t}text v");
    assert_eq!(blocked(&fixture), 3);
    client(&mut fixture, "DEL {t}q\r\nRPUSH {t}q a");
    let [sorted, mover, last] = waiters.map(|key| fixture.received(key));
    assert!(sorted.is_empty() && mover.starts_with("-WRONGTYPE"), "{sorted} {mover}");
    assert_eq!(last, popped("{t}q", "a"));
}

#[test]
fn timeout_writes_nothing_and_later_requests_wait_for_it() {
    let (mut fixture, _) = fixture();
    let key = client(&mut fixture, "SET {q}k v\r\nBLMOVE q {q}to LEFT LEFT 0.5\r\nPING");
    fixture.pass(499);
    assert_eq!(fixture.received(key), "+OK\r\n");
    fixture.pass(1);
    assert_eq!(settle(&mut fixture), (0, 0));
    assert_eq!((fixture.received(key), blocked(&fixture)), (format!("{TIMEOUT}+PONG\r\n"), 0));
}

#[test]
fn short_timeout_does_not_hide_an_element_while_others_are_served() {
    let (mut fixture, _) = fixture();
    client(&mut fixture, "BLPOP q 0");
    apply(&mut fixture, "RPUSH q a b");
    fixture.resume();
    let late = fixture.connect();
    fixture.send(late, "BLPOP q 0.001\r\n");
    fixture.resume();
    fixture.answer(1);
    fixture.pass(100);
    assert_eq!(fixture.received(late), "");
    settle(&mut fixture);
    assert_eq!(fixture.received(late), popped("q", "b"));
}

#[test]
fn appended_pop_is_answered_with_its_result_whatever_happens_meanwhile() {
    let events: [fn(&mut Fixture, u32); 5] = [
        |fixture, _| fixture.pass(2_000),
        |fixture, _| assert_eq!(answer_at_once(fixture, "CLIENT UNBLOCK 2"), ":0\r\n"),
        |fixture, _| assert_eq!(answer_at_once(fixture, "CLIENT KILL ID 2"), ":1\r\n"),
        |fixture, _| fixture.lead(group_of("q"), NodeId(2)),
        |fixture, _| fixture.frontend.stop_waiters(),
    ];
    for event in events {
        let (mut fixture, key) = popping();
        event(&mut fixture, key);
        fixture.pass(10);
        assert!(fixture.received(key).is_empty() && !fixture.frontend.is_finished(key));
        settle(&mut fixture);
        assert_eq!(fixture.received(key), popped("q", "a"));
    }
    let (mut fixture, key) = popping();
    fixture.pass(2_000);
    fixture.fail(0, Error::Indeterminate);
    assert!(fixture.received(key).starts_with("-INDETERMINATE"));

    let (mut fixture, key) = popping();
    fixture.frontend.close(key);
    settle(&mut fixture);
    assert_eq!(fixture.frontend.context.counters().pops_undelivered.get(), 1);
}

#[test]
fn nothing_is_popped_for_a_client_that_is_gone() {
    let ends: [fn(&mut Fixture, u32); 5] = [
        |fixture, key| fixture.frontend.on_end_of_input(key),
        |fixture, key| fixture.frontend.close(key),
        |fixture, key| _ = fixture.presence.insert(key, Presence::HungUp),
        |fixture, key| _ = fixture.presence.insert(key, Presence::Gone),
        |fixture, _| assert_eq!(answer_at_once(fixture, "CLIENT KILL ID 2"), ":1\r\n"),
    ];
    // While it rests, while it probes, and while its refused pop waits for another attempt.
    for (end, stage) in ends.into_iter().flat_map(|end| [0, 1, 2].map(|stage| (end, stage))) {
        let (mut fixture, _) = fixture();
        let gone = client(&mut fixture, "BLPOP q 0\r\nDEL q");
        let next = client(&mut fixture, "BLPOP q 0");
        apply(&mut fixture, "RPUSH q a");
        if stage > 0 {
            fixture.resume();
        }
        if stage > 1 {
            fixture.answer(0);
            fixture.resume();
            fixture.fail(0, BUSY);
        }
        end(&mut fixture, gone);
        fixture.pass(if stage > 1 { 10 } else { 0 });
        if fixture.frontend.is_finished(gone) && blocked(&fixture) == 2 {
            fixture.frontend.close(gone);
        }
        assert_eq!(settle(&mut fixture).1, 1, "stage {stage}");
        assert_eq!((fixture.received(next), blocked(&fixture)), (popped("q", "a"), 0));
    }
}

#[test]
fn stopping_node_ends_waits_and_pops_nothing() {
    let (mut fixture, _) = fixture();
    let key = client(&mut fixture, "BLPOP q 0");
    fixture.frontend.stop_waiters();
    apply(&mut fixture, "RPUSH q a");
    assert!(fixture.received(key).starts_with("-CLUSTERDOWN the node is stopping"));
    assert_eq!(length(&mut fixture, "q"), ":1\r\n");
}

#[test]
fn waiter_follows_elections() {
    let (mut fixture, _) = fixture();
    let (group, park_ms) = (group_of("q"), Limits::default().park_ms);
    let [first, second, timed] =
        ["0", "0", "1"].map(|timeout| client(&mut fixture, &format!("BLPOP q {timeout}")));
    // The node is elected again, and applies an entry of the old term.
    apply(&mut fixture, "RPUSH q a");
    fixture.lead(group, NodeId::NONE);
    fixture.pass(1_000);
    assert_eq!((settle(&mut fixture), fixture.received(timed).as_str()), ((0, 0), TIMEOUT));
    assert_eq!(fixture.frontend.context.counters().held.get(), 0);
    fixture.lead(group, ME);
    fixture.pass(10);
    settle(&mut fixture);
    assert_eq!(fixture.received(first), popped("q", "a"));
    fixture.pass(2 * park_ms);
    assert_eq!(fixture.received(second), "");

    // The new leader is out of contact at first.
    fixture.hear(NodeId(2), false);
    fixture.lead(group, NodeId(2));
    fixture.pass(10);
    assert_eq!(fixture.received(second), "");
    fixture.hear(NodeId(2), true);
    fixture.pass(10);
    assert_eq!(fixture.received(second), format!("-MOVED {} 127.0.0.1:7002\r\n", slot_of(b"q")));

    // The node is cut off. It must not claim to know that the list is empty.
    fixture.lead(group, ME);
    let resting = client(&mut fixture, "BLPOP q 0");
    fixture.lead(group, NodeId::NONE);
    let newcomer = client(&mut fixture, "BLPOP q 0.1");
    for millis in [200, park_ms] {
        settle(&mut fixture);
        fixture.pass(millis);
    }
    for key in [resting, newcomer] {
        assert!(fixture.received(key).starts_with("-CLUSTERDOWN"));
    }
}

#[test]
fn waiters_keep_their_order_through_a_split_and_a_merge() {
    let (mut fixture, _) = fixture();
    let waiters = [(); 2].map(|()| client(&mut fixture, "BLPOP q 0"));
    apply(&mut fixture, "RPUSH q a");
    fixture.split(slot_of(b"q"));
    assert_eq!(settle(&mut fixture), (1, 0), "the parent refuses the probe");
    fixture.reveal_split(slot_of(b"q"));
    fixture.pass(20);
    settle(&mut fixture);
    assert_eq!(fixture.received(waiters[0]), popped("q", "a"));

    fixture.lead(CHILD, NodeId::NONE);
    fixture.pass(10);
    settle(&mut fixture);
    fixture.merge(slot_of(b"q"));
    fixture.pass(10);
    settle(&mut fixture);
    fixture.pass(2 * Limits::default().park_ms);
    client(&mut fixture, "RPUSH q b");
    assert_eq!(fixture.received(waiters[1]), popped("q", "b"));
}

#[test]
fn blocked_client_is_listed_and_can_be_unblocked() {
    let (mut fixture, admin) = fixture();
    let [first, second] = [(); 2].map(|()| client(&mut fixture, "BLPOP q 0"));
    assert_eq!(fixture.ask(admin, "CLIENT LIST").matches("flags=b").count(), 2);
    for (line, reply) in [("1", 0), ("2", 1), ("2", 0), ("3 ERROR", 1), ("99", 0)] {
        assert_eq!(fixture.ask(admin, &format!("CLIENT UNBLOCK {line}")), format!(":{reply}\r\n"), "{line}");
    }
    assert_eq!(fixture.received(first), TIMEOUT);
    assert!(fixture.received(second).starts_with("-UNBLOCKED"));
    assert!(!fixture.ask(admin, "CLIENT LIST").contains("flags=b"));
}

#[test]
fn waiters_have_their_own_bounds() {
    let (mut fixture, key) = fixture();
    assert!(fixture.ask(key, &format!("BLPOP {}0", "k ".repeat(KEYS_MAX + 1))).contains("at most 1024 keys"));
    let room = fixture.frontend.context.shared.room.clone();
    let hog = room.join((0, key), 0, std::iter::empty(), WAITING_BYTES_MAX).unwrap();
    assert!(fixture.ask(key, "BLPOP q 0").starts_with("-BUSY the node's waiting clients"));
    assert_eq!(fixture.ask(key, "RPUSH q a"), ":1\r\n");
    room.leave(hog);
    let key = client(&mut fixture, "BLPOP q 0");
    assert_eq!(fixture.received(key), popped("q", "a"));
}

#[test]
fn later_key_is_taken_only_once_the_earlier_one_has_run_out() {
    for (pushed, expected) in [("a b c", popped("{q}high", "c")), ("a b", popped("{q}low", "x"))] {
        let (mut fixture, _) = fixture();
        let others = [(); 2].map(|()| client(&mut fixture, "BLPOP {q}high 0"));
        let both = client(&mut fixture, "BLPOP {q}high {q}low 0");
        apply(&mut fixture, &format!("RPUSH {{q}}high {pushed};RPUSH {{q}}low x"));
        settle(&mut fixture);
        assert_eq!(others.map(|key| fixture.received(key)), ["a", "b"].map(|it| popped("{q}high", it)));
        assert_eq!(fixture.received(both), expected);
    }
}

#[test]
fn scripts_write_in_order_of_arrival_and_plain_writes_wait_for_one_that_has_lost() {
    let (mut fixture, plain) = fixture();
    let script = "EVAL \"return redis.call('incr', KEYS[1])\" 1 n\r\n";
    let scripts = [(); 3].map(|()| fixture.connect());
    scripts.iter().for_each(|key| fixture.send(*key, script));
    fixture.send(plain, "INCR n\r\n");
    // The three scripts run, and then the plain write and the first script's entry commit.
    (0..5).for_each(|_| fixture.answer(0));
    assert_eq!(fixture.received(plain), ":1\r\n");
    fixture.send(plain, "INCR n\r\n");
    assert!(
        matches!(&fixture.asked()[..], [only] if only.policy.is_some()),
        "only the first script runs again"
    );
    // No tick is needed to pass the turn on.
    settle(&mut fixture);
    assert_eq!(scripts.map(|key| fixture.received(key)), [":2\r\n", ":3\r\n", ":4\r\n"]);
    fixture.pass(2);
    settle(&mut fixture);
    assert_eq!(fixture.received(plain), ":5\r\n");
}

#[test]
fn script_without_keys_holds_the_slot_that_it_writes_until_its_client_is_gone() {
    let (mut fixture, plain) = fixture();
    let (key, script) = (key_of(GroupId(1), 0), fixture.connect());
    fixture.send(script, format!("EVAL \"return redis.call('incr', '{key}')\" 0\r\n"));
    fixture.send(plain, format!("INCR {key}\r\n"));
    (0..3).for_each(|_| fixture.answer(0));
    assert_eq!(fixture.received(plain), ":1\r\n");

    let leaving = fixture.connect();
    fixture.send(leaving, format!("INCR {key}\r\n"));
    assert_eq!(fixture.asked().len(), 1, "only the script runs again");
    fixture.frontend.on_end_of_input(leaving);
    assert!(fixture.received(leaving).starts_with("-BUSY"));

    fixture.frontend.close(script);
    fixture.send(plain, format!("INCR {key}\r\n"));
    assert_eq!(fixture.asked().len(), 2);
}

#[test]
fn transaction_holds_the_slot_of_its_script_and_not_of_its_watch() {
    let (mut fixture, plain) = fixture();
    let [watched, key] = [0, 1].map(|n| key_of(GroupId(1), n));
    let script = client(&mut fixture, &format!("WATCH {watched}"));
    fixture.send(script, format!("MULTI\r\nEVAL \"return redis.call('incr', KEYS[1])\" 1 {key}\r\nEXEC\r\n"));
    fixture.send(plain, format!("INCR {key}\r\n"));
    (0..3).for_each(|_| fixture.answer(0));
    assert_eq!(fixture.received(plain), ":1\r\n");

    fixture.send(plain, format!("INCR {key}\r\n"));
    assert_eq!(fixture.asked().len(), 1, "only the transaction runs again");
    settle(&mut fixture);
    assert!(fixture.received(script).ends_with("*1\r\n:2\r\n"));
}
