//! `bit`: operations on 32 bits, as in Lua BitOp.

use crate::scripts::lua::{Function, Index, Result, Stack};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("tobit", |stack| finish(stack, word(stack, 1)?)),
    ("bnot", |stack| finish(stack, !word(stack, 1)?)),
    ("bswap", |stack| finish(stack, word(stack, 1)?.swap_bytes())),
    ("band", |stack| fold(stack, |a, b| a & b)),
    ("bor", |stack| fold(stack, |a, b| a | b)),
    ("bxor", |stack| fold(stack, |a, b| a ^ b)),
    ("lshift", |stack| shift(stack, |a, by| a << by)),
    ("rshift", |stack| shift(stack, |a, by| a >> by)),
    ("arshift", |stack| shift(stack, |a, by| (a as i32 >> by) as u32)),
    ("rol", |stack| shift(stack, u32::rotate_left)),
    ("ror", |stack| shift(stack, u32::rotate_right)),
    ("tohex", hex),
];

/// Adding this rounds a number to the nearest integer, and leaves that in the low bits of the sum.
const ROUNDING: f64 = (3_u64 << 51) as f64;

fn word(stack: &Stack<'_>, n: Index) -> Result<u32> {
    Ok((stack.number_argument(n)? + ROUNDING).to_bits() as u32)
}

fn finish(stack: &mut Stack<'_>, word: u32) -> Result<Index> {
    stack.push_number((word as i32).into()).map(|_| 1)
}

fn fold(stack: &mut Stack<'_>, combine: fn(u32, u32) -> u32) -> Result<Index> {
    let result = (2..=stack.top()).try_fold(word(stack, 1)?, |a, n| word(stack, n).map(|b| combine(a, b)))?;
    finish(stack, result)
}

fn shift(stack: &mut Stack<'_>, shift: fn(u32, u32) -> u32) -> Result<Index> {
    finish(stack, shift(word(stack, 1)?, word(stack, 2)? & 31))
}

/// A negative number of digits asks for upper case.
fn hex(stack: &mut Stack<'_>) -> Result<Index> {
    let (number, digits) = (word(stack, 1)?, if stack.top() < 2 { 8 } else { word(stack, 2)? as i32 });
    let text = if digits < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    stack.charge(8)?;
    stack.push_text(&text[8 - digits.unsigned_abs().min(8) as usize..]).map(|_| 1)
}
