//! One core's sandboxed Lua interpreter. Scripts cannot leave state behind, access anything but the keys of their slot, or exceed
//! their time and memory limits.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use logdrive::kv::{AnyCommand, Draft};
use mlua::chunk::ChunkMode;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, Result, StdLib, Table, Value,
    Variadic, VmState,
};

use super::calls::{Caller, Calls};
use super::clock::{Clock, time_is_over};
use super::memory::{Buffer, Held, SCRIPT_BYTES_MAX, message, out_of_memory};
use super::store::{self, hex};
use super::{json, log, strings, values};
use crate::resp::reply::Writer;
use crate::resp::request::Arguments;
use crate::script_request::{Digest, Outcome, ScriptRequest};

/// The most that an interpreter keeps between scripts, mostly compiled ones. Beyond it, a new interpreter takes its place.
const RESTING_BYTES_MAX: usize = 4 << 20;

/// The garbage that an interpreter may always keep between scripts.
const GARBAGE_BYTES: usize = 1 << 20;

/// The number of compiled scripts to cache.
const FUNCTIONS_MAX: usize = 500;

/// The number of instructions between clock checks: a few microseconds' worth.
const INSTRUCTIONS: u32 = 1_000;

/// Lua's own words for it.
const OUT_OF_MEMORY: &str = "not enough memory";

/// The global functions that a script may use, in addition to [`LIBRARIES`].
const FUNCTIONS: &[&str] = &[
    "assert",
    "error",
    "getmetatable",
    "ipairs",
    "next",
    "pairs",
    "pcall",
    "rawequal",
    "rawget",
    "rawset",
    "select",
    "setmetatable",
    "tonumber",
    "tostring",
    "type",
    "unpack",
    "xpcall",
];
const LIBRARIES: &[&str] = &["string", "table", "math", "bit", "cjson"];

pub(super) struct Vm {
    lua: Lua,
    clock: Rc<Clock>,
    caller: Caller,
    functions: BTreeMap<Digest, Function>,
    /// Lua's memory after the last full collection.
    live_bytes: usize,
}

impl Vm {
    pub(super) fn new() -> Result<Vm> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let clock = Rc::new(Clock::default());
        let globals = lua.globals();
        strings::replace(&lua, &globals.get("string")?, &clock)?;
        // The string metatable exposes the shared library, which scripts must not modify.
        if let Some(metatable) = lua.type_metatable::<LuaString>() {
            metatable.raw_set("__metatable", false)?;
        }
        globals.set("cjson", json::library(&lua, &clock)?)?;
        globals.set("bit", bits(&lua)?)?;
        lua.set_memory_limit(SCRIPT_BYTES_MAX)?;
        guard(&lua, &clock)?;
        let here = clock.clone();
        lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS), move |_, _| {
            if here.is_over() { Err(time_is_over()) } else { Ok(VmState::Continue) }
        })?;
        Ok(Vm { lua, clock, caller: Caller::new(), functions: BTreeMap::new(), live_bytes: 0 })
    }

    /// Runs a script on a draft of its group.
    pub(super) fn run(&mut self, request: &ScriptRequest<'_>, draft: Draft<'_>) -> (Outcome, bool) {
        self.clock.start();
        // This fails only for a state that mlua did not create.
        let _ = self.lua.set_memory_limit(request.memory_bytes_max as usize);
        self.caller.prepare(request.level, request.refuses_growth);
        let slot = request.keys.first().map(|key| crate::slots::slot_of(key));
        let calls = Calls {
            caller: &mut self.caller,
            draft,
            slot,
            slots: request.slots,
            clock: &self.clock,
            is_read_only: request.is_read_only,
            steps: Vec::new(),
            held: Held::new(&self.lua),
            has_diverged: false,
        };
        let calls = RefCell::new(calls);
        let function = function(&self.lua, &mut self.functions, request.digest);
        let returned = function.and_then(|function| run(&self.lua, &self.clock, &function, request, &calls));
        let calls = calls.into_inner();
        let returned = if calls.has_diverged { Err(out_of_memory()) } else { returned };
        let mut reply = Vec::new();
        let mut writer = Writer::new(&mut reply, request.protocol);
        let converted = returned.and_then(|value| values::write(&self.lua, &mut writer, &self.clock, &value));
        let saw_expired = calls.draft.saw_expired();
        let mut payload = Vec::new();
        match converted {
            Ok(()) if !calls.steps.is_empty() => {
                let watched: Vec<(&[u8], u64)> = calls.draft.watched().collect();
                let steps: Vec<&[u8]> = calls.steps.iter().map(Vec::as_slice).collect();
                AnyCommand::Transaction { watched: &watched, steps: &steps }.encode_timed(&mut payload);
            }
            Ok(()) => {}
            // None of its writes take effect.
            Err(error) => {
                reply = Vec::new();
                Writer::new(&mut reply, request.protocol).error(error_text(&error, request));
            }
        }
        (Outcome { payload, reply, ..Outcome::default() }, saw_expired)
    }

    /// Frees what a large script has left behind, which Lua would do only during later ones. Returns false if too much remains.
    pub(super) fn tidy(&mut self) -> bool {
        if self.lua.used_memory() > self.live_bytes + self.live_bytes.max(GARBAGE_BYTES) {
            if self.lua.gc_collect().is_err() {
                return false;
            }
            self.live_bytes = self.lua.used_memory();
        }
        self.live_bytes <= RESTING_BYTES_MAX
    }
}

