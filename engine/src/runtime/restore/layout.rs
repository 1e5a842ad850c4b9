//! Where a backup's groups go. Every node works this out alone, and gets the same result.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LogEnd, Membership, NodeId, Random};

use super::error::RestoreError;
use crate::api::is_system_group;
use crate::core::GroupRegistry;
use crate::ids::CoreId;
use crate::maintenance::archive::{BackupInfo, GroupBackup};
use crate::maintenance::jump;
use crate::node::{LEVEL_MAX, Placement};
use crate::runtime::base::settings::NodeSettings;
use crate::wire::groups::GroupOrigin;

/// Clusters that are restored from one backup start up to this far apart, so that they do not take each other's sessions.
const SPREAD_INDEXES: u64 = 1 << 48;

pub(super) struct Layout {
    backup: BackupInfo,
    cluster: u64,
    /// Ascending.
    nodes: Vec<NodeId>,
    replicas: usize,
    /// The groups whose voters were given. Each list is a part of `nodes`.
    chosen: BTreeMap<GroupId, Vec<NodeId>>,
    placement: Placement,
}

impl Layout {
    pub(super) fn new(
        settings: &NodeSettings,
        backup: &BackupInfo,
        replicas: Option<usize>,
        voters: &BTreeMap<GroupId, Vec<NodeId>>,
    ) -> Result<Layout, RestoreError> {
        let mut nodes: Vec<NodeId> = settings.nodes.iter().map(|peer| peer.node).collect();
        nodes.sort_unstable();
        let (cluster, replicas) = (settings.cluster, replicas.unwrap_or(nodes.len()));
        if backup.level > LEVEL_MAX {
            return Err(RestoreError::LaterLevel { level: backup.level });
        }
        if backup.cluster == cluster {
            return Err(RestoreError::SameCluster { cluster });
        }
        if backup.configured_groups != settings.groups {
            return Err(RestoreError::OtherGroups {
                backup: backup.configured_groups,
                configured: settings.groups,
            });
        }
        if !(1..=nodes.len()).contains(&replicas) {
            return Err(RestoreError::Replicas { replicas, nodes: nodes.len() });
        }
        let among =
            |voters: &[NodeId]| Vec::from_iter(nodes.iter().copied().filter(|it| voters.contains(it)));
        let chosen = BTreeMap::from_iter(voters.iter().map(|(group, voters)| (*group, among(voters))));
        if chosen.values().any(Vec::is_empty) {
            return Err(RestoreError::Replicas { replicas: 0, nodes: nodes.len() });
        }
        let placement = Placement::round_robin(settings.groups, settings.cores);
        Ok(Layout { backup: backup.clone(), cluster, nodes, replicas, chosen, placement })
    }

    /// Equal on nodes that write the same groups with the same members.
    pub(super) fn fingerprint(&self, system_entry: &[u8]) -> u64 {
        let BackupInfo { cluster, unix_ms, checksum, .. } = self.backup;
        let entry = crc32c::crc32c(system_entry);
        let numbers = [cluster, unix_ms, checksum.into(), self.cluster, self.replicas as u64, entry.into()];
        let numbers = numbers.into_iter().chain(self.nodes.iter().map(|node| node.0.into()));
        let chosen = self
            .chosen
            .iter()
            .flat_map(|(group, voters)| voters.iter().map(|node| group.0 << 32 | u64::from(node.0)));
        numbers.chain(chosen).fold(0, |mixed, number| Random::new(mixed ^ number).next_u64())
    }

    /// Unless their voters were given, groups take the nodes in turn. System groups have the turn of group 1.
    pub(super) fn members(&self, group: GroupId) -> Membership {
        let (turn, count) = (if is_system_group(group) { 0 } else { group.0 - 1 }, self.nodes.len() as u64);
        let mut voters: Vec<NodeId> =
            (turn..).take(self.replicas).map(|at| self.nodes[(at % count) as usize]).collect();
        voters.sort_unstable();
        Membership::founding(self.chosen.get(&group).unwrap_or(&voters))
            .expect("the nodes of the settings were checked")
    }

    pub(super) fn core(&self, group: GroupId, origin: Option<&GroupOrigin>) -> CoreId {
        GroupRegistry::home_in(&self.placement, origin.map_or(group, |origin| origin.root(group)))
    }

    /// Where the group's new log begins. It follows the backup's time, because the nodes' clocks differ.
    pub(super) fn new_start(&self, group: &GroupBackup) -> LogEnd {
        let cut = group.cut();
        let LogEnd { term, index } = jump(cut.index, cut.term, self.backup.unix_ms);
        LogEnd { term, index: index.plus(Random::new(self.cluster).next_u64() % SPREAD_INDEXES) }
    }
}
