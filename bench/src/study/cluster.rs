//! A cluster of `logdrive serve` processes on loopback.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use tempfile::TempDir;

use crate::process::{Process, connect, free_ports, wait_for};

pub(super) struct Cluster {
    /// Declared before the directory, so that they end before it is removed.
    pub(super) nodes: Vec<Process>,
    /// The first node's client port.
    pub(super) port: u16,
    pub(super) directory: TempDir,
    program: PathBuf,
}

impl Cluster {
    /// Starts a node for each item of `places`, which is its data directory or `None` for a new one in `parent`, and waits for leaders.
    pub(super) fn start(
        program: &Path,
        parent: &Path,
        settings: &str,
        places: &[Option<PathBuf>],
    ) -> Result<Cluster> {
        let directory =
            tempfile::tempdir_in(parent).with_context(|| format!("cannot write in {}", parent.display()))?;
        let ports = free_ports(2 * places.len())?;
        let member = |(id, ports): (u32, &[u16])| {
            format!(
                "[[nodes]]\nid = {id}\nclients = '127.0.0.1:{}'\npeers = '127.0.0.1:{}'\n",
                ports[0], ports[1]
            )
        };
        let members: String = (1..).zip(ports.chunks(2)).map(member).collect();
        let mut cluster =
            Cluster { nodes: Vec::new(), port: ports[0], directory, program: program.to_owned() };
        for (id, place) in (1..).zip(places) {
            let data = place.as_ref().map_or(format!("data-{id}"), |place| place.display().to_string());
            let config = format!("cluster = 7\nnode = {id}\ndirectory = '{data}'\n{settings}\n{members}");
            let path = cluster.directory.path().join(format!("{id}.toml"));
            std::fs::write(&path, config).with_context(|| format!("cannot write {}", path.display()))?;
            cluster.start_node(id, &["--bootstrap"])?;
        }
        let has_leaders = || Ok(leaders(ports[0])?.iter().all(|leader| *leader > 0));
        wait_for("the groups to elect leaders", &mut cluster.nodes, has_leaders)?;
        Ok(cluster)
    }

    pub(super) fn start_node(&mut self, id: u32, options: &[&str]) -> Result<()> {
        let mut command = Command::new(&self.program);
        command.args(["serve", "--config", &format!("{id}.toml")]).args(options);
        self.nodes.push(Process::serve(&format!("logdrive node {id}"), &mut command, self.directory.path())?);
        Ok(())
    }

    /// The CPU time of the first node's threads.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        let (tasks, mut nanos) = (format!("/proc/{}/task", self.nodes[0].id()), 0.0);
        for task in std::fs::read_dir(&tasks).with_context(|| format!("cannot list {tasks}"))? {
            nanos += field(&task?.path().join("schedstat"), 0)?;
        }
        Ok(nanos / 1e9)
    }

    /// The first node's resident memory.
    pub(super) fn resident_bytes(&self) -> Result<f64> {
        // SAFETY: sysconf only reads a constant of the system.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        Ok(field(Path::new(&format!("/proc/{}/statm", self.nodes[0].id())), 1)? * page_bytes as f64)
    }
}

/// Each group's leader, or 0.
pub(super) fn leaders(port: u16) -> Result<Vec<u64>> {
    numbers(port, &["LOGDRIVE", "GROUP", "LIST"], "groups", "leader")
}

/// Each core's live links.
pub(super) fn links(port: u16) -> Result<Vec<u64>> {
    numbers(port, &["LOGDRIVE", "STATUS"], "cores", "links_alive")
}

/// A counter in the reply to INFO.
pub(super) fn info(port: u16, name: &str) -> Result<f64> {
    let info = connect(port)?.text(&["INFO"])?;
    let number =
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.trim().parse().ok());
    number.with_context(|| format!("the reply to INFO has no {name}"))
}

fn numbers(port: u16, command: &[&str], list: &str, name: &str) -> Result<Vec<u64>> {
    let reply: Value = serde_json::from_str(&connect(port)?.text(command)?).unwrap_or_default();
    let items = reply[list]
        .as_array()
        .with_context(|| format!("the reply to {} has no {list}", command.join(" ")))?;
    Ok(items.iter().map(|item| item[name].as_u64().unwrap_or(0)).collect())
}

fn field(path: &Path, index: usize) -> Result<f64> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let number = text.split_whitespace().nth(index).and_then(|word| word.parse().ok());
    number.with_context(|| format!("{} has an unknown format", path.display()))
}
