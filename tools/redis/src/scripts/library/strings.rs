//! The functions of `string` that are replaced, because Lua's own cannot be interrupted or priced beforehand.

use super::pattern::{Capture, Matcher, PatternError};
use super::registry;
use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::memory::{Buffer, Held};
use crate::scripts::meter::{COPIED_BYTES, Meter, NUMBER_WORK, PARSED_BYTES};
use crate::scripts::numbers::{self, LUA_DIGITS};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("find", |stack| search(stack, true)),
    ("match", |stack| search(stack, false)),
    ("gmatch", each_match),
    ("gfind", each_match),
    ("gsub", substitute),
    ("rep", repeat),
];

/// The characters with a special meaning in patterns.
const SPECIAL: &[u8] = b"^$*+?.([%-";
/// The price of preparing a search, and of taking a match.
const MATCH_WORK: usize = 6;

impl From<PatternError> for Error {
    fn from(error: PatternError) -> Error {
        if error == PatternError::Stopped { Error::Stopped } else { Error::new(error) }
    }
}

fn matcher<'a>(
    meter: &'a Meter,
    text: &'a [u8],
    pattern: &'a [u8],
) -> Matcher<'a, impl FnMut(usize) -> bool> {
    Matcher::new(text, pattern, |work| meter.charge(work).is_ok())
}

fn split_anchor(pattern: &[u8]) -> (bool, &[u8]) {
    pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest))
}

/// Returns their number.
fn push_captures(stack: &mut Stack<'_>, text: &[u8], captures: &[Capture]) -> Result<Index> {
    for capture in captures {
        match *capture {
            Capture::Open(at) | Capture::Position(at) => stack.push_number(at as f64 + 1.0)?,
            Capture::Text(start, end) => stack.push_text(&text[start..end])?,
        };
    }
    Ok(captures.len() as Index)
}

fn push_span(stack: &mut Stack<'_>, start: usize, end: usize) -> Result<Index> {
    stack.push_number(start as f64 + 1.0)?;
    stack.push_number(end as f64).map(|_| 2)
}

/// `string.find` and `string.match`.
fn search(stack: &mut Stack<'_>, finds: bool) -> Result<Index> {
    let (text, pattern) = (stack.text_argument(1)?, stack.text_argument(2)?);
    let from = match stack.integer_or(3, 1)? {
        from @ ..0 => (text.len() as i64 + from).max(0) as usize,
        from => (from.max(1) as usize - 1).min(text.len()),
    };
    stack.charge(MATCH_WORK + pattern.len() / PARSED_BYTES)?;
    if finds && (stack.is_true(4) || !pattern.iter().any(|byte| SPECIAL.contains(byte))) {
        let found = memchr::memmem::find(&text[from..], pattern);
        stack.charge(found.unwrap_or(text.len() - from) / (COPIED_BYTES / 4))?;
        return match found {
            Some(at) => push_span(stack, from + at, from + at + pattern.len()),
            None => stack.push_nil().map(|_| 1),
        };
    }
    let (is_anchored, pattern) = split_anchor(pattern);
    let mut matcher = matcher(stack.meter, text, pattern);
    for start in from..=if is_anchored { from } else { text.len() } {
        let Some(end) = matcher.match_at(start)? else { continue };
        let span = if finds { push_span(stack, start, end)? } else { 0 };
        let captures =
            if finds && !matcher.has_captures() { Vec::new() } else { matcher.captures(start, end)? };
        return Ok(span + push_captures(stack, text, &captures)?);
    }
    stack.push_nil().map(|_| 1)
}

/// `string.gmatch`. Its iterator keeps the text, the pattern, and where to go on.
fn each_match(stack: &mut Stack<'_>) -> Result<Index> {
    for n in 1..=2 {
        stack.text_argument(n)?;
    }
    stack.push_copy(1)?;
    stack.push_copy(2)?;
    stack.push_number(0.0)?;
    stack.push_function(next_match, 3).map(|_| 1)
}

fn next_match(stack: &mut Stack<'_>) -> Result<Index> {
    let (text, pattern, from) = (stack.push_upvalue(1)?, stack.push_upvalue(2)?, stack.push_upvalue(3)?);
    let (text, pattern) = (stack.text_argument(text)?, stack.text_argument(pattern)?);
    stack.charge(MATCH_WORK)?;
    let mut matcher = matcher(stack.meter, text, pattern);
    for start in stack.integer_argument(from)? as usize..=text.len() {
        let Some(end) = matcher.match_at(start)? else { continue };
        // An empty match is not found again.
        stack.push_number(end.max(start + 1) as f64)?;
        stack.set_upvalue(3);
        return push_captures(stack, text, &matcher.captures(start, end)?);
    }
    Ok(0)
}

