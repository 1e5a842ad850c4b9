//! The `node.toml` of the benchmark's nodes: the user's settings, with an identity, addresses and directories of their own.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use logdrive_config::Setting;
use logdrive_db::lower::server::config::{self, Machine, Program, StoreEngine};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

/// Inside a keeper's directory.
pub(super) const DATA: &str = "data";
const DRIVE_KEYS: [(&str, &str); 3] =
    [("log", "directories"), ("snapshots", "directory"), ("store", "directory")];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Addresses {
    pub(super) peers: SocketAddr,
    pub(super) clients: SocketAddr,
    pub(super) metrics: SocketAddr,
}

/// What all nodes share.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct SharedConfig {
    /// Invariant: it names no address or directory of the user's node.
    pub(crate) file: Table,
    /// The drives for each of [`DRIVE_KEYS`]. `None` is the data directory.
    pub(super) drives: [Vec<Option<PathBuf>>; 3],
    /// The user's settings that do not apply.
    pub(super) left_out: Vec<String>,
}

impl SharedConfig {
    pub(crate) fn read(path: Option<&Path>, settings: &[Setting], shares_cpus: bool) -> Result<SharedConfig> {
        let read =
            |path: &Path| SharedConfig::of_file(path).with_context(|| format!("--config {}", path.display()));
        let mut shared = path.map(read).transpose()?.unwrap_or_default();
        settings.iter().for_each(|setting| setting.insert_into(&mut shared.file));
        for key in if shares_cpus { &["security", "pin_from", "spin_us"][..] } else { &["security"] } {
            shared.left_out.extend(shared.file.remove(*key).map(|_| format!("`{key}`")));
        }
        Ok(shared)
    }

    fn of_file(path: &Path) -> Result<SharedConfig> {
        let mut file: Table = toml::from_str(str::from_utf8(&config::read(path)?)?)?;
        file.retain(|key, _| !["cluster", "node", "directory", "listen", "nodes"].contains(&key));
        let written = DRIVE_KEYS.map(|(table, key)| file.get_mut(table)?.as_table_mut()?.remove(key));
        let mut shared = SharedConfig { file, ..SharedConfig::default() };
        if written.iter().any(Option::is_some) {
            let program = Program { store: Some(StoreEngine::Disk), ..Program::any() };
            let (node, _) = config::load(&program, &std::path::absolute(path)?, Machine::Any)
                .map_err(|failure| anyhow!("{}", logdrive_db::lower::server::Error::from(failure)))?;
            let real = |path: &Path| path.canonicalize().unwrap_or(path.to_owned());
            let outside =
                |drive: &PathBuf| (!real(drive).starts_with(real(&node.engine.dir))).then(|| drive.clone());
            let all = &node.directories;
            shared.drives = [&all.logs, all.snapshots.as_slice(), all.store.as_slice()]
                .map(|drives| drives.iter().map(outside).collect());
        }
        Ok(shared)
    }

    /// The file of the node with this index. On each drive, it uses only `folder`.
    pub(super) fn of_node(&self, index: usize, nodes: &[Addresses], folder: &str) -> String {
        let addresses = |node: &Addresses| {
            let all = [("peers", node.peers), ("clients", node.clients), ("metrics", node.metrics)];
            Table::from_iter(all.map(|(key, address)| (key.to_owned(), address.to_string().into())))
        };
        let entry = |(id, node): (i64, _)| {
            Table::from_iter(addresses(node).into_iter().chain([("id".to_owned(), id.into())]))
        };
        let own: [(&str, Value); 5] = [
            ("cluster", 1.into()),
            ("node", (index as i64 + 1).into()),
            ("directory", DATA.into()),
            ("listen", addresses(&nodes[index]).into()),
            ("nodes", Vec::from_iter((1..).zip(nodes).map(entry)).into()),
        ];
        let mut file = self.file.clone();
        file.extend(own.map(|(key, value)| (key.to_owned(), value)));
        let mut set = |table: &str, key: &str, value: Value| {
            file.entry(table)
                .or_insert(Table::new().into())
                .as_table_mut()
                .map(|it| it.insert(key.to_owned(), value));
        };
        if !nodes[index].peers.ip().is_loopback() {
            set("security", "insecure", true.into());
        }
        for ((table, key), drives) in DRIVE_KEYS.iter().zip(&self.drives).filter(|it| !it.1.is_empty()) {
            let path = |drive: &Option<PathBuf>| {
                drive.as_ref().map_or(DATA.to_owned(), |it| it.join(folder).display().to_string())
            };
            set(
                table,
                key,
                if *table == "log" {
                    Vec::from_iter(drives.iter().map(path)).into()
                } else {
                    path(&drives[0]).into()
                },
            );
        }
        file.to_string()
    }
}
