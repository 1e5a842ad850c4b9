//! Rows that only a stale replica has. A recovery serves them, or sets them aside in a file from which they can be restored.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::files::files_in;
use crate::client::Client;
use crate::cluster::{Cluster, Group};
use crate::options::Options;
use crate::report::{count, now, retry};
use crate::workloads::rows::LOADED_SUFFIX;

/// The rows that never change in the part of a range above a cut.
pub(super) struct LastRows {
    from: String,
    end: String,
    rows: BTreeSet<(String, String)>,
}

impl LastRows {
    pub(super) fn read(client: &Client, range: &Group, cut: &str) -> Result<LastRows> {
        let end = String::from_utf8_lossy(range.keys.end.as_deref().unwrap_or(b"~")).into_owned();
        // There may be no loaded row, so a mark is added.
        let (from, mark) = (cut.to_owned(), format!("{cut}!"));
        let value = now().to_string();
        retry(client.options.long_patience(), || client.put(&mark, &value))?;
        let mut rows = BTreeSet::from_iter(client.persist(&from, || scan(client, &from, &end))?);
        rows.retain(|(key, _)| *key == mark || key.ends_with(LOADED_SUFFIX));
        ensure!(!rows.is_empty(), "a scan lacks {mark}");
        Ok(LastRows { from, end, rows })
    }

    /// Finds all rows after a recovery. Returns their first key if they are only in files.
    pub(super) fn find(mut self, cluster: &mut Cluster) -> Result<Option<String>> {
        if self.tick_off(cluster, |_| false)? {
            return Ok(None);
        }
        let options = Options { automatic: false, operations: Vec::new(), ..cluster.options.clone() };
        let (options, files) = (&*Box::leak(Box::new(options)), files(cluster)?);
        for file in &files {
            let file = file.strip_prefix(cluster.sandbox.data())?.display().to_string();
            let mut reader = Cluster::prepare(options, cluster.sandbox, now(), 1)?;
            reader.restore(&file)?;
            let has_all = self.tick_off(&mut reader, is_of_other_keys).context(file)?;
            reader.shut_down();
            if has_all {
                break;
            }
        }
        let (missing, first) = (self.rows.len(), self.rows.first());
        ensure!(
            missing == 0,
            "{missing} rows of a survivor, such as {first:?}, are neither served nor in the files {files:?}"
        );
        count("recoveries", "with rows set aside");
        Ok(Some(self.from))
    }

    /// Forgets the rows that `cluster` serves. Returns whether those were all.
    fn tick_off(&mut self, cluster: &mut Cluster, has_none: fn(&str) -> bool) -> Result<bool> {
        let client = cluster.client("audits");
        let scan = || match scan(&client, &self.from, &self.end) {
            Err(error) if has_none(&error.to_string()) => Ok(Vec::new()),
            result => result,
        };
        for row in client.persist(&self.from, scan)? {
            self.rows.remove(&row);
        }
        Ok(self.rows.is_empty())
    }
}

/// Sweeps rewrite the rows of transactions, so only their keys count, up to the end of a mark.
fn scan(client: &Client, from: &str, end: &str) -> Result<Vec<(String, String)>, logdrive_db::Error> {
    let mut rows = client.scan(from, end)?;
    for (key, value) in rows.iter_mut().filter(|_| client.options.transactions) {
        key.truncate(key.find('!').map_or(0, |at| at + 1));
        value.clear();
    }
    Ok(rows)
}

/// Whether an error says that a restored file, which is range 1, begins above a key or ends below it.
fn is_of_other_keys(error: &str) -> bool {
    error.contains("has moved") || (error.contains("no node has range") && !error.contains("range 1,"))
}

/// Later checks must not find their rows in these.
pub(super) fn delete_files(cluster: &Cluster) -> Result<()> {
    Ok(files(cluster)?.iter().try_for_each(std::fs::remove_file)?)
}

/// The states that the nodes have set aside.
fn files(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for host in &cluster.hosts {
        for core in 0..host.cores {
            files.extend(files_in(&host.node.dir.join(format!("snapshots-{core}")), &["evidence"])?);
        }
    }
    Ok(files)
}
