//! Numbers written as strings: `"1"`, `"30ms"`, `"1.5 GiB"`.
//!
//! The tables declare plain integers, and each key's name gives its unit. When deserialization meets a string instead, the string
//! is converted in the parsed document and deserialization restarts. Every numeric key therefore accepts the same forms.

use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue, Deserializer};

use super::{Problem, Source, text};
use crate::base::units::{Bytes, duration_in};

/// Reads a file into its tables.
pub(super) fn deserialize<T: DeserializeOwned>(source: &Source) -> Result<T, Problem> {
    let parsed = DeTable::parse(source.text()).map_err(|error| text::syntax_problem(source, &error))?;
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

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    #[test]
    fn quoted_numbers_and_units_are_parsed() {
        let text = r#"
            cluster = "7"
            node = "1"
            directory = "1"
            nodes = [{ id = "1", peers = "localhost:1", clients = "localhost:2", zone = "2" }]
            timing = { heartbeat_ms = "30ms", election_base_ms = "1.5 s" }
            log = { budget_bytes = "1.5 GiB", scrub_interval_s = "2h" }
            snapshots = { slice_interval_us = "0.1ms" }
            clients = { output_bytes_max = "2 mib", park_ms = "1 min", connections_max = " 12 " }
        "#;
        let (config, _) = crate::config::parse("node.toml", text.to_owned(), Path::new("")).unwrap();
        let (core, clients) = (&config.engine.core, &config.frontend.limits);
        assert_eq!((config.engine.cluster, config.engine.dir.as_path()), (7, Path::new("1")));
        assert_eq!(
            [core.shard.heartbeat_interval, core.shard.election_base],
            [30, 1_500].map(Duration::from_millis)
        );
        assert_eq!((config.log_budget_bytes, core.wal.scrub_interval_s), (3 << 29, 7_200));
        assert_eq!(core.snapshots.slice_interval, Duration::from_micros(100));
        assert_eq!(
            (clients.output_bytes_max, clients.park_ms, clients.connections_max),
            (2 << 20, 60_000, 12)
        );
    }
}
