//! The work and memory of scripts.

use logdrive::api::{ApplyEntry, Replies, StateMachine};
use logdrive::kv::KvMachine;
use logdrive_shard::{GroupId, LogIndex};

use super::*;
use crate::ResourceLimits;
use crate::resp::reply::Protocol;
use crate::scripts::Machine;
use crate::scripts::memory::SCRIPT_BYTES_MAX;

/// A memory limit that a script reaches long before its limit on work.
const SMALL_LIMIT: usize = 1 << 20;

fn request(script: &str) -> ScriptRequest<'static> {
    let work_max = ResourceLimits::default().script_work_max;
    let digest = store::digest_of(script.as_bytes());
    store::add(digest, script.as_bytes());
    ScriptRequest {
        digest,
        is_read_only: false,
        may_write: true,
        refuses_growth: false,
        collection_bytes_max: 1 << 30,
        entry_bytes_max: 1 << 20,
        work_max,
        level: logdrive::node::LEVEL_WITH_LIMITS,
        memory_bytes_max: SCRIPT_BYTES_MAX as u32,
        protocol: Protocol::Resp2,
        slots: (0, u16::MAX),
        keys: vec![b"k"],
        arguments: vec![&[b'x'; 1_000]],
    }
}

fn machine() -> KvMachine {
    let mut machine = KvMachine::new();
    machine.open(&[GroupId(1)]);
    machine
}

fn run_on(vm: &mut Vm, request: &ScriptRequest<'_>, machine: &KvMachine) -> Outcome {
    vm.run(request, machine.draft(0, 0), &mut Guard::new(request.work_max)).0
}

fn run_request(vm: &mut Vm, request: &ScriptRequest<'_>) -> String {
    String::from_utf8_lossy(&run_on(vm, request, &machine()).reply).into_owned()
}

fn run_script(vm: &mut Vm, script: &str) -> String {
    run_request(vm, &request(script))
}

fn run_within(vm: &mut Vm, memory_bytes_max: usize, script: &str) -> String {
    run_request(vm, &ScriptRequest { memory_bytes_max: memory_bytes_max as u32, ..request(script) })
}

fn live_bytes(vm: &Vm) -> usize {
    // Lua halves its buffers at each collection.
    (0..16).for_each(|_| vm.lua.enter(&Session::idle(), |stack| stack.collect_garbage()));
    vm.lua.meter().memory_bytes()
}

/// Each of these has few instructions, and succeeds unless what they cost is counted.
#[test]
fn costly_instructions_and_functions_are_charged() {
    let mut vm = Vm::new();
    let setup = "local s, z, d, t = ('x'):rep(5e4), ('\\0'):rep(5e4), ('0'):rep(5e4), {} \
        for i = 1, 2000 do t[i] = i end local function many(...) for i = 1, 500 do local n = #{...} end end";
    let mut run = |body: &str| {
        let script = format!("{setup} for i = 1, 300 do {body} end return 1");
        run_request(&mut vm, &ScriptRequest { work_max: 100_000, ..request(&script) })
    };
    for body in ["", "s:sub(i, i) s:byte(i) s:find('x', i) type(s) assert(s)", "local _ = s < z, s == z, #s"]
    {
        assert_eq!(run(body), ":1\r\n", "{body}");
    }
    for body in [
        "local _ = z < z",
        "local _ = s <= s",
        "local _ = s .. 'y'",
        "local _ = d + 1",
        "local _ = -d",
        "for _ = d, -1 do end",
        "if i == 1 then many(unpack(t)) end",
        "tonumber(d)",
        "math.floor(d)",
        "bit.bnot(d)",
        "pcall(error, s)",
        "unpack(t)",
        "s:rep(1)",
        "s:sub(2)",
        "s:byte(1, 2000)",
        "s:upper()",
        "s:reverse()",
        "('%s'):format(s)",
        "s:find('y', 1, true)",
        "s:match('x*y')",
        "('y'):find('[' .. s .. ']')",
        "s:gsub('x', '')",
        "s:gmatch('y')()",
        "table.concat(t)",
        "table.concat({'', '', ''}, s)",
        "table.insert(t, 1, 0)",
        "table.insert({}, -1e9, 0)",
        "table.remove(t, 1)",
        "table.maxn(t)",
        "table.sort(t)",
        "table.sort(t, rawequal)",
        "table.sort({z, z, z})",
        "loadstring('--' .. s)",
        "collectgarbage()",
        "redis.sha1hex(s)",
        "redis.call('ECHO', s)",
        "redis.call('KEYS', '*')",
        "if i == 1 then redis.call('SADD', 'k', unpack(t, 1, 200)) end redis.call('SINTERCARD', 2, 'k', 'k')",
        "cjson.encode(t)",
        "pcall(cjson.decode, d)",
        "cmsgpack.pack(t)",
        "pcall(cmsgpack.unpack, s)",
        "struct.pack('c0', s)",
        "while true do pcall(function() while true do end end) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "for i = 1, 30 do t = {t, t} end do return t end",
    ] {
        let reply = run(body);
        assert!(reply.starts_with("-ERR the script needs more work than 100000 "), "{body}: {reply:.200}");
    }
}

