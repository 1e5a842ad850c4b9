//! `cjson`: JSON for scripts.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use super::clock::Clock;
use super::memory::{Buffer, Held, out_of_memory};

/// The maximum nesting depth.
const DEPTH_MAX: usize = 128;

/// Arrays up to this length may be arbitrarily sparse. Longer ones must be at least half full.
const GAPS_FROM: usize = 10;

/// Integers up to this value are written without a decimal point.
const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;

/// The memory that each name of an object takes while the names are sorted, besides its text.
const NAME_BYTES: usize = 96;

/// The table of its functions.
pub(super) fn library(lua: &Lua, clock: &Rc<Clock>) -> Result<Table> {
    let cjson = lua.create_table()?;
    cjson.set("null", Value::NULL)?;
    let here = clock.clone();
    let encode = lua.create_function(move |lua, value: Value| {
        let mut encoder = Encoder { lua, clock: &here, out: Buffer::new(lua) };
        encoder.value(&value, 0)?;
        lua.create_string(&*encoder.out)
    })?;
    cjson.set("encode", encode)?;
    let here = clock.clone();
    cjson.set(
        "decode",
        lua.create_function(move |lua, text: LuaString| decode(lua, &here, &text.as_bytes()))?,
    )?;
    Ok(cjson)
}

struct Encoder<'a> {
    lua: &'a Lua,
    clock: &'a Clock,
    out: Buffer<'a>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.clock.check_step()?;
        match value {
            Value::Nil => self.out.put(b"null"),
            value if value.is_null() => self.out.put(b"null"),
            Value::Boolean(value) => self.scalar(value),
            Value::Integer(number) => self.scalar(number),
            Value::Number(number) if number.fract() == 0.0 && number.abs() <= WHOLE_MAX => {
                self.scalar(&(*number as i64))
            }
            Value::Number(number) if number.is_finite() => self.scalar(number),
            Value::Number(_) => Err(Error::runtime("Cannot serialise number: must not be NaN or Inf")),
            Value::String(text) => self.scalar(utf8(&text.as_bytes())?),
            Value::Table(_) if depth == DEPTH_MAX => Err(Error::runtime("Cannot serialise, excessive depth")),
            Value::Table(table) => match self.list_len(table)? {
                Some(len) => self.list(table, len, depth),
                None => self.object(table, depth),
            },
            other => {
                Err(Error::runtime(format!("Cannot serialise {}: type not supported", other.type_name())))
            }
        }
    }

    /// Only the buffer can fail.
    fn scalar(&mut self, value: &(impl serde::Serialize + ?Sized)) -> Result<()> {
        serde_json::to_writer(&mut self.out, value).map_err(|_| out_of_memory())
    }

    /// A table's length as an array, if all its keys are indexes. Some gaps are allowed.
    fn list_len(&self, table: &Table) -> Result<Option<usize>> {
        let (mut count, mut last) = (0, None);
        for pair in table.pairs::<Value, Value>() {
            self.clock.check_step()?;
            let position = match pair?.0 {
                Value::Integer(n @ 1..) => n as usize,
                Value::Number(n) if n >= 1.0 && n.fract() == 0.0 => n as usize,
                _ => return Ok(None),
            };
            (count, last) = (count + 1, last.max(Some(position)));
        }
        match last {
            Some(last) if last > GAPS_FROM && last > 2 * count => {
                Err(Error::runtime("Cannot serialise table: excessively sparse array"))
            }
            last => Ok(last),
        }
    }

    fn list(&mut self, table: &Table, len: usize, depth: usize) -> Result<()> {
        for n in 1..=len {
            self.out.put(if n == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get(n)?, depth + 1)?;
        }
        self.out.put(b"]")
    }

    /// Writes the fields in the order of their names. It keeps no handles to strings, of which Lua has only a few thousand.
    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (mut names, mut held) = (BTreeMap::new(), Held::new(self.lua));
        for pair in table.pairs::<Value, Value>() {
            self.clock.check_step()?;
            match pair?.0 {
                Value::String(name) => {
                    let name = name.as_bytes();
                    held.add(NAME_BYTES + name.len())?;
                    names.insert(utf8(&name)?.to_owned(), None)
                }
                number @ (Value::Integer(_) | Value::Number(_)) => {
                    held.add(NAME_BYTES)?;
                    names.insert(number.to_string()?, Some(number))
                }
                _ => {
                    return Err(Error::runtime(
                        "Cannot serialise table: table key must be a number or string",
                    ));
                }
            };
        }
        self.out.put(b"{")?;
        for (n, (name, number)) in names.into_iter().enumerate() {
            self.out.put(if n == 0 { b"" } else { b"," })?;
            self.scalar(&name)?;
            self.out.put(b":")?;
            let value = number.map_or_else(|| table.raw_get(name), |number| table.raw_get(number))?;
            self.value(&value, depth + 1)?;
        }
        self.out.put(b"}")
    }
}

fn utf8(text: &[u8]) -> Result<&str> {
    std::str::from_utf8(text).map_err(|_| Error::runtime("Cannot serialise a string that is not UTF-8"))
}

/// Parses straight into Lua's heap.
fn decode(lua: &Lua, clock: &Clock, text: &[u8]) -> Result<Value> {
    // The parser copies a string that has escapes.
    let mut held = Held::new(lua);
    held.add(text.len())?;
    let (failure, mut parser) = (Cell::new(None), serde_json::Deserializer::from_slice(text));
    let value = Decoder { lua, clock, failure: &failure }.deserialize(&mut parser);
    let value = value.and_then(|value| parser.end().map(|()| value));
    value.map_err(|error| failure.take().unwrap_or_else(|| Error::external(error)))
}

#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    clock: &'a Clock,
    /// Lua's own error, which the parser cannot carry.
    failure: &'a Cell<Option<Error>>,
}

impl Decoder<'_> {
    fn check<T, E: de::Error>(self, result: Result<T>) -> std::result::Result<T, E> {
        result.map_err(|error| {
            self.failure.set(Some(error));
            E::custom("the script failed")
        })
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> std::result::Result<Value, D::Error> {
        self.check::<_, D::Error>(self.clock.check_step())?;
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> std::result::Result<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, value: bool) -> std::result::Result<Value, E> {
        Ok(Value::Boolean(value))
    }

    fn visit_i64<E>(self, number: i64) -> std::result::Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> std::result::Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> std::result::Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> std::result::Result<Value, E> {
        self.check(self.lua.create_string(text).map(Value::String))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> std::result::Result<Value, A::Error> {
        let (table, mut len) = (self.check::<_, A::Error>(self.lua.create_table())?, 0_usize);
        while let Some(item) = items.next_element_seed(self)? {
            len += 1;
            self.check::<_, A::Error>(table.raw_set(len, item))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> std::result::Result<Value, A::Error> {
        let table = self.check::<_, A::Error>(self.lua.create_table())?;
        while let Some((name, value)) = fields.next_entry_seed(self, self)? {
            self.check::<_, A::Error>(table.raw_set(name, value))?;
        }
        Ok(Value::Table(table))
    }
}
