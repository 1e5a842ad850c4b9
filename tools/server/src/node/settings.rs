//! Puts the edits of `node.toml` in force on a running node, and finds those that wait for a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use logdrive::core::Tuning;
use logdrive::runtime::Tuner;
use logdrive_catalog::CatalogService;

use super::monitor::Monitor;
use super::store::StoreHooks;
use crate::base::product::Keyspace;
use crate::config::values::{KeyValue, values};
use crate::config::{NodeConfig, Written};
use crate::diagnosis::report::Setting;

/// The settings of a running node, and the parts that use them.
pub(super) struct LiveSettings {
    in_force: NodeConfig,
    listed: BTreeMap<String, Setting>,
    engine: Tuner,
    catalog: CatalogService,
    store: Option<Weak<dyn StoreHooks>>,
    monitor: Arc<Monitor>,
}

impl LiveSettings {
    pub(super) fn new(
        in_force: NodeConfig,
        engine: Tuner,
        catalog: CatalogService,
        store: Option<Weak<dyn StoreHooks>>,
        monitor: Arc<Monitor>,
    ) -> LiveSettings {
        let listed = list(&in_force, &in_force);
        monitor.set_settings(&in_force, listed.clone());
        LiveSettings { in_force, listed, engine, catalog, store, monitor }
    }

    /// `file` is valid, and its `[security]` is in force.
    pub(super) fn follow(&mut self, file: &NodeConfig) {
        let (config, rate) = (&mut self.in_force, file.store.options.scrub_bytes_per_s);
        let store_follows = rate == config.store.options.scrub_bytes_per_s
            || self.store.as_ref().and_then(Weak::upgrade).is_some_and(|store| store.follow_scrub_rate(rate));
        adopt(config, file, store_follows);
        let listed = list(config, file);
        if listed == self.listed {
            return;
        }
        let mut tuning = Tuning::of(&config.engine.core);
        tuning.exact_triggers = config.exact_triggers;
        tuning.large_write_percent = config.large_write_percent;
        tuning.compare_interval = config.compare_interval;
        self.engine.set(tuning);
        self.catalog.retune(placement(config));
        for (key, now) in &listed {
            log_change(key, &self.listed.remove(key).unwrap_or_default(), now);
        }
        self.monitor.set_settings(config, listed.clone());
        self.listed = listed;
    }
}

pub(super) fn placement(config: &NodeConfig) -> logdrive_catalog::Options {
    let keyspace = config.program.product.keyspace;
    let mut options = match keyspace {
        Keyspace::Ranges => logdrive_catalog::Options::for_key_ranges(&config.engine),
        Keyspace::Slots | Keyspace::Plain => logdrive_catalog::Options::new(&config.engine),
    };
    options.has_slots = keyspace == Keyspace::Slots;
    options.zone = config.monitoring.zones.get(&options.node).cloned();
    options.region = config.monitoring.regions.get(&options.node).cloned();
    options.policy = config.policy.clone();
    options.replace_after = config.replace_after;
    options
}

/// Takes from `file` what a running node can change.
fn adopt(config: &mut NodeConfig, file: &NodeConfig, store_follows: bool) {
    let (core, new, mut waiting) = (&mut config.engine.core, &file.engine.core, Vec::new());
    // A start would have made larger segments for such batches.
    if 2 * u64::from(new.wal.batch_bytes_max) > core.wal.segment_bytes {
        waiting.extend(["log.batch_bytes", "log.batch_bytes_min"]);
    } else {
        core.wal.batch_bytes_max = new.wal.batch_bytes_max;
        core.wal.batch_bytes_min = new.wal.batch_bytes_min;
    }
    core.wal.writes_in_flight = new.wal.writes_in_flight;
    core.wal.reclaim_bytes_per_s = new.wal.reclaim_bytes_per_s;
    core.wal.scrub_bytes_per_s = new.wal.scrub_bytes_per_s;
    core.wal.scrub_interval_s = new.wal.scrub_interval_s;
    core.snapshots = new.snapshots.clone();
    if file.written.contains_key("snapshots.transfer_bytes_per_s") {
        // The cores that run share it, whatever the file says of their number.
        let of_node = new.snapshots.transfer_bytes_per_s * u64::from(file.engine.cores);
        core.snapshots.transfer_bytes_per_s = of_node.div_ceil(config.engine.cores.into());
    }
    if store_follows {
        config.store.options.scrub_bytes_per_s = file.store.options.scrub_bytes_per_s;
    } else {
        waiting.push("store.scrub_bytes_per_s");
    }
    (config.exact_triggers, config.compare_interval) = (file.exact_triggers, file.compare_interval);
    (config.policy, config.replace_after) = (file.policy.clone(), file.replace_after);
    (config.large_write_percent, config.security) = (file.large_write_percent, file.security.clone());
    for (key, it) in values(file) {
        let [old, new] = [&*config, file].map(|it| it.written.get(&key).cloned());
        let written = match (old, new) {
            (_, new) if it.is_live && !waiting.contains(&key.as_str()) => new,
            (Some(old), Some(new)) if old.value == new.value => Some(Written { line: new.line, ..old }),
            _ => continue,
        };
        config.written.remove(&key);
        config.written.extend(written.map(|written| (key, written)));
    }
}

