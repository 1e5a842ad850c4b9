use crate::fake::{Fixture, fixture};

/// A script with its keys and arguments.
fn eval(fixture: &mut Fixture, key: u32, script: &str, rest: &str) -> String {
    fixture.send(key, format!("EVAL \"{script}\" {rest}\r\n"));
    fixture.answer_all();
    fixture.received(key)
}

#[test]
fn script_commits_its_writes_as_one_entry() {
    let (mut fixture, key) = fixture();
    let script = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[1], 2)";
    fixture.send(key, format!("EVAL \"{script}\" 1 {{a}}k 5\r\nGET {{a}}k\r\n"));
    assert!(fixture.asked()[0].policy.is_some(), "it runs as a read");
    fixture.answer(0);
    assert_eq!(fixture.asked().len(), 1, "the next request waits");
    assert!(fixture.asked()[0].policy.is_none(), "and is written");
    fixture.answer_all();
    assert_eq!(fixture.received(key), ":7\r\n");
    fixture.answer_all();
    assert_eq!(fixture.received(key), "$1\r\n7\r\n");
    // A script that changes nothing is only a read.
    fixture.send(key, "EVAL \"return redis.call('GET', KEYS[1])\" 1 {a}k\r\n");
    fixture.answer(0);
    assert!(fixture.asked().is_empty());
    assert_eq!(fixture.received(key), "$1\r\n7\r\n");
}

#[test]
fn a_script_whose_keys_were_changed_meanwhile_runs_again() {
    let (mut fixture, key) = fixture();
    let other = fixture.connect();
    let script = "local n = tonumber(redis.call('GET', KEYS[1]) or '0') redis.call('SET', KEYS[1], n * 2 + 1) return n";
    fixture.send(key, format!("EVAL \"{script}\" 1 k\r\n"));
    fixture.answer(0);
    fixture.send(other, "SET k 10\r\n");
    // The other one comes first.
    fixture.answer(1);
    fixture.answer(0);
    assert_eq!(fixture.received(key), "");
    fixture.answer_all();
    assert_eq!(fixture.received(key), ":10\r\n");
    assert_eq!(fixture.ask(other, "GET k"), "+OK\r\n$2\r\n21\r\n");
}

#[test]
fn late_entry_stores_what_its_script_saw() {
    // Each leaves 99 in `k`, with 50 ms to live.
    let scripts = [
        "c('SET', k, 100, 'PXAT', at(50)) c('DECR', k)",
        "c('SET', k, 100) c('PEXPIREAT', k, at(50)) c('DECR', k)",
        "c('SET', k, 100) c('GETEX', k, 'PXAT', at(50)) c('DECR', k)",
        "c('SET', k, 99, 'PXAT', at(5)) c('PERSIST', k) c('PEXPIREAT', k, at(50), 'NX')",
        "c('SET', k, 99, 'PXAT', at(50)) c('SET', k, 1, 'NX')",
        "c('SET', k, 1, 'PXAT', at(0)) c('INCRBY', k, 99) c('PEXPIREAT', k, at(50))",
        "c('SET', '{k}2', 100, 'PXAT', at(50)) c('RENAME', '{k}2', k) c('DECR', k)",
        "c('SET', k, 99, 'PXAT', at(50)) c('PEXPIRE', k, 45, 'GT')",
        "c('SET', k, 99, 'PXAT', at(55)) c('PEXPIRE', k, 50, 'LT')",
        "c('SET', k, 99, 'PX', 50) c('PEXPIRETIME', k)",
        "c('SET', k, 99, 'PX', 50) c('TIME')",
    ];
    let prelude = "local c, k = redis.call, KEYS[1] local function at(ms) return '17672256000' .. ('%02d'):format(ms) end";
    for script in scripts {
        let alone = format!("EVAL \"{prelude} {script}\" 1 k\r\n");
        for request in [format!("MULTI\r\n{alone}EXEC\r\n"), alone] {
            for (delay, stored) in [(10, "$2\r\n99\r\n:40\r\n"), (60, "$-1\r\n:-2\r\n")] {
                let (mut fixture, key) = fixture();
                fixture.send(key, &request);
                fixture.received(key);
                fixture.answer(0);
                assert!(fixture.asked()[0].policy.is_none(), "{request}");
                fixture.pass(delay);
                fixture.answer_all();
                let other = fixture.connect();
                assert_eq!(fixture.ask(other, "GET k\r\nPTTL k"), stored, "{request} after {delay} ms");
            }
        }
    }
}

