use logdrive::api::Error;
use logdrive_port::admin::status::NodeStatus;
use logdrive_port::limits::Limits;
use logdrive_shard::NodeId;

use crate::fake::{Fixture, fixture};
use crate::slots::slot_of;

const INCREMENT: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1 {a}n";

/// Everything that a client gets once the engine has nothing left to do. `~` stands for CRLF.
fn settle(fixture: &mut Fixture, key: u32) -> String {
    let mut text = fixture.received(key);
    while !fixture.asked().is_empty() || fixture.reply_with_status(&NodeStatus::default()) > 0 {
        fixture.answer_all();
        text += &fixture.received(key);
    }
    text.replace("\r\n", "~")
}

fn ask(fixture: &mut Fixture, key: u32, line: &str) -> String {
    fixture.send(key, format!("{line}\r\n"));
    settle(fixture, key)
}

fn queue(fixture: &mut Fixture, key: u32, lines: &[&str]) {
    assert_eq!(ask(fixture, key, "MULTI"), "+OK~");
    lines.iter().for_each(|line| assert_eq!(ask(fixture, key, line), "+QUEUED~", "{line}"));
}

fn exec(fixture: &mut Fixture, key: u32, lines: &[&str]) -> String {
    queue(fixture, key, lines);
    ask(fixture, key, "EXEC")
}

#[test]
fn watch_notices_changes_that_are_undone() {
    let (mut fixture, key) = fixture();
    let other = fixture.connect();
    for body in ["INCR {a}n", INCREMENT, "CLIENT SETNAME ran"] {
        for (before, meanwhile) in [
            ("DEL {a}k", &["HSET {a}k f v", "DEL {a}k"][..]),
            ("SET {a}k 1", &["INCR {a}k", "DECR {a}k"]),
            ("SET {a}k 1", &["EVAL \"redis.call('set', KEYS[1], 1)\" 1 {a}k"]),
            ("SET {a}k 1", &["FLUSHALL", "SET {a}k 1"]),
            ("SET {a}k 1 PX 5", &[]),
        ] {
            ask(&mut fixture, other, before);
            assert_eq!(ask(&mut fixture, key, "WATCH {a}k"), "+OK~");
            meanwhile.iter().for_each(|line| _ = ask(&mut fixture, other, line));
            fixture.pass(10);
            assert_eq!(exec(&mut fixture, key, &[body]), "*-1~", "{body} after {meanwhile:?}");
            assert_eq!(ask(&mut fixture, key, "EXISTS {a}n\r\nCLIENT GETNAME"), ":0~$-1~");
        }
    }
}

#[test]
fn transaction_with_a_script_runs_again_unless_a_watched_key_has_changed() {
    for (meanwhile, expected) in [("SET {a}n 10", "*2~:11~:12~"), ("SET {a}k 1", "*-1~")] {
        let (mut fixture, key) = fixture();
        let other = fixture.connect();
        ask(&mut fixture, key, "SET {a}k 1\r\nWATCH {a}k");
        queue(&mut fixture, key, &["INCR {a}n", INCREMENT]);
        fixture.send(key, "EXEC\r\n");
        fixture.answer(0);
        // The other client's write overtakes the entry.
        fixture.send(other, format!("{meanwhile}\r\n"));
        fixture.answer(1);
        assert_eq!(settle(&mut fixture, key), expected);
    }
}

#[test]
fn scripts_and_commands_are_one_entry_without_the_writes_of_a_failed_script() {
    let (mut fixture, key) = fixture();
    let failing = "EVAL \"redis.call('incr', KEYS[1]) error('no')\" 1 {a}n";
    queue(&mut fixture, key, &["SET {a}n 5", INCREMENT, failing, "GET {a}n", INCREMENT]);
    fixture.send(key, "EXEC\r\n");
    fixture.answer(0);
    assert_eq!(fixture.asked().len(), 1);
    fixture.answer(0);
    assert!(fixture.asked().is_empty());
    let reply = settle(&mut fixture, key);
    assert!(reply.starts_with("*5~+OK~:6~-ERR") && reply.ends_with("~$1~6~:7~"), "{reply}");
    assert_eq!(ask(&mut fixture, key, "GET {a}n"), "$1~7~");
}

