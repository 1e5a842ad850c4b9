//! Keys of `node.toml` on a command line.

use std::fmt;
use std::str::FromStr;

use logdrive::api::CoreSettings;
use serde::Deserialize;
use toml::{Table, Value};

use crate::check::Check;
use crate::problem::{Problem, Source};
use crate::snapshots::Snapshots;
use crate::tables::{Limits, Log, Timing};

/// The keys that make a node part of its cluster. A program that starts nodes chooses them.
const IDENTITY: [&str; 5] = ["cluster", "node", "directory", "listen", "nodes"];

/// A key and its value, written as `snapshots.at_once=8` or `cores=2`. Strings need no quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The table, unless the key is at the top of the file.
    pub table: Option<String>,
    /// The key within it.
    pub key: String,
    /// The value as it was typed.
    pub value: String,
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Setting, String> {
        let expected = "expected a key of node.toml and a value, as in snapshots.at_once=8";
        let (name, value) = text.split_once('=').ok_or(expected)?;
        let (table, key) =
            name.trim().split_once('.').map_or((None, name.trim()), |(table, key)| (Some(table), key));
        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        let value = value.trim().trim_matches('"');
        if !is_name(key) || !table.is_none_or(is_name) || value.is_empty() || value.contains(char::is_control)
        {
            return Err(expected.to_owned());
        }
        if IDENTITY.contains(&table.unwrap_or(key)) || ["directory", "directories"].contains(&key) {
            return Err(format!("`{name}` cannot be set: it is chosen for each node"));
        }
        Ok(Setting { table: table.map(str::to_owned), key: key.to_owned(), value: value.to_owned() })
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name(), self.value)
    }
}

impl Setting {
    /// The key with its table.
    pub fn name(&self) -> String {
        self.table.as_ref().map_or(self.key.clone(), |table| format!("{table}.{}", self.key))
    }

    /// The value as TOML.
    pub fn to_value(&self) -> Value {
        let number = self.value.parse().map(Value::Integer).ok();
        number.or(self.value.parse().map(Value::Boolean).ok()).unwrap_or(Value::String(self.value.clone()))
    }

    /// Puts it into a file, in place of any other value of its key.
    pub fn insert_into(&self, file: &mut Table) {
        let table = match &self.table {
            Some(table) => file.entry(table).or_insert(Table::new().into()).as_table_mut(),
            None => Some(file),
        };
        if let Some(table) = table {
            table.insert(self.key.clone(), self.to_value());
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct EngineTables {
    timing: Timing,
    log: Log,
    snapshots: Snapshots,
    limits: Limits,
}

/// What keys of `[timing]`, `[log]`, `[snapshots]` and `[limits]` amount to.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EngineKeys {
    /// The settings of each core.
    pub core: CoreSettings,
    /// Whether the log's budget was set. A node's default depends on its file system.
    pub has_budget: bool,
    /// Whether the timeouts are derived from measurements.
    pub auto_timing: bool,
    /// The snapshot triggers that were set.
    pub exact_triggers: logdrive::core::ExactTriggers,
    /// How writes are made durable.
    pub durable_writes: logdrive_wal::DurableWrites,
    /// About values that work but are probably mistakes.
    pub warnings: Vec<String>,
}

impl EngineKeys {
    /// Checks settings as a node of `cores` would. The last value of a key counts.
    ///
    /// # Errors
    /// The first setting that a node would refuse, and why.
    pub fn new(settings: &[Setting], cores: u16) -> Result<EngineKeys, String> {
        let is_last = |at: usize| settings[at + 1..].iter().all(|later| later.name() != settings[at].name());
        let settings: Vec<&Setting> =
            (0..settings.len()).filter(|at| is_last(*at)).map(|at| &settings[at]).collect();
        let lines = settings.iter().map(|setting| format!("{} = {}\n", setting.name(), setting.to_value()));
        let source = Source::new("", lines.collect());
        let describe = |problem: &Problem| {
            let (line, text) = problem.line_and_text();
            settings.get(line - 1).map_or(text.clone(), |setting| format!("{setting}: {text}"))
        };
        let tables: EngineTables =
            crate::numbers::deserialize(&source).map_err(|problem| describe(&problem))?;
        let (mut check, mut core) =
            (Check { source: &source, problems: Vec::new() }, CoreSettings::default());
        check.timing(&tables.timing, &mut core);
        check.limits(&tables.limits, &mut core);
        check.snapshots(&tables.snapshots, &mut core, cores);
        let has_budget = check.log(&tables.log, cores, &mut core) > 0;
        if let Some(error) = check.problems.iter().find(|problem| problem.is_error()) {
            return Err(describe(error));
        }
        let durable_writes = tables.log.durable_writes.map(Into::into).unwrap_or_default();
        Ok(EngineKeys {
            core,
            has_budget,
            auto_timing: tables.timing.is_auto(),
            exact_triggers: tables.snapshots.exact_triggers(),
            durable_writes,
            warnings: check.problems.iter().map(describe).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use logdrive::snapshot::Compression;

    use super::*;

    fn keys(line: &str) -> Result<EngineKeys, String> {
        EngineKeys::new(&line.split(' ').map(str::parse).collect::<Result<Vec<_>, _>>()?, 2)
    }

    #[test]
    fn settings_apply_as_in_a_file_and_the_last_one_counts() {
        let line =
            "snapshots.at_once=1 log.budget_bytes=1.5GiB snapshots.compression=lz4 snapshots.at_once=8";
        let EngineKeys { core, has_budget, .. } = keys(line).unwrap();
        assert_eq!((core.snapshots.at_once, core.wal.budget_bytes, has_budget), (8, 3 << 28, true));
        assert_eq!(core.snapshots.files.compression, Compression::Lz4);
    }

    #[test]
    fn errors_name_the_setting() {
        for (line, words) in [
            (
                "log.writes_in_flight=2 snapshots.at_once=65",
                "snapshots.at_once=65: `snapshots.at_once` is 65; it must",
            ),
            ("log.writes_in_flight=2 snapshots.at_one=1", "snapshots.at_one=1: unknown field `at_one`"),
            ("log.budget_bytes=1G", "log.budget_bytes=1G: `G` is ambiguous"),
            ("nodes.id=1", "`nodes.id` cannot be set"),
            ("log.a]\n=1", "expected a key"),
        ] {
            let error = keys(line).unwrap_err();
            assert!(error.starts_with(words), "{error}");
        }
    }
}
