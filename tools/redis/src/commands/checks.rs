//! Checks the arguments of commands on collections as Redis does, where the state machine would answer otherwise.
//!
//! What a released operation does never changes, since logs hold it. So this module refuses a command with the error of Redis, in the order
//! in which Redis checks, or rewrites an argument in a form that the operation accepts. It leaves everything else to the state machine.

use logdrive::kv::{Failure, Operation};
use logdrive_port::resp::request::{decimal, is};

use crate::resp::number::{Float, cursor, is_plain};

/// Why a command is not submitted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Arity,
    Failed(Failure),
    Text(String),
    /// A scan has invalid options. That only matters if its key exists and has the right type.
    ScanOptions(Failure),
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        Refusal::Failed(failure)
    }
}

/// New texts for some arguments, by position.
pub(super) type Rewrites = Vec<(usize, String)>;

type Checked<T = ()> = Result<T, Refusal>;

/// Checks the arguments after the command's name, which fit its arity. Options that a later one overrides may be removed.
pub(super) fn check(operation: Operation, arguments: &mut Vec<&[u8]>) -> Checked<Rewrites> {
    use Operation::*;
    if matches!(operation, SInterCard | ZInterCard) {
        return check_cardinality(operation, arguments).map(|()| Rewrites::new());
    }
    let mut checker = Checker { arguments, rewrites: Rewrites::new() };
    match (operation, &arguments[..]) {
        (LPop | RPop, [_, _, _, ..]) | (ZRank | ZRevRank, [_, _, _, _, ..]) => return Err(Refusal::Arity),
        (ZRank | ZRevRank, [_, _, option]) if !is(option, "withscore") => return Err(Refusal::Arity),
        (LPop | RPop | SPop | ZPopMin | ZPopMax, [_, count]) => _ = at_least(0, count, Failure::NotPositive)?,
        (SRandMember, [_, count]) => _ = sample_count(count)?,
        (SRandMember, [_, _, _, ..]) => return Err(Failure::Syntax.into()),
        (HRandField, [_, count, options @ ..]) => check_sample(count, options, "withvalues")?,
        (ZRandMember, [_, count, options @ ..]) => check_sample(count, options, "withscores")?,
        (LPos, [_, _, options @ ..]) => check_search(options)?,
        (LMPop, _) => check_pop(arguments, ["left", "right"])?,
        (ZMPop, _) => check_pop(arguments, ["min", "max"])?,
        (HScan | SScan | ZScan, _) => checker.scan()?,
        (HIncrByFloat, [_, _, by]) => match increment(by) {
            Increment::Unchanged => {}
            Increment::Rewritten(text) => checker.rewrites.push((2, text)),
            Increment::Infinite => return Err(Refusal::Text("ERR value is NaN or Infinity".to_owned())),
        },
        (ZAdd | ZIncrBy, _) => checker.add()?,
        (ZCount | ZRangeByScore | ZRevRangeByScore | ZRemRangeByScore, _) => checker.bounds(1),
        (ZRange, _) => checker.range(1, false)?,
        (ZRangeStore, _) => checker.range(2, true)?,
        (ZUnion | ZInter | ZDiff, _) => checker.algebra(operation, 0)?,
        (ZUnionStore | ZInterStore | ZDiffStore, _) => checker.algebra(operation, 1)?,
        _ => {}
    }
    Ok(checker.rewrites)
}

/// An integer for which Redis has one error, whether it is too low or no integer at all.
fn at_least(lowest: i64, text: &[u8], failure: Failure) -> Result<usize, Failure> {
    decimal(text).filter(|number| *number >= lowest).map(|number| number as usize).ok_or(failure)
}

fn sample_count(text: &[u8]) -> Checked<i64> {
    match decimal(text).ok_or(Failure::NotAnInteger)? {
        i64::MIN => Err(Refusal::Text(format!(
            "ERR value is out of range, value must between -{0} and {0}",
            i64::MAX
        ))),
        count => Ok(count),
    }
}