#[test]
fn scripts_without_keys_stay_in_the_slot_of_their_transaction() {
    let (mut fixture, key) = fixture();
    let slot = crate::slots::slot_of(b"a");
    let neighbour =
        (0..).map(|n| n.to_string()).find(|tag| crate::slots::slot_of(tag.as_bytes()) == slot + 1).unwrap();
    let [inside, outside] =
        ["a", &neighbour].map(|tag| format!("EVAL \"return redis.call('incr', '{{{tag}}}n')\" 0"));
    let reply = exec(&mut fixture, key, &[&outside, "SET {a}k 1", &inside]);
    assert!(
        reply.starts_with("*3~-ERR Script attempted to access a non local key")
            && reply.ends_with("~+OK~:1~"),
        "{reply}"
    );
    assert_eq!(ask(&mut fixture, key, &format!("GET {{{neighbour}}}n")), "$-1~");
}

#[test]
fn script_sees_the_member_that_the_transaction_pops() {
    let (mut fixture, key) = fixture();
    let left = "EVAL \"return redis.call('smembers', KEYS[1])[1]\" 1 s";
    for _ in 0..16 {
        ask(&mut fixture, key, "SADD s a b");
        let reply = exec(&mut fixture, key, &["SPOP s", left]);
        let expected = if ask(&mut fixture, key, "SMEMBERS s") == "*1~$1~a~" { "b~$1~a" } else { "a~$1~b" };
        assert_eq!(reply, format!("*2~$1~{expected}~"));
    }
}

#[test]
fn stream_entries_get_the_ids_that_were_replied_although_the_entry_is_later() {
    let (mut fixture, key) = fixture();
    let add = "EVAL \"return redis.call('xadd', KEYS[1], '*', 'f', 2)\" 1 s";
    queue(&mut fixture, key, &["XADD s * f 1", add]);
    fixture.send(key, "EXEC\r\n");
    fixture.answer(0);
    fixture.pass(5);
    let [first, second] = [0, 1].map(|n| format!("$15~1767225600000-{n}~"));
    assert_eq!(settle(&mut fixture, key), format!("*2~{first}{second}"));
    let stored = ask(&mut fixture, key, "XRANGE s - +");
    assert!(stored.contains(&first) && stored.contains(&second), "{stored}");
}

#[test]
fn transaction_with_scripts_fails_whole_at_its_limits() {
    let (mut fixture, key) = fixture();
    fixture.frontend.context.resources.script_work_max = 10_000;
    let reply = exec(&mut fixture, key, &[INCREMENT; 200]);
    assert!(reply.starts_with("-ERR") && reply.contains("clients.script_work_max"), "{reply}");
    fixture.frontend.context.resources.script_work_max = u64::MAX;
    let pads = Vec::from_iter((0..9).map(|n| format!("SETRANGE {{a}}{n} 8000000 x")));
    let lines = Vec::from_iter([INCREMENT].into_iter().chain(pads.iter().map(String::as_str)));
    let reply = exec(&mut fixture, key, &lines);
    assert!(reply.starts_with("-ERR") && reply.contains("bytes of memory"), "{reply}");
    assert_eq!(ask(&mut fixture, key, "EXISTS {a}n {a}0"), ":0~");
}

