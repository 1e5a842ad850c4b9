//! Read-only tables, which keep one script from changing what the next one sees.
//!
//! A script gets an empty *view* whose metatable leads to the contents. The functions that ignore metatables look for views themselves.

use super::registry;
use crate::scripts::lua::{Error, Index, Kind, Result, Stack};
use crate::scripts::memory::message;

const READ_ONLY: &str = "Attempt to modify a readonly table";

/// Pushes a view of a table.
pub(super) fn push_view(stack: &mut Stack<'_>, contents: Index) -> Result<Index> {
    let (view, metatable) = (stack.push_table(0)?, stack.push_table(0)?);
    stack.push_copy(contents)?;
    stack.set_field(metatable, "__index")?;
    stack.set_functions(metatable, &[("__newindex", |_| Err(Error::new(READ_ONLY)))])?;
    // `getmetatable` must return something that cannot be changed.
    stack.push_copy(view)?;
    stack.set_field(metatable, "__metatable")?;
    stack.set_metatable(view);
    let views = stack.push_registered(registry::CONTENTS)?;
    stack.push_copy(view)?;
    stack.push_copy(contents)?;
    stack.set(views)?;
    stack.pop();
    Ok(view)
}

/// Makes `library` the methods of strings. Their metatable shows only its view.
pub(super) fn set_string_methods(stack: &mut Stack<'_>, library: Index, view: Index) -> Result<()> {
    let text = stack.push_text("")?;
    let (metatable, shown) = (stack.push_metatable(text)?, stack.push_table(0)?);
    for (table, methods) in [(metatable, library), (shown, view)] {
        stack.push_copy(methods)?;
        stack.set_field(table, "__index")?;
    }
    push_view(stack, shown)?;
    stack.set_field(metatable, "__metatable")?;
    stack.truncate(text - 1);
    Ok(())
}

/// Gives scripts a view of `globals`, in which an unknown name is an error.
pub(super) fn seal_globals(stack: &mut Stack<'_>, globals: Index) -> Result<()> {
    let metatable = stack.push_table(0)?;
    stack.set_functions(metatable, &[("__index", unknown_global)])?;
    stack.set_metatable(globals);
    let view = push_view(stack, globals)?;
    stack.push_copy(view)?;
    stack.set_field(globals, "_G")?;
    stack.set_globals();
    stack.push_copy(globals)?;
    stack.register(registry::GLOBALS);
    Ok(())
}

fn unknown_global(stack: &mut Stack<'_>) -> Result<Index> {
    let name = String::from_utf8_lossy(message(stack.text_argument(2)?));
    Err(Error::new(format!("Script attempted to access nonexistent global variable '{name}'")))
}

/// Precedes a function that changes its first argument.
pub(super) fn refuse_view(stack: &mut Stack<'_>) -> Result<Index> {
    if maybe_push_contents(stack)? { Err(Error::new(READ_ONLY)) } else { Ok(0) }
}

/// Precedes a function that reads its first argument.
pub(super) fn look_through_view(stack: &mut Stack<'_>) -> Result<Index> {
    if maybe_push_contents(stack)? {
        stack.replace(1);
    }
    Ok(0)
}

/// If the first argument is a view, pushes its contents.
fn maybe_push_contents(stack: &mut Stack<'_>) -> Result<bool> {
    if stack.kind(1) != Kind::Table {
        return Ok(false);
    }
    let views = stack.push_registered(registry::CONTENTS)?;
    stack.push_copy(1)?;
    stack.look_up(views);
    stack.replace(views);
    let is_view = stack.kind(views) == Kind::Table;
    if !is_view {
        stack.pop();
    }
    Ok(is_view)
}