/// Replaces `pcall` and `xpcall` with versions that do not catch the timeout. Otherwise a script could call them in a loop
/// forever.
fn guard(lua: &Lua, clock: &Rc<Clock>) -> Result<()> {
    let clock = clock.clone();
    let check = lua.create_function(move |lua, caught: MultiValue| {
        if clock.is_over() {
            return Err(time_is_over());
        }
        // A command's error is a table with the reason, as in Redis.
        let converted = caught.into_iter().map(|value| match value {
            Value::Error(error) => {
                let table = lua.create_table()?;
                table.raw_set("err", first_line(&error))?;
                Ok(Value::Table(table))
            }
            value => Ok(value),
        });
        converted.collect::<Result<MultiValue>>()
    })?;
    let wrap: Function = lua
        .load("local call, check = ... return function(...) return check(call(...)) end")
        .set_name("=pcall")
        .into_function()?;
    let globals = lua.globals();
    let pcall: Function = wrap.call((globals.raw_get::<Function>("pcall")?, check))?;
    // Call the handler after unwinding, because it could not be interrupted during error handling.
    let xpcall: Function = lua
        .load(
            "local pcall = ...
            local function finish(handler, ok, ...)
                if ok then return ok, ... end
                return ok, handler(...)
            end
            return function(f, handler, ...) return finish(handler, pcall(f, ...)) end",
        )
        .set_name("=xpcall")
        .call(&pcall)?;
    globals.raw_set("pcall", pcall)?;
    globals.raw_set("xpcall", xpcall)?;
    // Remove every global that scripts may not use.
    for pair in globals.clone().pairs::<LuaString, Value>() {
        let (name, _) = pair?;
        let name = name.to_string_lossy();
        if !FUNCTIONS.contains(&&*name) && !LIBRARIES.contains(&&*name) {
            globals.raw_remove(name)?;
        }
    }
    Ok(())
}

/// The compiled script.
fn function(lua: &Lua, functions: &mut BTreeMap<Digest, Function>, digest: Digest) -> Result<Function> {
    if let Some(function) = functions.get(&digest) {
        return Ok(function.clone());
    }
    let Some(text) = store::text_of(digest) else {
        return Err(Error::runtime("NOSCRIPT No matching script. Please use EVAL."));
    };
    let function = lua.load(&*text).set_name("@user_script").set_mode(ChunkMode::Text).into_function();
    let function = function.map_err(|error| {
        Error::runtime(format!("ERR Error compiling script (new function): {}", first_line(&error)))
    })?;
    if functions.len() >= FUNCTIONS_MAX {
        functions.clear();
    }
    functions.insert(digest, function.clone());
    Ok(function)
}

