//! Numbers written as strings: `"1"`, `"30ms"`, `"1.5 GiB"`.
//!
//! The tables declare plain integers, and each key's name gives its unit. When deserialization meets a string instead, the string
//! is converted in the parsed document and deserialization restarts. Every numeric key therefore accepts the same forms.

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
    let mut parsed = DeTable::parse(source.text()).map_err(|error| text::syntax_problem(source, &error))?;
    rewrite(parsed.get_mut())?;
    let mut converted: Vec<(Range<usize>, String)> = Vec::new();
    // Each round replaces one string, so the loop terminates.
    loop {
        let mut document = parsed.clone();
        for (span, digits) in &converted {
            let (_, value) = find(document.get_mut(), span).expect("an earlier round found it there");
            *value = DeValue::parse(digits).expect("digits are an integer").into_inner();
        }
        let error = match T::deserialize(Deserializer::from(document.clone())) {
            Ok(file) => return Ok(file),
            Err(error) => error,
        };
        let unexplained = || text::shape_problem(source, &error);
        let wants_number = error
            .message()
            .rsplit_once(", expected ")
            .is_some_and(|(_, kind)| matches!(kind, "u8" | "u16" | "u32" | "u64" | "usize"));
        let span = error.span().filter(|_| wants_number).ok_or_else(unexplained)?;
        let (key, value) = find(document.get_mut(), &span).ok_or_else(unexplained)?;
        let written =
            value.as_str().map(str::trim).filter(|text| text.starts_with(|c: char| c.is_ascii_digit()));
        let written = written
            .ok_or_else(|| unexplained().with_help(format!("`{key}` must be a non-negative integer")))?;
        let number = convert(&key, written).map_err(|reason| Problem::error(source, span.clone(), reason))?;
        drop(document);
        converted.push((span, number.to_string()));
    }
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
    if let Ok(number) = written.parse() {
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
