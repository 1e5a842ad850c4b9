//! Strings as arrays of bits. Bit 0 is the highest bit of the first byte, and the bits beyond the end are 0.

use std::ops::Range;

use crate::decimal::integer;
use crate::expiry::NEVER;
use crate::read_context::ReadContext;
use crate::record::KEY_BYTES_MAX;
use crate::reply::{Failure, Reply};
use crate::table::{Change, LiveValue, Table};

use super::options::{is, number};
use super::outcome::{Outcome, reply_integer};

/// The most that the sources of one BITOP may hold in total. Combining them takes some tens of milliseconds.
const COMBINED_BYTES_MAX: usize = 128 << 20;

/// BITOP builds this much of its result at a time, so that it stays in the cache while the sources pass.
const COMBINED_AT_ONCE: usize = 128 << 10;

/// BITPOS skips this many bytes at a time.
const SKIPPED_AT_ONCE: usize = 256;

/// A key's string, if it exists.
pub(super) fn string(found: Option<LiveValue<'_>>) -> Result<Option<&[u8]>, Failure> {
    found.map(|found| found.value.string()).transpose()
}

/// Checks a bit offset. Redis accepts those below 2^32.
pub(super) fn offset(number: Option<i64>) -> Result<usize, Failure> {
    number.and_then(|number| u32::try_from(number).ok()).map(|bit| bit as usize).ok_or(Failure::NotABitOffset)
}

/// Checks that a key's string may grow to `len` bytes.
pub(super) fn check_growth(key: &[u8], len: usize) -> Outcome {
    if key.len() + len > KEY_BYTES_MAX { Err(Failure::TooLarge) } else { Ok(()) }
}

fn mask(bit: usize) -> u8 {
    0x80 >> (bit % 8)
}

fn is_set(bytes: &[u8], bit: usize) -> bool {
    bytes.get(bit / 8).is_some_and(|byte| byte & mask(bit) != 0)
}

pub(super) fn get(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let bit = offset(integer(arguments[1]))?;
    let bytes = string(context.find(arguments[0]))?.unwrap_or_default();
    reply_integer(reply, usize::from(is_set(bytes, bit)))
}

pub(super) fn set(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, bit, wanted] = *arguments else { return Err(Failure::Syntax) };
    let bit = offset(integer(bit))?;
    let wanted = integer(wanted).filter(|wanted| matches!(wanted, 0 | 1)).ok_or(Failure::NotABit)? == 1;
    let before = string(group.find(key))?.unwrap_or_default().get(bit / 8).copied();
    if before.is_none() {
        check_growth(key, bit / 8 + 1)?;
    }
    let byte = before.unwrap_or(0);
    let after = if wanted { byte | mask(bit) } else { byte & !mask(bit) };
    if before != Some(after) {
        let after = [after];
        group.change(key, |_| (Change::Write(bit / 8, &after), ()));
    }
    reply_integer(reply, usize::from(byte & mask(bit) != 0))
}

/// The number of bits that a position counts for.
fn unit(word: Option<&&[u8]>) -> Result<usize, Failure> {
    match word {
        Some(word) if is(word, "bit") => Ok(1),
        Some(word) if !is(word, "byte") => Err(Failure::Syntax),
        _ => Ok(8),
    }
}

/// The bits between inclusive positions. Negative ones count from the end, and one before the start means the first.
fn span(bytes: &[u8], start: i64, stop: i64, unit: usize) -> Range<usize> {
    let len = (bytes.len() * 8 / unit) as i64;
    let from_start = |position: i64| if position < 0 { (position + len).max(0) } else { position };
    let (start, end) = (from_start(start), from_start(stop).min(len - 1) + 1);
    if start < end { start as usize * unit..end as usize * unit } else { 0..0 }
}

/// Splits a range of bits into those before its whole bytes, those bytes, and the bits after them.
fn split(bits: Range<usize>) -> (Range<usize>, Range<usize>, Range<usize>) {
    let (first, end) = (bits.start.div_ceil(8), bits.end / 8);
    if first < end { (bits.start..first * 8, first..end, end * 8..bits.end) } else { (bits, 0..0, 0..0) }
}