fn run(
    lua: &Lua,
    clock: &Clock,
    function: &Function,
    request: &ScriptRequest<'_>,
    calls: &RefCell<Calls<'_, '_>>,
) -> Result<Value> {
    lua.scope(|scope| {
        let call = |lua: &Lua, arguments: Variadic<Value>| {
            let (mut data, mut spans) = (Buffer::new(lua), Vec::new());
            for argument in arguments.iter() {
                let start = data.len() as u32;
                values::put_argument(&mut data, argument)?;
                spans.push((start, data.len() as u32));
            }
            if spans.is_empty() {
                return Err(Error::runtime("Please specify at least one argument for this redis lib call"));
            }
            let reply = calls.borrow_mut().call(lua, Arguments::new(&data, &spans))?;
            let mut held = Held::new(lua);
            held.add(reply.len())?;
            Ok(values::read(lua, clock, &reply)?.0)
        };
        let redis = lua.create_table()?;
        redis.set("pcall", scope.create_function(call)?)?;
        let raising =
            scope.create_function(move |lua, arguments: Variadic<Value>| match call(lua, arguments)? {
                Value::Table(table) => match values::field(&table, "err")? {
                    Some(text) => Err(Error::runtime(message(&text.as_bytes()))),
                    None => Ok(Value::Table(table)),
                },
                value => Ok(value),
            })?;
        redis.set("call", raising)?;
        complete(lua, &redis)?;
        let environment = environment(lua, redis)?;
        // Lua cannot collect a table that holds a Rust function with a handle to that table. The scope drops the handle.
        let own = environment.clone();
        environment.raw_set("loadstring", scope.create_function(move |lua, text| load(lua, &own, &text))?)?;
        for (name, list) in [("KEYS", &request.keys), ("ARGV", &request.arguments)] {
            let texts = lua.create_table_with_capacity(list.len(), 0)?;
            for (n, text) in list.iter().enumerate() {
                texts.raw_set(n + 1, lua.create_string(text)?)?;
            }
            environment.raw_set(name, texts)?;
        }
        function.set_environment(environment)?;
        let protect: Function = lua.globals().raw_get("pcall")?;
        let returned = protect.call::<(bool, Value)>(function).and_then(|(is_well, value)| match value {
            value if is_well => Ok(value),
            Value::String(text) => Err(Error::runtime(message(&text.as_bytes()))),
            Value::Table(table) => {
                let text = values::field(&table, "err")?;
                Err(Error::runtime(
                    text.map_or("an error without a message".into(), |text| message(&text.as_bytes())),
                ))
            }
            other => Err(Error::runtime(format!("an error of type {}", other.type_name()))),
        });
        // The function stays cached, so release its arguments. A new table might not fit.
        function.set_environment(lua.globals())?;
        returned
    })
}

/// Adds the members of `redis` other than `call` and `pcall`.
fn complete(lua: &Lua, redis: &Table) -> Result<()> {
    let with = |field: &'static str| {
        lua.create_function(move |lua, text: LuaString| {
            let table = lua.create_table()?;
            table.raw_set(field, text)?;
            Ok(table)
        })
    };
    redis.set("error_reply", with("err")?)?;
    redis.set("status_reply", with("ok")?)?;
    redis.set(
        "sha1hex",
        lua.create_function(|_, text: LuaString| Ok(hex(store::digest_of(&text.as_bytes()))))?,
    )?;
    redis.set(
        "log",
        lua.create_function(|_, (_, text): (Value, LuaString)| {
            log::write(&text.as_bytes());
            Ok(())
        })?,
    )?;
    for (name, level) in [("LOG_DEBUG", 0), ("LOG_VERBOSE", 1), ("LOG_NOTICE", 2), ("LOG_WARNING", 3)] {
        redis.set(name, level)?;
    }
    // Only effects are ever replicated.
    redis.set("replicate_commands", lua.create_function(|_, ()| Ok(true))?)
}

/// One script's globals. Its changes to them are discarded when it ends.
fn environment(lua: &Lua, redis: Table) -> Result<Table> {
    let globals = lua.globals();
    let environment = lua.create_table()?;
    for name in FUNCTIONS {
        environment.raw_set(*name, globals.raw_get::<Value>(*name)?)?;
    }
    for name in LIBRARIES {
        let copy = lua.create_table()?;
        for pair in globals.raw_get::<Table>(*name)?.pairs::<Value, Value>() {
            let (function, value) = pair?;
            copy.raw_set(function, value)?;
        }
        environment.raw_set(*name, copy)?;
    }
    environment.raw_set("redis", redis)?;
    let metatable = lua.create_table()?;
    let refuse = |what: &'static str| {
        lua.create_function(move |lua, (_, name): (Value, Value)| -> Result<()> {
            let name = lua.coerce_string(name)?.map_or_else(|| "?".into(), |name| message(&name.as_bytes()));
            Err(Error::runtime(format!("Script attempted to {what} global variable '{name}'")))
        })
    };
    metatable.raw_set("__newindex", refuse("create")?)?;
    metatable.raw_set("__index", refuse("access nonexistent")?)?;
    metatable.raw_set("__metatable", false)?;
    environment.set_metatable(Some(metatable))?;
    Ok(environment)
}

