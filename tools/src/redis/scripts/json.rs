//! `cjson`: JSON for scripts.

use std::rc::Rc;

use mlua::{Error, Lua, Result, Table, Value};
use serde_json::{Map, Number, Value as Json};

use super::clock::Clock;

/// The maximum nesting depth.
const DEPTH_MAX: usize = 128;

/// Arrays up to this length may be arbitrarily sparse. Longer ones must be at least half full.
const GAPS_FROM: usize = 10;

/// Integers up to this value are written without a decimal point.
const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;

/// The table of its functions.
pub(super) fn library(lua: &Lua, clock: &Rc<Clock>) -> Result<Table> {
    let (cjson, clock) = (lua.create_table()?, clock.clone());
    cjson.set("null", Value::NULL)?;
    cjson.set(
        "encode",
        lua.create_function(move |lua, value: Value| {
            let text = serde_json::to_vec(&to_json(&clock, &value, 0)?).map_err(Error::external)?;
            lua.create_string(text)
        })?,
    )?;
    cjson.set(
        "decode",
        lua.create_function(|lua, text: mlua::LuaString| {
            let json: Json = serde_json::from_slice(&text.as_bytes()).map_err(Error::external)?;
            to_lua(lua, &json)
        })?,
    )?;
    Ok(cjson)
}

fn to_json(clock: &Clock, value: &Value, depth: usize) -> Result<Json> {
    if !clock.step() {
        return Err(Error::runtime("the script ran out of time"));
    }
    let text = |text: &mlua::LuaString| {
        let text =
            text.to_str().map_err(|_| Error::runtime("Cannot serialise a string that is not UTF-8"))?;
        Ok::<String, Error>(text.to_owned())
    };
    Ok(match value {
        Value::Nil => Json::Null,
        value if value.is_null() => Json::Null,
        Value::Boolean(value) => Json::Bool(*value),
        Value::Integer(number) => Json::from(*number),
        Value::Number(number) if number.fract() == 0.0 && number.abs() <= WHOLE_MAX => {
            Json::from(*number as i64)
        }
        Value::Number(number) => {
            let number = Number::from_f64(*number);
            Json::Number(
                number.ok_or_else(|| Error::runtime("Cannot serialise number: must not be NaN or Inf"))?,
            )
        }
        Value::String(string) => Json::String(text(string)?),
        Value::Table(_) if depth == DEPTH_MAX => {
            return Err(Error::runtime("Cannot serialise, excessive depth"));
        }
        Value::Table(table) => {
            let pairs: Vec<(Value, Value)> = table.pairs().collect::<Result<_>>()?;
            if let Some(len) = list_len(&pairs)? {
                let values = (1..=len).map(|n| to_json(clock, &table.raw_get::<Value>(n)?, depth + 1));
                return values.collect::<Result<_>>().map(Json::Array);
            }
            let mut object = Map::new();
            for (key, value) in &pairs {
                let key = match key {
                    Value::String(key) => text(key)?,
                    Value::Integer(_) | Value::Number(_) => key.to_string()?,
                    _ => {
                        return Err(Error::runtime(
                            "Cannot serialise table: table key must be a number or string",
                        ));
                    }
                };
                object.insert(key, to_json(clock, value, depth + 1)?);
            }
            Json::Object(object)
        }
        other => {
            return Err(Error::runtime(format!(
                "Cannot serialise {}: type not supported",
                other.type_name()
            )));
        }
    })
}

/// A table's length as an array, if all its keys are indexes. Some gaps are allowed.
fn list_len(pairs: &[(Value, Value)]) -> Result<Option<usize>> {
    let position = |key: &Value| match key {
        Value::Integer(n) => usize::try_from(*n).ok().filter(|n| *n > 0),
        Value::Number(n) if *n >= 1.0 && n.fract() == 0.0 => Some(*n as usize),
        _ => None,
    };
    let Some(positions) = pairs.iter().map(|(key, _)| position(key)).collect::<Option<Vec<_>>>() else {
        return Ok(None);
    };
    match positions.into_iter().max() {
        Some(last) if last > GAPS_FROM && last > 2 * pairs.len() => {
            Err(Error::runtime("Cannot serialise table: excessively sparse array"))
        }
        last => Ok(last),
    }
}

fn to_lua(lua: &Lua, json: &Json) -> Result<Value> {
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(value) => Value::Boolean(*value),
        Json::Number(number) => Value::Number(number.as_f64().unwrap_or_default()),
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(values) => {
            let table = lua.create_table_with_capacity(values.len(), 0)?;
            for (n, value) in values.iter().enumerate() {
                table.raw_set(n + 1, to_lua(lua, value)?)?;
            }
            Value::Table(table)
        }
        Json::Object(fields) => {
            let table = lua.create_table_with_capacity(0, fields.len())?;
            for (name, value) in fields {
                table.raw_set(name.as_str(), to_lua(lua, value)?)?;
            }
            Value::Table(table)
        }
    })
}