fn list(config: &NodeConfig, file: &NodeConfig) -> BTreeMap<String, Setting> {
    let (in_force, in_file) = (values(config), values(file));
    let setting = |key: &String| {
        let (old, new) = (config.written.get(key), file.written.get(key));
        let value = |all: &BTreeMap<String, KeyValue>| all.get(key).map(|it| it.value.clone());
        // Only a start finds out what `auto` stands for.
        let differs = value(&in_force) != value(&in_file) || key == "cores" && file.auto_cores;
        let waits = differs && old.map(|it| &it.value) != new.map(|it| &it.value);
        // A warning about a path quotes it, and this one may be a pasted secret.
        let warned = if waits { new } else { old }.filter(|_| !key.starts_with("security."));
        Setting {
            value: value(&in_force).unwrap_or_default(),
            live: in_force.get(key).is_some_and(|it| it.is_live),
            line: old.map(|it| it.line),
            variables: old.map(|it| it.variables.clone()).unwrap_or_default(),
            after_restart: waits.then(|| new.map_or("the default", |it| &it.value).to_owned()),
            warning: warned.and_then(|it| it.warning.clone()),
        }
    };
    // Nodes join and leave by command, so no restart is due for an entry that is added or deleted.
    let is_listed = |key: &&String| match key.rsplit_once('.').filter(|_| key.starts_with("nodes.")) {
        Some((entry, name)) => {
            name != "id" && [config, file].iter().all(|it| it.written.contains_key(&format!("{entry}.id")))
        }
        None => true,
    };
    let keys = BTreeSet::from_iter(in_force.keys().chain(in_file.keys()).filter(is_listed));
    keys.into_iter().map(|key| (key.clone(), setting(key))).collect()
}

fn log_change(key: &str, before: &Setting, now: &Setting) {
    if now.live && now.value != before.value {
        tracing::info!(key, from = before.text(key), to = now.text(key), "a setting has changed");
    }
    if let Some(to) = now.after_restart.as_deref().filter(|_| now.after_restart != before.after_restart) {
        tracing::info!(key, from = now.text(key), to, "an edit waits for a restart");
    }
    if let Some(warning) = now.warning.as_ref().filter(|_| now.warning != before.warning) {
        tracing::warn!(key, "{warning}");
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{Machine, Program, parse};

    fn config(lines: &str) -> NodeConfig {
        let node = "nodes = [{ id = 1, peers = 'localhost:1', clients = 'localhost:2' }]";
        let text = format!("{lines}\ncluster = 1\nnode = 1\ndirectory = 'data'\n{node}");
        parse(&Program::rows(), "node.toml", text, Path::new(""), Machine::Any).unwrap().0
    }

    /// The settings after an edit, and the keys that wait.
    fn edit(before: &str, after: &str) -> (BTreeMap<String, Setting>, String) {
        let (mut running, file) = (config(before), config(after));
        adopt(&mut running, &file, true);
        let listed = list(&running, &file);
        let waiting =
            listed.iter().filter_map(|(key, it)| Some(format!("{key}={} ", it.after_restart.as_ref()?)));
        (listed.clone(), waiting.collect())
    }

    #[test]
    fn every_live_number_follows_the_file_and_returns_to_its_default() {
        let defaults = edit("", "").0;
        for (key, default) in defaults.iter().filter(|(_, it)| it.live && it.value.is_u64()) {
            let other = default.value.as_u64().unwrap().checked_sub(1).unwrap_or(1);
            let line = format!("{key} = {other}");
            let (listed, waiting) = edit("", &line);
            assert_eq!(
                (listed[key].value.as_u64(), listed[key].line, &*waiting),
                (Some(other), Some(1), ""),
                "{key}"
            );
            assert_eq!(edit(&line, "").0, defaults, "{key}");
        }
    }

    #[test]
    fn only_real_changes_wait_for_a_restart() {
        for (before, after, waiting) in [
            ("", "cores = 2", "cores=2 "),
            ("", "cores = 'auto'", "cores=auto "),
            ("store.memory_bytes = '8MiB'", "", "store.memory_bytes=the default "),
            ("store.memory_bytes = '8MiB'", "store.memory_bytes = '8192 KiB'\ncores = 1", ""),
            (
                "log.segment_bytes = '2MiB'",
                "log.batch_bytes = '4MiB'",
                "log.batch_bytes=4MiB log.segment_bytes=the default ",
            ),
        ] {
            assert_eq!(edit(before, after).1, waiting);
        }
    }

    #[test]
    fn running_cores_share_the_transfer_rate() {
        let listed = edit("cores = 4", "snapshots.transfer_bytes_per_s = '${env:LOGDRIVE_UNSET:-4000}'").0;
        let rate = &listed["snapshots.transfer_bytes_per_s"];
        assert_eq!((rate.value.as_u64(), rate.variables.concat()), (Some(4000), "LOGDRIVE_UNSET".to_owned()));
    }

    #[test]
    fn pasted_key_is_not_shown() {
        let listed = edit("", "security = { tls = 'off', key = 'SECRET' }").0;
        assert!(listed["security.key"].line.is_some() && !format!("{listed:?}").contains("SECRET"));
        let mut warned = config("security = { tls = 'off', key = 'SECRET' }");
        warned.written.get_mut("security.key").unwrap().warning = Some("SECRET ends with a space".to_owned());
        assert_eq!(list(&warned, &warned)["security.key"].warning, None);
    }
}
