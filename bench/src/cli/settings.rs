//! `--set`, and the options that stand for keys of `node.toml`.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use logdrive_config::{AUTO_CORES, Bytes, EngineKeys, Setting, cores_per_node, parse_cores};

use super::run::{RunArgs, Switch};
use crate::machine::COMMAND_BYTES;

/// The tables that the benchmark's own nodes have.
const ENGINE_TABLES: [&str; 4] = ["timing", "log", "snapshots", "limits"];
const NODES_MAX: usize = 9;
/// As in `node.toml`.
const STORE_MEMORY_BYTES_MAX: u64 = 1 << 44;

impl RunArgs {
    /// Completes the options that were parsed from `words` with what follows from `--hosts` and `--set`.
    pub(crate) fn resolve(mut self, words: Vec<String>) -> Result<RunArgs> {
        let hosts = self.hosts.hosts.len();
        if hosts > 0 {
            ensure!(
                self.has_own_nodes(),
                "--hosts starts nodes of its own: leave out --on, or use --load-hosts"
            );
            ensure!(hosts <= NODES_MAX, "--hosts takes at most {NODES_MAX} servers");
            if !words.iter().any(|word| word.split('=').next() == Some("--nodes")) {
                self.cluster.nodes = hosts as u32;
            }
            ensure!(
                self.cluster.nodes as usize <= hosts,
                "--nodes {} needs as many --hosts",
                self.cluster.nodes
            );
            self.cluster.has_hosts = true;
        }
        if self.load.on == "process" && (hosts > 0 || self.restart) {
            self.load.on = "processes".to_owned();
        }
        self.words = words;
        for setting in std::mem::take(&mut self.cluster.set) {
            if !self.set_option(&setting).with_context(|| format!("--set {setting}"))? {
                self.cluster.set.push(setting);
            }
        }
        ensure!(
            hosts == 0 || self.cluster.cores_per_node != AUTO_CORES,
            "`auto` counts this machine's CPUs: with --hosts, give a number of cores"
        );
        self.cluster.cores_per_node = cores_per_node(self.cluster.cores_per_node, self.cluster.nodes);
        if self.has_own_nodes() && !self.cluster.set.is_empty() {
            let (core, cluster) = (self.engine_keys()?.core, &mut self.cluster);
            (cluster.log.writes_in_flight, cluster.snapshot_every) =
                (core.wal.writes_in_flight, core.snapshots.every_entries);
            (cluster.log.batch_bytes, cluster.log.batch_bytes_min) =
                (core.wal.batch_bytes_max, core.wal.batch_bytes_min);
        }
        Ok(self)
    }

    /// Returns whether the key is one that an option stands for alone.
    fn set_option(&mut self, setting: &Setting) -> Result<bool> {
        let (has_own_nodes, cluster) = (self.has_own_nodes(), &mut self.cluster);
        let number = |least: u64, most: u64| {
            let number = setting.value.parse().ok().filter(|number| (least..=most).contains(number));
            number.with_context(|| format!("it must be from {least} to {most}"))
        };
        match setting.name().as_str() {
            "groups" => cluster.groups = number(1, 1_000_000)?,
            "cores" => {
                cluster.cores_per_node =
                    parse_cores::<256>(&setting.value).map_err(|reason| anyhow!(reason))?
            }
            "timing.preset" => {
                cluster.timing = setting.value.parse().map_err(|reason: &str| anyhow!(reason))?
            }
            "disk_backend" => {
                cluster.disk_backend =
                    super::run::disk_backend(&setting.value).map_err(|reason| anyhow!(reason))?
            }
            "executor" => cluster.executor = setting.value.parse().map_err(|reason: &str| anyhow!(reason))?,
            _ if !has_own_nodes => return Ok(false),
            "store.engine" => {
                ensure!(
                    ["memory", "disk"].contains(&&*setting.value.to_lowercase()),
                    "expected memory or disk"
                );
                return Ok(false);
            }
            "store.memory_bytes" => return store_memory_bytes(setting).map(|_| false),
            "spin_us" => cluster.spin_us = number(0, 1_000_000)?,
            "pin_from" => (cluster.pin, cluster.pin_from) = (Switch::On, number(0, 959)? as usize),
            _ => match setting.table.as_deref() {
                Some(table) if ENGINE_TABLES.contains(&table) => return Ok(false),
                Some("clients" | "store" | "security") => {
                    bail!("only the Redis node has this key: add --on dev")
                }
                _ => bail!("node.toml has no such key; see docs/reference/configuration.md"),
            },
        }
        Ok(true)
    }