/// `loadstring`, restricted to source text because bytecode is not safe to load.
fn load(lua: &Lua, environment: &Table, text: &LuaString) -> Result<(Value, Value)> {
    let text = text.as_bytes();
    match lua.load(&*text).set_mode(ChunkMode::Text).set_environment(environment.clone()).into_function() {
        Ok(function) => Ok((Value::Function(function), Value::Nil)),
        Err(error) => Ok((Value::Nil, Value::String(lua.create_string(first_line(&error))?))),
    }
}

/// The functions of `bit`, on 32 bits.
fn bits(lua: &Lua) -> Result<Table> {
    type Fold = fn(u32, u32) -> u32;
    let table = lua.create_table()?;
    let word = |number: f64| number.rem_euclid(4_294_967_296.0) as u32;
    let tell = |word: u32| f64::from(word as i32);
    let folds: [(&str, Fold); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, fold) in folds {
        let function = lua.create_function(move |_, numbers: Variadic<f64>| {
            Ok(tell(numbers.iter().copied().map(word).reduce(fold).unwrap_or_default()))
        })?;
        table.set(name, function)?;
    }
    let shifts: [(&str, Fold); 5] = [
        ("lshift", |a, by| a << (by & 31)),
        ("rshift", |a, by| a >> (by & 31)),
        ("arshift", |a, by| (a as i32 >> (by & 31)) as u32),
        ("rol", |a, by| a.rotate_left(by & 31)),
        ("ror", |a, by| a.rotate_right(by & 31)),
    ];
    for (name, shift) in shifts {
        let function =
            lua.create_function(move |_, (a, by): (f64, f64)| Ok(tell(shift(word(a), word(by)))))?;
        table.set(name, function)?;
    }
    table.set("bnot", lua.create_function(move |_, a: f64| Ok(tell(!word(a))))?)?;
    table.set("tobit", lua.create_function(move |_, a: f64| Ok(tell(word(a))))?)?;
    table.set(
        "tohex",
        lua.create_function(move |_, (a, digits): (f64, Option<i32>)| {
            let digits = digits.unwrap_or(8).unsigned_abs().clamp(1, 8) as usize;
            Ok(format!("{:08x}", word(a))[8 - digits..].to_owned())
        })?,
    )?;
    Ok(table)
}

/// An error message without the stack trace.
fn first_line(error: &Error) -> String {
    let mut error = error;
    while let Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    let text = match error {
        Error::RuntimeError(text) | Error::SyntaxError { message: text, .. } => message(text.as_bytes()),
        Error::MemoryError(_) => OUT_OF_MEMORY.to_owned(),
        other => other.to_string(),
    };
    text.lines().next().unwrap_or_default().to_owned()
}

/// Formats an error for the client. A command's error keeps its code.
fn error_text(error: &Error, request: &ScriptRequest<'_>) -> String {
    let (mut text, digest) = (first_line(error), request.digest);
    if text == OUT_OF_MEMORY {
        text = format!("{text}: the limit is {} bytes; nothing was written", request.memory_bytes_max);
    }
    // Lua prefixes a thrown string with its source location.
    let bare = text
        .strip_prefix("user_script:")
        .and_then(|rest| rest.split_once(": "))
        .map_or(&text[..], |(_, rest)| rest);
    let code = bare.split(' ').next().unwrap_or_default();
    let has_code = code.len() > 2 && code.bytes().all(|byte| byte.is_ascii_uppercase());
    match has_code {
        true => format!("{bare} script: {}", hex(digest)),
        false => format!("ERR {text} script: {}", hex(digest)),
    }
}

#[cfg(test)]
mod tests;
