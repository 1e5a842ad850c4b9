//! A node in its own process.
//!
//! It receives a [`NodeSetup`], sends its address, receives all peer addresses, sends its gateway addresses and receives those of
//! all nodes. It then answers each [`NodeRequest`]. Each message that it sends is a `Result`.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use logdrive::runtime::Service;
use logdrive_shard::GroupId;
use serde::{Deserialize, Serialize};

use super::recovery::{Milestone, RecoveryWatch, time_recovery};
use crate::child::{from_parent, to_parent};
use crate::cli::{ChildArgs, RunArgs};
use crate::environment;
use crate::run::network::Network;
use crate::run::node::{BenchNode, LogPlan, NodeLauncher, listen};
use crate::run::sample::NodeSample;
use crate::usage::{self, ProcessCpu};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct NodeSetup {
    pub(super) index: usize,
    /// With a port, if it restarts.
    pub(super) address: SocketAddr,
    pub(super) can_partition: bool,
    /// If it restarts. Its own log has taken some of the free space by then.
    pub(super) log: Option<LogPlan>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NodeRequest {
    /// Answered with a [`Status`].
    Status,
    /// Answered with a [`NodePlan`].
    Plan,
    /// Time the recovery of these groups.
    Watch(Vec<u64>),
    Drain,
    /// Drop all traffic of the node with this index.
    Isolate(usize),
    /// Answered with the groups that this node leads.
    Led,
    /// Answered as by [`BenchNode::trim`].
    Trim,
    /// Answered with the applied index and digest of these groups.
    Digests(Vec<u64>),
}

/// The node's counters, and the milestones since the last status.
pub(super) type Status = (NodeSample, Vec<Milestone>);

/// The settings that a node has derived from its machine.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodePlan {
    pub(super) is_pinned: bool,
    pub(super) log_budget_bytes: u64,
    pub(super) log: LogPlan,
}

fn answer(message: impl Serialize) -> Result<()> {
    to_parent(&Ok::<_, String>(message))
}

/// `logdrive-bench node`.
pub(crate) fn run(child: &ChildArgs) -> Result<()> {
    serve(child).or_else(|error| to_parent(&Err::<(), _>(format!("{error:#}"))))
}

fn serve(child: &ChildArgs) -> Result<()> {
    let (arguments, directory) = (&RunArgs::from_options(&child.options)?, &child.dir);
    let NodeSetup { index, address, can_partition, log } = from_parent()?.context("no setup was sent")?;
    let (is_restart, log) = (log.is_some(), log.map_or_else(|| LogPlan::new(arguments, directory), Ok)?);
    let launcher = NodeLauncher { arguments, directory, log, gateways: Arc::default(), is_restart };
    let listener = listen(address)?;
    answer(listener.local_addr()?)?;
    let peers: Vec<SocketAddr> = from_parent()?.context("no peers were sent")?;
    let network = Network::new(index, &peers, arguments.cluster.rtt, can_partition)?;
    let watch = Arc::new(RecoveryWatch::default());
    let (shared, machine) = (Arc::clone(&watch), arguments.machine());
    let service: Box<Service> =
        Box::new(move |core| Box::pin(time_recovery(core, machine, Arc::clone(&shared))));
    let node = launcher.start(index, listener, &network.routes, service)?;
    answer(&node.gateways)?;
    let gateways = from_parent()?.context("no gateways were sent")?;
    launcher.gateways.get_or_init(|| gateways);
    while let Some(request) = from_parent()? {
        match request {
            NodeRequest::Status => answer((sample(&node, &launcher, index)?, watch.take()))?,
            NodeRequest::Plan => {
                let log_budget_bytes = node.engine.status().iter().map(|core| core.log_budget_bytes).sum();
                answer(NodePlan { is_pinned: arguments.cluster.is_pinned(), log_budget_bytes, log })?;
            }
            NodeRequest::Watch(groups) => {
                watch.begin(groups);
                answer(())?;
            }
            NodeRequest::Drain => {
                node.engine.drain(true);
                answer(())?;
            }
            NodeRequest::Isolate(victim) => {
                network.isolate(victim);
                answer(())?;
            }
            NodeRequest::Led => answer(node.led().map(|group| group.0).collect::<Vec<_>>())?,
            NodeRequest::Trim => answer(node.trim())?,
            NodeRequest::Digests(groups) => {
                answer(node.final_states(&groups.into_iter().map(GroupId).collect::<Vec<_>>())?)?;
            }
        }
    }
    Ok(())
}

/// Adds the figures of the process and, on a host of its own, those of the disk and the network.
fn sample(node: &BenchNode, launcher: &NodeLauncher<'_>, index: usize) -> Result<NodeSample> {
    let (arguments, mut sample) = (launcher.arguments, node.sample()?);
    (sample.cpu_seconds, sample.resident_bytes) =
        (Some(ProcessCpu::now().total()), Some(environment::resident_bytes()));
    if let Some(host) = arguments.node_hosts().get(index) {
        (sample.name, sample.traffic) = (host.name.clone(), usage::traffic());
        sample.device_bytes = usage::device_written_bytes(launcher.directory);
    }
    let own = launcher.directory.join(format!("node-{}", index + 1));
    sample.disk_use_bytes = arguments.restart.then(|| environment::disk_use_bytes(&own));
    Ok(sample)
}