/// Each limit makes another allocation or call fail.
#[test]
fn script_can_be_stopped_at_any_point() {
    let script = "local t = {('x'):rep(200):byte(1, -1)} \
        local resume = coroutine.wrap(function(...) coroutine.yield(select('#', ...)) end) \
        local text = ('ab'):gsub('.', function(c) return cjson.encode({[c] = loadstring('return 1')()}) end) \
        xpcall(error, function() redis.call('SET', KEYS[1], cmsgpack.pack({text})) end) \
        return {resume(unpack(t)), cmsgpack.unpack(redis.call('GET', KEYS[1]))}";
    let (mut vm, request) = (Vm::new(), request(script));
    let expected = run_request(&mut vm, &request);
    assert!(expected.starts_with("*2\r\n:200\r\n"), "{expected}");
    let mut replies =
        (0..).step_by(3).map(|work_max| run_request(&mut vm, &ScriptRequest { work_max, ..request.clone() }));
    assert_eq!(replies.find(|reply| !reply.starts_with("-ERR the script needs more work")), Some(expected));
}

#[test]
fn first_line_declares_what_a_script_does() {
    let mut vm = Vm::new();
    let mut run = |refuses_growth, script: &str| {
        run_request(&mut vm, &ScriptRequest { refuses_growth, ..request(script) })
    };
    let write = "\nreturn redis.call('SET', KEYS[1], 1)";
    assert!(run(false, &format!("#!lua flags=no-writes{write}")).starts_with("-ERR Write commands"));
    assert_eq!(run(true, &format!("#!lua flags=allow-stale,allow-oom{write}")), "+OK\r\n");
    assert!(run(true, "#!lua\nreturn 1").starts_with("-OOM"));
    assert!(run(false, "#!lua\nerror('x')").starts_with("-ERR user_script:2: x"));
    for line in ["#!other\n", "#!lua a=b\n", "#!lua flags=what\n", "#!lua"] {
        assert!(
            check(line.as_bytes(), 10_000).0.unwrap_err().escape_ascii().to_string().contains("shebang"),
            "{line}"
        );
    }
}

#[test]
fn big_numbers_and_booleans_follow_both_protocols() {
    let request = request("redis.setresp(3) return {{big_number = '12\\n3'}, true, false}");
    let run = |protocol| run_request(&mut Vm::new(), &ScriptRequest { protocol, ..request.clone() });
    assert_eq!(run(Protocol::Resp2), "*3\r\n$4\r\n12 3\r\n:1\r\n:0\r\n");
    assert_eq!(run(Protocol::Resp3), "*3\r\n(12 3\r\n#t\r\n#f\r\n");
}

#[test]
#[ignore = "long"]
fn work_that_lua_hides_is_stopped_by_the_guard() {
    // Each `next` walks 2^18 empty slots, which takes longer than the guard allows on any machine. But the loop must first use up the
    // time that filling the table has earned, and on a fast machine that takes more work than the default limit.
    let script = "local t = {} for i = 1, 14e4 do t[i] = i end for i = 1, 14e4 do t[i] = nil end \
        while true do next(t) end";
    let (request, mut guard) = (ScriptRequest { work_max: 20_000_000, ..request(script) }, Guard::new(0));
    let (outcome, _) = Vm::new().run(&request, machine().draft(0, 0), &mut guard);
    let reply = String::from_utf8(outcome.reply).unwrap();
    assert!(guard.is_exceeded(), "a transaction would go on");
    assert!(reply.starts_with("-ERR the script took far longer"), "{reply}");
}

#[test]
fn compiling_is_limited_and_not_charged_to_the_script() {
    let long = format!("return {}1", "--\n".repeat(10_000));
    let refusal = String::from_utf8(check(long.as_bytes(), 20_000).0.unwrap_err()).unwrap();
    assert!(refusal.starts_with("ERR Error compiling script (new function): the script needs more work"));
    let mut vm = Vm::new();
    let [first, second] = [(); 2].map(|()| run_on(&mut vm, &request(&long), &machine()).work);
    assert!(first > 30_000 && second < 200, "{first}, then {second}");
}

