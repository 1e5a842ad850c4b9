//! Reads the user's `node.toml` as a node does, and writes the settings and the evidence into it, preserving everything else.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use logdrive_config::Setting;
use logdrive_db::lower::server::config::{self, NodeConfig, Program};
use toml_edit::{DocumentMut, Item, Value};

use super::knobs::Knob;
use crate::report::write_file;
use crate::terminal;

/// Begins the comment lines that the next `tune` replaces.
const MARK: &str = "# tune: ";

pub(super) struct NodeToml {
    path: PathBuf,
    document: DocumentMut,
    pub(super) config: NodeConfig,
    pub(super) warnings: Vec<String>,
}

impl NodeToml {
    /// For a file that is about to be written.
    pub(super) fn read(path: &Path) -> Result<NodeToml> {
        NodeToml::read_as(path, &Program::any()).with_context(|| format!("--write {}", path.display()))
    }

    /// A file that does not exist counts as empty.
    pub(super) fn read_as(path: &Path, program: &Program) -> Result<NodeToml> {
        let bytes = match config::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let text = logdrive_config::decode(&path.display().to_string(), &bytes)?;
        let lines = |problems: &[config::Problem]| Vec::from_iter(problems.iter().map(ToString::to_string));
        let (config, warnings) = config::parse_alone(program, path, text.clone())
            .map_err(|invalid| anyhow!(lines(&invalid.problems).join("; ")))?;
        let document = logdrive_config::with_lowercase_booleans(&text).parse()?;
        Ok(NodeToml { path: path.to_owned(), document, config, warnings: lines(&warnings) })
    }

    pub(super) fn data_directory(&self) -> Option<&Path> {
        self.config.written.contains_key("directory").then_some(&self.config.engine.dir)
    }

    /// The entries of `[[nodes]]`.
    pub(super) fn nodes(&self) -> usize {
        (0..).map_while(|at: usize| self.document.get("nodes")?.get(at)).count()
    }

    pub(super) fn has_tls(&self) -> bool {
        let mode = self.document.get("security").and_then(|table| table.get("tls")?.as_str());
        mode.is_some_and(|mode| !mode.eq_ignore_ascii_case("off"))
    }

    pub(super) fn has(&self, knob: Knob) -> bool {
        self.config.written.contains_key(&knob.name())
    }

    /// Why a setting is left to the operator: its key lets one file serve different machines.
    pub(super) fn protects(&self, setting: &Setting) -> Option<String> {
        let written = self.config.written.get(&setting.name())?;
        let source = match written.variables.first() {
            Some(variable) => format!("comes from ${variable}"),
            None if setting.name() == "cores" && self.config.auto_cores => "is \"auto\"".to_owned(),
            None => return None,
        };
        Some(format!("{setting} was not written, because the key {source}: set it yourself"))
    }

    /// Why the store does not get this much memory. A node refuses to start if that reaches its limit, which may come from a container.
    pub(super) fn lacks_memory(&self, bytes: i64) -> Option<String> {
        let NodeConfig { written, store, resources, .. } = &self.config;
        let is_known = written.get("clients.memory_bytes_max").is_some_and(|it| it.variables.is_empty());
        let fits = bytes as u64 <= store.options.memory_bytes
            || is_known && resources.memory_bytes_max > bytes as u64;
        let setting = Knob::StoreMemory.setting(bytes);
        (!fits).then(|| format!(
            "{setting} was not written, because the file has no fixed `clients.memory_bytes_max` above it: set it yourself if the node has twice that memory"
        ))
    }

    pub(super) fn remove(&mut self, knob: Knob) {
        let table = match knob.table() {
            Some(table) => self.document.get_mut(table),
            None => Some(self.document.as_item_mut()),
        };
        table.and_then(Item::as_table_like_mut).and_then(|table| table.remove(knob.key()));
    }

