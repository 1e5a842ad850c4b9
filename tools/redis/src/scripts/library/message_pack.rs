//! `cmsgpack`: the part of MessagePack that Redis's library knows. That leaves out binary and extension types.

use logdrive_shard::bytes::Reader;

use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::memory::Buffer;
use crate::scripts::numbers::truncated;
use crate::scripts::session::DEPTH_MAX;

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("pack", pack),
    ("unpack", |stack| unpack(stack, 0, 0)),
    ("unpack_one", |stack| unpack(stack, 1, stack.integer_or(2, 0)?)),
    ("unpack_limit", |stack| unpack(stack, stack.integer_argument(2)?, stack.integer_or(3, 0)?)),
];

/// A table at this depth is packed as nil, which also ends cycles.
const PACKED_DEPTH_MAX: usize = 16;

// The first bytes of values. Each family has one for a size of 1, 2, 4 and 8 bytes, as far as it offers those.
const SMALL_MAP: u8 = 0x80;
const SMALL_ARRAY: u8 = 0x90;
const SMALL_TEXT: u8 = 0xa0;
const NIL: u8 = 0xc0;
const FALSE: u8 = 0xc2;
const TRUE: u8 = 0xc3;
const FLOAT: u8 = 0xca;
const DOUBLE: u8 = 0xcb;
const UNSIGNED_1: u8 = 0xcc;
const SIGNED_1: u8 = 0xd0;
const TEXT_1: u8 = 0xd9;
const ARRAY_2: u8 = 0xdc;
const MAP_2: u8 = 0xde;
const SMALL_NEGATIVE: u8 = 0xe0;

fn pack(stack: &mut Stack<'_>) -> Result<Index> {
    if stack.top() == 0 {
        return Err(Error::Argument(0, "MessagePack pack needs input.".into()));
    }
    let mut out = Buffer::new(stack.meter);
    (1..=stack.top()).try_for_each(|n| put_value(stack, &mut out, n, 0))?;
    stack.push_text(&*out).map(|_| 1)
}

fn put_value(stack: &mut Stack<'_>, out: &mut Buffer<'_>, value: Index, depth: usize) -> Result<()> {
    stack.charge(2)?;
    match stack.kind(value) {
        Kind::Boolean => Ok(out.put(&[if stack.is_true(value) { TRUE } else { FALSE }])?),
        Kind::Number => put_number(out, stack.number_argument(value)?),
        Kind::Text => {
            let text = stack.text(value).unwrap_or_default();
            match text.len() {
                len @ ..32 => out.put(&[SMALL_TEXT | len as u8])?,
                len => put_sized(out, TEXT_1, size_of_unsigned(len as u64), len as u64)?,
            }
            Ok(out.put(text)?)
        }
        Kind::Table if depth < PACKED_DEPTH_MAX => put_table(stack, out, value, depth + 1),
        _ => Ok(out.put(&[NIL])?),
    }
}

fn put_number(out: &mut Buffer<'_>, number: f64) -> Result<()> {
    match truncated(number) {
        whole if whole as f64 != number && f64::from(number as f32) == number => {
            out.put(&[FLOAT])?;
            Ok(out.put(&(number as f32).to_be_bytes())?)
        }
        whole if whole as f64 != number => {
            out.put(&[DOUBLE])?;
            Ok(out.put(&number.to_be_bytes())?)
        }
        whole @ -32..128 => Ok(out.put(&[whole as u8])?),
        whole @ 0.. => put_sized(out, UNSIGNED_1, size_of_unsigned(whole as u64), whole as u64),
        whole => put_sized(out, SIGNED_1, size_of_unsigned((!whole as u64) << 1), whole as u64),
    }
}

/// The fewest bytes that hold a number, as a power of two.
fn size_of_unsigned(number: u64) -> u8 {
    [u8::MAX.into(), u16::MAX.into(), u32::MAX.into()].iter().filter(|max: &&u64| number > **max).count()
        as u8
}

/// Appends the first byte for this size in a family that starts with one byte, and then the number.
fn put_sized(out: &mut Buffer<'_>, family: u8, size: u8, number: u64) -> Result<()> {
    out.put(&[family + size])?;
    Ok(out.put(&number.to_be_bytes()[8 - (1 << size)..])?)
}

/// A table is an array if its keys are exactly 1 to n.
fn put_table(stack: &mut Stack<'_>, out: &mut Buffer<'_>, table: Index, depth: usize) -> Result<()> {
    let (pairs, mut count, mut last) = (stack.pairs(table)?, 0_i32, 0.0_f64);
    while stack.advance(&pairs)? {
        let key = (stack.kind(pairs.key) == Kind::Number).then(|| stack.number(pairs.key)).flatten();
        last = last.max(key.filter(|key| *key >= 1.0 && key.fract() == 0.0).unwrap_or(f64::INFINITY));
        count += 1;
    }
    let is_array = last == f64::from(count);
    let (small, large) = if is_array { (SMALL_ARRAY, ARRAY_2) } else { (SMALL_MAP, MAP_2) };
    match count as u64 {
        count @ ..16 => out.put(&[small | count as u8])?,
        count => put_sized(out, large - 1, size_of_unsigned(count).max(1), count)?,
    }
    if is_array {
        for n in 1..=count {
            let element = stack.push_element(table, n)?;
            put_value(stack, out, element, depth)?;
            stack.pop();
        }
        return Ok(());
    }
    let pairs = stack.pairs(table)?;
    while stack.advance(&pairs)? {
        put_value(stack, out, pairs.key, depth)?;
        put_value(stack, out, pairs.value, depth)?;
    }
    Ok(())
}