#[test]
fn a_random_choice_is_made_once() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "SADD {a}s a b c d e f g h");
    let script = "local m = redis.call('SPOP', KEYS[1]) redis.call('SADD', KEYS[2], m) return m";
    for left in (0..8).rev() {
        eval(&mut fixture, key, script, "2 {a}s {a}t");
        assert_eq!(fixture.ask(key, "SCARD {a}s"), format!(":{left}\r\n"));
        assert_eq!(fixture.ask(key, "SCARD {a}t"), format!(":{}\r\n", 8 - left));
    }
    assert_eq!(fixture.ask(key, "SINTERCARD 2 {a}s {a}t"), ":0\r\n");
}

#[test]
fn failed_script_writes_nothing() {
    let (mut fixture, key) = fixture();
    for (rest, expected) in [
        ("error('no')", "-ERR user_script:1: no script: "),
        ("return #string.rep('a', 1e9)", "-ERR not enough memory"),
        (
            "local s = ('a'):rep(1e6) while true do s = s:sub(1) end",
            "-ERR the script needs more work than 2000000 ",
        ),
    ] {
        let reply = eval(&mut fixture, key, &format!("redis.call('SET', KEYS[1], 'x') {rest}"), "1 k");
        assert!(reply.starts_with(expected), "{rest}: {reply}");
        assert_eq!(fixture.ask(key, "EXISTS k"), ":0\r\n", "{rest}");
    }
    assert_eq!(eval(&mut fixture, key, "return 'well'", "0"), "$4\r\nwell\r\n");
}

#[test]
fn connection_pauses_after_much_compiling() {
    let (mut fixture, key) = fixture();
    let load = |name: &str| -> String {
        (0..40).map(|n| format!("SCRIPT LOAD \"return '{name}', {n}{}\"\r\n", " ".repeat(3_500))).collect()
    };
    fixture.send(key, load("alone") + "GET k\r\n");
    assert!(fixture.asked().is_empty());
    fixture.deliver();
    assert_eq!(fixture.asked().len(), 1);
    fixture.answer_all();
    let eval = "EVAL \"return 'after a pause'\" 1 k\r\n";
    fixture.send(key, format!("MULTI\r\n{}{eval}EXEC\r\n", load("in a transaction")));
    let mut replies = String::new();
    for _ in 0..5 {
        replies += &fixture.received(key);
        fixture.pass(10);
        fixture.answer_all();
    }
    assert!(replies.ends_with("after a pause\r\n"), "{replies}");
}

#[test]
fn scripts_see_the_feature_level_of_the_cluster() {
    let (mut fixture, key) = fixture();
    let script = "return redis.pcall('LMPOP', 1, KEYS[1], 'LEFT') or redis.pcall('PUBLISH', 'c', 'm')";
    assert_eq!(eval(&mut fixture, key, script, "1 k"), ":0\r\n");
    fixture.set_level(logdrive::node::LEVEL_WITH_LIMITS - 1);
    let reply = eval(&mut fixture, key, script, "1 k");
    assert!(reply.starts_with("-ERR publish requires a cluster upgrade"), "{reply}");
}

