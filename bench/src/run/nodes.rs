//! Starts, queries and stops the nodes in this process.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use anyhow::{Context, Result};
use logdrive::core::CoreStatus;
use logdrive::runtime::Service;
use logdrive_shard::GroupId;

use super::assignment::AssignmentSlot;
use super::clients;
use super::members::{self, FinalState, Members};
use super::network::Network;
use super::node::{self, BenchNode, NodeLauncher};
use super::placement::Placement;
use super::sample::NodeSample;
use crate::progress::ProgressDisplay;
use crate::report::LogReport;

pub(super) struct NodeSet {
    pub(super) members: Vec<BenchNode>,
    pub(super) assignments: Arc<AssignmentSlot>,
    _networks: Vec<Network>,
}

/// Counters summed over all logs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogCounts {
    pub(super) writes: u64,
    pub(super) bytes: u64,
    pub(super) records: u64,
}

impl LogCounts {
    pub(super) fn sum(cores: impl Iterator<Item = CoreStatus>) -> LogCounts {
        let mut counts = LogCounts::default();
        for core in cores {
            counts.writes += core.log_writes;
            counts.bytes += core.log_write_bytes;
            counts.records += core.log_records;
        }
        counts
    }

    /// The rates and means of the `seconds` since `before`.
    pub(super) fn since(self, before: LogCounts, seconds: f64) -> LogReport {
        let grown = |count: fn(LogCounts) -> u64| count(self).saturating_sub(count(before));
        LogReport::from_counts(
            grown(|log| log.writes),
            grown(|log| log.bytes),
            grown(|log| log.records),
            seconds,
        )
    }
}

/// Snapshot counters summed over all nodes.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub(super) struct SnapshotCounts {
    /// Since the start.
    pub(super) written: u64,
    pub(super) failed: u64,
    /// Currently on disk.
    pub(super) files: u64,
    pub(super) bytes: u64,
}

/// Runs `work` on every item, each in its own thread.
pub(super) fn in_parallel<T: Send, R: Send>(
    items: impl Iterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a thread panicked")?).collect()
    })
}

impl NodeSet {
    pub(super) fn start(launcher: &NodeLauncher<'_>) -> Result<NodeSet> {
        let (cluster, machine) = (&launcher.arguments.cluster, launcher.arguments.machine());
        let listeners = (0..cluster.nodes)
            .map(|_| node::listen((Ipv4Addr::LOCALHOST, 0).into()))
            .collect::<Result<Vec<_>>>()?;
        let addresses = listeners.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
        let networks = (0..addresses.len()).map(|from| Network::new(from, &addresses, cluster.rtt, false));
        let networks = networks.collect::<Result<Vec<_>>>()?;
        let assignments = Arc::default();
        let members = in_parallel(listeners.into_iter().enumerate(), |(index, listener)| {
            let assignments = Arc::clone(&assignments);
            let clients: Box<Service> =
                Box::new(move |core| Box::pin(clients::serve(core, machine, Arc::clone(&assignments))));
            launcher.start(index, listener, &networks[index].routes, clients)
        })?;
        launcher.gateways.get_or_init(|| members.iter().map(|node| node.gateways.clone()).collect());
        Ok(NodeSet { members, assignments, _networks: networks })
    }

    pub(super) fn wait_until_ready(
        &self,
        placement: Placement,
        progress: &ProgressDisplay,
    ) -> Result<Option<String>> {
        members::wait_until_ready(&mut &*self, placement, progress).map_err(|error| {
            let refusals =
                self.members.iter().flat_map(|node| node.engine.peers()).filter_map(|peer| peer.refused);
            refusals.fold(error, anyhow::Error::context)
        })
    }

    fn cores(&self) -> impl Iterator<Item = CoreStatus> {
        self.members.iter().flat_map(|node| node.engine.status())
    }

    pub(super) fn log_counts(&self) -> LogCounts {
        LogCounts::sum(self.cores())
    }

    /// Bytes in the fullest log.
    pub(super) fn log_used_max(&self) -> u64 {
        self.cores().map(|core| core.log_used_bytes).max().unwrap_or(0)
    }

    pub(super) fn snapshot_counts(&self) -> SnapshotCounts {
        let mut counts = SnapshotCounts::default();
        for core in self.cores() {
            counts.written += core.snapshots_written;
            counts.failed += core.snapshots_failed;
            counts.files += core.snapshots;
            counts.bytes += core.snapshot_bytes;
        }
        counts
    }

    pub(super) fn stop(self) -> Result<()> {
        in_parallel(self.members.into_iter(), |node| {
            node.engine.shutdown().context("a node did not stop cleanly")
        })
        .map(drop)
    }
}

impl Members for &NodeSet {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        self.members.iter().map(BenchNode::sample).collect()
    }

    fn trim(&mut self) -> Result<Vec<u64>> {
        in_parallel(self.members.iter(), |node| Ok(node.trim()))
    }

    fn final_states(&mut self, groups: &[GroupId]) -> Result<Vec<Vec<FinalState>>> {
        in_parallel(self.members.iter(), |node| node.final_states(groups))
    }
}
