//! Edits of the files of running nodes. The new settings stay for the rest of the run, or until the file is written again.

use std::fs;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::nodes::Cluster;
use crate::report::count;

/// Each is fast enough for the load, so none is a reason to refuse a request.
const CHOICES: [(&str, &[u64]); 12] = [
    ("log.writes_in_flight", &[1, 4, 32]),
    ("log.batch_bytes", &[16 << 10, 128 << 10, 512 << 10]),
    ("log.batch_bytes_min", &[0, 16 << 10]),
    ("log.reclaim_bytes_per_s", &[8 << 20, 1 << 30]),
    ("log.scrub_bytes_per_s", &[1 << 20, 16 << 20]),
    ("snapshots.keep_trailing_entries", &[60, 200]),
    ("snapshots.at_once", &[1, 8]),
    ("snapshots.bytes_per_s", &[0, 32 << 20]),
    ("snapshots.kept", &[1, 2]),
    ("snapshots.transfers", &[1, 8]),
    ("snapshots.transfer_window", &[64 << 10, 4 << 20]),
    ("clients.large_write_percent", &[50, 100]),
];

impl Cluster {
    pub(crate) fn change_settings(&mut self) -> Result<String> {
        let nodes = self.all_or_some(50);
        self.edit_settings(&nodes, Cluster::choose_settings)?;
        Ok(format!("{:?} have other settings", self.ids(&nodes)))
    }

    /// Each node must report its new settings. The first must refuse them while its file also has a mistake.
    pub(crate) fn edit_settings(
        &mut self,
        nodes: &[usize],
        choose: impl Fn(&mut Cluster) -> Vec<(&'static str, Value)>,
    ) -> Result<()> {
        let mut edits = Vec::new();
        for &at in nodes {
            let (chosen, path) = (choose(self), self.hosts[at].node.config.clone());
            let text =
                chosen.iter().fold(fs::read_to_string(&path)?, |text, (key, value)| with(&text, key, value));
            if edits.is_empty() {
                let before = self.await_settings(at, |node| node["error"].is_null())?;
                replace_file(&path, &with(&text, "snapshots.at_once", &json!(0)))?;
                let after =
                    self.await_settings(at, |node| node["reload_error"].to_string().contains("at_once"))?;
                ensure!(
                    before["settings"] == after["settings"],
                    "a bad file has changed {before} to {after}"
                );
            }
            replace_file(&path, &text)?;
            edits.push((at, chosen));
        }
        for (at, chosen) in edits {
            self.await_settings(at, |node| {
                node["reload_error"].is_null()
                    && chosen.iter().all(|(key, value)| node["settings"][key]["value"] == *value)
            })?;
        }
        count("settings", "done");
        Ok(())
    }

    fn choose_settings(&mut self) -> Vec<(&'static str, Value)> {
        let mut chosen = CHOICES.map(|(key, values)| (key, json!(self.one_of(values)))).to_vec();
        chosen.push(("snapshots.compression", json!(self.one_of(&["off", "lz4"]))));
        if !self.options.fills_memory() {
            chosen.push(("snapshots.every_entries", json!(self.one_of(&[0, 100, 1000]))));
        }
        if self.options.automatic {
            chosen.push(("ranges.interval_ms", json!(self.one_of(&[300, 500, 1000]))));
            chosen.push(("ranges.merge_after_s", json!(self.one_of(&[2, 3, 5]))));
        }
        chosen
    }

    /// A node's entry in `logdrive settings`, once it is as expected.
    fn await_settings(&mut self, at: usize, is_expected: impl Fn(&Value) -> bool) -> Result<Value> {
        let (id, address) = (self.hosts[at].node.id, self.hosts[at].address());
        self.wait_for(self.options.long_patience(), |cluster| {
            let answer = cluster.admin.run_at(address, "settings --changed")?;
            let mut nodes = answer.json["nodes"].as_array().into_iter().flatten();
            let node = nodes.find(|node| node["node"] == id).with_context(|| answer.to_string())?;
            ensure!(is_expected(node), "node {id} does not follow its file: {node}");
            Ok(node.clone())
        })
    }
}

/// No reader sees half of the file, and only its owner may read it.
pub(super) fn replace_file(path: &Path, text: &str) -> Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().context("a file is in a directory")?)?;
    file.write_all(text.as_bytes())?;
    Ok(file.persist(path).map(drop)?)
}

/// The file has the key's table, and no other table has a key of that name.
fn with(text: &str, key: &str, value: &Value) -> String {
    let (table, name) = key.split_once('.').expect("all these keys are in tables");
    let others = text.split_inclusive('\n').filter(|line| line.split(' ').next() != Some(name));
    others.collect::<String>().replace(&format!("[{table}]\n"), &format!("[{table}]\n{name} = {value}\n"))
}
