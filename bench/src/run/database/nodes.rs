//! The nodes that the benchmark starts for a database, each through a keeper.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;

use super::config::{Addresses, SharedConfig};
use super::keeper::{BANK_COMMAND, NODE_COMMAND, Order, SLEEPER_COMMAND, Setup};
use crate::child::Child;
use crate::cli::RunArgs;
use crate::load::script::Script;
use crate::load::template::digest;
use crate::{etcd, hosts, programs};

const ANSWER_MAX: Duration = Duration::from_secs(600);
/// A piece of the program must not hold up a host's pings.
const PIECE_BYTES: usize = 512 << 10;
/// A replica has its rows in the log, and twice in the store.
const COPIES: u64 = 3;

/// Empty for a running cluster.
#[derive(Default)]
pub(crate) struct OwnNodes {
    keepers: Vec<Child>,
    pub(super) addresses: Vec<Addresses>,
    /// If the nodes were loaded earlier: the numbers for new keys that have been used since.
    pub(super) loaded: Option<u64>,
    pub(super) directory: PathBuf,
    /// The cap that is in force.
    pub(super) memory_bytes: Option<u64>,
    pub(super) warnings: Vec<String>,
}

/// `None` is the tutorial's database.
pub(super) fn program(arguments: &RunArgs) -> Result<Option<PathBuf>> {
    let Some(path) = &arguments.db.program else {
        let etcd = || {
            programs::installed("etcd")
                .context("etcd is not on PATH (Debian: etcd-server): name it with --program")
        };
        return (arguments.load.on == "etcd").then(etcd).transpose();
    };
    ensure!(programs::is_executable(path), "--program {}: there is no such program", path.display());
    Ok(Some(path.canonicalize()?))
}

impl OwnNodes {
    /// `local` is an empty directory on this machine.
    pub(super) fn start(
        arguments: &RunArgs,
        script: &Script,
        local: &Path,
        can_partition: bool,
    ) -> Result<OwnNodes> {
        let (RunArgs { db, cluster, .. }, workload) = (arguments, arguments.workload());
        let hosts = hosts::connect(arguments.node_hosts(), &arguments.hosts)?;
        let hosts = Vec::from_iter(hosts.into_iter().cycle().take(cluster.nodes as usize));
        let (program, is_shared) = (program(arguments)?, hosts::any_share_a_machine(&hosts));
        let config = SharedConfig::read(db.config.as_deref(), &cluster.set, is_shared)?;
        // Nodes are used again only if they were loaded in the same way.
        let rows = (&script.prefix, &script.key, &script.load, workload.key_count, workload.value, db.ranges);
        let mut shape =
            serde_json::to_vec(&(rows, &program, cluster.nodes, &config.drives, config.file.get("groups")))?;
        shape.extend(script.has_transfers().then_some(b't'));
        let kept = db.data.as_ref().map(|data| data.join(format!("{:016x}", digest(&shape))));
        let mut nodes = OwnNodes::default();
        nodes.memory_bytes = db.memory.filter(|bytes| *bytes > 0);
        if !config.left_out.is_empty() {
            nodes
                .warnings
                .push(format!("the nodes run without {} of the configuration", config.left_out.join(", ")));
        }
        let built_in = if script.has_transfers() { BANK_COMMAND } else { NODE_COMMAND };
        for (index, host) in hosts.iter().enumerate() {
            nodes.directory = kept.clone().map_or_else(|| host.prepare(local), Ok)?;
            nodes.keepers.push(host.spawn(&format!("node {}", index + 1), vec!["keeper".to_owned()])?);
            nodes.keepers[index].send(&Setup {
                index,
                address: host.address()?,
                directory: nodes.directory.join(format!("node-{}", index + 1)),
                keeps_data: kept.is_some(),
                program: program.clone(),
                built_in: if db.sleeps { SLEEPER_COMMAND } else { built_in }.to_owned(),
                etcd_settings: etcd::settings(script),
                config: (arguments.load.on != "etcd").then(|| config.clone()),
                memory_bytes: nodes.memory_bytes,
                cgroup: db.cgroup.clone(),
                rtt: cluster.rtt,
                can_partition,
            })?;
        }
        let found: Vec<(Addresses, Option<u64>)> = nodes.answers(nodes.all())?;
        nodes.addresses = found.iter().map(|node| node.0).collect();
        nodes.loaded = found.iter().map(|node| node.1).min().flatten().filter(|_| kept.is_some());
        if nodes.loaded.is_none() {
            let rows =
                script.load.row.as_ref().map_or(0, |_| workload.key_count * u64::from(workload.value.min));
            nodes.tell(&Order::Clear(COPIES * rows * if is_shared { hosts.len() as u64 } else { 1 }))?;
        }
        if let Some(program) = program.filter(|_| cluster.has_hosts) {
            let bytes =
                std::fs::read(&program).with_context(|| format!("cannot read {}", program.display()))?;
            bytes
                .chunks(PIECE_BYTES)
                .try_for_each(|piece| nodes.tell(&Order::Copy(BASE64_STANDARD.encode(piece))))?;
        }
        let name_source = |error: anyhow::Error| match &db.config {
            Some(path) if error.to_string().contains("node.toml") => error.context(format!(
                "the nodes' node.toml is derived from --config {}, whose line numbers differ",
                path.display()
            )),
            _ => error,
        };
        let uncapped: Vec<Option<String>> =
            nodes.ask(nodes.all(), &Order::Start(nodes.addresses.clone())).map_err(name_source)?;
        if let Some(warning) = uncapped.into_iter().flatten().next() {
            nodes.memory_bytes = None;
            nodes.warnings.push(warning);
        }
        Ok(nodes)
    }

    pub(super) fn all(&self) -> Range<usize> {
        0..self.keepers.len()
    }

    pub(crate) fn tell(&mut self, order: &Order) -> Result<()> {
        self.ask::<()>(self.all(), order).map(drop)
    }

    pub(crate) fn ask<T: DeserializeOwned>(&mut self, nodes: Range<usize>, order: &Order) -> Result<Vec<T>> {
        self.keepers[nodes.clone()].iter_mut().try_for_each(|keeper| keeper.send(order))?;
        self.answers(nodes)
    }

    fn answers<T: DeserializeOwned>(&self, nodes: Range<usize>) -> Result<Vec<T>> {
        let answer = |index: usize| {
            let answer: Result<T, String> = self.keepers[index].receive(ANSWER_MAX)?;
            answer.map_err(|reason| anyhow!("node {}: {reason}", index + 1))
        };
        nodes.map(answer).collect()
    }
}

impl Drop for OwnNodes {
    fn drop(&mut self) {
        self.keepers.iter_mut().for_each(Child::close_input);
        self.keepers.iter_mut().for_each(|keeper| _ = keeper.wait(ANSWER_MAX));
    }
}
