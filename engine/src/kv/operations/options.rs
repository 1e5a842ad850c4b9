//! What operations have in common: how they read numbers, options and positions.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;

use crate::kv::decimal::integer;
use crate::kv::glob::{PATTERN_BYTES_MAX, matches};
use crate::kv::object::Value;
use crate::kv::read_context::draw;
use crate::kv::reply::Failure;

use super::limits::OBJECT_BYTES_MAX;

/// Items that a scan looks at if it does not say how many.
const SCAN_COUNT: usize = 10;

/// Items that one scan looks at, at most.
const SCAN_COUNT_MAX: usize = 10_000;

/// Steps of matching that cost as much as a look at a short name, and those that one name may take.
const STEPS_PER_LOOK: usize = 1 << 10;
const STEPS_MAX: usize = 1 << 26;

/// Random items of one answer, where they may come more than once.
const REPEATED_MAX: usize = 1 << 17;

/// What an item may take beside its bytes.
const ITEM_OVERHEAD_BYTES: usize = 16;

pub(super) fn number(text: &[u8]) -> Result<i64, Failure> {
    integer(text).ok_or(Failure::NotAnInteger)
}

/// A number from 0 on.
pub(super) fn count(text: &[u8]) -> Result<usize, Failure> {
    usize::try_from(number(text)?).map_err(|_| Failure::NotPositive)
}

/// A score, infinite ones included.
pub(super) fn score(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    // What is too large for a double is none.
    let is_infinite = text.contains(['n', 'N']);
    text.parse().ok().filter(|score: &f64| !score.is_nan() && score.is_infinite() == is_infinite)
}

pub(super) fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// The positions that two ends mean in a sequence of `len`. Negative ones count from the end, -1 being the last.
pub(super) fn positions(start: i64, stop: i64, len: usize) -> Range<usize> {
    let len = len as i64;
    let from_start = |position: i64| if position < 0 { position.saturating_add(len) } else { position };
    let (start, end) = (from_start(start).max(0), from_start(stop).min(len - 1) + 1);
    if start < end { start as usize..end as usize } else { 0..0 }
}

/// Arguments of an operation.
type Texts<'a, 'b> = &'b [&'a [u8]];

/// The keys behind their number, and the arguments behind them.
pub(super) fn counted_keys<'a, 'b>(
    arguments: &'b [&'a [u8]],
) -> Result<(Texts<'a, 'b>, Texts<'a, 'b>), Failure> {
    let (count, rest) = arguments.split_first().ok_or(Failure::Syntax)?;
    match number(count)? {
        ..=0 => Err(Failure::NoKeys),
        count => rest.split_at_checked(count as usize).ok_or(Failure::Syntax),
    }
}

/// Whether there is room for so many items of so many bytes together.
pub(super) fn check_room(value: &Value, items: usize, bytes: usize) -> Result<(), Failure> {
    let after = value.pack().bytes() + items * ITEM_OVERHEAD_BYTES + bytes;
    if after > OBJECT_BYTES_MAX { Err(Failure::KeyFull) } else { Ok(()) }
}

/// Names with their values.
type Found<'v, V> = Vec<(&'v [u8], V)>;

/// What a scan of a key looks for.
pub(super) struct Scan<'a> {
    /// The number at which it goes on.
    pub(super) from: u32,
    pub(super) looks: usize,
    pattern: Option<&'a [u8]>,
}

impl<'a> Scan<'a> {
    /// Reads what follows the key.
    pub(super) fn read(arguments: &[&'a [u8]]) -> Result<Scan<'a>, Failure> {
        let (cursor, options) = arguments.split_first().ok_or(Failure::Syntax)?;
        let cursor = std::str::from_utf8(cursor).ok().and_then(|cursor| cursor.parse::<u64>().ok());
        let cursor = cursor.ok_or(Failure::Cursor)?;
        // No cursor of ours: everything was seen.
        let from = u32::try_from(cursor).unwrap_or(u32::MAX);
        let mut scan = Scan { from, looks: SCAN_COUNT, pattern: None };
        for option in options.chunks(2) {
            match *option {
                [word, pattern] if is(word, "match") => scan.pattern = Some(pattern),
                [word, looks] if is(word, "count") => {
                    scan.looks = usize::try_from(number(looks)?).unwrap_or(0).min(SCAN_COUNT_MAX);
                    if scan.looks == 0 {
                        return Err(Failure::Syntax);
                    }
                }
                _ => return Err(Failure::Syntax),
            }
        }
        match scan.pattern {
            Some(pattern) if pattern.len() > PATTERN_BYTES_MAX => Err(Failure::PatternTooLong),
            _ => Ok(scan),
        }
    }

    /// The items that it finds, and where it goes on; 0 at the end. Items of one number stay together.
    pub(super) fn find<'v, V>(
        &self,
        items: impl Iterator<Item = (u32, &'v [u8], V)>,
    ) -> Result<(u32, Found<'v, V>), Failure> {
        let pattern_len = self.pattern.map_or(0, <[u8]>::len);
        let (mut found, mut looked, mut last) = (Vec::new(), 0, self.from);
        for (order, name, value) in items {
            if looked >= self.looks && order != last {
                return Ok((order, found));
            }
            // Matching may take as many steps as both are long.
            let steps = name.len().saturating_mul(pattern_len);
            if steps > STEPS_MAX {
                return Err(Failure::PatternTooLong);
            }
            (looked, last) = (looked + 1 + steps / STEPS_PER_LOOK, order);
            if self.pattern.is_none_or(|pattern| matches(pattern, name)) {
                found.push((name, value));
            }
        }
        Ok((0, found))
    }
}

/// How many random items are wanted.
#[derive(Clone, Copy)]
pub(super) enum SampleOptions {
    /// So many different ones at most.
    Different(usize),
    /// So many, some perhaps more than once.
    Any(usize),
}

impl SampleOptions {
    pub(super) fn read(text: &[u8]) -> Result<SampleOptions, Failure> {
        Ok(match number(text)? {
            count @ 0.. => SampleOptions::Different(count as usize),
            count => match count.unsigned_abs() as usize {
                ..=REPEATED_MAX => SampleOptions::Any(count.unsigned_abs() as usize),
                _ => return Err(Failure::ReplyTooLarge),
            },
        })
    }
}

/// So many different positions below `len`, in their order.
pub(super) fn choose(random: &Cell<u64>, count: usize, len: usize) -> BTreeSet<usize> {
    if count >= len {
        return (0..len).collect();
    }
    // Floyd's sampling: each set of positions is equally likely.
    let mut chosen = BTreeSet::new();
    for last in len - count..len {
        let drawn = draw(random, last + 1);
        if !chosen.insert(drawn) {
            chosen.insert(last);
        }
    }
    chosen
}
