//! Starts, queries and stops the nodes in this process.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use logdrive::core::CoreStatus;
use logdrive::runtime::Service;

use super::assignment::AssignmentSlot;
use super::clients;
use super::network::Network;
use super::node::{self, BenchNode, NodeLauncher};
use crate::format::{count, plural};
use crate::progress::ProgressDisplay;
use crate::{clock, signals};

/// The timeout for electing and balancing leaders: a fixed part, plus a part per group.
const ELECTIONS_MAX: Duration = Duration::from_secs(60);
const ELECTION_PER_GROUP_MAX: Duration = Duration::from_millis(2);
const POLL: Duration = Duration::from_millis(20);

pub(super) struct NodeSet {
    pub(super) members: Vec<BenchNode>,
    pub(super) assignments: Arc<AssignmentSlot>,
    _network: Network,
}

/// Counters summed over all logs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogCounts {
    pub(super) writes: u64,
    pub(super) bytes: u64,
    pub(super) records: u64,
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

/// Waits until every group has a leader and leaders are balanced. `led` returns each node's leader count. Returns a warning if
/// they stay unbalanced.
pub(crate) fn wait_for_leaders(
    groups: u64,
    progress: &ProgressDisplay,
    led: &mut dyn FnMut() -> Result<Vec<u64>>,
) -> Result<Option<String>> {
    let start = clock::now_nanos();
    let timeout = ELECTIONS_MAX + ELECTION_PER_GROUP_MAX * u32::try_from(groups).unwrap_or(u32::MAX);
    loop {
        let led = led()?;
        let all: u64 = led.iter().sum();
        if all == groups && led.iter().all(|&leaders| leaders >= groups / led.len() as u64) {
            return Ok(None);
        }
        let text = led.iter().map(|&leaders| count(leaders as f64)).collect::<Vec<_>>().join(" + ");
        progress.status(&format!("electing leaders: {text} of {}", count(groups as f64)));
        if clock::since(start) > timeout {
            ensure!(
                all >= groups,
                "after {} s only {} have a leader ({text})",
                timeout.as_secs(),
                plural(all, "group")
            );
            return Ok(Some(format!("leaders are not spread evenly ({text}), so the load is uneven too")));
        }
        signals::check()?;
        std::thread::sleep(POLL);
    }
}

impl NodeSet {
    pub(super) fn start(launcher: &NodeLauncher<'_>) -> Result<NodeSet> {
        let (cluster, machine) = (&launcher.arguments.cluster, launcher.arguments.machine());
        let listeners = (0..cluster.nodes).map(|_| node::listen()).collect::<Result<Vec<_>>>()?;
        let addresses = listeners.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
        let network = Network::new(&addresses, cluster.rtt, false)?;
        let assignments = Arc::default();
        let members = in_parallel(listeners.into_iter().enumerate(), |(index, listener)| {
            let (assignments, nodes) = (Arc::clone(&assignments), cluster.nodes);
            let clients: Box<Service> = Box::new(move |core| {
                Box::pin(clients::serve(core, nodes, machine, Arc::clone(&assignments)))
            });
            launcher.start(index, listener, &network.routes[index], clients)
        })?;
        launcher.gateways.get_or_init(|| members.iter().map(|node| node.gateways.clone()).collect());
        Ok(NodeSet { members, assignments, _network: network })
    }

    pub(super) fn wait_for_leaders(&self, groups: u64, progress: &ProgressDisplay) -> Result<Option<String>> {
        let mut led = || Ok(self.members.iter().map(|node| node.sum(|core| core.leaders.into())).collect());
        wait_for_leaders(groups, progress, &mut led).map_err(|error| {
            let refusals =
                self.members.iter().flat_map(|node| node.engine.peers()).filter_map(|peer| peer.refused);
            refusals.fold(error, anyhow::Error::context)
        })
    }

    fn cores(&self) -> impl Iterator<Item = CoreStatus> {
        self.members.iter().flat_map(|node| node.engine.status())
    }

    pub(super) fn log_counts(&self) -> LogCounts {
        let mut counts = LogCounts::default();
        for core in self.cores() {
            counts.writes += core.log_writes;
            counts.bytes += core.log_write_bytes;
            counts.records += core.log_records;
        }
        counts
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
