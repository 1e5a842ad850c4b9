//! The functions of Lua's own libraries that scripts may use. Each is preceded by one that charges for it, because nothing interrupts a
//! C function. What it allocates is charged besides.

use super::protection::{look_through_view, refuse_view};
use super::{coroutines, registry};
use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::meter::{COPIED_BYTES, NUMBER_WORK, PARSED_BYTES};

/// Lua puts no more values than this on the stack of a C function.
const RESULTS_MAX: i64 = 8_000;
/// The size of a compiled function is unknown, so `string.dump` has a flat price.
const DUMP_WORK: usize = 10_000;

/// A library, names in it, and what precedes those functions. Values without one are copied as they are.
const MEMBERS: &[(&str, &str, Option<Function>)] = &[
    ("", "_VERSION ipairs", None),
    ("", "gcinfo getmetatable rawequal type", Some(|_| Ok(0))),
    ("", "assert", Some(|stack| if stack.is_true(1) { Ok(0) } else { parse_all(stack) })),
    ("", "error tonumber", Some(parse_all)),
    ("", "next rawget", Some(look_through_view)),
    ("", "rawset setmetatable", Some(refuse_view)),
    ("", "select", Some(select)),
    ("", "tostring", Some(|stack| stack.charge(NUMBER_WORK).map(|()| 0))),
    ("", "unpack", Some(unpack)),
    ("coroutine", "create running status yield", Some(|_| Ok(0))),
    ("coroutine", "resume", Some(coroutines::prepare)),
    ("math", "huge pi", None),
    ("math", "abs ceil deg floor frexp ldexp max min modf rad sqrt", Some(parse_all)),
    ("math", "acos asin atan atan2 cos cosh exp fmod log log10 mod pow sin sinh tan tanh", Some(calculate)),
    ("string", "byte", Some(|stack| part(stack, None, 1))),
    ("string", "sub", Some(|stack| part(stack, Some(-1), COPIED_BYTES))),
    ("string", "char lower reverse upper", Some(parse_all)),
    ("string", "format", Some(format)),
    ("string", "len", Some(|_| Ok(0))),
    ("string", "dump", Some(|stack| stack.charge(DUMP_WORK).map(|()| 0))),
    ("table", "concat", Some(concatenate)),
    ("table", "foreach maxn", Some(walk)),
    ("table", "foreachi", Some(|stack| stack.charge(stack.len(stack.table_argument(1)?)).map(|()| 0))),
    ("table", "getn", Some(|_| Ok(0))),
    ("table", "insert", Some(|stack| shift(stack, stack.top() == 3))),
    ("table", "remove", Some(|stack| shift(stack, !stack.lacks(2)))),
    ("table", "sort", Some(sort)),
];

/// Copies what scripts may use of a library. The empty name stands for the basic functions.
pub(super) fn copy(stack: &mut Stack<'_>, from: Index, to: Index, library: &str) -> Result<()> {
    for (_, names, before) in MEMBERS.iter().filter(|member| member.0 == library) {
        for name in names.split(' ') {
            stack.push_field(from, name)?;
            before.map(|before| stack.precede(before)).transpose()?;
            stack.set_field(to, name)?;
        }
    }
    Ok(())
}

/// For a function that may examine each byte of each argument.
fn parse_all(stack: &mut Stack<'_>) -> Result<Index> {
    (1..=stack.top()).try_for_each(|n| stack.charge_parsing(n)).map(|()| 0)
}

fn calculate(stack: &mut Stack<'_>) -> Result<Index> {
    stack.charge(5)?;
    parse_all(stack)
}

fn format(stack: &mut Stack<'_>) -> Result<Index> {
    stack.charge(NUMBER_WORK * stack.top() as usize)?;
    parse_all(stack)
}

fn select(stack: &mut Stack<'_>) -> Result<Index> {
    if stack.text(1) == Some(b"#") { Ok(0) } else { stack.charge_parsing(1).map(|()| 0) }
}

/// An optional position in a table, of which Lua keeps 32 bits.
fn position(stack: &Stack<'_>, n: Index, default: usize) -> Result<i64> {
    Ok((stack.integer_or(n, default as i64)? as i32).into())
}

fn unpack(stack: &mut Stack<'_>) -> Result<Index> {
    let len = stack.len(stack.table_argument(1)?);
    match 1 - position(stack, 2, 1)? + position(stack, 3, len)? {
        // Lua's own test can overflow.
        RESULTS_MAX.. => Err(Error::new("too many results to unpack")),
        count => stack.charge(count.max(0) as usize).map(|()| 0),
    }
}

/// For a function that takes a part of a string. Without `last`, the part has one byte by default.
fn part(stack: &mut Stack<'_>, last: Option<i64>, bytes_per_work: usize) -> Result<Index> {
    let len = stack.text_argument(1)?.len() as i64;
    let first = stack.integer_or(2, 1)?;
    let last = stack.integer_or(3, last.unwrap_or(first))?;
    let [first, last] = [first, last].map(|at| if at < 0 { at + len + 1 } else { at }.clamp(0, len));
    stack.charge((last - first).max(0) as usize / bytes_per_work).map(|()| 0)
}

fn concatenate(stack: &mut Stack<'_>) -> Result<Index> {
    let separator = stack.text(2).map_or(NUMBER_WORK, <[u8]>::len) / PARSED_BYTES;
    let len = stack.len(stack.table_argument(1)?);
    for n in position(stack, 3, 1)?..=position(stack, 4, len)? {
        let element = stack.push_element(1, n as i32)?;
        let work = match stack.kind(element) {
            // Lua joins the pieces in several rounds.
            Kind::Text => stack.text(element).map_or(0, |text| 4 * text.len() / COPIED_BYTES),
            Kind::Number => NUMBER_WORK,
            _ => {
                stack.pop();
                break;
            }
        };
        stack.pop();
        stack.charge(2 + work + if stack.lacks(2) { 0 } else { separator })?;
    }
    Ok(0)
}

/// For a function that visits every pair of a table.
fn walk(stack: &mut Stack<'_>) -> Result<Index> {
    let pairs = stack.pairs(stack.table_argument(1)?)?;
    while stack.advance(&pairs)? {
        stack.charge(3)?;
    }
    Ok(0)
}

/// For a function that moves the elements behind a position. That may lie far before the first element.
fn shift(stack: &mut Stack<'_>, has_position: bool) -> Result<Index> {
    if has_position {
        let len = stack.len(stack.table_argument(1)?);
        stack.charge((len as i64 - position(stack, 2, len)?).max(0) as usize)?;
    }
    refuse_view(stack)
}

/// Every comparison becomes a call, which is charged for like any other.
fn sort(stack: &mut Stack<'_>) -> Result<Index> {
    stack.charge(stack.len(stack.table_argument(1)?))?;
    if stack.lacks(2) {
        stack.truncate(1);
        stack.push_registered(registry::LESS)?;
    }
    refuse_view(stack)
}
