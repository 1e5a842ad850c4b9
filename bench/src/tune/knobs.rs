//! The keys of `node.toml` that `tune` may change, and their values.

use std::ops::Index;

use anyhow::{Result, anyhow};
use logdrive::api::CoreSettings;
use logdrive_config::{Bytes, Setting};
use logdrive_db::lower::server::config::NodeConfig;

use crate::cli::{RunArgs, Switch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Knob {
    Writes,
    Batch,
    Linger,
    EveryEntries,
    EveryBytes,
    AtOnce,
    SnapshotRate,
    Cores,
    Pin,
    Spin,
    StoreMemory,
    /// Of the whole node; 0 stands for no key.
    Budget,
    GroupLog,
}

/// The value of [`Knob::Pin`] that stands for no key.
pub(super) const UNPINNED: i64 = -1;

impl Knob {
    pub(super) const ALL: [Knob; 13] = {
        use Knob::*;
        [
            Writes,
            Batch,
            Linger,
            EveryEntries,
            EveryBytes,
            AtOnce,
            SnapshotRate,
            Cores,
            Pin,
            Spin,
            StoreMemory,
            Budget,
            GroupLog,
        ]
    };
    /// Only a node with its state on disk gets other values for these.
    pub(super) const ON_DISK: [Knob; 3] = [Knob::StoreMemory, Knob::Budget, Knob::GroupLog];
    pub(super) const BATCHES: [Knob; 3] = [Knob::Writes, Knob::Batch, Knob::Linger];
    pub(super) const SNAPSHOTS: [Knob; 4] =
        [Knob::EveryEntries, Knob::EveryBytes, Knob::AtOnce, Knob::SnapshotRate];

    /// Its table and key, and the option of `run` that stands for it.
    fn names(self) -> (Option<&'static str>, &'static str, Option<&'static str>) {
        match self {
            Knob::Writes => (Some("log"), "writes_in_flight", Some("--writes-in-flight")),
            Knob::Batch => (Some("log"), "batch_bytes", Some("--batch-bytes")),
            Knob::Linger => (Some("log"), "batch_bytes_min", Some("--batch-bytes-min")),
            Knob::EveryEntries => (Some("snapshots"), "every_entries", Some("--snapshot-every")),
            Knob::EveryBytes => (Some("snapshots"), "every_bytes", None),
            Knob::AtOnce => (Some("snapshots"), "at_once", None),
            Knob::SnapshotRate => (Some("snapshots"), "bytes_per_s", None),
            Knob::Cores => (None, "cores", Some("--cores-per-node")),
            Knob::Pin => (None, "pin_from", Some("--pin")),
            Knob::Spin => (None, "spin_us", Some("--spin-us")),
            Knob::StoreMemory => (Some("store"), "memory_bytes", None),
            Knob::Budget => (Some("log"), "budget_bytes", None),
            Knob::GroupLog => (Some("snapshots"), "group_log_bytes", None),
        }
    }

    pub(super) fn table(self) -> Option<&'static str> {
        self.names().0
    }

    pub(super) fn key(self) -> &'static str {
        self.names().1
    }

    /// The key with its table.
    pub(super) fn name(self) -> String {
        self.setting("").name()
    }

    pub(super) fn named(name: &str) -> Option<Knob> {
        Knob::ALL.into_iter().find(|knob| knob.name() == name)
    }

    pub(super) fn setting(self, value: impl ToString) -> Setting {
        Setting {
            table: self.table().map(str::to_owned),
            key: self.key().to_owned(),
            value: value.to_string(),
        }
    }

    /// Splits options of `run` into the knobs that they set, and all other options.
    pub(super) fn extract(options: &[String]) -> (Vec<Knob>, Vec<String>) {
        let (mut knobs, mut others, mut rest) = (Vec::new(), Vec::new(), options);
        while let [word, after @ ..] = rest {
            let (name, value, after_value) = match (word.split_once('='), after) {
                (Some((name, value)), _) => (name, value, after),
                (None, [value, after @ ..]) => (word.as_str(), value.as_str(), after),
                (None, []) => (word.as_str(), "", after),
            };
            let set = value.parse::<Setting>().ok().filter(|_| name == "--set");
            let is_named = |knob: &Knob| {
                knob.names().2 == Some(name)
                    || set.as_ref().is_some_and(|set| *set == knob.setting(&set.value))
            };
            let knob = Knob::ALL.into_iter().find(is_named);
            knobs.extend(knob);
            others.extend(knob.is_none().then(|| word.clone()));
            rest = if knob.is_some() { after_value } else { after };
        }
        (knobs, others)
    }
}

/// A value for each knob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Settings([i64; Knob::ALL.len()]);

impl Default for Settings {
    fn default() -> Settings {
        Settings::new(&CoreSettings::default(), 1, UNPINNED, 0)
    }
}

impl Index<Knob> for Settings {
    type Output = i64;

    fn index(&self, knob: Knob) -> &i64 {
        &self.0[knob as usize]
    }
}