/// `string.gsub`.
fn substitute(stack: &mut Stack<'_>) -> Result<Index> {
    let (text, (is_anchored, pattern)) = (stack.text_argument(1)?, split_anchor(stack.text_argument(2)?));
    let (count_max, template) = (stack.integer_or(4, i64::MAX)?, stack.pin(3));
    if template.is_none() && !matches!(stack.kind(3), Kind::Function | Kind::Table) {
        return Err(Error::Argument(3, "string/function/table expected".into()));
    }
    let mut matcher = matcher(stack.meter, text, pattern);
    let (mut out, mut at, mut count) = (Buffer::new(stack.meter), 0, 0);
    while count < count_max {
        let found = matcher.match_at(at)?;
        if let Some(end) = found {
            count += 1;
            stack.charge(MATCH_WORK)?;
            let captures = matcher.captures(at, end)?;
            match template {
                Some(template) => expand(stack.meter, &mut out, template, (text, at, end), &captures)?,
                None => put_computed(stack, &mut out, (text, at, end), &captures)?,
            }
        }
        match found {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                out.put(&text[at..=at])?;
                at += 1;
            }
            _ => break,
        }
        if is_anchored {
            break;
        }
    }
    out.put(&text[at..])?;
    stack.push_text(&*out)?;
    stack.push_number(count as f64).map(|_| 2)
}

/// A text, and the start and end of a match in it.
type Match<'a> = (&'a [u8], usize, usize);

fn expand(
    meter: &Meter,
    out: &mut Buffer<'_>,
    template: &[u8],
    found: Match<'_>,
    captures: &[Capture],
) -> Result<()> {
    meter.charge(template.len() / 2)?;
    let ((text, start, end), mut bytes) = (found, template.iter());
    while let Some(byte) = bytes.next() {
        match if *byte == b'%' { Some(*bytes.next().unwrap_or(&0)) } else { None } {
            Some(b'0') => out.put(&text[start..end])?,
            Some(digit @ b'1'..=b'9') => {
                match *captures.get(usize::from(digit - b'1')).ok_or(PatternError::NoSuchCapture)? {
                    Capture::Text(start, end) => out.put(&text[start..end])?,
                    Capture::Open(at) | Capture::Position(at) => put_number(meter, out, at as f64 + 1.0)?,
                }
            }
            other => out.put(&[other.unwrap_or(*byte)])?,
        }
    }
    Ok(())
}

/// Appends the replacement that the third argument gives, which is a function or a table.
fn put_computed(
    stack: &mut Stack<'_>,
    out: &mut Buffer<'_>,
    found: Match<'_>,
    captures: &[Capture],
) -> Result<()> {
    let ((text, start, end), result) = (found, stack.top() + 1);
    let is_table = stack.kind(3) == Kind::Table;
    if is_table {
        stack.push_registered(registry::INDEX)?;
    }
    stack.push_copy(3)?;
    push_captures(stack, text, if is_table { &captures[..1] } else { captures })?;
    stack.call(result)?;
    match stack.kind(result) {
        _ if !stack.is_true(result) => out.put(&text[start..end])?,
        Kind::Text => out.put(stack.text(result).unwrap_or_default())?,
        Kind::Number => put_number(stack.meter, out, stack.number_argument(result)?)?,
        other => return Err(Error::new(format!("invalid replacement value (a {})", other.name()))),
    }
    stack.truncate(result - 1);
    Ok(())
}

fn put_number(meter: &Meter, out: &mut Buffer<'_>, number: f64) -> Result<()> {
    meter.charge(NUMBER_WORK)?;
    Ok(out.put(numbers::text(number, LUA_DIGITS).as_bytes())?)
}

/// `string.rep`.
fn repeat(stack: &mut Stack<'_>) -> Result<Index> {
    let (text, count) = (stack.text_argument(1)?, stack.integer_argument(2)?.max(0) as usize);
    let mut held = Held::new(stack.meter);
    held.add(text.len().saturating_mul(count))?;
    stack.push_text(if text.is_empty() { Vec::new() } else { text.repeat(count) }).map(|_| 1)
}
