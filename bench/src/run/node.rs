//! One node of the benchmark's own cluster: its settings, its log's size and its start.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_lite::future::{block_on, poll_once};
use logdrive::api::Error;
use logdrive::core::{CoreStatus, ErasedDisk};
use logdrive::runtime::{
    CoreReading, Engine, Hooks, NodeSettings, PeerAddress, Scope, Service, StartOptions,
};
use logdrive_catalog::{CatalogService, RangeClient};
use logdrive_config::Executor;
use logdrive_shard::{GroupId, MemberStep, MembershipChange, NodeId};
use logdrive_store::KvStore;

use super::gateway::{self, GatewayAddresses};
use super::members::FinalState;
use super::placement::Placement;
use super::sample::NodeSample;
use crate::cli::RunArgs;
use crate::load::ClientKind;
use crate::machine::{Applied, State};
use crate::slow_disk::SlowDisk;
use crate::{clock, directory, environment, machine, space, terminal, usage};

/// As on a real node, the default budget of its logs is this part of the file system, up to a cap.
const BUDGET_DIVISOR: u64 = 10;
const BUDGET_BYTES_MAX: u64 = 64 << 30;
const SAMPLE_MAX: Duration = Duration::from_secs(120);
/// A fully prepared log counts as full when this much is left: a fast disk can write that much before the next check.
const SPACE_LEFT_BYTES: u64 = 96 << 20;
/// There is no point in transferring leadership when the whole cluster stops.
const HAND_OVER_MAX: Duration = Duration::from_millis(1);
const LISTEN_MAX: Duration = Duration::from_secs(30);

/// The size of each log.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct LogPlan {
    pub(super) segments: u32,
    pub(super) prepared: u32,
    pub(super) segment_bytes: u64,
}

impl LogPlan {
    /// Fails if the logs do not fit on the disk.
    pub(crate) fn new(arguments: &RunArgs, directory: &Path) -> Result<LogPlan> {
        let (cluster, keys) = (&arguments.cluster, arguments.engine_keys()?);
        let (wal, logs) = (&keys.core.wal, u64::from(cluster.cores_per_machine()));
        let of_node = (environment::total_bytes(directory)? / BUDGET_DIVISOR).min(BUDGET_BYTES_MAX);
        // A comparison has two clusters, and snapshots need room as well.
        let fitting =
            (of_node / u64::from(cluster.cores_per_node)).min(environment::free_bytes(directory)? / 4 / logs);
        let segments = match cluster.log.segments {
            _ if keys.has_budget => (wal.budget_bytes / wal.segment_bytes) as u32,
            given => given.unwrap_or((fitting / wal.segment_bytes) as u32).max(space::SEGMENTS_MIN),
        };
        let options = if keys.has_budget { "log.budget_bytes" } else { "--segments or --segment-mib" };
        space::check(directory, u64::from(segments) * wal.segment_bytes * logs, options)?;
        let prepared = if cluster.log.segments.is_some() { segments } else { wal.segments_ahead };
        Ok(LogPlan { segments, prepared, segment_bytes: wal.segment_bytes })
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
    /// The node has run in this directory before.
    pub(crate) is_restart: bool,
}

pub(crate) struct BenchNode {
    pub(crate) engine: Engine,
    id: NodeId,
    placement: Placement,
    cores: usize,
    writes_in_flight: u32,
    /// The client entries that its state machines have applied since it started.
    applied: Arc<Applied>,
    is_restart: bool,
    store: Option<Arc<KvStore>>,
    /// With key ranges.
    pub(super) ranges: Option<RangeClient>,
    /// By core; none if the clients are tasks.
    pub(crate) gateways: Vec<SocketAddr>,
}

/// For each group, the index of the node that leads it; 0 if none does.
pub(super) fn leader_indexes(nodes: &[BenchNode], groups: u64) -> Vec<usize> {
    let leader = |group| nodes.iter().position(|node| node.engine.leader_of(group) == node.id);
    (1..=groups).map(|group| leader(GroupId(group)).unwrap_or(0)).collect()
}

/// A socket for a node's peers.
pub(crate) fn listen(address: SocketAddr) -> Result<TcpListener> {
    TcpListener::bind(address).with_context(|| format!("cannot listen on {}", address.ip()))
}

impl NodeLauncher<'_> {
    /// Starts the node with this index in `peers`, with a gateway and `service` on each core. If the clients are tasks, it has
    /// neither, like a program that only embeds the library.
    pub(crate) fn start(
        &self,
        index: usize,
        listener: TcpListener,
        peers: &[SocketAddr],
        service: Box<Service>,
    ) -> Result<BenchNode> {
        let (cluster, mut settings) = (&self.arguments.cluster, self.settings(index, peers)?);
        let (id, address, placement) = (settings.node, peers[index].ip(), Placement::of(cluster));
        settings.listener = Some(Arc::new(listener));
        let (kind, directory) = (self.arguments.machine(), Arc::clone(&self.gateways));
        let (bound, addresses) = std::sync::mpsc::channel();
        let gateway: Box<Service> = Box::new(move |core| {
            Box::pin(gateway::serve(core, address, kind, placement, Arc::clone(&directory), bound.clone()))
        });
        let (client, cores) = (self.arguments.load.client, usize::from(cluster.cores_per_node));
        let catalog = (client == ClientKind::Key)
            .then(|| CatalogService::new(logdrive_catalog::Options::for_key_ranges(&settings)));
        let (mut options, applied) = (self.options(id)?, Arc::<Applied>::default());
        options.services = match client {
            ClientKind::Port => vec![gateway, service],
            _ => catalog.iter().map(CatalogService::service).collect(),
        };
        let store = self.arguments.store_options(&settings.dir.join("store"))?;
        let store = self.arguments.is_on_disk().then(|| Arc::new(KvStore::new(store)));
        let in_memory = if catalog.is_some() { State::Ranges } else { State::InMemory(kind) };
        let state = store.clone().map_or(in_memory, State::OnDisk);
        let engine = machine::start_with_options(settings, state, Arc::clone(&applied), options)
            .with_context(|| format!("node {} did not start", index + 1))?;
        let gateways = (0..if client == ClientKind::Port { cores } else { 0 })
            .map(|_| addresses.recv_timeout(LISTEN_MAX));
        let mut gateways = gateways.collect::<Result<Vec<_>, _>>().context("a gateway did not start")?;
        gateways.sort_unstable_by_key(|(core, _)| *core);
        Ok(BenchNode {
            ranges: catalog.map(|catalog| catalog.client(engine.client(GroupId(1)))).transpose()?,
            engine,
            id,
            placement,
            cores,
            writes_in_flight: cluster.log.writes_in_flight,
            applied,
            is_restart: self.is_restart,
            store,
            gateways: gateways.into_iter().map(|(_, address)| address).collect(),
        })
    }

