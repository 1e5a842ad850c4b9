//! Shared parsing of numbers, options and positions.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;

use crate::decimal::integer;
use crate::glob::{PATTERN_BYTES_MAX, matches};
use crate::object::NamedItems;
use crate::read_context::{ReadContext, draw};
use crate::reply::{Failure, VALUES_BYTES_MAX, check_workspace};

/// How many items a scan examines by default.
const SCAN_COUNT: usize = 10;

/// The maximum number of items that one scan examines.
const SCAN_COUNT_MAX: usize = 10_000;

/// How many matching steps cost as much as examining one short name, and the step limit per name.
const MATCH_STEPS_PER_ITEM: usize = 1 << 10;
const STEPS_MAX: usize = 1 << 26;

/// The maximum size of a random sample with repetition: a larger one fits in no reply. An entry that is not limited allows less.
const REPEATED_MAX: usize = VALUES_BYTES_MAX / size_of::<u32>();
const RELEASED_REPEATED_MAX: usize = 1 << 17;

pub(super) fn number(text: &[u8]) -> Result<i64, Failure> {
    integer(text).ok_or(Failure::NotAnInteger)
}

/// Parses a non-negative count.
pub(super) fn count(text: &[u8]) -> Result<usize, Failure> {
    usize::try_from(number(text)?).map_err(|_| Failure::NotPositive)
}

/// Parses a score, which may be infinite.
pub(super) fn score(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    // Reject finite numbers that overflow a double.
    let is_infinite = text.contains(['n', 'N']);
    text.parse().ok().filter(|score: &f64| !score.is_nan() && score.is_infinite() == is_infinite)
}

pub(super) fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// Converts inclusive bounds to a range within `len`. Negative bounds count from the end; -1 is the last
/// item.
pub(super) fn positions(start: i64, stop: i64, len: usize) -> Range<usize> {
    let len = len as i64;
    let from_start = |position: i64| if position < 0 { position.saturating_add(len) } else { position };
    let (start, end) = (from_start(start).max(0), from_start(stop).min(len - 1) + 1);
    if start < end { start as usize..end as usize } else { 0..0 }
}

/// Moves the bounds of [`positions`] apart. Each keeps the end from which it counts.
pub(super) fn widened(start: i64, stop: i64, slack: usize) -> (i64, i64) {
    let (lower, higher) = (start.saturating_sub(slack as i64), stop.saturating_add(slack as i64));
    (if start < 0 { lower } else { lower.max(0) }, if stop < 0 { higher.min(-1) } else { higher })
}

/// Arguments of an operation.
type Texts<'a, 'b> = &'b [&'a [u8]];

/// Splits `numkeys key... rest...` into the keys and the rest.
pub(super) fn counted_keys<'a, 'b>(
    arguments: &'b [&'a [u8]],
) -> Result<(Texts<'a, 'b>, Texts<'a, 'b>), Failure> {
    let (count, rest) = arguments.split_first().ok_or(Failure::Syntax)?;
    match number(count)? {
        ..=0 => Err(Failure::NoKeys),
        count => rest.split_at_checked(count as usize).ok_or(Failure::Syntax),
    }
}

/// Names with their values.
type Found<'v, V> = Vec<(&'v [u8], V)>;

/// The options of a collection scan.
pub(crate) struct Scan<'a> {
    /// The order to resume from.
    pub(super) from: u32,
    pub(crate) looks: usize,
    pub(crate) pattern: Option<&'a [u8]>,
}

impl<'a> Scan<'a> {
    /// Parses the arguments after the key.
    pub(crate) fn read(arguments: &[&'a [u8]]) -> Result<Scan<'a>, Failure> {
        let (cursor, options) = arguments.split_first().ok_or(Failure::Syntax)?;
        let cursor = std::str::from_utf8(cursor).ok().and_then(|cursor| cursor.parse::<u64>().ok());
        let cursor = cursor.ok_or(Failure::Cursor)?;
        // We never issue a cursor this large, so treat the scan as finished.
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

    /// Returns the matching items and the next cursor, which is 0 at the end. Items with the same order are
    /// returned together.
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
            // Matching may take name length times pattern length steps.
            let steps = name.len().saturating_mul(pattern_len);
            if steps > STEPS_MAX {
                return Err(Failure::PatternTooLong);
            }
            (looked, last) = (looked + 1 + steps / MATCH_STEPS_PER_ITEM, order);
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
    /// Up to this many distinct items.
    Different(usize),
    /// Exactly this many items, possibly with repeats.
    Any(usize),
}

impl SampleOptions {
    /// Reads the count for a collection of `len` items.
    pub(super) fn read(context: &ReadContext<'_>, text: &[u8], len: usize) -> Result<SampleOptions, Failure> {
        /// What picking an item takes: its position in a tree, and references to it.
        const PICKED_BYTES: usize = 32;
        Ok(match number(text)? {
            count @ 0.. => {
                let bytes = len.min(count as usize) * PICKED_BYTES;
                check_workspace(bytes, bytes).map(|()| SampleOptions::Different(count as usize))?
            }
            count => {
                let count_max = if context.is_released { RELEASED_REPEATED_MAX } else { REPEATED_MAX };
                let count = usize::try_from(count.unsigned_abs()).ok().filter(|count| *count <= count_max);
                SampleOptions::Any(count.ok_or(Failure::ReplyTooLarge)?)
            }
        })
    }

    /// The sample's names and values.
    pub(super) fn pick<'a>(
        self,
        random: &Cell<u64>,
        items: &'a NamedItems,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let (different, repeated) = match self {
            SampleOptions::Different(count) => (items.pick(&choose(random, count, items.len())), 0),
            SampleOptions::Any(count) => (Vec::new(), count),
        };
        different.into_iter().chain((0..repeated).filter_map(move |_| items.at(draw(random, items.len()))))
    }
}

/// Picks up to `count` distinct positions below `len`.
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
