//! The keys that a file sets, and where.

use std::collections::BTreeMap;
use std::ops::Range;

use logdrive_config::{Problem, Source};
use toml::de::{DeTable, DeValue};

use super::environment::variables_in;

/// A key of the file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Written {
    /// Without quotes, and with its variables replaced.
    pub value: String,
    pub line: usize,
    pub variables: Vec<String>,
    pub warning: Option<String>,
}

/// The place and the value of each key. Those of `[[nodes]]` are named as in `nodes.2.zone`.
pub(super) type Found = BTreeMap<String, (Range<usize>, String)>;

pub(super) fn find(prefix: &str, table: &DeTable<'_>, found: &mut Found) {
    for (key, value) in table.iter() {
        let name = format!("{prefix}{}", key.get_ref());
        match value.get_ref() {
            DeValue::Table(table) => find(&format!("{name}."), table, found),
            DeValue::Array(entries) if name == "nodes" => {
                for entry in entries.iter().filter_map(|entry| entry.get_ref().as_table()) {
                    let id = entry.get("id").map(|id| text(id.get_ref())).unwrap_or_default();
                    find(&format!("nodes.{id}."), entry, found);
                }
            }
            other => _ = found.insert(name, (value.span(), text(other))),
        }
    }
}

fn text(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Integer(it) => {
            i128::from_str_radix(it.as_str(), it.radix()).map(|it| it.to_string()).unwrap_or_default()
        }
        DeValue::Boolean(it) => it.to_string(),
        DeValue::Array(items) => Vec::from_iter(items.iter().map(|item| text(item.get_ref()))).join(", "),
        other => other.as_str().unwrap_or_default().trim().to_owned(),
    }
}

pub(super) fn describe(found: Found, source: &Source, warnings: &[Problem]) -> BTreeMap<String, Written> {
    let written = |(span, value): (Range<usize>, String)| Written {
        value,
        line: source.place(span.start).0,
        warning: warnings.iter().find(|it| it.is_at(&span)).map(|it| it.line_and_text().1),
        variables: variables_in(source.text().get(span).unwrap_or_default()),
    };
    found.into_iter().map(|(key, it)| (key, written(it))).collect()
}
