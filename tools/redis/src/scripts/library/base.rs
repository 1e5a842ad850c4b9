//! The basic functions that differ from Lua's own.

use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};

pub(super) const FUNCTIONS: &[(&str, Function)] =
    &[("pcall", pcall), ("xpcall", xpcall), ("loadstring", load_string), ("collectgarbage", collect_garbage)];

/// Messages quote no more than this of a chunk's name.
const NAME_BYTES_MAX: usize = 256;
/// Collecting this many bytes of small objects is one unit of work.
const COLLECTED_BYTES: usize = 8;

/// Adds `pairs`, which returns the `next` of these globals.
pub(super) fn link_pairs(stack: &mut Stack<'_>, globals: Index) -> Result<()> {
    let pairs: Function = |stack| {
        stack.table_argument(1)?;
        stack.push_upvalue(1)?;
        stack.push_copy(1)?;
        stack.push_nil().map(|_| 3)
    };
    stack.push_field(globals, "next")?;
    stack.push_function(pairs, 1)?;
    stack.set_field(globals, "pairs")
}

/// As in Redis 7.0, an error that is a table with `err` is reported as that string.
fn pcall(stack: &mut Stack<'_>) -> Result<Index> {
    if !attempt(stack, 1)? && stack.kind(2) == Kind::Table {
        let text = stack.push_field(2, "err")?;
        if stack.kind(text) == Kind::Text { stack.replace(2) } else { stack.pop() }
    }
    Ok(stack.top())
}

/// The handler runs after the stack has unwound, because Lua turns hooks off while it handles a hook's error.
fn xpcall(stack: &mut Stack<'_>) -> Result<Index> {
    if stack.top() < 2 {
        return Err(Error::Argument(2, "value expected".into()));
    }
    stack.truncate(2);
    stack.insert(1);
    if attempt(stack, 2)? {
        return Ok(stack.top() - 1);
    }
    let handler = stack.push_copy(1)?;
    stack.insert(handler - 1);
    match stack.call(handler - 1) {
        Ok(()) | Err(Error::Thrown) => stack.push_nil().map(|_| stack.truncate(3)).map(|()| 2),
        Err(error) => Err(error),
    }
}

/// Calls a function with the values above it, and puts whether it has succeeded before its results or its error.
fn attempt(stack: &mut Stack<'_>, function: Index) -> Result<bool> {
    if stack.top() < function {
        return Err(Error::Argument(1, "value expected".into()));
    }
    // Afterwards the stack may be full.
    stack.push_boolean(true)?;
    stack.insert(function);
    match stack.call(function + 1) {
        Err(Error::Thrown) => stack.push_boolean(false).map(|_| stack.replace(function)).map(|()| false),
        result => result.map(|()| true),
    }
}

fn load_string(stack: &mut Stack<'_>) -> Result<Index> {
    let source = stack.text_argument(1)?;
    let name = if stack.lacks(2) { source } else { stack.text_argument(2)? };
    match stack.compile(source, &name[..name.len().min(NAME_BYTES_MAX)]) {
        Err(Error::Thrown) => stack.push_nil().map(|nil| stack.insert(nil - 1)).map(|()| 2),
        result => result.map(|()| 1),
    }
}

/// The options that tune the collector have no effect, because they would outlast the script.
fn collect_garbage(stack: &mut Stack<'_>) -> Result<Index> {
    let option = if stack.lacks(1) { b"collect" } else { stack.text_argument(1)? };
    if matches!(option, b"collect" | b"step") {
        stack.charge(stack.meter.memory_bytes() / COLLECTED_BYTES)?;
        stack.collect_garbage();
    }
    match option {
        b"count" => stack.push_number(stack.meter.memory_bytes() as f64 / 1024.0),
        b"step" => stack.push_boolean(true),
        b"collect" | b"stop" | b"restart" => stack.push_number(0.0),
        b"setpause" | b"setstepmul" => stack.push_number(200.0),
        _ => Err(Error::Argument(1, "invalid option".into())),
    }
    .map(|_| 1)
}