#[test]
fn script_publishes_once_and_only_after_its_writes() {
    let (mut fixture, key) = fixture();
    let (subscriber, other) = (fixture.connect(), fixture.connect());
    assert!(fixture.ask(subscriber, "SUBSCRIBE c").contains("subscribe"));
    let script = "redis.call('PUBLISH', 'c', redis.call('INCR', KEYS[1])) assert(not ARGV[1])";
    assert!(eval(&mut fixture, key, script, "1 k fail").starts_with("-ERR"));
    fixture.send(key, format!("EVAL \"{script}\" 1 k\r\n"));
    fixture.answer(0);
    fixture.send(other, "SET k 6\r\n");
    // The first attempt to write loses, and the script runs again.
    [1, 0, 0].into_iter().for_each(|n| fixture.answer(n));
    fixture.resume();
    assert_eq!(fixture.received(subscriber), "");
    fixture.answer_all();
    fixture.resume();
    assert_eq!(fixture.received(subscriber), "*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\n7\r\n");
    assert_eq!(fixture.received(key), "$-1\r\n");
}

#[test]
fn commands_on_all_keys_see_the_changes_of_their_script() {
    let (mut fixture, key) = fixture();
    let fill = "for i = 1, 300 do redis.call('SET', '{k}' .. i, 1) end";
    eval(&mut fixture, key, fill, "1 k");
    let script = "redis.call('DEL', '{k}1') redis.call('SADD', '{k}1000', 'm') redis.call('SET', '{k}10', 2) \
        local at, scanned = '0', 0 \
        repeat local batch = redis.call('SCAN', at) at, scanned = batch[1], scanned + #batch[2] until at == '0' \
        return table.concat({scanned, redis.call('DBSIZE'), #redis.call('KEYS', '{k}1*'), #redis.call('KEYS', ''), \
            redis.call('SCAN', 0, 'COUNT', 1e4, 'TYPE', 'SET')[2][1]}, ' ')";
    assert_eq!(eval(&mut fixture, key, script, "1 k").lines().nth(1), Some("300 300 111 0 {k}1000"));
}

#[test]
fn scripts_leak_no_state_to_other_scripts() {
    let (mut fixture, key) = fixture();
    for script in [
        "x = 1",
        "rawset(_G or {}, 'x', 1)",
        "string.format = nil",
        "getmetatable('').__index = nil",
        "table.insert = 5 return 1",
        "KEYS = nil redis = nil",
        "setmetatable(string, {__index = function() return 1 end}) return 1",
        "return loadstring(string.char(27) .. 'Lua')",
        "return os.time()",
        "return require('os')",
        "loadstring('string = nil redis = nil')()",
        "loadstring('return string')().format = nil",
        "return loadstring('return loadfile')()",
        "rawset(string, 'format', 1)",
        "rawset(getmetatable('').__index, 'format', 1)",
        "setmetatable({}, {__newindex = table}).insert = 5",
        "select(2, pairs(table)).insert = 5",
        "select(2, ipairs(table)).insert = 5",
        "table.insert(table, 1)",
        "getmetatable(_G).__index.table = 5",
        "for name, library in pairs(_G) do pcall(rawset, library, 1, 1) end",
        "cjson.encode_number_precision(1) redis.setresp(3)",
    ] {
        eval(&mut fixture, key, script, "0");
        let check = "local t = {} table.insert(t, ('%d'):format(7)) return {t[1], type(redis.call), #KEYS, cjson.encode({1, 2.5}), table[1] or redis.call('GET', KEYS[1])}";
        let expected = "*5\r\n$1\r\n7\r\n$8\r\nfunction\r\n:1\r\n$7\r\n[1,2.5]\r\n$-1\r\n";
        assert_eq!(eval(&mut fixture, key, check, "1 k"), expected, "after {script}");
    }
}

