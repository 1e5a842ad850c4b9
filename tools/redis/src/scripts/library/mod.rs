//! The globals of scripts. They are built once for each interpreter, and are read-only.
//!
//! - `standard`: Lua's own functions, with a price for each. `base`, `coroutines`, `strings`, `pattern`, `random`: those that are replaced.
//! - `redis`, `log`, `json`, `message_pack`, `bits`, `packing`: the libraries that Redis adds.
//! - `protection`: read-only tables. `registry`: values that only the interpreter sees.

mod base;
mod bits;
mod coroutines;
mod json;
mod log;
mod message_pack;
mod packing;
mod pattern;
mod protection;
mod random;
mod redis;
pub(super) mod registry;
mod standard;
mod strings;

use super::lua::{Function, Result, Stack};

/// What Rust must leave to Lua, because it may run a metamethod.
const OPERATORS: [(i32, &str); 2] =
    [(registry::LESS, "local a, b = ... return a < b"), (registry::INDEX, "local t, k = ... return t[k]")];

/// Builds the globals of a new interpreter.
pub(super) fn install(stack: &mut Stack<'_>) -> Result<()> {
    stack.push_table(0)?;
    stack.register(registry::CONTENTS);
    let (standard, globals) = (stack.push_standard_globals()?, stack.push_table(0)?);
    standard::copy(stack, standard, globals, "")?;
    stack.set_functions(globals, base::FUNCTIONS)?;
    base::link_pairs(stack, globals)?;
    let libraries: [(&str, &[(&str, Function)]); 9] = [
        ("string", strings::FUNCTIONS),
        ("table", &[]),
        ("math", random::FUNCTIONS),
        ("coroutine", coroutines::FUNCTIONS),
        ("redis", redis::FUNCTIONS),
        ("cjson", json::FUNCTIONS),
        ("cmsgpack", message_pack::FUNCTIONS),
        ("bit", bits::FUNCTIONS),
        ("struct", packing::FUNCTIONS),
    ];
    for (name, functions) in libraries {
        let (original, library) = (stack.push_field(standard, name)?, stack.push_table(0)?);
        standard::copy(stack, original, library, name)?;
        stack.set_functions(library, functions)?;
        match name {
            "coroutine" => coroutines::register(stack, library)?,
            "redis" => redis::set_constants(stack, library)?,
            "cjson" => stack.push_null().and_then(|_| stack.set_field(library, "null"))?,
            _ => {}
        }
        let view = protection::push_view(stack, library)?;
        if name == "string" {
            protection::set_string_methods(stack, library, view)?;
        }
        stack.set_field(globals, name)?;
        stack.truncate(globals);
    }
    protection::seal_globals(stack, globals)?;
    for (number, source) in OPERATORS {
        stack.compile(source.as_bytes(), b"=operator")?;
        stack.register(number);
    }
    Ok(())
}