#[test]
fn commands_without_keys_run_only_after_the_commit() {
    let (mut fixture, key) = fixture();
    queue(&mut fixture, key, &["CLIENT SETNAME ran", "SET k v"]);
    fixture.send(key, "EXEC\r\nCLIENT GETNAME\r\n");
    fixture.fail(0, Error::Indeterminate);
    let reply = settle(&mut fixture, key);
    assert!(reply.starts_with("-INDETERMINATE") && reply.ends_with("~$-1~"), "{reply}");

    for body in ["SET k v", "EVAL \"return 1\" 1 k"] {
        let group = fixture.frontend.context.topology.slots().group_of(slot_of(b"k"));
        fixture.lead(group, NodeId(1));
        queue(&mut fixture, key, &["CLIENT SETNAME ran", body]);
        fixture.lead(group, NodeId(2));
        assert_eq!(ask(&mut fixture, key, "EXEC\r\nCLIENT GETNAME"), "-MOVED 7629 127.0.0.1:7002~$-1~");
    }
}

#[test]
fn message_is_published_only_once_the_writes_have_committed() {
    let (mut fixture, key) = fixture();
    let subscriber = fixture.connect();
    fixture.ask(subscriber, "SUBSCRIBE done");
    ask(&mut fixture, key, "WATCH {a}k\r\nSET {a}k 0");
    assert_eq!(exec(&mut fixture, key, &["PUBLISH done aborted"]), "*-1~");
    queue(&mut fixture, key, &["PUBLISH done 1", "SET {a}k 1", "SPUBLISH {a}c 2", "PUBSUB NUMPAT"]);
    fixture.send(key, "EXEC\r\n");
    assert_eq!(fixture.received(key) + &fixture.received(subscriber), "");
    assert_eq!(settle(&mut fixture, key), "*4~:1~+OK~:0~:0~");
    assert_eq!(settle(&mut fixture, subscriber), "*3~$7~message~$4~done~$1~1~");
    let script = "EVAL \"return redis.call('publish', 'done', redis.call('incr', KEYS[1]))\" 1 {a}k";
    assert_eq!(exec(&mut fixture, key, &[script, "PUBLISH done 3"]), "*2~:0~:1~");
    let messages = [2, 3].map(|n| format!("*3~$7~message~$4~done~$1~{n}~")).concat();
    assert_eq!(settle(&mut fixture, subscriber), messages);
}

#[test]
fn replies_keep_their_order_in_a_pipeline() {
    let (mut fixture, key) = fixture();
    let lines =
        "SET b 1\r\nMULTI\r\nPING\r\nSET a 1\r\nDBSIZE\r\nWAIT 0 0\r\nKEYS a\r\nGET a\r\nEXEC\r\nDEL a";
    let expected = format!("+OK~+OK~{}*6~+PONG~+OK~:2~:1~*1~$1~a~$1~1~:1~", "+QUEUED~".repeat(6));
    assert_eq!(ask(&mut fixture, key, lines), expected);
    let reply = exec(&mut fixture, key, &["INFO server", "MEMORY USAGE a", "ECHO last"]);
    assert!(reply.starts_with("*3~$") && reply.contains("redis_version") && reply.ends_with("~$-1~$4~last~"));
}

#[test]
fn what_cannot_be_atomic_fails_the_transaction() {
    let (mut fixture, key) = fixture();
    for (line, expected) in [
        ("SET k v", "must come before 'dbsize'"),
        (INCREMENT, "must come before 'dbsize'"),
        ("FLUSHALL", "not allowed in a transaction"),
        ("HELLO 3", "not allowed in a transaction"),
        ("SSUBSCRIBE a", "not allowed in a transaction"),
        ("MGET a b", "CROSSSLOT"),
    ] {
        queue(&mut fixture, key, &["DBSIZE"]);
        assert!(ask(&mut fixture, key, line).contains(expected), "{line}");
        assert!(ask(&mut fixture, key, "EXEC").starts_with("-EXECABORT"));
    }
    assert!(exec(&mut fixture, key, &["SET b 1", INCREMENT]).starts_with("-CROSSSLOT"));
}

