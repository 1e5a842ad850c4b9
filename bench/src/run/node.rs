//! One node of the benchmark's own cluster: its settings, its log's size and its start.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::{Context, Result};
use logdrive::runtime::{Engine, Hooks, NodeSettings, PeerAddress, Service};
use logdrive_shard::NodeId;

use super::gateway::{self, GatewayAddresses};
use crate::cli::{ClusterArgs, RunArgs};
use crate::machine::{self, COMMAND_BYTES};
use crate::{directory, environment, space, terminal};

/// The default budget of a log, however long the run is.
const BUDGET_BYTES: u64 = 2 << 30;
/// Segments that are zeroed before the start; as on any node, the others follow in the background until recycling begins.
const SEGMENTS_AHEAD: u32 = 1;
/// A fully prepared log counts as full when this much is left: a fast disk can write that much before the next check.
const SPACE_LEFT_BYTES: u64 = 96 << 20;
/// There is no point in transferring leadership when the whole cluster stops.
const HAND_OVER_MAX: Duration = Duration::from_millis(1);
const LISTEN_MAX: Duration = Duration::from_secs(30);

/// The size of each log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogPlan {
    pub(super) segments: u32,
    pub(super) prepared: u32,
    pub(super) segment_bytes: u64,
}

impl LogPlan {
    /// Fails if the logs do not fit on the disk.
    pub(crate) fn new(cluster: &ClusterArgs, directory: &Path) -> Result<LogPlan> {
        let (segment_bytes, logs) = (cluster.log.segment_mib << 20, u64::from(cluster.cores()));
        // A comparison has two clusters, and snapshots need room as well.
        let budget = BUDGET_BYTES.min(environment::free_bytes(directory)? / 4 / logs);
        let segments =
            cluster.log.segments.unwrap_or((budget / segment_bytes) as u32).max(space::SEGMENTS_MIN);
        space::check(directory, u64::from(segments) * segment_bytes * logs, "--segments or --segment-mib")?;
        let prepared = if cluster.log.segments.is_some() { segments } else { SEGMENTS_AHEAD };
        Ok(LogPlan { segments, prepared, segment_bytes })
    }

    /// The highest usage, in whole segments, that leaves room for votes and for followers to catch up.
    pub(super) fn used_bytes_max(self) -> u64 {
        let usable = self.segments.saturating_sub(space::SEGMENTS_RESERVED);
        let left = u32::try_from(SPACE_LEFT_BYTES.div_ceil(self.segment_bytes)).unwrap_or(u32::MAX);
        u64::from(usable - left.min(usable / 2)) * self.segment_bytes - self.segment_bytes
    }
}

/// The settings shared by all nodes of a cluster.
pub(crate) struct NodeLauncher<'a> {
    pub(crate) arguments: &'a RunArgs,
    pub(crate) directory: &'a Path,
    pub(crate) log: LogPlan,
    pub(crate) gateways: GatewayAddresses,
}

pub(crate) struct BenchNode {
    pub(crate) engine: Engine,
    /// The number of client entries that its state machines have applied.
    pub(crate) applied: Arc<AtomicU64>,
    /// By core.
    pub(crate) gateways: Vec<SocketAddr>,
}

/// A socket for a node's peers, on an unused port.
pub(crate) fn listen() -> Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("cannot listen on loopback")
}

impl NodeLauncher<'_> {
    /// Starts the node with this index in `peers`, with a gateway and `service` on each core.
    pub(crate) fn start(
        &self,
        index: usize,
        listener: TcpListener,
        peers: &[SocketAddr],
        service: Box<Service>,
    ) -> Result<BenchNode> {
        let mut settings = self.settings(index, peers);
        settings.listener = Some(Arc::new(listener));
        let (kind, directory) = (self.arguments.machine(), Arc::clone(&self.gateways));
        let (bound, addresses) = std::sync::mpsc::channel();
        let gateway: Box<Service> =
            Box::new(move |core| Box::pin(gateway::serve(core, kind, Arc::clone(&directory), bound.clone())));
        let applied = Arc::default();
        let engine = machine::start(settings, kind, Arc::clone(&applied), vec![gateway, service])
            .with_context(|| format!("node {} did not start", index + 1))?;
        let gateways = (0..self.arguments.cluster.cores_per_node).map(|_| addresses.recv_timeout(LISTEN_MAX));
        let mut gateways = gateways.collect::<Result<Vec<_>, _>>().context("a gateway did not start")?;
        gateways.sort_unstable_by_key(|(core, _)| *core);
        Ok(BenchNode {
            engine,
            applied,
            gateways: gateways.into_iter().map(|(_, address)| address).collect(),
        })
    }

    fn settings(&self, index: usize, peers: &[SocketAddr]) -> NodeSettings {
        let (arguments, cluster) = (self.arguments, &self.arguments.cluster);
        let address = |(id, peer): (u32, &SocketAddr)| PeerAddress {
            node: NodeId(id),
            peer: peer.to_string(),
            client: peer.to_string(),
        };
        let (node, nodes) = (NodeId(index as u32 + 1), (1..).zip(peers).map(address).collect());
        let path = self.directory.join(format!("node-{node}"));
        let mut settings =
            NodeSettings::new(arguments.seed | 1, node, path, peers[index], nodes, cluster.groups);
        settings.cores = cluster.cores_per_node;
        settings.bootstrap = true;
        settings.pin_from = cluster.is_pinned().then_some(index * usize::from(cluster.cores_per_node));
        settings.spin_us = if cluster.is_pinned() { cluster.spin_us } else { 0 };
        let core = &mut settings.core;
        cluster.timing.apply_to(&mut core.shard);
        core.payload_bytes_max = core.payload_bytes_max.max(arguments.value().max + COMMAND_BYTES);
        core.wal.writes_in_flight = cluster.log.writes_in_flight;
        core.wal.batch_bytes_max = cluster.log.batch_bytes;
        core.wal.batch_bytes_min = cluster.log.batch_bytes_min;
        core.wal.segment_bytes = self.log.segment_bytes;
        core.wal.segments_ahead = self.log.prepared;
        core.wal.budget_bytes = u64::from(self.log.segments) * self.log.segment_bytes;
        core.snapshots.every_entries = cluster.snapshot_every;
        if cluster.snapshot_every == 0 {
            core.snapshots.every_bytes = 0;
        }
        settings.runtime.hand_over_max = HAND_OVER_MAX;
        settings.hooks = Hooks {
            on_fatal: Arc::new(|fatal| {
                terminal::note(&format!("logdrive-bench: {fatal}"));
                directory::remove_temporary();
                std::process::exit(logdrive::runtime::EXIT_FATAL);
            }),
            ..Hooks::default()
        };
        settings
    }
}

impl BenchNode {
    /// Sums a counter over the node's cores.
    pub(crate) fn sum(&self, counter: fn(&logdrive::core::CoreStatus) -> u64) -> u64 {
        self.engine.status().iter().map(counter).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_ends_before_a_prepared_log_is_full() {
        let used = |segments, mib: u64| {
            LogPlan { segments, prepared: segments, segment_bytes: mib << 20 }.used_bytes_max() / (mib << 20)
        };
        assert_eq!(used(48, 64), 42, "three reserved, two spare and one active");
        assert_eq!(used(space::SEGMENTS_MIN, 64), 1);
        assert_eq!(used(space::SEGMENTS_MIN, 2), 1);
        assert_eq!(used(200, 2), 148);
    }
}
