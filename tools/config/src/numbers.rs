//! Values as people write them: `"1"`, `"30ms"`, `"1.5 GiB"`, `"yes"`, `"JSON"`.
//!
//! The tables declare plain integers, booleans and enums, and each key's name gives its unit. When deserialization meets another form,
//! the value is converted in the parsed document and deserialization restarts. All keys of a type therefore accept the same forms.

use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue, Deserializer};

use crate::problem::{Problem, Source};
use crate::text;
use crate::units::{Bytes, duration_in};

/// Reads a file into its tables.
pub fn deserialize<T: DeserializeOwned>(source: &Source) -> Result<T, Problem> {
    deserialize_with(source, |_| Ok(()))
}

/// Like [`deserialize`], after `rewrite` has changed the parsed document.
pub fn deserialize_with<T: DeserializeOwned>(
    source: &Source,
    rewrite: impl FnOnce(&mut DeTable<'_>) -> Result<(), Problem>,
) -> Result<T, Problem> {
    let toml = text::with_lowercase_booleans(source.text());
    let mut parsed = DeTable::parse(&toml).map_err(|error| text::syntax_problem(source, &error))?;
    rewrite(parsed.get_mut())?;
    let mut converted: Vec<(Range<usize>, String)> = Vec::new();
    // Each round replaces another value, so the loop terminates.
    loop {
        let mut document = parsed.clone();
        for (span, canonical) in &converted {
            let (_, value) = find(document.get_mut(), span).expect("an earlier round found it there");
            *value = DeValue::parse(canonical).expect("it was written as TOML").into_inner();
        }
        let error = match T::deserialize(Deserializer::from(document.clone())) {
            Ok(file) => return Ok(file),
            Err(error) => error,
        };
        let unexplained = || text::shape_problem(source, &error);
        let span = error
            .span()
            .filter(|span| converted.iter().all(|(done, _)| done != span))
            .ok_or_else(unexplained)?;
        let (key, value) = find(document.get_mut(), &span).ok_or_else(unexplained)?;
        let written = match &*value {
            DeValue::Integer(integer) if integer.radix() == 10 => integer.as_str(),
            value => value.as_str().unwrap_or_default().trim(),
        };
        let expected = error.message().rsplit_once(", expected ").map_or(error.message(), |(_, kind)| kind);
        let canonical = match expected {
            _ if written.contains('$') => {
                return Err(unexplained().with_help("write a variable as ${env:NAME}"));
            }
            "u8" | "u16" | "u32" | "u64" | "usize" if written.starts_with(|c: char| c.is_ascii_digit()) => {
                convert(&key, written)
                    .map_err(|reason| Problem::error(source, span.clone(), reason))?
                    .to_string()
            }
            "u8" | "u16" | "u32" | "u64" | "usize" => {
                let other = if key == "cores" { ", or \"auto\"" } else { "" };
                return Err(unexplained().with_help(format!("`{key}` must be a non-negative integer{other}")));
            }
            "a boolean" => {
                boolean(written).ok_or_else(|| unexplained().with_help("write true or false"))?.to_string()
            }
            _ => toml::Value::from(choice(expected, written).ok_or_else(unexplained)?).to_string(),
        };
        drop(document);
        converted.push((span, canonical));
    }
}

fn boolean(written: &str) -> Option<bool> {
    match written.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// The word among those quoted in `expected` that differs from `written` only in case and separators.
fn choice<'a>(expected: &'a str, written: &str) -> Option<&'a str> {
    let plain = |word: &str| word.to_ascii_lowercase().replace(['-', '_'], "");
    expected.split(['`', '"']).skip(1).step_by(2).find(|word| plain(word) == plain(written))
}

/// Finds the key and the value at `span`.
fn find<'t, 'i>(table: &'t mut DeTable<'i>, span: &Range<usize>) -> Option<(String, &'t mut DeValue<'i>)> {
    table.iter_mut().find_map(|(key, value)| match (value.span() == *span, value.get_mut()) {
        (true, value) => Some((key.get_ref().to_string(), value)),
        (false, DeValue::Table(table)) => find(table, span),
        (false, DeValue::Array(items)) => items.iter_mut().find_map(|item| match item.get_mut() {
            DeValue::Table(table) => find(table, span),
            _ => None,
        }),
        (false, _) => None,
    })
}

/// A number in the unit of its key.
fn convert(key: &str, written: &str) -> Result<u64, String> {
    let bare = written.strip_suffix('%').filter(|_| key.ends_with("_percent")).unwrap_or(written);
    if let Ok(number) = bare.trim_end().replace('_', "").parse() {
        return Ok(number);
    }
    if key.split('_').any(|word| word == "bytes") {
        return Bytes::parse(written).map(|bytes| bytes.0);
    }
    match key.rsplit_once('_') {
        Some((name, unit @ ("us" | "ms" | "s"))) if !name.ends_with("_per") => duration_in(unit, written),
        _ => Err(format!("`{key}` is {written:?}, but it must be an integer without separators or a unit")),
    }
}