/// HRANDFIELD and ZRANDMEMBER with a count.
fn check_sample(count: &[u8], options: &[&[u8]], known: &str) -> Checked {
    match (sample_count(count)?, options) {
        (_, []) => Ok(()),
        (count, [option]) if is(option, known) && count.abs() <= i64::MAX / 2 => Ok(()),
        (_, [option]) if is(option, known) => Err(Refusal::Text("ERR value is out of range".to_owned())),
        _ => Err(Failure::Syntax.into()),
    }
}

/// The options of LPOS.
fn check_search(options: &[&[u8]]) -> Checked {
    for option in options.chunks(2) {
        match option {
            [word, rank] if is(word, "rank") && decimal(rank).is_some_and(|rank| rank != 0) => {}
            [word, count] if is(word, "count") => _ = at_least(0, count, Failure::NegativeCount)?,
            [word, len] if is(word, "maxlen") => _ = at_least(0, len, Failure::NegativeLength)?,
            _ => break,
        }
    }
    Ok(())
}

/// LMPOP and ZMPOP.
fn check_pop(arguments: &[&[u8]], ends: [&str; 2]) -> Checked {
    let keys = at_least(1, arguments[0], Failure::NoKeys)?;
    match arguments[1..].get(keys..) {
        None => Err(Failure::Syntax.into()),
        Some([end, ..]) if !ends.iter().any(|known| is(end, known)) => Err(Failure::Syntax.into()),
        Some([_, word, count, ..]) if is(word, "count") => {
            Ok(at_least(1, count, Failure::CountNotPositive).map(drop)?)
        }
        _ => Ok(()),
    }
}

/// The key count of a command that combines sorted sets.
fn input_keys(operation: Operation, text: &[u8]) -> Checked<usize> {
    match decimal(text).ok_or(Failure::NotAnInteger)? {
        count @ 1.. => Ok(count as usize),
        _ => Err(Refusal::Text(format!(
            "ERR at least 1 input key is needed for '{}' command",
            operation.name()
        ))),
    }
}

/// SINTERCARD and ZINTERCARD. The state machine takes one LIMIT, so this keeps the first that is invalid, or else the last.
fn check_cardinality(operation: Operation, arguments: &mut Vec<&[u8]>) -> Checked {
    let keys = match operation {
        Operation::ZInterCard => input_keys(operation, arguments[0])?,
        _ => at_least(1, arguments[0], Failure::NoKeys)?,
    };
    let Some(options) = arguments[1..].get(keys..) else {
        return Err(match operation {
            Operation::ZInterCard => Failure::Syntax.into(),
            _ => Refusal::Text("ERR Number of keys can't be greater than number of args".to_owned()),
        });
    };
    let is_valid =
        |option: &&[&[u8]]| matches!(option, [word, n] if is(word, "limit") && decimal(n) >= Some(0));
    let valid = options.chunks(2).take_while(is_valid).count();
    let overridden = 2 * valid.min(options.len().div_ceil(2).saturating_sub(1));
    arguments.drain(1 + keys..1 + keys + overridden);
    arguments.truncate(1 + keys + 2);
    Ok(())
}

/// The argument of INCRBYFLOAT or HINCRBYFLOAT, which the state machine reads as a decimal.
pub(super) enum Increment {
    Unchanged,
    Rewritten(String),
    Infinite,
}

pub(super) fn increment(text: &[u8]) -> Increment {
    let is_decimal = !text.iter().any(|byte| matches!(byte, b'x' | b'X' | b'n' | b'N'));
    match (!is_decimal).then(|| Float::parse(text)).flatten().filter(|float| float.is_proper) {
        None => Increment::Unchanged,
        Some(float) if float.value.is_infinite() => Increment::Infinite,
        Some(float) => Increment::Rewritten(format!("{:e}", float.value)),
    }
}

/// The checks that may rewrite arguments.
struct Checker<'a> {
    arguments: &'a [&'a [u8]],
    rewrites: Rewrites,
}

