//! The node that is tuned: the options of `run` that stand for its file, and what they cannot reproduce.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use logdrive_db::lower::server::config::{NodeConfig, Program, StoreEngine};
use serde_json::json;

use super::file::NodeToml;
use super::knobs::Knob;
use crate::cli::{RunArgs, TuningGoal};
use crate::directory::DataDir;
use crate::results::Results;

/// More would only compete for this machine.
const NODES_MAX: usize = 3;
/// It names a goal, because a database is refused with `--for snapshots`.
const REDIS_NOTE: &str = "this is the Redis node without its frontend; for a logdrive-db program, use --for throughput \
    or --for latency, and add `-- --workload FILE --program FILE`";
/// The keys besides the knobs for which `run` has an option.
const FLAGS: [(&str, &str); 5] = [
    ("groups", "--groups"),
    ("log.segment_bytes", "--segment-mib"),
    ("timing.preset", "--timing"),
    ("disk_backend", "--disk-backend"),
    ("executor", "--executor"),
];

#[derive(Default)]
pub(super) struct Subject {
    pub(super) file: Option<NodeToml>,
    /// They follow the user's options, and contradict none of them.
    pub(super) options: Vec<String>,
    changed: Vec<String>,
    temporary: Vec<DataDir>,
}

impl Subject {
    /// `user` has the options after `--`.
    pub(super) fn new(write: Option<&Path>, goal: TuningGoal, user: &RunArgs) -> Result<Subject> {
        let (mut subject, config) = (Subject::default(), user.db.config.as_deref());
        let Some(path) = write.or(config) else { return Ok(subject) };
        ensure!(
            config.is_none_or(|it| real(it) == real(path)),
            "--write names the node's file: leave out --config"
        );
        ensure!(write.is_some() || path.exists(), "--config {}: there is no such file", path.display());
        let program = if user.is_database() { Program::rows() } else { Program::redis("") };
        let option = if write.is_some() { "--write" } else { "--config" };
        let file =
            NodeToml::read_as(path, &program).with_context(|| format!("{option} {}", path.display()))?;
        subject.take_keys(&file.config, goal, user);
        subject.take_drives(&file, user)?;
        let (listed, mut nodes) = (file.nodes(), user.cluster.nodes as usize);
        if listed > 0 && !user.is_given("--nodes") && !user.is_given("--replicas") && !user.cluster.has_hosts
        {
            nodes = listed.min(NODES_MAX);
            subject.options.push(format!("--nodes={nodes}"));
        }
        subject.changed.extend(
            (listed > 0 && nodes != listed).then(|| format!("nodes are {nodes} instead of {listed}")),
        );
        subject.changed.extend(file.has_tls().then(|| "security.tls is off".to_owned()));
        subject.file = Some(file);
        Ok(subject)
    }

    /// `knobs` are the changes that the search begins with.
    pub(super) fn report(&self, knobs: &[String], results: &mut Results) {
        let Some(file) = &self.file else { return };
        file.warnings.iter().for_each(|warning| results.warn(warning.clone()));
        let changed = [&self.changed, knobs].concat();
        if !changed.is_empty() {
            results.warn(format!("the measured nodes differ from the file: {}", changed.join("; ")));
        }
        results.fields.insert("changed".to_owned(), json!(changed));
        if file.config.program.product.is_redis() {
            results.note(REDIS_NOTE);
        }
    }

    fn take_keys(&mut self, config: &NodeConfig, goal: TuningGoal, user: &RunArgs) {
        let given = Knob::extract(&user.words).0;
        for (key, written) in &config.written {
            let (knob, table) = (Knob::named(key), key.split('.').next().unwrap_or_default());
            // A search reads the knobs itself.
            if key.contains("director")
                || table == "logging"
                || knob.is_some() && goal != TuningGoal::Snapshots
            {
                continue;
            }
            let flag = FLAGS.iter().find(|flag| flag.0 == key);
            let is_given = flag.is_some_and(|flag| user.is_given(flag.1))
                || knob.is_some_and(|knob| given.contains(&knob))
                || user.cluster.set.iter().any(|set| set.name() == *key)
                || user
                    .words
                    .iter()
                    .any(|word| word.trim_start_matches("--set=").starts_with(&format!("{key}=")));
            let applies = match table {
                _ if user.is_database() => true,
                "snapshots" => goal != TuningGoal::Snapshots,
                "cores" => !config.auto_cores || !user.cluster.has_hosts,
                "timing" | "log" | "limits" => true,
                _ => flag.is_some() || key == "store.engine",
            };
            // `run` takes these in one spelling only.
            let value = match key.as_str() {
                "groups" => config.engine.groups.to_string(),
                "disk_backend" => config.disk_backend.to_string(),
                "executor" => config.executor.to_string(),
                _ => written.value.clone(),
            };
            match (is_given, applies) {
                (true, _) => self.changed.push(format!("{key} is set by an option")),
                (false, true) => self.options.push(format!("--set={key}={value}")),
                (false, false) => self.changed.push(format!("{key} is left out")),
            }
        }
    }