/// Returns up to `limit` values from `offset` on, after the offset of the next one or -1. If both are 0, it returns just all values.
fn unpack(stack: &mut Stack<'_>, limit: i64, offset: i64) -> Result<Index> {
    let input = stack.text_argument(1)?;
    if offset < 0 || limit < 0 {
        return Err(Error::new(format!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        )));
    }
    let Some(rest) = input.get(offset as usize..) else {
        return Err(Error::new(format!("Start offset {offset} greater than input length {}.", input.len())));
    };
    stack.truncate(1);
    let (takes_all, mut reader) = (limit == 0 && offset == 0, Unpacker(Reader::new(rest)));
    while reader.0.left() > 0 && (takes_all || i64::from(stack.top()) <= limit) {
        reader.push_value(stack, 0)?;
    }
    if !takes_all {
        stack.push_number(if reader.0.left() == 0 {
            -1.0
        } else {
            (input.len() - reader.0.left()) as f64
        })?;
        stack.insert(2);
    }
    Ok(stack.top() - 1)
}

struct Unpacker<'a>(Reader<'a>);

/// What follows the head of a value.
enum Members {
    None,
    Elements(u64),
    Pairs(u64),
}

impl<'a> Unpacker<'a> {
    fn push_value(&mut self, stack: &mut Stack<'_>, depth: usize) -> Result<()> {
        let (members, table) = (self.push_head(stack, depth)?, stack.top());
        match members {
            Members::None => {}
            Members::Elements(count) => {
                for n in 0..count {
                    self.push_value(stack, depth + 1)?;
                    stack.set_element(table, n as i32 + 1)?;
                }
            }
            Members::Pairs(count) => {
                for _ in 0..count {
                    self.push_value(stack, depth + 1)?;
                    self.push_value(stack, depth + 1)?;
                    stack.set(table)?;
                }
            }
        }
        Ok(())
    }

    /// Pushes a scalar, or an empty table.
    fn push_head(&mut self, stack: &mut Stack<'_>, depth: usize) -> Result<Members> {
        if depth > DEPTH_MAX {
            return Err(Error::new(format!("the input is nested more than {DEPTH_MAX} levels deep")));
        }
        stack.charge(2)?;
        let first = self.take(1)?[0];
        let members = match first {
            SMALL_MAP..SMALL_ARRAY => Members::Pairs((first - SMALL_MAP).into()),
            SMALL_ARRAY..SMALL_TEXT => Members::Elements((first - SMALL_ARRAY).into()),
            ARRAY_2..MAP_2 => Members::Elements(self.unsigned(first - ARRAY_2 + 1)?),
            MAP_2..SMALL_NEGATIVE => Members::Pairs(self.unsigned(first - MAP_2 + 1)?),
            _ => return self.push_scalar(stack, first).map(|_| Members::None),
        };
        stack.push_table(0).map(|_| members)
    }

    fn push_scalar(&mut self, stack: &mut Stack<'_>, first: u8) -> Result<Index> {
        match first {
            ..SMALL_MAP | SMALL_NEGATIVE.. => stack.push_number((first as i8).into()),
            SMALL_TEXT..NIL => stack.push_text(self.take((first - SMALL_TEXT).into())?),
            NIL => stack.push_nil(),
            FALSE | TRUE => stack.push_boolean(first == TRUE),
            FLOAT => stack.push_number(f32::from_bits(self.unsigned(2)? as u32).into()),
            DOUBLE => stack.push_number(f64::from_bits(self.unsigned(3)?)),
            // As in Redis, the largest ones wrap around.
            UNSIGNED_1..SIGNED_1 => stack.push_number(self.unsigned(first - UNSIGNED_1)? as i64 as f64),
            SIGNED_1..=0xd3 => {
                let unused = 64 - (8 << (first - SIGNED_1));
                stack.push_number(((self.unsigned(first - SIGNED_1)? as i64) << unused >> unused) as f64)
            }
            TEXT_1..ARRAY_2 => {
                let len = self.unsigned(first - TEXT_1)?;
                stack.push_text(self.take(len as usize)?)
            }
            _ => Err(Error::new("Bad data format in input.")),
        }
    }

    /// Reads a number of 2 to the power of `size` bytes.
    fn unsigned(&mut self, size: u8) -> Result<u64> {
        Ok(self.take(1 << size)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.0.bytes(len).ok_or_else(|| Error::new("Missing bytes in input."))
    }
}
