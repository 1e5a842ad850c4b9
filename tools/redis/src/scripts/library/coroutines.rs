//! `coroutine.wrap`, built on the other functions so that every resumption is [prepared](prepare).

use super::registry;
use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::memory::message;

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("wrap", wrap)];

/// Keeps the functions of the library that `wrap` needs.
pub(super) fn register(stack: &mut Stack<'_>, library: Index) -> Result<()> {
    for (name, number) in [("create", registry::CREATE), ("resume", registry::RESUME)] {
        stack.push_field(library, name)?;
        stack.register(number);
    }
    Ok(())
}

/// Precedes `coroutine.resume`.
pub(super) fn prepare(stack: &mut Stack<'_>) -> Result<Index> {
    stack.reserve_in(1, stack.top() - 1);
    Ok(0)
}

fn wrap(stack: &mut Stack<'_>) -> Result<Index> {
    stack.push_registered(registry::CREATE)?;
    stack.insert(1);
    stack.call(1)?;
    stack.push_function(resume, 1).map(|_| 1)
}

fn resume(stack: &mut Stack<'_>) -> Result<Index> {
    stack.push_upvalue(1)?;
    stack.insert(1);
    stack.push_registered(registry::RESUME)?;
    stack.insert(1);
    stack.call(1)?;
    match stack.kind(2) {
        _ if stack.is_true(1) => Ok(stack.top() - 1),
        // Lua adds the caller's position to a message.
        Kind::Text => Err(Error::new(String::from_utf8_lossy(message(stack.text_argument(2)?)))),
        _ => Err(Error::Thrown),
    }
}
