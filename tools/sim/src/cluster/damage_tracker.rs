//! Tracks damaged blocks and decides whether more damage is allowed (the "fault atlas").
//!
//! Every group must keep enough good copies, or the checks could demand nothing of it. One damaged log block
//! can put every group of its core in doubt: without the block's directory its contents are unknown, so each
//! member with no later record must query its peers before voting. A member in doubt cannot help another
//! recover. Damage is therefore confined to **one node** at a time, and only while no other node has lost its
//! data. Groups of three voters then keep two intact copies. Another node may be damaged once the first has
//! reread its whole log and its peers have restored what it lost.
//!
//! Faults that merely stop a process (a failed write, a full disk) are not damage. They may hit any node at
//! any time.

use std::collections::BTreeMap;

use logdrive::core::Slot;

use super::node::CoreAt;
use super::state::Cluster;
use crate::counts::{Counts, Tally};
use crate::plan::setup::Setup;

/// A damaged block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DamagedBlock {
    /// The kind of damage.
    pub(crate) what: &'static str,
    /// The node's boot in which it happened.
    boot: u64,
}

/// All damaged blocks.
#[derive(Debug, Default)]
pub(crate) struct DamageTracker {
    /// Keyed by global core index, file and block.
    blocks: BTreeMap<(usize, String, u64), DamagedBlock>,
    /// Nodes that had damage at any time.
    lied: Vec<bool>,
    /// Repaired nodes that stayed in doubt about a group of which they were no member.
    doubting: Vec<usize>,
}

impl DamageTracker {
    /// Whether blocks of a node may be damaged now.
    pub(crate) fn may_damage(&self, setup: &Setup, cluster: &Cluster, node: usize) -> bool {
        let others_are_whole = (0..cluster.nodes.len())
            .filter(|&other| other != node)
            .all(|other| !cluster.nodes[other].has_lost_data && !self.holds_damage(cluster, other));
        cluster.nodes.len() >= 3
            && cluster.nodes[node].is_up
            && others_are_whole
            && !setup.shape.has_small_groups
    }

    /// Records a damaged block.
    pub(crate) fn record(
        &mut self,
        cluster: &mut Cluster,
        at: CoreAt,
        file: &str,
        block: u64,
        what: &'static str,
    ) {
        let node = cluster.cores[at.0].node;
        let boot = cluster.nodes[node].boot;
        cluster.nodes[node].disk_is_suspect = true;
        self.lied.resize(cluster.nodes.len(), false);
        self.lied[node] = true;
        self.blocks.insert((at.0, file.to_owned(), block), DamagedBlock { what, boot });
    }

    /// Forgets the damage of nodes that have repaired it.
    pub(crate) fn clear_repaired(&mut self, setup: &Setup, cluster: &Cluster, reached: &mut Counts) {
        for node in 0..cluster.nodes.len() {
            if self.holds_damage(cluster, node) && self.has_repaired_damage(setup, cluster, node) {
                let cores = cluster.nodes[node].cores.clone();
                self.blocks.retain(|(core, ..), _| !cores.contains(core));
                reached.tally("damage settled");
                let mut replicas = cluster.directory.ids().filter_map(|group| cluster.replica(node, group));
                if replicas.any(|(core, slot)| core.group_status(slot).raft.lost.state) {
                    self.doubting.push(node);
                }
            }
        }
    }

    /// Whether another node may need this one's term. One that joins a group in doubt waits for every voter.
    pub(crate) fn may_be_awaited(&self, node: usize) -> bool {
        self.doubting.iter().any(|other| *other != node)
    }

    fn has_repaired_damage(&self, setup: &Setup, cluster: &Cluster, node: usize) -> bool {
        let state = &cluster.nodes[node];
        let cores = state.cores.clone();
        let read_since =
            self.blocks.iter().all(|((core, ..), damage)| !cores.contains(core) || damage.boot < state.boot);
        let is_whole = |at: usize| {
            cluster.core(CoreAt(at)).is_some_and(|core| {
                let status = core.status();
                // If no snapshot covers the compacted part of the log, this restart succeeded only by luck.
                let stands = |slot| {
                    let snapshot = core.snapshot_status(Slot(slot));
                    snapshot.log_first <= snapshot.index.next()
                };
                // Such a core is in doubt about every new group, until its node is replaced.
                let damages_new_groups = setup.shape.is_dynamic && core.has_unknown_losses();
                status.damaged == 0
                    && !damages_new_groups
                    && !status.disk_failing
                    && (0..cluster.cores[at].groups.len() as u32).all(stands)
            })
        };
        // A log may have lost a dynamic group without a trace, or a configuration with its snapshot. Only the other members can tell.
        let is_missed = |group| {
            let is_gone = match cluster.replica(node, group) {
                Some((core, slot)) if core.replica(slot).0.is_some() => {
                    core.group_status(slot).raft.lost.is_any()
                }
                _ => cluster.is_dynamic(group),
            };
            is_gone
                && (0..cluster.nodes.len()).any(|other| {
                    !cluster.is_up(other)
                        || cluster
                            .replica(other, group)
                            .is_some_and(|(core, slot)| core.membership(slot).0.contains(state.id))
                })
        };
        read_since
            && cores.into_iter().all(is_whole)
            && !cluster.directory.ids().filter(|group| !cluster.directory[*group].is_contested).any(is_missed)
    }

    /// Forgets the damage of a node whose directories were replaced.
    pub(crate) fn forget(&mut self, cluster: &Cluster, node: usize) {
        let cores = cluster.nodes[node].cores.clone();
        self.blocks.retain(|(core, ..), _| !cores.contains(core));
    }

    /// Whether a node's disks hold damage that is not known to be repaired.
    pub(crate) fn holds_damage(&self, cluster: &Cluster, node: usize) -> bool {
        let cores = &cluster.nodes[node].cores;
        self.blocks.keys().any(|(core, ..)| cores.contains(core))
    }

    /// Whether a node's disks were ever damaged, so that their contents may differ from what was written.
    pub(crate) fn disk_lied(&self, node: usize) -> bool {
        self.lied.get(node).copied().unwrap_or(false)
    }
}