#[test]
fn long_transaction_yields_and_outlasts_the_end_of_input() {
    for (line, expected) in [("PING", "+PONG~"), ("EVAL \"return 1\" 0", ":1~")] {
        let (mut fixture, key) = fixture();
        queue(&mut fixture, key, &[line; 1_500]);
        fixture.send(key, "EXEC\r\n");
        fixture.frontend.on_end_of_input(key);
        let mut reply = settle(&mut fixture, key);
        assert!(reply.is_empty() && !fixture.frontend.is_finished(key));
        while fixture.frontend.is_waiting() {
            fixture.pass(1);
            reply += &settle(&mut fixture, key);
        }
        assert_eq!(reply, format!("*1500~{}", expected.repeat(1_500)));
        assert!(fixture.frontend.is_finished(key));
    }
}

#[test]
fn invalidation_follows_the_whole_reply() {
    let (mut fixture, key) = fixture();
    ask(&mut fixture, key, "HELLO 3\r\nCLIENT TRACKING ON");
    assert_eq!(exec(&mut fixture, key, &["GET k", "DBSIZE", "PING"]), "*3~_~:0~+PONG~>2~$10~invalidate~_~");
}

#[test]
fn watch_appends_nothing_below_level_6() {
    let (mut fixture, key) = fixture();
    fixture.set_level(5);
    for (meanwhile, expected) in [("GET {a}k", "*2~:1~+PONG~"), ("SET {a}k 1", "*-1~")] {
        fixture.send(key, "WATCH {a}k\r\n");
        assert!(fixture.asked()[0].policy.is_some());
        ask(&mut fixture, key, meanwhile);
        assert_eq!(exec(&mut fixture, key, &[INCREMENT, "PING"]), expected);
    }
}

#[test]
fn queued_transactions_are_bounded_per_client_and_globally() {
    let mut fixture = Fixture::new(Limits { request_bytes_max: 1_000, ..Limits::default() });
    fixture.frontend.context.resources.unread_bytes_sum_max = 1_500;
    let (one, other) = (fixture.connect(), fixture.connect());
    let fill = |fixture: &mut Fixture, key: u32, line: &str| {
        (0..50).map(|_| fixture.ask(key, line)).find(|reply| reply.starts_with('-')).unwrap_or_default()
    };
    fixture.ask(one, "MULTI");
    let refused = fill(&mut fixture, one, "SET {a}k v");
    assert!(refused.contains("clients.request_bytes_max"), "{refused}");
    assert_eq!(fixture.frontend.context.collected.bytes(), 0, "nothing is kept of what will not be executed");
    assert_eq!(fixture.ask(one, "SET {a}k v"), "+QUEUED\r\n");
    assert!(fixture.ask(one, "EXEC").starts_with("-EXECABORT"));

    let refused = fill(&mut fixture, one, "WATCH {a}k");
    assert!(refused.contains("clients.request_bytes_max"), "{refused}");
    assert!(fixture.frontend.context.collected.bytes() > 900, "the others are watched still");
    fixture.ask(other, "MULTI");
    let refused = fill(&mut fixture, other, "SET {a}k v");
    assert!(refused.starts_with("-BUSY"), "{refused}");
    fixture.ask(one, "UNWATCH");
    fixture.frontend.close(other);
    assert_eq!(fixture.frontend.context.collected.bytes(), 0);
}

#[test]
fn parts_of_a_long_string_count_only_their_own_size_from_level_8() {
    for level in [7, 8] {
        let (mut fixture, key) = fixture();
        fixture.set_level(level);
        exec(&mut fixture, key, &["SETRANGE {a}long 999996 tail", "SADD {a}set x"]);
        let replies = exec(&mut fixture, key, &["STRLEN {a}none", "GETRANGE {a}none 0 1", "STRLEN {a}set"]);
        assert!(replies.starts_with("*3~:0~$0~~-WRONGTYPE"), "{replies}");
        let replies = exec(&mut fixture, key, &["STRLEN {a}long", "GETRANGE {a}long -4 -1"].repeat(40));
        assert_eq!(replies == format!("*80~{}", ":1000000~$4~tail~".repeat(40)), level == 8, "{replies}");
    }
}