/// This is what BullMQ does when a thousand delayed jobs are due, its largest batch.
#[test]
fn batch_of_a_job_queue_fits_the_default_limit_with_room() {
    let (mut vm, mut machine) = (Vm::new(), machine());
    let fill = "for id = 1, 1000 do redis.call('ZADD', '{k}delayed', id, id) \
        redis.call('HSET', '{k}' .. id, 'priority', 0, 'data', ARGV[1]) end";
    let payload = run_on(&mut vm, &request(fill), &machine).payload;
    machine.apply(
        &[ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload: &payload }],
        &mut Replies::default(),
    );
    let promote = "local jobs = redis.call('ZRANGEBYSCORE', '{k}delayed', 0, 1e9, 'LIMIT', 0, 1000) \
        redis.call('ZREM', '{k}delayed', unpack(jobs)) \
        for _, id in ipairs(jobs) do tonumber(redis.call('HGET', '{k}' .. id, 'priority')) \
            redis.call('LPUSH', '{k}wait', id) redis.call('HSET', '{k}' .. id, 'delay', 0) \
            redis.call('XADD', '{k}events', 'MAXLEN', '~', 1e4, '*', 'event', 'waiting', 'jobId', id) end \
        return #jobs";
    let outcome = run_on(&mut vm, &request(promote), &machine);
    assert_eq!(outcome.reply, b":1000\r\n");
    assert!(outcome.work < request(promote).work_max / 3 * 2, "{}", outcome.work);
}

#[test]
fn entry_leaves_out_removals_of_what_is_absent() {
    let run = |script| run_on(&mut Vm::new(), &request(script), &machine());
    assert_eq!(run("redis.call('DEL', 'k', '{k}a') redis.call('ZREM', 'k', 'm')").payload, b"");
    let outcome = run("redis.call('SET', 'k', 1) return redis.call('DEL', '{k}absent', 'k', 'k')");
    assert_eq!(outcome.reply, b":1\r\n");
    assert_eq!(memchr::memmem::find_iter(&outcome.payload, "absent").count(), 1, "it is only watched");
}

#[test]
fn long_script_ends_the_turn_of_its_core() {
    let mut machine = Machine::new();
    machine.open(&[GroupId(1)]);
    let turn = logdrive::api::CoreSettings::default().apply_bytes_per_turn;
    let [short, long] =
        ["return 1", "local s = ('x'):rep(1e5) for i = 1, 200 do s:sub(1) end"].map(|script| {
            let mut encoded = Vec::new();
            request(script).encode(&mut encoded);
            machine.query(0, &encoded, &mut Vec::new());
            machine.query_cost(&encoded)
        });
    assert!(short < turn / 100 && long >= turn, "{short} and {long} of {turn}");
}

/// The threads that run scripts have 8 MiB. Frames are largest without optimisation, and differ between processors.
#[test]
fn deepest_nesting_fits_on_the_stack_of_a_thread() {
    let run = || {
        let mut vm = Vm::new();
        for (body, expected) in [
            (
                "local t = {} t.a = t cjson.encode_max_depth(1e9) return cjson.encode(t)",
                "excessive nesting (1001)",
            ),
            (
                "cjson.decode_max_depth(1e9) return cjson.decode(('['):rep(5000))",
                "nested data structures (1001)",
            ),
            ("return cmsgpack.unpack(('\\145'):rep(5000))", "more than 1000 levels"),
            ("local t = {} t.map = {t} return t", "reached lua stack limit"),
        ] {
            // Lua allows 200 nested calls through library functions.
            let script = format!(
                "local function f(n) if n == 0 then {body} end ('x'):gsub('.', function() f(n - 1) end) end \
                f(190) return f(0)"
            );
            let reply = run_script(&mut vm, &script);
            assert!(reply.contains(expected), "{body}: {reply:.200}");
        }
    };
    std::thread::Builder::new().stack_size(4 << 20).spawn(run).unwrap().join().unwrap();
}

#[test]
fn panic_in_a_command_passes_through_pcall() {
    let vm = Vm::new();
    let session = Session::new(&|_, _| panic!("a bug"), true, 0);
    let run = || {
        vm.lua.enter(&session, |stack| {
            stack.compile(b"while true do pcall(redis.call, 'PING') end", b"test").unwrap();
            stack.run().is_ok()
        })
    };
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"a bug"));
}

#[test]
fn string_that_is_not_returned_is_not_charged() {
    let script = "redis.call('SETRANGE', 'k', 999999, 'x') local n = 0 for i = 1, 200 do \
        n = redis.call('STRLEN', 'k') + #redis.call('GETRANGE', 'k', -2, -1) end return n";
    assert_eq!(run_script(&mut Vm::new(), script), ":1000002\r\n");
}

