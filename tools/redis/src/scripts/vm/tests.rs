//! The memory of scripts.

use logdrive::api::StateMachine;
use logdrive::kv::KvMachine;
use logdrive_shard::GroupId;

use super::*;
use crate::resp::reply::Protocol;

/// A memory limit that a script reaches long before its time limit.
const SMALL_LIMIT: usize = 1 << 20;

fn run_script(vm: &mut Vm, script: &str) -> String {
    run_within(vm, SCRIPT_BYTES_MAX, script)
}

fn run_within(vm: &mut Vm, memory_bytes_max: usize, script: &str) -> String {
    let mut machine = KvMachine::new();
    machine.open(&[GroupId(1)]);
    let request = ScriptRequest {
        digest: store::add(script.as_bytes()),
        is_read_only: false,
        may_write: true,
        refuses_growth: false,
        work_max: 4_000_000,
        level: logdrive::node::LEVEL_WITH_LIMITS,
        memory_bytes_max: memory_bytes_max as u32,
        protocol: Protocol::Resp2,
        slots: (0, u16::MAX),
        keys: vec![b"k"],
        arguments: vec![&[b'x'; 1_000]],
    };
    String::from_utf8_lossy(&vm.run(&request, machine.draft(0, 0)).0.reply).into_owned()
}

/// Finalizers release more objects, so one collection is not enough.
fn live_bytes(vm: &Vm) -> usize {
    (0..3).for_each(|_| vm.lua.gc_collect().unwrap());
    vm.lua.used_memory()
}

#[test]
fn scripts_leak_no_lua_memory() {
    let mut vm = Vm::new().unwrap();
    for (script, expected) in [
        ("return 1", ":1"),
        ("return loadstring('return #ARGV[1]')()", ":1000"),
        ("redis.call('SET', KEYS[1], ARGV[1]) return redis.call('STRLEN', KEYS[1])", ":1000"),
        ("ARGV[2] = string.gmatch(ARGV[1], 'x') return ARGV[2]()", "$1"),
        ("return cjson.decode(cjson.encode({7}))[1]", ":7"),
        ("return select(2, pcall(redis.call, 'NOTHING'))", "-ERR"),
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
    let mut vm = Vm::new().unwrap();
    let setup = "local s, t = string.rep(ARGV[1], 30), {} for i = 1, 60 do t[i] = s end";
    for script in [
        "return #cjson.encode(t)",
        "local o = {} for i = 1, 60 do o[i] = {[s] = 1} end return #cjson.encode(o)",
        "local o = {} for i = 1, 60 do o = {[s] = o} end return #cjson.encode(o)",
        "return t",
        "for i = 1, 60 do t[i] = {err = s} end return t",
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
    assert!(vm.tidy() && vm.lua.used_memory() < 2 * GARBAGE_BYTES);
}

#[test]
fn decoding_json_stops_at_the_limits_of_the_script() {
    // A parser that first builds a tree of its own would get as far as the syntax error.
    let script = "return cjson.decode('[' .. string.rep(string.rep('{\"a\":0},', 1000), 15) .. '!')";
    let reply = run_within(&mut Vm::new().unwrap(), SMALL_LIMIT, script);
    assert!(reply.contains("not enough memory"), "{reply}");
}

#[test]
fn json_keeps_its_form() {
    let json = r#"{"a":[1,2.5,null,true,"\n"],"b":{},"c":-3}"#;
    let script = format!("return cjson.encode(cjson.decode([[{json}]])) .. cjson.encode({{[2] = 1, x = 2}})");
    let reply = run_script(&mut Vm::new().unwrap(), &script);
    assert_eq!(reply.lines().nth(1), Some(&*format!(r#"{json}{{"2":1,"x":2}}"#)));
}

#[test]
fn thousands_of_strings_do_not_exhaust_the_handles() {
    let mut vm = Vm::new().unwrap();
    let mut run = |script| run_script(&mut vm, &format!("local t = {{}} {script}"));
    assert!(run("for i = 1, 9000 do t[i] = 'x' end return t").starts_with("*9000"));
    assert_eq!(run("for i = 1, 4100 do t[i] = ('x'):gmatch('x') end return #t"), ":4100\r\n");
    assert_eq!(
        run("for a, b in ('1=2,3='):gmatch('(%d)=(%d?)') do t[#t + 1] = b .. a end return t[1] .. t[2]"),
        "$3\r\n213\r\n"
    );
    assert!(
        run("for i = 1, 7990 do t[i] = 'k' end return redis.call('DEL', unpack(t))").starts_with([':', '-'])
    );
    assert_eq!(run("return #string.rep('', 2e9)"), ":0\r\n");
}

#[test]
fn compiled_scripts_do_not_crowd_out_later_ones() {
    let (mut vm, mut replaced) = (Vm::new().unwrap(), 0);
    for n in 0..100 {
        let reply = run_script(&mut vm, &format!("return #'{n:06}{}'", "x".repeat(200_000)));
        assert_eq!(reply, ":200006\r\n");
        if !vm.tidy() {
            (vm, replaced) = (Vm::new().unwrap(), replaced + 1);
        }
        assert!(vm.lua.used_memory() < 2 * RESTING_BYTES_MAX + GARBAGE_BYTES);
    }
    assert!((1..10).contains(&replaced), "{replaced}");
}
