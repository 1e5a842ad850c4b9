//! BITFIELD: integers of any width at any bit of a string.

use std::ops::Range;

use crate::decimal::integer;
use crate::read_context::ReadContext;
use crate::reply::{Failure, put_values};
use crate::table::{Change, Table};

use super::bits::{check_growth, offset, string};
use super::options::{is, number};
use super::outcome::Outcome;

/// Writing a field in place looks its key up, which costs as much as copying the key and this many bytes.
const LOOKUP_BYTES: usize = 256;
/// Fields whose lookups would cost more than this are changed together, in a copy of the bytes between them.
const LOOKUPS_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Increment(i64),
}

/// What becomes of a number that does not fit its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// One subcommand.
#[derive(Clone, Copy)]
struct Field {
    action: Action,
    overflow: Overflow,
    is_signed: bool,
    /// Its first bit, and how many it has: 1 to 64.
    offset: usize,
    width: usize,
}

fn parse(mut words: &[&[u8]]) -> Result<Vec<Field>, Failure> {
    let (mut fields, mut overflow) = (Vec::new(), Overflow::Wrap);
    while !words.is_empty() {
        words = match words {
            [name, kind, rest @ ..] if is(name, "overflow") => {
                overflow = match kind {
                    kind if is(kind, "wrap") => Overflow::Wrap,
                    kind if is(kind, "sat") => Overflow::Saturate,
                    kind if is(kind, "fail") => Overflow::Fail,
                    _ => return Err(Failure::NotAnOverflow),
                };
                rest
            }
            [name, kind, place, rest @ ..] if is(name, "get") => {
                fields.push(Field::parse(kind, place)?);
                rest
            }
            [name, kind, place, operand, rest @ ..] if is(name, "set") || is(name, "incrby") => {
                let (field, operand) = (Field::parse(kind, place)?, number(operand)?);
                let action = if is(name, "set") { Action::Set(operand) } else { Action::Increment(operand) };
                fields.push(Field { action, overflow, ..field });
                rest
            }
            _ => return Err(Failure::Syntax),
        };
    }
    Ok(fields)
}

impl Field {
    /// Reads a type such as `u8`, and an offset in bits or, after `#`, in fields.
    fn parse(kind: &[u8], place: &[u8]) -> Result<Field, Failure> {
        let (is_signed, width) = match kind.split_first().map(|(sign, width)| (sign, integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width),
            Some((b'u', Some(width @ 1..=63))) => (false, width),
            _ => return Err(Failure::NotAFieldType),
        };
        let offset = offset(match place {
            [b'#', index @ ..] => integer(index).and_then(|index| index.checked_mul(width)),
            bit => integer(bit),
        })?;
        Ok(Field { action: Action::Get, overflow: Overflow::Wrap, is_signed, offset, width: width as usize })
    }

    fn bytes(&self) -> Range<usize> {
        self.offset / 8..(self.offset + self.width).div_ceil(8)
    }

    /// The number in the field's low bits.
    fn wrapped(&self, bits: u128) -> i128 {
        let unused = 128 - self.width;
        if self.is_signed { (bits << unused) as i128 >> unused } else { (bits << unused >> unused) as i128 }
    }

    /// The bytes that the field touches as one number, and how many of its bits follow the field.
    fn window(&self, bytes: &[u8]) -> (u128, usize) {
        let window =
            self.bytes().fold(0, |window, at| window << 8 | u128::from(*bytes.get(at).unwrap_or(&0)));
        (window, self.bytes().end * 8 - self.offset - self.width)
    }

    fn get(&self, bytes: &[u8]) -> i128 {
        let (window, behind) = self.window(bytes);
        self.wrapped(window >> behind)
    }

    fn put(&self, bytes: &mut [u8], number: i128) {
        let (window, behind) = self.window(bytes);
        let mask = ((1 << self.width) - 1) << behind;
        let window = (window & !mask | (number as u128) << behind & mask).to_be_bytes();
        bytes[self.bytes()].copy_from_slice(&window[window.len() - self.bytes().len()..]);
    }

