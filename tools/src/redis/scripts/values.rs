//! Conversions between Lua values and RESP.

use mlua::{Error, Lua, Result, Table, Value};

use super::clock::Clock;
use crate::redis::resp::reply::{Writer, double_text};
use crate::redis::resp::request::decimal;

/// The maximum nesting depth of a result.
const DEPTH_MAX: usize = 32;

/// A result is refused beyond this.
const REPLY_BYTES_MAX: usize = 64 << 20;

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
                if !clock.step() {
                    return Err(Error::runtime("the script ran out of time"));
                }
                let (value, behind) = read(lua, clock, rest)?;
                table.raw_set(n, value)?;
                rest = behind;
            }
            (Value::Table(table), rest)
        }
    })
}

/// Writes what a script returns.
pub(super) fn write(writer: &mut Writer<'_>, clock: &Clock, value: &Value) -> Result<()> {
    write_nested(writer, clock, value, 0)
}

fn write_nested(writer: &mut Writer<'_>, clock: &Clock, value: &Value, depth: usize) -> Result<()> {
    if writer.len() > REPLY_BYTES_MAX || !clock.step() {
        return Err(Error::runtime("the result of the script is too large"));
    }
    match value {
        Value::Error(error) => writer.error(format!("ERR {error}")),
        Value::Boolean(true) => writer.integer(1),
        Value::Integer(number) => writer.integer(*number),
        // Truncate the fraction, as Redis does.
        Value::Number(number) => writer.integer(*number as i64),
        Value::String(text) => writer.bulk(&*text.as_bytes()),
        Value::Table(table) if depth < DEPTH_MAX => {
            if let Some(text) = field(table, "err")? {
                writer.error(text);
            } else if let Some(text) = field(table, "ok")? {
                writer.simple(&String::from_utf8_lossy(&text).replace(['\r', '\n'], " "));
            } else {
                let mut values = Vec::new();
                loop {
                    match table.raw_get::<Value>(values.len() + 1)? {
                        Value::Nil => break,
                        value => values.push(value),
                    }
                }
                writer.array(values.len());
                for value in &values {
                    write_nested(writer, clock, value, depth + 1)?;
                }
            }
        }
        Value::Table(_) => writer.error("ERR reached lua stack limit"),
        _ => writer.null(),
    }
    Ok(())
}

/// A string field of a table.
pub(super) fn field(table: &Table, name: &str) -> Result<Option<Vec<u8>>> {
    Ok(match table.raw_get::<Value>(name)? {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        _ => None,
    })
}

/// An argument of `redis.call`: a string or a number.
pub(super) fn argument(value: &Value) -> Result<Vec<u8>> {
    match value {
        Value::String(text) => Ok(text.as_bytes().to_vec()),
        Value::Integer(number) => Ok(number.to_string().into_bytes()),
        Value::Number(number) => Ok(double_text(*number).into_bytes()),
        _ => Err(Error::runtime("Lua redis lib command arguments must be strings or integers")),
    }
}
