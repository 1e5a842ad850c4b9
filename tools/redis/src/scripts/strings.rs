//! The functions of Lua's `string` that search for patterns.

use std::rc::Rc;

use mlua::{Error, Function, Lua, LuaString, MultiValue, Result, Table, Value};

use super::clock::{Clock, time_is_over};
use super::memory::Buffer;
use super::pattern::{Capture, Matcher, PatternError};

/// The characters with a special meaning in patterns.
const SPECIAL: &[u8] = b"^$*+?.([%-";

/// `string.gmatch`. Lua keeps the iterator's strings, because there are only a few thousand handles for Rust.
const GMATCH: &str = "local next_match = ...
    return function(text, pattern)
        local from = 0
        local function advance(to, ...) from = to return ... end
        return function() return advance(next_match(text, pattern, from)) end
    end";

/// Replaces the built-in functions that cannot be interrupted.
pub(super) fn replace(lua: &Lua, string: &Table, clock: &Rc<Clock>) -> Result<()> {
    let here = clock.clone();
    string.set("find", lua.create_function(move |lua, arguments| search(lua, &here, true, arguments))?)?;
    let here = clock.clone();
    string.set("match", lua.create_function(move |lua, arguments| search(lua, &here, false, arguments))?)?;
    let here = clock.clone();
    let next = lua.create_function(move |lua, arguments| next_match(lua, &here, arguments))?;
    string.set("gmatch", lua.load(GMATCH).set_name("=gmatch").call::<Function>(next)?)?;
    let here = clock.clone();
    string.set("gsub", lua.create_function(move |lua, arguments| replaced(lua, &here, arguments))?)?;
    // Repeating nothing takes no memory, but as long as any other text.
    let repeat = "local rep = ... return function(text, n) return rep(text, text == '' and 0 or n) end";
    string.set("rep", lua.load(repeat).set_name("=rep").call::<Function>(string.get::<Function>("rep")?)?)?;
    // It produces bytecode, which scripts cannot load.
    string.raw_remove("dump")
}

fn failed(error: PatternError) -> Error {
    Error::runtime(error)
}

fn told(lua: &Lua, text: &[u8], capture: Capture) -> Result<Value> {
    match capture {
        Capture::Open(at) | Capture::Position(at) => Ok(Value::Number(at as f64 + 1.0)),
        Capture::Text(start, end) => lua.create_string(&text[start..end]).map(Value::String),
    }
}

type Search = (LuaString, LuaString, Option<i64>, Option<bool>);

/// `string.find` and `string.match`.
fn search(lua: &Lua, clock: &Rc<Clock>, finds: bool, arguments: Search) -> Result<MultiValue> {
    let (text, pattern, from, is_plain) = arguments;
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let from = match from.unwrap_or(1) {
        from @ ..0 => (text.len() as i64 + from).max(0) as usize,
        from => (from.max(1) as usize - 1).min(text.len()),
    };
    let position = |at: usize| Value::Number(at as f64);
    if finds && (is_plain == Some(true) || !pattern.iter().any(|byte| SPECIAL.contains(byte))) {
        let found = memchr::memmem::find(&text[from..], &pattern);
        return Ok(match found {
            Some(at) => [position(from + at + 1), position(from + at + pattern.len())].into_iter().collect(),
            None => [Value::Nil].into_iter().collect(),
        });
    }
    let (is_anchored, pattern) =
        pattern.strip_prefix(b"^").map_or((false, &pattern[..]), |rest| (true, rest));
    let mut matcher = Matcher::new(&text, pattern, || clock.step());
    for start in from..=text.len() {
        if let Some(end) = matcher.match_at(start).map_err(failed)? {
            let mut found = MultiValue::new();
            if finds {
                found.extend([position(start + 1), position(end)]);
            }
            if !finds || matcher.has_captures() {
                for capture in matcher.captures(start, end).map_err(failed)? {
                    found.push_back(told(lua, &text, capture)?);
                }
            }
            return Ok(found);
        }
        if is_anchored {
            break;
        }
    }
    Ok([Value::Nil].into_iter().collect())
}