impl Settings {
    fn new(core: &CoreSettings, cores: u16, pin_from: i64, spin_us: u64) -> Settings {
        Settings(Knob::ALL.map(|knob| match knob {
            Knob::Writes => core.wal.writes_in_flight.into(),
            Knob::Batch => core.wal.batch_bytes_max.into(),
            Knob::Linger => core.wal.batch_bytes_min.into(),
            Knob::EveryEntries => core.snapshots.every_entries as i64,
            Knob::EveryBytes => core.snapshots.every_bytes as i64,
            Knob::AtOnce => core.snapshots.at_once.into(),
            Knob::SnapshotRate => core.snapshots.files.snapshot_bytes_per_s as i64,
            Knob::Cores => cores.into(),
            Knob::Pin => pin_from,
            Knob::Spin => spin_us as i64,
            Knob::StoreMemory => logdrive_store::Options::new("").memory_bytes as i64,
            Knob::Budget => 0,
            Knob::GroupLog => core.snapshots.group_log_bytes_max as i64,
        }))
    }

    /// What these options of `run` amount to. Unlike `run`, a node is not pinned by default.
    pub(super) fn of(arguments: &RunArgs) -> Result<Settings> {
        let cluster = &arguments.cluster;
        let pin_from = if cluster.pin == Switch::On { cluster.pin_from as i64 } else { UNPINNED };
        // A database checks its keys itself.
        let mut flags = arguments.clone();
        flags.cluster.set.retain(|_| !arguments.is_database());
        let mut settings =
            Settings::new(&flags.engine_keys()?.core, cluster.cores_per_node, pin_from, cluster.spin_us);
        for set in &cluster.set {
            let is_open = |knob: &Knob| arguments.is_database() || Knob::ON_DISK.contains(knob);
            if let Some(knob) = Knob::named(&set.name()).filter(is_open) {
                let Bytes(value) = Bytes::parse(&set.value).map_err(|why| anyhow!("--set {set}: {why}"))?;
                settings.0[knob as usize] = value as i64;
            }
        }
        Ok(settings)
    }

    /// What a node takes from its file. `cores = "auto"` counts as 1.
    pub(super) fn of_node(config: &NodeConfig) -> Settings {
        let engine = &config.engine;
        let pin_from = engine.pin_from.map_or(UNPINNED, |cpu| cpu as i64);
        Settings::new(&engine.core, engine.cores, pin_from, engine.spin_us).with(&[
            (Knob::StoreMemory, config.store.options.memory_bytes as i64),
            (Knob::Budget, config.log_budget_bytes as i64),
        ])
    }

    pub(super) fn with(mut self, changes: &[(Knob, i64)]) -> Settings {
        changes.iter().for_each(|&(knob, value)| self.0[knob as usize] = value);
        self
    }

    pub(super) fn changes_from(&self, other: &Settings) -> Vec<(Knob, i64)> {
        Knob::ALL
            .into_iter()
            .filter(|&knob| self[knob] != other[knob])
            .map(|knob| (knob, self[knob]))
            .collect()
    }

    pub(super) fn describe_changes_from(&self, other: &Settings) -> String {
        let word = |(knob, value): (Knob, i64)| format!("{}={value}", knob.key());
        self.changes_from(other).into_iter().map(word).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn name(&self) -> String {
        let defaults = Settings::default();
        if *self == defaults { "defaults".to_owned() } else { self.describe_changes_from(&defaults) }
    }

    pub(super) fn differ_in_snapshots(&self, other: &Settings) -> bool {
        Knob::SNAPSHOTS.into_iter().any(|knob| self[knob] != other[knob])
    }

    /// The options of `run` that have the same effect.
    pub(super) fn options(&self) -> Vec<String> {
        let option = |(knob, value): (Knob, i64)| format!("--set={}", knob.setting(value));
        let changes = self.changes_from(&Settings::default());
        std::iter::once("--pin=off".to_owned()).chain(changes.into_iter().map(option)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::words;

    #[test]
    fn options_reproduce_the_settings() {
        let changed = Settings([1, 4096, 2048, 20, 1 << 20, 8, 1 << 30, 3, 0, 50, 8 << 20, 1 << 30, 4 << 20]);
        assert_eq!(changed.changes_from(&Settings::default()).len(), Knob::ALL.len());
        for settings in [Settings::default(), changed] {
            assert_eq!(Settings::of(&RunArgs::from_options(&settings.options()).unwrap()).unwrap(), settings);
        }
    }

    #[test]
    fn knobs_are_taken_out_of_the_options_in_every_spelling() {
        let line = "--preload --batch-bytes 4k --value=1k --pin=on --set snapshots.at_once=1 --set snapshots.kept=0 --set=cores=2";
        let (knobs, others) = Knob::extract(&words(line));
        assert_eq!(knobs, [Knob::Batch, Knob::Pin, Knob::AtOnce, Knob::Cores]);
        assert_eq!(others, words("--preload --value=1k --set snapshots.kept=0"));
    }
}
