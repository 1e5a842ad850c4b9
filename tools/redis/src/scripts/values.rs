//! Conversions between Lua values and RESP.

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::clock::Clock;
use super::memory::{Buffer, Held, message};
use crate::resp::reply::{Writer, double_text};
use crate::resp::request::decimal;

/// The maximum nesting depth of a result.
const DEPTH_MAX: usize = 32;

/// What RESP adds to a value, at most.
const FRAMING_BYTES: usize = 24;

/// How often a result is copied before it leaves the state machine, counting the growth of its buffer.
const RESULT_COPIES: usize = 3;

/// Converts a RESP2 reply to a Lua value, and returns the remaining bytes. An error becomes a table with `err`.
pub(super) fn read<'r>(lua: &Lua, clock: &Clock, reply: &'r [u8]) -> Result<(Value, &'r [u8])> {
    let end = memchr::memmem::find(reply, b"\r\n").ok_or_else(|| Error::runtime("a truncated reply"))?;
    let (line, rest) = (&reply[1..end], &reply[end + 2..]);
    let number = || decimal(line).unwrap_or_default();
    let with = |field: &str| -> Result<Value> {
        let table = lua.create_table()?;
        table.raw_set(field, lua.create_string(line)?)?;
        Ok(Value::Table(table))
    };
    Ok(match reply[0] {
        b'+' => (with("ok")?, rest),
        b'-' => (with("err")?, rest),
        b':' => (Value::Number(number() as f64), rest),
        _ if number() < 0 => (Value::Boolean(false), rest),
        b'$' => {
            let len = number() as usize;
            (Value::String(lua.create_string(&rest[..len])?), &rest[len + 2..])
        }
        _ => {
            let table = lua.create_table_with_capacity(number() as usize, 0)?;
            let mut rest = rest;
            for n in 1..=number() {
                clock.check_step()?;
                let (value, behind) = read(lua, clock, rest)?;
                table.raw_set(n, value)?;
                rest = behind;
            }
            (Value::Table(table), rest)
        }
    })
}

/// Writes what a script returns. Many references to one string or table can make that far larger than the value.
pub(super) fn write(lua: &Lua, writer: &mut Writer<'_>, clock: &Clock, value: &Value) -> Result<()> {
    write_nested(writer, &mut Held::new(lua), clock, value, 0)
}

fn write_nested(
    writer: &mut Writer<'_>,
    held: &mut Held<'_>,
    clock: &Clock,
    value: &Value,
    depth: usize,
) -> Result<()> {
    clock.check_step()?;
    held.add(FRAMING_BYTES)?;
    match value {
        Value::Error(error) => writer.error(hold(held, format!("ERR {error}"))?),
        Value::Boolean(true) => writer.integer(1),
        Value::Integer(number) => writer.integer(*number),
        // Truncate the fraction, as Redis does.
        Value::Number(number) => writer.integer(*number as i64),
        Value::String(text) => writer.bulk(hold(held, text.as_bytes())?),
        Value::Table(table) if depth < DEPTH_MAX => {
            if let Some(text) = field(table, "err")? {
                writer.error(hold(held, text.as_bytes())?);
            } else if let Some(text) = field(table, "ok")? {
                writer.simple(&hold(held, message(&text.as_bytes()).replace(['\r', '\n'], " "))?);
            } else {
                let mut len = 0;
                while !table.raw_get::<Value>(len + 1)?.is_nil() {
                    clock.check_step()?;
                    len += 1;
                }
                writer.array(len);
                for n in 1..=len {
                    write_nested(writer, held, clock, &table.raw_get(n)?, depth + 1)?;
                }
            }
        }
        Value::Table(_) => writer.error("ERR reached lua stack limit"),
        _ => writer.null(),
    }
    Ok(())
}

/// Accounts for the copies of `text`.
fn hold<T: AsRef<[u8]>>(held: &mut Held<'_>, text: T) -> Result<T> {
    held.add(RESULT_COPIES * text.as_ref().len()).map(|()| text)
}

/// A string field of a table.
pub(super) fn field(table: &Table, name: &str) -> Result<Option<LuaString>> {
    Ok(match table.raw_get::<Value>(name)? {
        Value::String(text) => Some(text),
        _ => None,
    })
}

/// Appends an argument of `redis.call`: a string or a number.
pub(super) fn put_argument(out: &mut Buffer<'_>, value: &Value) -> Result<()> {
    match value {
        Value::String(text) => out.put(&text.as_bytes()),
        Value::Integer(number) => out.put(number.to_string().as_bytes()),
        Value::Number(number) => out.put(double_text(*number).as_bytes()),
        _ => Err(Error::runtime("Lua redis lib command arguments must be strings or integers")),
    }
}