impl Checker<'_> {
    /// A score or a weight. One that Redis refuses becomes one that the state machine refuses, in its turn.
    fn score(&mut self, at: usize) {
        if !is_plain(self.arguments[at]) {
            let score = Float::parse(self.arguments[at]).filter(|float| float.is_proper);
            self.rewrites.push((at, format!("{:e}", score.map_or(f64::NAN, |float| float.value))));
        }
    }

    /// The two bounds of a range of scores.
    fn bounds(&mut self, first: usize) {
        for at in [first, first + 1] {
            let text = self.arguments[at];
            let (open, number) = text.strip_prefix(b"(").map_or(("", text), |number| ("(", number));
            if !is_plain(number)
                && let Some(float) = Float::parse(number)
            {
                self.rewrites.push((at, format!("{open}{:e}", float.value)));
            }
        }
    }

    fn add(&mut self) -> Checked {
        let first = 1 + add_options(self.arguments[1..].iter().copied()).count();
        let len = self.arguments.len();
        if first == len || !(len - first).is_multiple_of(2) {
            return Err(Failure::Syntax.into());
        }
        (first..len).step_by(2).for_each(|at| self.score(at));
        Ok(())
    }

    /// ZRANGE and ZRANGESTORE, whose bounds begin at `first`.
    fn range(&mut self, first: usize, stores: bool) -> Checked {
        let (mut options, mut is_reversed, mut by) = (self.arguments[first + 2..].iter(), false, None);
        while let Some(option) = options.next() {
            match options.as_slice() {
                [offset, count, ..] if is(option, "limit") => {
                    decimal(offset).and(decimal(count)).ok_or(Failure::NotAnInteger)?;
                    options.nth(1);
                }
                _ if is(option, "withscores") && !stores => {}
                _ if is(option, "rev") && !is_reversed => is_reversed = true,
                _ if (is(option, "byscore") || is(option, "bylex")) && by.is_none() => by = Some(option),
                _ => return Err(Failure::Syntax.into()),
            }
        }
        if by.is_some_and(|by| is(by, "byscore")) {
            self.bounds(first);
        }
        Ok(())
    }

    /// Unions, intersections and differences, whose key count is at `at`.
    fn algebra(&mut self, operation: Operation, mut at: usize) -> Checked {
        let keys = input_keys(operation, self.arguments[at])?;
        at = (at + 1).saturating_add(keys);
        self.arguments.get(at..).ok_or(Failure::Syntax)?;
        while let Some([option, rest @ ..]) = self.arguments.get(at..) {
            at += 1;
            if is(option, "weights") && rest.len() >= keys {
                (at..at + keys).for_each(|at| self.score(at));
                at += keys;
            } else if is(option, "withscores") && operation.is_write() {
                // The state machine would refuse it only after the options that follow.
                self.rewrites.push((at - 1, String::new()));
            }
        }
        Ok(())
    }

    fn scan(&mut self) -> Checked {
        let from = cursor(self.arguments[1]).ok_or(Failure::Cursor)?;
        if !self.arguments[1].first().is_some_and(u8::is_ascii_digit) {
            self.rewrites.push((1, from.to_string()));
        }
        for option in self.arguments[2..].chunks(2) {
            match option {
                [word, _] if is(word, "match") => {}
                [word, count] if is(word, "count") && decimal(count) > Some(0) => {}
                [word, count] if is(word, "count") && decimal(count).is_none() => {
                    return Err(Refusal::ScanOptions(Failure::NotAnInteger));
                }
                _ => return Err(Refusal::ScanOptions(Failure::Syntax)),
            }
        }
        Ok(())
    }
}

/// The options of a ZADD, given the arguments after its key: they come before the first score.
pub(super) fn add_options<'a>(arguments: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = &'a [u8]> {
    arguments
        .take_while(|argument| ["nx", "xx", "gt", "lt", "ch", "incr"].iter().any(|word| is(argument, word)))
}