pub(super) fn count(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let Some(bytes) = string(context.find(arguments[0]))? else { return reply_integer(reply, 0) };
    let bits = match arguments[1..] {
        [] => 0..bytes.len() * 8,
        [start, stop] | [start, stop, _] => match (number(start)?, number(stop)?) {
            (start, stop) if stop < start && start < 0 => 0..0,
            (start, stop) => span(bytes, start, stop, unit(arguments.get(3))?),
        },
        _ => return Err(Failure::Syntax),
    };
    let (before, whole, after) = split(bits);
    let (words, rest) = bytes[whole].as_chunks();
    let in_words: usize = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones() as usize).sum();
    let in_rest: usize = rest.iter().map(|byte| byte.count_ones() as usize).sum();
    reply_integer(reply, in_words + in_rest + before.chain(after).filter(|bit| is_set(bytes, *bit)).count())
}

pub(super) fn position(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let wanted = match number(arguments[1])? {
        wanted @ (0 | 1) => wanted == 1,
        _ => return Err(Failure::NotZeroOrOne),
    };
    let found = match string(context.find(arguments[0]))? {
        None => (!wanted).then_some(0),
        Some(_) if arguments.len() > 5 => return Err(Failure::Syntax),
        Some(bytes) => {
            let bound = |at: usize| arguments.get(at).map(|text| number(text)).transpose();
            let (start, unit, stop) = (bound(2)?, unit(arguments.get(4))?, bound(3)?);
            let bits = span(bytes, start.unwrap_or(0), stop.unwrap_or(-1), unit);
            // An open range goes on into the zeros beyond the end.
            let beyond = (!wanted && stop.is_none() && !bits.is_empty()).then_some(bits.end);
            find(bytes, bits, wanted).or(beyond)
        }
    };
    Reply::Integer(found.map_or(-1, |bit| bit as i64)).encode(reply);
    Ok(())
}

fn find(bytes: &[u8], bits: Range<usize>, wanted: bool) -> Option<usize> {
    let (before, whole, after) = split(bits);
    let unwanted = [if wanted { 0 } else { u8::MAX }; SKIPPED_AT_ONCE];
    let blocks = bytes[whole.clone()].chunks_exact(SKIPPED_AT_ONCE).take_while(|block| *block == unwanted);
    let start = whole.start + blocks.count() * SKIPPED_AT_ONCE;
    let first = (start..whole.end).find(|at| bytes[*at] != unwanted[0]).map_or(0..0, |at| at * 8..at * 8 + 8);
    before.chain(first).chain(after).find(|bit| is_set(bytes, *bit) == wanted)
}

pub(super) fn combine(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [name, destination, ref keys @ ..] = *arguments else { return Err(Failure::Syntax) };
    let operator: fn(&[&[u8]]) -> Vec<u8> = match name {
        name if is(name, "and") => |sources| fold(sources, |a, b| a & b),
        name if is(name, "or") => |sources| fold(sources, |a, b| a | b),
        name if is(name, "xor") => |sources| fold(sources, |a, b| a ^ b),
        name if !is(name, "not") => return Err(Failure::Syntax),
        _ if keys.len() > 1 => return Err(Failure::NegatesOne),
        _ => |sources| sources[0].iter().map(|byte| !byte).collect(),
    };
    let sources = keys.iter().map(|key| string(group.find(key)).map(Option::unwrap_or_default));
    let mut sources: Vec<&[u8]> = sources.collect::<Result<_, _>>()?;
    let bytes: usize = sources.iter().map(|source| source.len()).sum();
    if bytes > COMBINED_BYTES_MAX {
        return Err(Failure::KeysTooLarge);
    }
    sources.sort_unstable_by_key(|source| std::cmp::Reverse(source.len()));
    let result = operator(&sources);
    group.charge(bytes + result.len());
    group.change(destination, |_| {
        (if result.is_empty() { Change::Remove } else { Change::Set(&result, NEVER) }, ())
    });
    reply_integer(reply, result.len())
}

/// Combines sources, of which the longest come first. The others are padded with zeros.
fn fold(sources: &[&[u8]], operator: impl Fn(u8, u8) -> u8) -> Vec<u8> {
    let mut result = sources[0].to_vec();
    for (block, start) in result.chunks_mut(COMBINED_AT_ONCE).zip((0..).step_by(COMBINED_AT_ONCE)) {
        for source in sources[1..].iter().take_while(|source| source.len() > start) {
            block.iter_mut().zip(&source[start..]).for_each(|(byte, other)| *byte = operator(*byte, *other));
        }
    }
    // Applying a zero again changes nothing, so the padding of the shortest source stands for that of all.
    let shortest = sources[sources.len() - 1].len();
    result[shortest..].iter_mut().for_each(|byte| *byte = operator(*byte, 0));
    result
}
