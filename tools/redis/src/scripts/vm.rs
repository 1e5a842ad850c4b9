//! One core's interpreter for scripts. They cannot leave state behind, access anything but the keys of their slot, or exceed their
//! limits on work and memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use logdrive::kv::Draft;
use logdrive_port::resp::request::Arguments;

use super::caller::Caller;
use super::calls::Calls;
use super::header::Header;
use super::library::{self, registry};
use super::lua::{Error, Kind, Lua, Stack};
use super::memory::{SCRIPT_BYTES_MIN, message};
use super::meter::{Guard, Limit, Quota};
use super::session::Session;
use super::store::{self, NO_SCRIPT, hex};
use super::values;
use crate::commands::OUT_OF_MEMORY;
use crate::resp::reply::Writer;
use crate::script_request::{Digest, Outcome, ScriptRequest};

/// The most that an interpreter keeps between scripts, mostly compiled ones. Beyond it, a new interpreter takes its place.
const RESTING_BYTES_MAX: usize = 4 << 20;

/// The garbage that an interpreter may always keep between scripts.
const GARBAGE_BYTES: usize = 1 << 20;

/// The number of compiled scripts to cache.
const FUNCTIONS_MAX: usize = 500;

/// Compiling has a limit of its own, this share of the script's, so that a script ends the same way whether or not it was cached.
const COMPILING_SHARE: u64 = 2;

/// The price of an interpreter without libraries.
const INTERPRETER_WORK: u64 = 1_000;

/// An error for the client.
type Refusal = Vec<u8>;

pub(super) struct Vm {
    lua: Lua,
    caller: Caller,
    /// Each compiled script's number in the registry.
    functions: BTreeMap<Digest, (i32, Header)>,
    /// Lua's memory after the last full collection.
    live_bytes: usize,
}

impl Vm {
    pub(super) fn new() -> Vm {
        let lua = Lua::new();
        lua.enter(&Session::idle(), library::install).expect("no limit applies yet");
        Vm { lua, caller: Caller::new(), functions: BTreeMap::new(), live_bytes: 0 }
    }

    /// Runs a script on a draft of its group. Also returns whether the draft has seen an expired key.
    pub(super) fn run(
        &mut self,
        request: &ScriptRequest<'_>,
        draft: Draft<'_>,
        guard: &mut Guard,
    ) -> (Outcome, bool) {
        self.lua.meter().replace_guard(*guard);
        let compiled = self.compiled(request);
        let compiling = self.lua.meter().restart(Quota::UNLIMITED);
        let (result, saw_expired) = match compiled {
            Ok((number, header)) => self.execute(request, number, header, draft),
            Err(refusal) => (Err(refusal), false),
        };
        // None of a failed script's writes take effect.
        let mut outcome = result.unwrap_or_else(|refusal| {
            let mut reply = Vec::new();
            Writer::new(&mut reply, request.protocol).error(refusal);
            Outcome { reply, ..Outcome::default() }
        });
        outcome.work = compiling.saturating_add(self.lua.meter().restart(Quota::UNLIMITED));
        *guard = self.lua.meter().replace_guard(Guard::UNLIMITED);
        // The arguments may be large. This cannot fail without a limit.
        let _ = self.lua.enter(&Session::idle(), |stack| set_arguments(stack, &[], &[]));
        (outcome, saw_expired)
    }

    /// Frees what a large script has left behind, which Lua would do only during later ones. Returns false if too much remains.
    pub(super) fn tidy(&mut self) -> bool {
        if self.lua.meter().memory_bytes() > self.live_bytes + self.live_bytes.max(GARBAGE_BYTES) {
            self.lua.enter(&Session::idle(), |stack| stack.collect_garbage());
            self.live_bytes = self.lua.meter().memory_bytes();
        }
        self.live_bytes <= RESTING_BYTES_MAX
    }

    fn compiled(&mut self, request: &ScriptRequest<'_>) -> Result<(i32, Header), Refusal> {
        self.lua.meter().restart(Quota::UNLIMITED);
        if let Some(compiled) = self.functions.get(&request.digest) {
            return Ok(*compiled);
        }
        let text = store::text_of(request.digest).ok_or(NO_SCRIPT)?;
        if self.functions.len() >= FUNCTIONS_MAX {
            self.functions.clear();
        }
        let number = registry::SCRIPTS + self.functions.len() as i32;
        let header = compile(&self.lua, &text, request.work_max, number)?;
        self.functions.insert(request.digest, (number, header));
        Ok((number, header))
    }