#[test]
fn scripts_leak_no_lua_memory() {
    let mut vm = Vm::new();
    for (script, expected) in [
        ("return 1", ":1"),
        ("return loadstring('return #ARGV[1]')()", ":1000"),
        ("redis.call('SET', KEYS[1], ARGV[1]) return redis.call('STRLEN', KEYS[1])", ":1000"),
        ("ARGV[2] = string.gmatch(ARGV[1], 'x') return ARGV[2]()", "$1"),
        ("return cjson.decode(cjson.encode({7}))[1]", ":7"),
        ("return select(2, pcall(redis.call, 'NOTHING'))", "$"),
        ("error(KEYS)", "-ERR"),
    ] {
        let mut live_after = |runs| {
            for _ in 0..runs {
                let reply = run_script(&mut vm, script);
                assert!(reply.starts_with(expected), "{script}: {reply}");
            }
            live_bytes(&vm)
        };
        let (before, after) = (live_after(20), live_after(100));
        assert!(after < before + 10_000, "{script}: {before} bytes, then {after}");
    }
}

#[test]
fn memory_outside_lua_counts_against_the_limit() {
    let mut vm = Vm::new();
    let setup = "local s, t = string.rep(ARGV[1], 30), {} for i = 1, 60 do t[i] = s end";
    for script in [
        "return #cjson.encode(t)",
        "local o = {} for i = 1, 60 do o[i] = {[s] = 1} end return #cjson.encode(o)",
        "local o = {} for i = 1, 60 do o = {[s] = o} end return #cjson.encode(o)",
        "return t",
        "for i = 1, 60 do t[i] = {err = s} end return t",
        "return #cmsgpack.pack(t)",
        "for i = 1, 60 do redis.call('PUBLISH', 'c', s) end",
        "return redis.call('RPUSH', KEYS[1], unpack(t))",
        "for i = 1, 60 do redis.call('SET', KEYS[1], s) end",
        "for i = 1, 6 do redis.call('SETRANGE', '{k}' .. i, 3e5, 'x') end",
        "redis.call('SADD', 'k', s) for i = 1, 60 do redis.call('SUNIONSTORE', '{k}' .. i, 'k') end",
        "redis.call('SETRANGE', 'k', 2e6, 'x') pcall(redis.call, 'GETDEL', 'k')",
        "redis.call('SET', 'k', s) for i = 1, 60 do t[i] = 'k' end redis.call('MGET', unpack(t))",
        "redis.call('SADD', 'k', s) redis.call('SRANDMEMBER', 'k', -60)",
        "return #string.gsub(s, '.+', string.rep('%0', 60))",
        "local function f(n) return n > 0 and ('ab'):gsub('.', function(c) return c == 'a' and s or f(n - 1) and '' end) end f(60)",
    ] {
        let reply = run_within(&mut vm, SMALL_LIMIT, &format!("{setup} {script}"));
        let start: String = reply.chars().take(200).collect();
        assert!(start.starts_with("-ERR not enough memory: the limit is 1048576"), "{script}: {start}");
        live_bytes(&vm);
    }
    let error = run_script(&mut vm, &format!("{setup} error(s)"));
    assert!(error.starts_with("-ERR") && error.len() < 20_000);
    assert_eq!(run_script(&mut vm, &format!("{setup} return #table.concat(t)")), ":1800000\r\n");
    assert!(vm.tidy() && vm.lua.meter().memory_bytes() < 2 * GARBAGE_BYTES);
}

#[test]
fn decoding_json_stops_at_the_limits_of_the_script() {
    // A parser that first builds a tree of its own would get as far as the syntax error.
    let script = "return cjson.decode('[' .. string.rep(string.rep('{\"a\":0},', 1000), 15) .. '!')";
    let reply = run_within(&mut Vm::new(), SMALL_LIMIT, script);
    assert!(reply.contains("not enough memory"), "{reply}");
}

#[test]
#[ignore = "long"]
fn compiled_scripts_do_not_crowd_out_later_ones() {
    let (mut vm, mut replaced) = (Vm::new(), 0);
    for n in 0..100 {
        let reply = run_script(&mut vm, &format!("return #'{n:06}{}'", "x".repeat(200_000)));
        assert_eq!(reply, ":200006\r\n");
        if !vm.tidy() {
            (vm, replaced) = (Vm::new(), replaced + 1);
        }
        assert!(vm.lua.meter().memory_bytes() < 2 * RESTING_BYTES_MAX + GARBAGE_BYTES);
    }
    assert!((1..10).contains(&replaced), "{replaced}");
}
