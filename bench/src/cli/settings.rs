//! `--set`, and the options that stand for keys of `node.toml`.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Parser;
use logdrive_config::{AUTO_CORES, Bytes, EngineKeys, Setting, cores_per_node, parse_cores};

use super::run::{RunArgs, Switch};
use crate::load::script::Script;
use crate::machine::COMMAND_BYTES;

/// The tables that the benchmark's own nodes have.
const ENGINE_TABLES: [&str; 4] = ["timing", "log", "snapshots", "limits"];
/// The options that a workload file may have.
const WORKLOAD_OPTIONS: [&str; 10] = [
    "--key-count",
    "--keys",
    "--value",
    "--clients",
    "--ranges",
    "--memory",
    "--settle",
    "--warmup",
    "--seconds",
    "--set",
];
const NODES_MAX: usize = 9;
/// As in `node.toml`.
const STORE_MEMORY_BYTES_MAX: u64 = 1 << 44;

impl RunArgs {
    /// Completes the options that were parsed from `words` with what follows from `--hosts` and `--set`.
    pub(crate) fn resolve(mut self, words: Vec<String>) -> Result<RunArgs> {
        self.words = words;
        match self.db.workload.clone() {
            Some(name) => self.resolve_database(&name)?,
            None => {
                ensure!(!["db", "etcd"].contains(&&*self.load.on), "--on {} needs a --workload", self.load.on)
            }
        }
        let hosts = self.hosts.hosts.len();
        if hosts > 0 {
            ensure!(
                self.has_own_nodes() || self.is_database() && !self.is_remote(),
                "--hosts starts nodes of its own: leave out --on, or use --load-hosts"
            );
            ensure!(hosts <= NODES_MAX, "--hosts takes at most {NODES_MAX} servers");
            if !self.is_given("--nodes") {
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
        for setting in std::mem::take(&mut self.cluster.set) {
            if self.is_database() {
                refuse_bare_prefix(&setting)?;
            }
            if self.is_database() || !self.set_option(&setting).with_context(|| format!("--set {setting}"))? {
                self.cluster.set.push(setting);
            }
        }
        ensure!(
            hosts == 0 || self.cluster.cores_per_node != AUTO_CORES,
            "`auto` counts this machine's CPUs: with --hosts, give a number of cores"
        );
        self.cluster.cores_per_node = cores_per_node(self.cluster.cores_per_node, self.cluster.nodes);
        if self.load.on == "db" && self.is_given("--cores-per-node") {
            self.set_default(&format!("cores={}", self.cluster.cores_per_node));
        }
        if self.load.on == "db" && self.cluster.timing.to_string() != "default" {
            self.set_default(&format!("timing.preset={}", self.cluster.timing));
        }
        if self.has_own_nodes() && !self.cluster.set.is_empty() {
            let (core, cluster) = (self.engine_keys()?.core, &mut self.cluster);
            (cluster.log.writes_in_flight, cluster.snapshot_every) =
                (core.wal.writes_in_flight, core.snapshots.every_entries);
            (cluster.log.batch_bytes, cluster.log.batch_bytes_min) =
                (core.wal.batch_bytes_max, core.wal.batch_bytes_min);
        }
        Ok(self)
    }

    pub(crate) fn is_given(&self, option: &str) -> bool {
        self.words.iter().any(|word| word.split('=').next() == Some(option))
    }

    fn set_default(&mut self, setting: &str) {
        let setting = setting.parse().ok().filter(|it: &Setting| self.setting(&it.name()).is_none());
        self.cluster.set.extend(setting);
    }

    /// Turns the log's options into keys, because a database's nodes read only their file.
    fn set_log_options(&mut self) {
        let log = self.cluster.log.clone();
        for (option, key, value) in [
            ("--writes-in-flight", "writes_in_flight", u64::from(log.writes_in_flight)),
            ("--batch-bytes", "batch_bytes", u64::from(log.batch_bytes)),
            ("--batch-bytes-min", "batch_bytes_min", u64::from(log.batch_bytes_min)),
            ("--segment-mib", "segment_bytes", log.segment_mib << 20),
        ] {
            if self.is_given(option) {
                self.set_default(&format!("log.{key}={value}"));
            }
        }
    }

    /// Reads the workload, and takes from it the options that the command line lacks.
    fn resolve_database(&mut self, name: &str) -> Result<()> {
        if self.has_own_nodes() {
            self.load.on = "db".to_owned();
        }
        let on = self.load.on.clone();
        ensure!(
            on == "db" || on == "etcd" || on.contains(':') && !on.contains(['/', '@']),
            "with --workload, --on takes db, etcd or HOST:PORT"
        );
        let script = Script::named(name)?;
        let words = script.options.split_whitespace();
        let mut options =
            words.clone().filter(|word| word.starts_with('-')).filter_map(|word| word.split('=').next());
        if let Some(other) = options.find(|option| !WORKLOAD_OPTIONS.contains(option)) {
            bail!("--workload {name}: `options` has {other}, but takes only {}", WORKLOAD_OPTIONS.join(", "));
        }
        let file =
            RunArgs::try_parse_from(["run", "--workload=a"].into_iter().chain(words)).map_err(|error| {
                anyhow!(
                    "--workload {name}: `options`: {}",
                    error.to_string().lines().next().unwrap_or_default()
                )
            })?;
        self.load.key_count = self.load.key_count.or(file.load.key_count);
        self.load.keys = self.load.keys.or(file.load.keys);
        self.load.value = self.load.value.or(file.load.value.filter(|_| !self.is_given("--payload")));
        self.load.clients = self.load.clients.or(file.load.clients);
        self.db.ranges = self.db.ranges.or(file.db.ranges);
        self.settle = self.settle.or(file.settle);
        self.warmup = self.warmup.or(file.warmup);
        self.seconds = self.seconds.or(file.seconds);
        if on == "db" {
            self.db.memory = self.db.memory.or(file.db.memory);
            self.set_log_options();
            file.cluster.set.iter().rev().for_each(|setting| self.set_default(&setting.to_string()));
        }
        self.db.script = Some(script);
        Ok(())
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
        self.is_database()
            || self.setting("store.engine").is_some_and(|engine| engine.value.eq_ignore_ascii_case("disk"))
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

/// An option takes `64k`, but `node.toml` does not, and a database would say so only when it starts.
fn refuse_bare_prefix(setting: &Setting) -> Result<()> {
    let size = setting.value.to_ascii_uppercase();
    let number = size.strip_suffix(['K', 'M', 'G', 'T']).unwrap_or_default();
    ensure!(
        !setting.key.contains("bytes") || number.trim().parse::<f64>().is_err(),
        "--set {setting}: this size is ambiguous in node.toml: write --set {}={size}iB",
        setting.name()
    );
    Ok(())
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
    fn flags_override_load_r() {
        let figures = |line| {
            let run = RunArgs::from_options(&words(line)).unwrap();
            let log = run.setting("log.budget_bytes").map(|it| it.value.clone()).unwrap_or_default();
            (run.workload().key_count, run.db.memory, run.settle_seconds(), run.seconds(), log)
        };
        assert_eq!(figures("--workload r"), (2_000_000, Some(768 << 20), 600.0, 120.0, "1GiB".into()));
        let line = "--workload r --key-count 5 --memory 0 --settle 1 --minutes 1 --set log.budget_bytes=2GiB";
        assert_eq!(figures(line), (5, Some(0), 1.0, 60.0, "2GiB".into()));
        assert_eq!(figures("--workload r --on etcd"), (2_000_000, None, 600.0, 120.0, String::new()));
    }

    #[test]
    fn log_options_reach_a_database() {
        let batch = |line| {
            let run = RunArgs::from_options(&words(line)).unwrap();
            run.setting("log.batch_bytes").map(|it| it.value.clone())
        };
        assert_eq!(batch("--workload a"), None);
        assert_eq!(batch("--workload a --batch-bytes 64k").unwrap(), "65536");
        assert_eq!(batch("--workload a --batch-bytes 64k --set log.batch_bytes=1MiB").unwrap(), "1MiB");
        assert_eq!(batch("--workload a --batch-bytes 64k --on etcd"), None);
    }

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
            ("--on etcd", "needs a --workload"),
            ("--workload a --on dev", "takes db, etcd or HOST:PORT"),
            ("--workload g", "nor a readable file"),
            ("--workload a --set log.batch_bytes=64k", "write --set log.batch_bytes=64KiB"),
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