    fn options(&self, node: NodeId) -> Result<StartOptions> {
        let (cluster, mut options) = (&self.arguments.cluster, StartOptions::default());
        options.glommio = cluster.executor == Executor::Glommio;
        options.disk_backend = cluster.disk_backend;
        let keys = self.arguments.engine_keys()?;
        (options.auto_timing, options.exact_triggers) = (keys.auto_timing, keys.exact_triggers);
        let is_slow_follower = node.0 > Placement::of(cluster).leading;
        let delay = Duration::from_secs_f64(
            cluster.slow_disk + if is_slow_follower { cluster.slow_follower } else { 0.0 },
        );
        if !delay.is_zero() {
            options.wrap_log_disk = Some(Arc::new(move |ring| ErasedDisk::new(SlowDisk::new(ring, delay))));
        }
        Ok(options)
    }

    fn settings(&self, index: usize, peers: &[SocketAddr]) -> Result<NodeSettings> {
        let (arguments, cluster) = (self.arguments, &self.arguments.cluster);
        let address = |(id, peer): (u32, &SocketAddr)| PeerAddress {
            node: NodeId(id),
            peer: peer.to_string(),
            client: peer.to_string(),
        };
        let (node, nodes) = (NodeId(index as u32 + 1), (1..).zip(peers).map(address).collect());
        let path = self.directory.join(format!("node-{node}"));
        // Key ranges are split off group 1.
        let groups = if arguments.load.client == ClientKind::Key { 1 } else { cluster.groups };
        let mut settings = NodeSettings::new(arguments.seed | 1, node, path, peers[index], nodes, groups);
        settings.cores = cluster.cores_per_node;
        settings.bootstrap = !self.is_restart;
        let before = if cluster.has_hosts { 0 } else { index * usize::from(cluster.cores_per_node) };
        settings.pin_from = cluster.is_pinned().then_some(cluster.pin_from + before);
        settings.spin_us = if cluster.is_pinned() { cluster.spin_us } else { 0 };
        let keys = arguments.engine_keys()?;
        (settings.core, settings.runtime.durable_writes) = (keys.core, keys.durable_writes);
        settings.core.wal.segments_ahead = self.log.prepared;
        settings.core.wal.budget_bytes = u64::from(self.log.segments) * self.log.segment_bytes;
        if cluster.slow_follower > 0.0 {
            settings.core.priorities = (1..cluster.nodes).map(|id| (NodeId(id), 1)).collect();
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
        Ok(settings)
    }
}

impl BenchNode {
    /// The counters of the node itself, and its machine's CPU time.
    pub(crate) fn sample(&self) -> Result<NodeSample> {
        let (cores, id) = (self.engine.meter().measure(Scope::Cores, SAMPLE_MAX).cores, self.id);
        ensure!(cores.len() == self.cores, "a core of node {id} does not answer");
        let statuses = self.engine.status();
        let sum = |of: fn(&CoreStatus) -> u64| statuses.iter().map(of).sum::<u64>();
        let write_seconds: f64 =
            cores.iter().map(|core| core.metrics.durable_writes.sum_nanos as f64 / 1e9).sum();
        let core_seconds = usage::thread_seconds("/proc/self".as_ref(), &format!("logdrive-{id}-"));
        let has_applied_all = !self.is_restart && sum(|core| core.snapshots_installed) == 0;
        let written = |of: fn(&CoreReading) -> u64| Some(cores.iter().map(of).sum::<u64>() as f64);
        Ok(NodeSample {
            name: format!("node {id}"),
            at: clock::now_nanos() as f64 / 1e9,
            groups: Some(
                self.placement.groups * u64::from(self.placement.replicas) / u64::from(self.placement.nodes),
            ),
            leaders: Some(sum(|core| core.leaders.into())),
            requests: sum(|core| core.proposals + core.reads),
            applied: has_applied_all.then(|| self.applied.entries()),
            payload_bytes: Some(self.applied.payload_bytes() as f64),
            elections: cores.iter().map(|core| core.metrics.elections.won).sum(),
            snapshots: sum(|core| core.snapshots_written),
            snapshot_bytes: Some(sum(|core| core.snapshot_bytes)),
            log_writes: Some(sum(|core| core.log_writes) as f64),
            log_bytes: Some(sum(|core| core.log_write_bytes) as f64),
            log_used_bytes: Some(sum(|core| core.log_used_bytes)),
            log_budget_bytes: Some(sum(|core| core.log_budget_bytes)),
            log_full: statuses.iter().any(|core| core.log_out_of_space).then(|| self.log_held_by()),
            throttled_seconds: Some(
                cores.iter().map(|core| core.metrics.throttled.as_secs_f64()).sum::<f64>()
                    / cores.len() as f64,
            ),
            group_logs_full: sum(|core| core.group_logs_full),
            reclaim_written_bytes: written(|core| core.reclaim_written_bytes),
            snapshot_written_bytes: written(|core| core.snapshot_written_bytes),
            store_written_bytes: self.store.as_ref().map(|store| store.written_bytes() as f64),
            log_busy_seconds: Some(write_seconds / cores.len() as f64 / f64::from(self.writes_in_flight)),
            cpu_seconds: Some(core_seconds.iter().sum()),
            core_seconds,
            machine_ticks: usage::machine_ticks(),
            benchmark_ticks: Some(usage::benchmark_ticks()),
            ..NodeSample::default()
        })
    }