    /// The measured nodes get a temporary directory on each drive, and never learn where the node's own files are.
    fn take_drives(&mut self, file: &NodeToml, user: &RunArgs) -> Result<()> {
        let (all, data) = (&file.config.directories, file.data_directory().map(real));
        let mut text = "cluster = 1\nnode = 1\ndirectory = 'data'\nnodes = [{ id = 1, peers = '127.0.0.1:1', clients = '127.0.0.1:2' }]\n".to_owned();
        for (part, key, drives) in [
            ("log", "directories", all.logs.as_slice()),
            ("snapshots", "directory", all.snapshots.as_slice()),
            ("store", "directory", all.store.as_slice()),
        ] {
            let mut paths = Vec::new();
            for drive in drives.iter().map(|drive| real(drive)) {
                if data.as_ref().is_some_and(|data| drive.starts_with(data)) {
                    self.options.push(format!("--drive={part}="));
                    paths.push("data".to_owned());
                } else if user.cluster.has_hosts || !drive.is_dir() {
                    let why =
                        if user.cluster.has_hosts { "hosts use --hosts-dir" } else { "it does not exist" };
                    self.changed.push(format!("{part}.{key} lacks {}, because {why}", drive.display()));
                } else {
                    let directory = DataDir::additional(&drive).with_context(|| {
                        format!("{part}.{key}: cannot write to this drive; run tune as the node's user")
                    })?;
                    let path = directory.subdirectory(part)?.display().to_string();
                    self.options.push(format!("--drive={part}={path}"));
                    paths.push(path);
                    self.temporary.push(directory);
                }
            }
            if let Some(first) = paths.first() {
                text +=
                    &format!("{part}.{key} = {}\n", if part == "log" { json!(paths) } else { json!(first) });
            }
        }
        if user.is_database() {
            let directory = DataDir::additional(&real(&std::env::temp_dir()))?;
            let path = directory.path().join("drives.toml");
            std::fs::write(&path, text)?;
            self.options.push(format!("--config={}", path.display()));
            self.temporary.push(directory);
        }
        Ok(())
    }

    pub(super) fn is_on_disk(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.config.store.engine == StoreEngine::Disk)
    }
}

/// An absolute path without links, also if its end does not exist yet.
pub(super) fn real(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_default();
    absolute.components().fold(PathBuf::new(), |mut real, part| {
        match part {
            Component::ParentDir => _ = real.pop(),
            part => real.push(part),
        }
        real.canonicalize().unwrap_or(real)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::words;

    fn subject(text: &str, options: &str) -> Result<Subject> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Subject::new(Some(file.path()), TuningGoal::Latency, &RunArgs::from_options(&words(options))?)
    }

    #[test]
    fn shipped_files_need_no_variable() {
        for package in ["compose", "kubernetes"] {
            let path = format!("{}/../tools/packaging/{package}/node.toml", env!("CARGO_MANIFEST_DIR"));
            let found = subject(&std::fs::read_to_string(path).unwrap(), "--clients 1").unwrap();
            assert_eq!(RunArgs::from_options(&found.options).unwrap().cluster.nodes, 3);
        }
    }

    #[test]
    fn each_key_is_measured_or_named() {
        let text =
            "groups = '4'\nstore.engine = 'Disk'\nlog.segment_bytes = '8 MiB'\nclients.lease_reads = True";
        let found = subject(text, "--segment-mib 4").unwrap();
        assert_eq!(found.options, words("--set=groups=4 --set=store.engine=Disk"));
        assert_eq!(
            found.changed,
            ["clients.lease_reads is left out", "log.segment_bytes is set by an option"]
        );
        let error = subject(text, "--workload a").err().unwrap();
        assert!(format!("{error:#}").contains("a key of the Redis server"), "{error:#}");
        assert!(REDIS_NOTE.contains("use --for throughput or --for latency, and add"));
    }
}