#[test]
fn scripts_stay_in_their_slot_and_read_only_ones_write_nothing() {
    let (mut fixture, key) = fixture();
    let reply = eval(&mut fixture, key, "return redis.call('GET', 'elsewhere')", "1 k");
    assert!(reply.contains("non local key"), "{reply}");
    assert_eq!(
        eval(&mut fixture, key, "return 1", "2 a b"),
        "-CROSSSLOT Keys in request don't hash to the same slot\r\n"
    );
    fixture.send(key, "EVAL_RO \"return redis.call('SET', KEYS[1], 1)\" 1 k\r\n");
    fixture.answer_all();
    assert!(fixture.received(key).contains("read-only"));
    for (command, expected) in [
        ("EVALSHA ffffffffffffffffffffffffffffffffffffffff 0", "-NOSCRIPT"),
        ("EVALSHA x 0", "-NOSCRIPT"),
        ("EVAL \"return redis.call('XGROUP', 'CREATE', KEYS[1])\" 1 k", "-ERR Wrong number of args calling"),
        ("EVAL \"return 1\" 2 a", "-ERR Number of keys can't be greater"),
        ("EVAL \"return redis.call('MULTI')\" 0", "-ERR"),
        ("EVAL \"return redis.call('FLUSHALL')\" 0", "-ERR"),
    ] {
        let reply = fixture.ask(key, command);
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

#[test]
fn scripts_without_keys_stay_in_a_group_that_is_led_here() {
    let (mut fixture, key) = fixture();
    let (mut done, mut refused) = (0, 0);
    for n in 0..300 {
        let reply = eval(&mut fixture, key, &format!("return redis.call('SET', 'key:{n}', 'v')"), "0");
        if reply == "+OK\r\n" {
            done += 1;
            assert_eq!(fixture.ask(key, &format!("GET key:{n}")), "$1\r\nv\r\n", "it went to its own group");
        } else {
            assert!(reply.contains("non local key"), "{reply}");
            refused += 1;
        }
    }
    assert!(done > 0 && refused > 0);
}

#[test]
fn scripts_in_one_slot_are_serialised() {
    let (mut fixture, _) = fixture();
    let clients: Vec<u32> = (0..5).map(|_| fixture.connect()).collect();
    for key in &clients {
        fixture.send(*key, "EVAL \"return redis.call('INCR', KEYS[1])\" 1 k\r\n");
    }
    // The first scripts all run before any of them writes. Later ones wait until they can succeed.
    let mut entries = 0;
    for _ in 0..40 {
        while let Some(asked) = fixture.asked().first() {
            entries += usize::from(asked.policy.is_none());
            fixture.answer(0);
        }
        fixture.pass(5);
    }
    let mut replies: Vec<String> = clients.iter().map(|key| fixture.received(*key)).collect();
    replies.sort();
    assert_eq!(replies, [":1\r\n", ":2\r\n", ":3\r\n", ":4\r\n", ":5\r\n"]);
    assert_eq!(entries, 5, "one for each");
}

#[test]
fn key_expiry_counts_as_change() {
    let (mut fixture, key) = fixture();
    let other = fixture.connect();
    for command in ["EXPIRE {a}h 100", "PERSIST {a}h", "HSET {a}h f w"] {
        fixture.ask(key, "HSET {a}h f v");
        fixture.ask(key, "WATCH {a}h");
        fixture.ask(other, command);
        fixture.ask(key, "MULTI");
        fixture.ask(key, "DEL {a}h");
        assert_eq!(fixture.ask(key, "EXEC"), "*-1\r\n", "{command}");
    }
    let script = "local t = redis.call('TIME') redis.call('SET', KEYS[1], 'x', 'EX', 10) return redis.call('EXPIRETIME', KEYS[1]) - t[1]";
    assert_eq!(eval(&mut fixture, key, script, "1 {a}k"), ":10\r\n");
    assert_eq!(
        eval(&mut fixture, key, "local ok, e = pcall(redis.call, 'INCR', KEYS[1]) return {ok, e}", "1 {a}h")
            .lines()
            .count(),
        4
    );
}