    /// The engine's explanation of a full log. It takes a survey of all groups.
    fn log_held_by(&self) -> String {
        let cores = self.engine.meter().measure(Scope::Groups, SAMPLE_MAX).cores;
        cores.into_iter().find_map(|core| core.survey.health.log_held_by).unwrap_or_default()
    }

    pub(crate) fn led(&self) -> impl Iterator<Item = GroupId> {
        (1..=self.placement.groups).map(GroupId).filter(|&group| self.engine.leader_of(group) == self.id)
    }

    /// Groups are founded on all nodes. This removes the surplus members of those that it leads, and returns how many had none.
    pub(crate) fn trim(&self) -> u64 {
        let begin = |group: GroupId| {
            let surplus =
                (1..=self.placement.nodes).map(NodeId).filter(|&node| !self.placement.holds(node, group));
            let change = MembershipChange::of(&surplus.map(MemberStep::Remove).collect::<Vec<_>>());
            let mut change = Box::pin(self.engine.group(group).ok()?.change_membership(change));
            // The first poll sends the request.
            Some((block_on(poll_once(&mut change)), change))
        };
        let changes: Vec<_> = self.led().filter_map(begin).collect();
        let outcomes =
            changes.into_iter().map(|(outcome, change)| outcome.unwrap_or_else(|| block_on(change)));
        outcomes.filter(|outcome| matches!(outcome, Err(Error::BadChange(_)))).count() as u64
    }

    pub(crate) fn final_states(&self, groups: &[GroupId]) -> Result<Vec<FinalState>> {
        let end = |id: GroupId| {
            let group = self.engine.group(id).with_context(|| format!("cannot look up group {id}"))?;
            let digest =
                block_on(group.digest()).with_context(|| format!("cannot get the digest of group {id}"))?;
            Ok((digest.applied.0, digest.digest))
        };
        groups.iter().map(|&id| self.placement.holds(self.id, id).then(|| end(id)).transpose()).collect()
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