    /// The file's keys for snapshots and the log that are not among these settings. The drives are no such keys.
    pub(super) fn other_snapshot_keys(&self, settings: &[Setting]) -> Vec<String> {
        let keys = |table: &'static str| {
            let keys = self.document.get(table).and_then(|item| item.as_table_like());
            keys.into_iter().flat_map(|keys| keys.iter()).map(move |(key, _)| format!("{table}.{key}"))
        };
        let is_other = |name: &String| {
            !name.contains("director") && settings.iter().all(|setting| setting.name() != *name)
        };
        keys("snapshots").chain(keys("log")).filter(is_other).collect()
    }

    pub(super) fn write(mut self, settings: &[Setting], evidence: &[String]) -> Result<()> {
        for setting in settings {
            let table = match &setting.table {
                Some(table) => self.document[table].or_insert(toml_edit::table()),
                None => self.document.as_item_mut(),
            };
            ensure!(table.is_table_like(), "--write {}: cannot set {}", self.path.display(), setting.name());
            let mut value: Value = setting.to_value().to_string().parse()?;
            if let Some(old) = table.get(&setting.key).and_then(Item::as_value) {
                *value.decor_mut() = old.decor().clone();
            }
            table[&setting.key] = Item::Value(value);
        }
        let wrapped: String = evidence.iter().map(|line| terminal::wrap(MARK, line)).collect();
        let mut text: String =
            wrapped.lines().map(|line| format!("{MARK}{}\n", &line[MARK.len().min(line.len())..])).collect();
        text.extend(self.document.to_string().split_inclusive('\n').filter(|line| !line.starts_with(MARK)));
        // A running node reads the file at once, and the next start must accept it.
        if let Err(invalid) = config::parse_alone(&self.config.program, &self.path, text.clone()) {
            let reasons = Vec::from_iter(invalid.problems.iter().map(|problem| problem.line_and_text().1));
            anyhow::bail!(
                "{} is unchanged, because a node would refuse the result: {}",
                self.path.display(),
                reasons.join("; ")
            );
        }
        write_file(&self.path, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn write_changes_only_tuned_settings_and_evidence() {
        let directory = tempfile::tempdir().unwrap();
        let (path, link) = (directory.path().join("real.toml"), directory.path().join("node.toml"));
        std::fs::write(
            &path,
            "# mine\npin_from = 8\n\n[log]\nwrites_in_flight = 9 # why\nbatch_bytes = 4096\n",
        )
        .unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let settings = [Knob::Writes.setting(1), Knob::Cores.setting(2)];
        for evidence in ["first", "second\nnode = 7"] {
            let file = NodeToml::read(&link).unwrap();
            assert_eq!(file.other_snapshot_keys(&settings), ["log.batch_bytes"]);
            file.write(&settings, &[evidence.to_owned()]).unwrap();
        }
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            "# tune: second node = 7\n# mine\npin_from = 8\ncores = 2\n\n[log]\nwrites_in_flight = 1 # why\nbatch_bytes = 4096\n"
        );
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn drives_are_not_among_the_keys_to_remove() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "log.directories = ['a']\nsnapshots = { directory = 'b', kept = 2 }").unwrap();
        assert_eq!(NodeToml::read(file.path()).unwrap().other_snapshot_keys(&[]), ["snapshots.kept"]);
    }

    #[test]
    fn automatic_cores_may_use_all_drives() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (cores, warns) in [("auto", false), ("1", true)] {
            std::fs::write(&file, format!("cores = '{cores}'\nlog.directories = ['a', 'b']")).unwrap();
            assert_eq!(
                NodeToml::read(file.path()).unwrap().warnings.concat().contains("more entries"),
                warns
            );
        }
    }

    #[test]
    fn a_broken_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["log = 3", "[[snapshots]]", "node ="] {
            std::fs::write(&file, text).unwrap();
            assert!(NodeToml::read(file.path()).is_err(), "{text}");
        }
    }
}
