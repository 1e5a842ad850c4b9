//! Writes the settings and the evidence into the user's `node.toml`, preserving everything else.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use logdrive_config::Setting;
use toml_edit::{DocumentMut, Item, Value};

use super::knobs::Knob;
use crate::report::{check_path, write_file};
use crate::terminal;

/// Begins the comment lines that the next `tune` replaces.
const MARK: &str = "# tune: ";

pub(super) struct NodeToml {
    path: PathBuf,
    document: DocumentMut,
}

impl NodeToml {
    /// A file that does not exist counts as empty.
    pub(super) fn read(path: &Path) -> Result<NodeToml> {
        check_path("--write", Some(path))?;
        let name = path.display();
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("cannot read {name}"))?,
        };
        let document: DocumentMut = text.parse().with_context(|| format!("--write {name}"))?;
        for table in Knob::ALL.into_iter().filter_map(Knob::table) {
            ensure!(
                document.get(table).is_none_or(Item::is_table_like),
                "--write {name}: `{table}` must be a table"
            );
        }
        Ok(NodeToml { path: path.to_owned(), document })
    }

    pub(super) fn number(&self, key: &str) -> Option<i64> {
        self.document.get(key)?.as_integer()
    }

    pub(super) fn data_directory(&self) -> Option<PathBuf> {
        Some(std::path::absolute(&self.path).ok()?.parent()?.join(self.document.get("directory")?.as_str()?))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// As it would follow `--set`.
    pub(super) fn value(&self, knob: Knob) -> Option<String> {
        let table = knob.table().map_or(Some(self.document.as_item()), |table| self.document.get(table))?;
        Some(match table.get(knob.key())?.as_value()? {
            Value::Integer(number) => number.value().to_string(),
            Value::String(text) => text.value().clone(),
            other => other.clone().decorated("", "").to_string(),
        })
    }

    pub(super) fn remove(&mut self, knob: Knob) {
        let table = match knob.table() {
            Some(table) => self.document.get_mut(table),
            None => Some(self.document.as_item_mut()),
        };
        table.and_then(Item::as_table_like_mut).and_then(|table| table.remove(knob.key()));
    }

    /// The file's keys for snapshots and the log that are not among these settings.
    pub(super) fn other_snapshot_keys(&self, settings: &[Setting]) -> Vec<String> {
        let keys = |table: &'static str| {
            let keys = self.document.get(table).and_then(|item| item.as_table_like());
            keys.into_iter().flat_map(|keys| keys.iter()).map(move |(key, _)| format!("{table}.{key}"))
        };
        let is_other = |name: &String| settings.iter().all(|setting| setting.name() != *name);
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
    fn a_broken_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["log = 3", "[[snapshots]]", "node ="] {
            std::fs::write(&file, text).unwrap();
            assert!(NodeToml::read(file.path()).is_err(), "{text}");
        }
    }
}