    fn execute(
        &mut self,
        request: &ScriptRequest<'_>,
        function: i32,
        header: Header,
        draft: Draft<'_>,
    ) -> (Result<Outcome, Refusal>, bool) {
        let is_read_only = request.is_read_only || header.is_read_only;
        let refuses_growth = request.refuses_growth && !header.allows_out_of_memory;
        if header.is_present && !is_read_only && refuses_growth {
            return (Err(OUT_OF_MEMORY.into()), false);
        }
        let meter = self.lua.meter();
        let quota = Quota { work: request.work_max, memory_bytes: request.memory_bytes_max as usize };
        meter.restart(quota);
        self.caller.prepare(request.level, refuses_growth);
        let calls = RefCell::new(Calls::new(&mut self.caller, draft, meter, request, is_read_only));
        let execute = |arguments: Arguments<'_>, protocol| calls.borrow_mut().call(arguments, protocol);
        let session = Session::new(&execute, request.may_write, RandomState::new().hash_one(function));
        let reply = self.lua.enter(&session, |stack| call(stack, request, function, quota));
        let calls = calls.into_inner();
        let saw_expired = calls.saw_expired();
        (reply.map(|reply| calls.finish(reply)), saw_expired)
    }
}

/// Whether a script compiles, and the work of finding out. It gets an interpreter of its own, because the caller may be on a core that runs no scripts.
pub(super) fn check(text: &[u8], work_max: u64) -> (Result<(), Refusal>, u64) {
    let lua = Lua::new();
    lua.meter().replace_guard(Guard::new(work_max / COMPILING_SHARE));
    let result = compile(&lua, text, work_max, registry::SCRIPTS).map(drop);
    let guard = lua.meter().replace_guard(Guard::UNLIMITED);
    (result, INTERPRETER_WORK + lua.meter().restart(Quota::UNLIMITED).max(guard.work()))
}

/// Compiles a script into the registry.
fn compile(lua: &Lua, text: &[u8], work_max: u64, number: i32) -> Result<Header, Refusal> {
    let (header, source) = Header::split(text)?;
    let quota = Quota {
        work: work_max / COMPILING_SHARE,
        memory_bytes: lua.meter().memory_bytes() + SCRIPT_BYTES_MIN,
    };
    lua.meter().restart(quota);
    lua.enter(&Session::idle(), |stack| match stack.compile(source, b"@user_script") {
        Ok(()) => {
            stack.register(number);
            Ok(header)
        }
        Err(error) => {
            Err([b"ERR Error compiling script (new function): ", &reason(stack, &error, quota)[..]].concat())
        }
    })
}

/// Calls a compiled script, and returns its reply.
fn call(
    stack: &mut Stack<'_>,
    request: &ScriptRequest<'_>,
    function: i32,
    quota: Quota,
) -> Result<Vec<u8>, Refusal> {
    let mut reply = Vec::new();
    let prepared = set_arguments(stack, &request.keys, &request.arguments)
        .and_then(|()| stack.push_registered(function));
    let result = prepared.map_err(|error| (error, 0)).and_then(|_| stack.run()).and_then(|value| {
        values::write(stack, &mut reply, request.protocol, value).map_err(|error| (error, 0))
    });
    let Err((error, line)) = result else { return Ok(reply) };
    let mut text = match error {
        // Such an error has its own code.
        Error::Thrown if stack.kind(stack.top()) == Kind::Table => {
            let field = stack.push_field(stack.top(), "err").ok();
            message(field.and_then(|field| stack.pin(field)).unwrap_or(b"ERR unknown error")).to_vec()
        }
        error => [b"ERR ", &reason(stack, &error, quota)[..]].concat(),
    };
    text.extend(format!(" script: {}", hex(request.digest)).bytes());
    text.extend(if line > 0 { format!(", on @user_script:{line}.") } else { String::new() }.bytes());
    Err(text)
}

fn set_arguments(stack: &mut Stack<'_>, keys: &[&[u8]], arguments: &[&[u8]]) -> Result<(), Error> {
    let globals = stack.push_registered(registry::GLOBALS)?;
    for (name, texts) in [("KEYS", keys), ("ARGV", arguments)] {
        let table = stack.push_table(texts.len())?;
        for (n, text) in (1..).zip(texts) {
            stack.push_text(text)?;
            stack.set_element(table, n)?;
        }
        stack.set_field(globals, name)?;
    }
    Ok(())
}

/// Why the guard has stopped a script.
pub(super) fn too_slow(work_max: u64) -> String {
    format!("the script took far longer than {work_max} instructions should (clients.script_work_max)")
}

/// An error as text, without a code.
fn reason(stack: &mut Stack<'_>, error: &Error, quota: Quota) -> Vec<u8> {
    let (work, top) = (quota.work, stack.top());
    let limit = match (stack.meter.proceed(), error) {
        (Err(Limit::Memory), _) => format!("not enough memory: the limit is {} bytes", quota.memory_bytes),
        (Err(Limit::Guard), _) => too_slow(work),
        (Err(Limit::Work), _) | (_, Error::Stopped) => {
            format!("the script needs more work than {work} instructions (clients.script_work_max)")
        }
        (_, Error::Message(text) | Error::Argument(_, text)) => return text.as_bytes().to_vec(),
        (_, Error::Thrown) => {
            let other = match stack.kind(top) {
                Kind::Boolean => ["false", "true"][usize::from(stack.is_true(top))],
                kind => kind.name(),
            };
            return message(stack.pin(top).unwrap_or(other.as_bytes())).to_vec();
        }
    };
    format!("{limit}; nothing was written").into_bytes()
}

#[cfg(test)]
mod tests;