/// One step of `string.gmatch`. Returns where the next one starts, and the captures.
fn next_match(
    lua: &Lua,
    clock: &Clock,
    arguments: (LuaString, LuaString, usize),
) -> Result<(usize, MultiValue)> {
    let (text, pattern, from) = arguments;
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let mut matcher = Matcher::new(&text, &pattern, || clock.step());
    for start in from..=text.len() {
        let Some(end) = matcher.match_at(start).map_err(failed)? else { continue };
        let captures = matcher.captures(start, end).map_err(failed)?;
        let captures = captures.into_iter().map(|capture| told(lua, &text, capture));
        // An empty match is not found again.
        return Ok((end.max(start + 1), captures.collect::<Result<_>>()?));
    }
    Ok((text.len() + 1, [Value::Nil].into_iter().collect()))
}

type Replace = (LuaString, LuaString, Value, Option<i64>);

/// `string.gsub`.
fn replaced(lua: &Lua, clock: &Rc<Clock>, arguments: Replace) -> Result<(LuaString, f64)> {
    let (text, pattern, by, count_max) = arguments;
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let (is_anchored, pattern) =
        pattern.strip_prefix(b"^").map_or((false, &pattern[..]), |rest| (true, rest));
    let count_max = count_max.map_or(usize::MAX, |count| count.max(0) as usize);
    let mut matcher = Matcher::new(&text, pattern, || clock.step());
    let (mut out, mut at, mut count) = (Buffer::new(lua), 0, 0);
    while count < count_max {
        let found = matcher.match_at(at).map_err(failed)?;
        if let Some(end) = found {
            count += 1;
            let captures = matcher.captures(at, end).map_err(failed)?;
            put_replacement((lua, clock), &mut out, (&text, at, end), &captures, &by)?;
            if clock.is_over() {
                return Err(time_is_over());
            }
        }
        match found {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                out.put(&text[at..=at])?;
                at += 1;
            }
            _ => break,
        }
        if is_anchored {
            break;
        }
    }
    out.put(&text[at.min(text.len())..])?;
    Ok((lua.create_string(&*out)?, count as f64))
}

fn put_replacement(
    (lua, clock): (&Lua, &Clock),
    out: &mut Buffer<'_>,
    (text, start, end): (&[u8], usize, usize),
    captures: &[Capture],
    by: &Value,
) -> Result<()> {
    let first = told(lua, text, captures[0])?;
    let value = match by {
        Value::Function(function) => {
            let captures = captures.iter().map(|capture| told(lua, text, *capture));
            function.call::<Value>(captures.collect::<Result<MultiValue>>()?)?
        }
        Value::Table(table) => table.get::<Value>(first)?,
        by => {
            let template = LuaString::from_lua_value(lua, by)?;
            let template = template.as_bytes();
            let mut bytes = template.iter();
            while let Some(byte) = bytes.next() {
                clock.check_step()?;
                match (byte, if *byte == b'%' { bytes.next() } else { None }) {
                    (b'%', Some(b'0')) => out.put(&text[start..end])?,
                    (b'%', Some(digit @ b'1'..=b'9')) => {
                        let capture = captures.get(usize::from(digit - b'1'));
                        let capture = capture.ok_or_else(|| failed(PatternError::NoSuchCapture))?;
                        put_value(out, &told(lua, text, *capture)?)?;
                    }
                    (b'%', Some(other)) => out.put(&[*other])?,
                    _ => out.put(&[*byte])?,
                }
            }
            return Ok(());
        }
    };
    match value {
        Value::Nil | Value::Boolean(false) => out.put(&text[start..end])?,
        value => put_value(out, &value)?,
    }
    Ok(())
}

fn put_value(out: &mut Buffer<'_>, value: &Value) -> Result<()> {
    match value {
        Value::String(text) => out.put(&text.as_bytes()),
        Value::Integer(_) | Value::Number(_) => out.put(value.to_string()?.as_bytes()),
        other => Err(Error::runtime(format!("invalid replacement value (a {})", other.type_name()))),
    }
}

/// Coerces a value to a string, as Lua's string functions do.
trait FromLuaValue: Sized {
    fn from_lua_value(lua: &Lua, value: &Value) -> Result<Self>;
}

impl FromLuaValue for LuaString {
    fn from_lua_value(lua: &Lua, value: &Value) -> Result<LuaString> {
        lua.coerce_string(value.clone())?.ok_or_else(|| {
            Error::runtime(format!("string/function/table expected, got {}", value.type_name()))
        })
    }
}