    /// Carries out the subcommand and returns its result. The bytes must include a field that is written.
    fn run(&self, bytes: &mut [u8]) -> Option<i128> {
        let before = self.get(bytes);
        let wanted = match self.action {
            Action::Get => return Some(before),
            Action::Set(number) if self.is_signed => i128::from(number),
            // As in Redis, a negative number counts as a very large one.
            Action::Set(number) => i128::from(number as u64),
            Action::Increment(by) => before + i128::from(by),
        };
        let highest = (1 << (self.width - usize::from(self.is_signed))) - 1;
        let lowest = if self.is_signed { -highest - 1 } else { 0 };
        let after = match self.overflow {
            Overflow::Wrap => self.wrapped(wanted as u128),
            Overflow::Saturate => wanted.clamp(lowest, highest),
            Overflow::Fail => Some(wanted).filter(|wanted| (lowest..=highest).contains(wanted))?,
        };
        self.put(bytes, after);
        Some(if matches!(self.action, Action::Set(_)) { before } else { after })
    }
}

/// The length that a string needs for these subcommands; 0 if they only read.
fn written_len(fields: &[Field]) -> usize {
    let written = fields.iter().filter(|field| field.action != Action::Get);
    written.map(|field| field.bytes().end).max().unwrap_or(0)
}

/// The length to which a SETBIT or, with `has_fields`, a BITFIELD may extend its string.
pub(crate) fn extended_len(arguments: &[&[u8]], has_fields: bool) -> u64 {
    let len = match arguments {
        [_, fields @ ..] if has_fields => parse(fields).map(|fields| written_len(&fields)),
        [_, bit, _] => offset(integer(bit)).map(|bit| bit / 8 + 1),
        _ => Ok(0),
    };
    len.unwrap_or(0) as u64
}

/// Whether a BITFIELD with this many subcommands changes each field in place.
pub(crate) fn is_in_place(key: &[u8], fields: usize) -> bool {
    fields.saturating_mul(key.len() + LOOKUP_BYTES) <= LOOKUPS_BYTES_MAX
}

fn reply_numbers(reply: &mut Vec<u8>, numbers: impl Iterator<Item = Option<i128>>) -> Outcome {
    put_values(reply, numbers.map(|number| number.map(|number| (number as i64).to_string())));
    Ok(())
}

pub(super) fn read(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let fields = parse(&arguments[1..])?;
    if written_len(&fields) > 0 {
        return Err(Failure::OnlyGet);
    }
    let bytes = string(context.find(arguments[0]))?.unwrap_or_default();
    reply_numbers(reply, fields.iter().map(|field| Some(field.get(bytes))))
}

pub(super) fn write(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (key, fields) = (arguments[0], parse(&arguments[1..])?);
    let len = written_len(&fields);
    if len > string(group.find(key))?.map_or(0, <[u8]>::len) {
        check_growth(key, len)?;
        // The string grows even if every subcommand then overflows and fails.
        group.change(key, |_| (Change::Write(len - 1, &[0]), ()));
    }
    let together = if is_in_place(key, fields.len()) { 1 } else { fields.len() };
    let mut results = Vec::with_capacity(fields.len());
    fields.chunks(together).for_each(|fields| run_together(group, key, fields, &mut results));
    reply_numbers(reply, results.into_iter())
}

/// Runs subcommands on a copy of the bytes that they span, and writes it back if it has changed.
fn run_together(group: &mut Table, key: &[u8], fields: &[Field], results: &mut Vec<Option<i128>>) {
    let bytes = group.get(key).unwrap_or_default();
    let start = fields.iter().map(|field| field.bytes().start).fold(bytes.len(), usize::min);
    let end = fields.iter().map(|field| field.bytes().end).fold(0, usize::max).min(bytes.len());
    let mut copy = bytes[start..end].to_vec();
    results.extend(
        fields.iter().map(|field| Field { offset: field.offset - start * 8, ..*field }.run(&mut copy)),
    );
    if copy != bytes[start..end] {
        group.change(key, |_| (Change::Write(start, &copy), ()));
    }
    group.charge(copy.len());
}
