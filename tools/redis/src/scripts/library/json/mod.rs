//! `cjson`, with the results and messages of Redis's. Strings are bytes, and need not be UTF-8.

mod decode;
mod encode;

use std::ops::RangeInclusive;

use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::numbers::LUA_DIGITS;
use crate::scripts::session::JsonSettings;

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("encode", |stack| check_count(stack).and_then(|()| encode::encode(stack))),
    ("decode", |stack| check_count(stack).and_then(|()| decode::decode(stack))),
    ("encode_sparse_array", |stack| {
        let convert: Setting = (Range::Choice(2), |it| &mut it.converts_sparse);
        configure(stack, &[convert, (ANY, |it| &mut it.sparse_ratio), (ANY, |it| &mut it.sparse_safe)])
    }),
    ("encode_max_depth", |stack| configure(stack, &[(POSITIVE, |it| &mut it.encode_depth_max)])),
    ("decode_max_depth", |stack| configure(stack, &[(POSITIVE, |it| &mut it.decode_depth_max)])),
    ("encode_number_precision", |stack| configure(stack, &[(DIGITS, |it| &mut it.digits)])),
    ("encode_keep_buffer", |stack| configure(stack, &[(Range::Choice(2), |it| &mut it.keeps_buffer)])),
    ("encode_invalid_numbers", |stack| configure(stack, &[(Range::Choice(3), |it| &mut it.encodes_invalid)])),
    ("decode_invalid_numbers", |stack| configure(stack, &[(Range::Choice(2), |it| &mut it.decodes_invalid)])),
];

const CHOICES: [&str; 3] = ["off", "on", "null"];
const ANY: Range = Range::Integer(0..=i32::MAX as i64);
const POSITIVE: Range = Range::Integer(1..=i32::MAX as i64);
const DIGITS: Range = Range::Integer(1..=LUA_DIGITS as i64);

/// The values of a setting.
enum Range {
    Integer(RangeInclusive<i64>),
    /// This many of [`CHOICES`]. The first two are also false and true.
    Choice(usize),
}

type Setting = (Range, fn(&mut JsonSettings) -> &mut usize);

fn check_count(stack: &Stack<'_>) -> Result<()> {
    if stack.top() == 1 { Ok(()) } else { Err(Error::Argument(1, "expected 1 argument".into())) }
}

/// Changes the settings for which there is an argument, and returns them all.
fn configure(stack: &mut Stack<'_>, settings: &[Setting]) -> Result<Index> {
    let (count, given, mut json) = (settings.len() as Index, stack.top(), stack.session.json.get());
    if given > count {
        return Err(Error::Argument(count + 1, "found too many arguments".into()));
    }
    for (n, (range, field)) in (1..).zip(settings) {
        let value = field(&mut json);
        if n <= given && !stack.lacks(n) {
            *value = read_setting(stack, n, range)?;
        }
        match (range, *value) {
            (Range::Integer(_), number) => stack.push_number(number as f64)?,
            (Range::Choice(_), choice @ (0 | 1)) => stack.push_boolean(choice == 1)?,
            (Range::Choice(_), choice) => stack.push_text(CHOICES[choice])?,
        };
    }
    stack.session.json.set(json);
    Ok(count)
}

fn read_setting(stack: &mut Stack<'_>, n: Index, range: &Range) -> Result<usize> {
    match range {
        Range::Integer(range) => match stack.integer_argument(n)? {
            number if range.contains(&number) => Ok(number as usize),
            _ => {
                let text = format!("expected integer between {} and {}", range.start(), range.end());
                Err(Error::Argument(1, text.into()))
            }
        },
        Range::Choice(_) if stack.kind(n) == Kind::Boolean => Ok(stack.is_true(n).into()),
        Range::Choice(count) => {
            let name = stack.text_argument(n)?;
            let choice = CHOICES[..*count].iter().position(|choice| choice.as_bytes() == name);
            choice.ok_or_else(|| Error::Argument(n, "invalid option".into()))
        }
    }
}