    fn setting(&self, name: &str) -> Option<&Setting> {
        self.cluster.set.iter().rfind(|setting| setting.name() == name)
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        self.setting("store.engine").is_some_and(|engine| engine.value.eq_ignore_ascii_case("disk"))
    }

    /// The settings of a store in `dir`.
    pub(crate) fn store_options(&self, dir: &Path) -> Result<logdrive_store::Options> {
        let mut options = logdrive_store::Options::new(dir);
        options.memory_bytes =
            self.setting("store.memory_bytes").map_or(Ok(options.memory_bytes), store_memory_bytes)?;
        Ok(options)
    }

    /// Whether the nodes that this run starts take snapshots only on request, and need them to cut their logs.
    pub(crate) fn snapshots_are_manual(&self) -> bool {
        let is_manual =
            |keys: EngineKeys| keys.core.snapshots.every_entries == 0 && keys.core.snapshots.every_bytes == 0;
        let applies = self.has_own_nodes()
            || self.load.on == "dev" && self.setting("snapshots.every_entries").is_some();
        applies && !self.is_on_disk() && self.engine_keys().is_ok_and(is_manual)
    }

    /// The engine's settings, checked as a node would check them.
    pub(crate) fn engine_keys(&self) -> Result<EngineKeys> {
        let (cluster, log) = (&self.cluster, &self.cluster.log);
        let payload =
            logdrive::api::CoreSettings::default().payload_bytes_max.max(self.value().max + COMMAND_BYTES);
        let options = [
            format!("timing.preset={}", cluster.timing),
            format!("limits.payload_bytes={payload}"),
            format!("log.writes_in_flight={}", log.writes_in_flight),
            format!("log.batch_bytes={}", log.batch_bytes),
            format!("log.batch_bytes_min={}", log.batch_bytes_min),
            format!("log.segment_bytes={}", log.segment_mib << 20),
        ];
        // Written out, the default would no longer grow with a large group.
        let is_given = self.words.iter().any(|word| word.starts_with("--snapshot-every"));
        let every = (is_given
            || cluster.snapshot_every != logdrive::api::SnapshotSettings::default().every_entries)
            .then(|| format!("snapshots.every_entries={}", cluster.snapshot_every));
        let no_bytes = (cluster.snapshot_every == 0 && self.setting("snapshots.every_entries").is_none())
            .then_some("snapshots.every_bytes=0");
        let options = options.iter().chain(&every).map(String::as_str).chain(no_bytes).map(str::parse);
        let of_engine =
            |setting: &&Setting| setting.table.as_deref().is_some_and(|table| ENGINE_TABLES.contains(&table));
        let settings = options
            .chain(cluster.set.iter().filter(of_engine).cloned().map(Ok))
            .collect::<Result<Vec<Setting>, _>>();
        settings
            .and_then(|settings| EngineKeys::new(&settings, cluster.cores_per_node))
            .map_err(|reason| anyhow!(reason))
    }
}

fn store_memory_bytes(setting: &Setting) -> Result<u64> {
    let (Bytes(bytes), least) = (
        Bytes::parse(&setting.value).map_err(|reason| anyhow!(reason))?,
        logdrive_store::Options::MEMORY_BYTES_MIN,
    );
    ensure!(
        (least..=STORE_MEMORY_BYTES_MAX).contains(&bytes),
        "it must be from {} to {}",
        Bytes(least),
        Bytes(STORE_MEMORY_BYTES_MAX)
    );
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::words;

    #[test]
    fn keys_override_options_and_unknown_ones_are_refused() {
        let parse = |line| RunArgs::from_options(&words(line));
        let run =
            parse("--writes-in-flight 2 --set log.writes_in_flight=8 --set cores=3 --set snapshots.kept=0")
                .unwrap();
        assert_eq!((run.cluster.log.writes_in_flight, run.cluster.cores_per_node), (8, 3));
        assert_eq!(run.engine_keys().unwrap().core.snapshots.files.snapshots_kept, 0);
        assert_eq!(parse("--on dev --set store.engine=disk").unwrap().cluster.set.len(), 1);
        for (line, reason) in [
            ("--set store.reserve_bytes=0", "add --on dev"),
            ("--set store.engine=tape", "expected memory or disk"),
            ("--set store.memory_bytes=1KiB", "it must be from 4 MiB"),
            ("--set executor=tokio", "expected epoll or glommio"),
            ("--set core=2", "no such key"),
            ("--set snapshots.at_once=0", "it must be from 1 to 64"),
            ("--hosts a,b --nodes 3", "needs as many --hosts"),
            ("--hosts=-oProxyCommand", "expected a name"),
        ] {
            let error = format!("{:#}", parse(line).unwrap_err());
            assert!(error.contains(reason), "{error}");
        }
    }
}
