//! `LOGDRIVE STATUS`.

use logdrive::core::{CoreHealth, CoreStatus};
use logdrive::node::LEVEL_MAX;
use logdrive::runtime::{CoreClient, PeerStatus, RuntimeCounters, Scope};
use logdrive_catalog::Directory;
use logdrive_shard::{Moment, NodeId};
use serde::Serialize;

use super::reply::json;
use crate::admin_json::Status;
use crate::counters::{Counters, sum};
use crate::memory;
use crate::observer::Observer;
use crate::product::Product;
use crate::security::Security;
use crate::written::WrittenBytes;

/// What the node says about itself, for INFO and LOGDRIVE STATUS.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    pub cores: Vec<(CoreStatus, CoreHealth)>,
    pub peers: Vec<PeerStatus>,
    pub uptime_s: u64,
    pub awaits_recovery: bool,
    /// Memory in use, bytes.
    pub memory_bytes: u64,
    /// Resident bytes, including memory that the allocator retains.
    pub resident_bytes: u64,
    pub runtime: RuntimeCounters,
    /// The feature level, as this node knows it.
    pub level: u16,
    pub program: logdrive::wire::program::ProgramStatus,
    pub disk_backend: logdrive::wal::DiskBackend,
    pub written: WrittenBytes,
    /// Summed over the cores.
    pub throttled: std::time::Duration,
}

/// What the engine does not know about its node.
pub struct Surroundings<'a> {
    pub node: NodeId,
    /// Where its clients reach it.
    pub client: String,
    pub product: Product,
    pub configured_groups: u64,
    pub directory: &'a Directory,
    pub counters: &'a [Counters],
    pub security: &'a Security,
    pub observer: Option<&'a dyn Observer>,
}

#[derive(Serialize)]
struct CoreJson<'a> {
    #[serde(flatten)]
    status: &'a CoreStatus,
    #[serde(flatten)]
    health: &'a CoreHealth,
}

impl NodeStatus {
    pub async fn measure(client: &CoreClient, started: Moment) -> NodeStatus {
        let now = Moment(client.now_nanos());
        let reading = client.measure(Scope::Cores).await;
        NodeStatus {
            cores: client.node_health().await,
            written: WrittenBytes::of(&reading),
            throttled: reading.cores.iter().map(|core| core.metrics.throttled).sum(),
            peers: client.peers(),
            uptime_s: now.since(started).as_secs(),
            memory_bytes: memory::used_bytes(),
            resident_bytes: memory::resident_bytes(),
            runtime: client.counters(),
            level: client.level(),
            program: reading.program,
            disk_backend: client.disk_backend(),
            awaits_recovery: client.awaits_recovery(),
        }
    }

    pub fn json(&self, around: Surroundings<'_>) -> Vec<u8> {
        let Surroundings { directory, counters, .. } = around;
        let cores = self.cores.iter().map(|(core, _)| core);
        json(&Status::<_, _, true> {
            node: around.node.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            client: around.client,
            groups: around.product.keyspace.count_groups(around.configured_groups, cores, directory),
            product: around.product,
            dynamic_groups: directory.dynamic_groups.clone(),
            has_catalog: directory.catalog.is_some(),
            placement: directory.overview.clone(),
            leaderless: self.cores.iter().map(|(core, _)| u64::from(core.leaderless)).sum(),
            uptime_s: self.uptime_s,
            memory_bytes: self.resident_bytes,
            connections: sum(counters, |core| &core.connections),
            commands: sum(counters, |core| &core.commands),
            cores: self.cores.iter().map(|(status, health)| CoreJson { status, health }).collect(),
            security: around.security.report(),
            peers: self.peers.clone(),
            runtime: self.runtime,
            level: self.level,
            level_max: LEVEL_MAX,
            machine: Some(self.program.clone()),
            disk_backend: Some(self.disk_backend.to_string()),
            awaits_recovery: self.awaits_recovery,
            warnings: around.observer.map(Observer::warnings).unwrap_or_default(),
        })
    }
}
