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
use super::world::World;

/// A damaged block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DamagedBlock {
    /// The kind of damage.
    pub(super) what: &'static str,
    /// The node's boot in which it happened.
    boot: u64,
}

/// All damaged blocks.
#[derive(Debug, Default)]
pub(super) struct DamageTracker {
    /// Keyed by global core index, file and block.
    blocks: BTreeMap<(usize, String, u64), DamagedBlock>,
    /// Nodes that had damage at any time.
    lied: Vec<bool>,
}

impl World {
    /// Whether blocks of a node may be damaged now.
    pub(super) fn may_damage(&self, node: usize) -> bool {
        let others_are_whole = (0..self.nodes.len())
            .filter(|&other| other != node)
            .all(|other| !self.nodes[other].has_lost_data && !self.holds_damage(other));
        self.nodes.len() >= 3 && self.nodes[node].is_up && others_are_whole && !self.shape.has_small_groups
    }

    /// Records a damaged block.
    pub(super) fn note_damage(&mut self, at: CoreAt, file: &str, block: u64, what: &'static str) {
        let node = self.cores[at.0].node;
        let boot = self.nodes[node].boot;
        self.nodes[node].disk_is_suspect = true;
        self.damage.lied.resize(self.nodes.len(), false);
        self.damage.lied[node] = true;
        self.damage.blocks.insert((at.0, file.to_owned(), block), DamagedBlock { what, boot });
        self.note(Some(node), || format!("block {block} of {file} on core {}: {what}", at.0));
    }

    /// Forgets the damage of nodes that have repaired it.
    pub(super) fn clear_repaired_damage(&mut self) {
        for node in 0..self.nodes.len() {
            if self.holds_damage(node) && self.has_repaired_damage(node) {
                let cores = self.nodes[node].cores.clone();
                self.damage.blocks.retain(|(core, ..), _| !cores.contains(core));
                self.reach("damage settled");
            }
        }
    }

    fn has_repaired_damage(&self, node: usize) -> bool {
        let state = &self.nodes[node];
        let cores = state.cores.clone();
        let read_since = self
            .damage
            .blocks
            .iter()
            .all(|((core, ..), damage)| !cores.contains(core) || damage.boot < state.boot);
        let is_whole = |at: usize| {
            self.core(CoreAt(at)).is_some_and(|core| {
                let status = core.status();
                // If no snapshot covers the compacted part of the log, this restart succeeded only by luck.
                let stands = |slot| {
                    let snapshot = core.snapshot_status(Slot(slot));
                    snapshot.log_first <= snapshot.index.next()
                };
                // Such a core is in doubt about every new group, until its node is replaced.
                let damages_new_groups = self.shape.is_dynamic && core.has_unknown_losses();
                status.damaged == 0
                    && !damages_new_groups
                    && !status.disk_failing
                    && (0..self.cores[at].groups.len() as u32).all(stands)
            })
        };
        // A log may have lost a dynamic group without a trace, or a configuration with its snapshot. Only the other members can tell.
        let is_missed = |group| {
            let is_gone = match self.replica(node, group) {
                Some((core, slot)) if core.replica(slot).0.is_some() => {
                    core.group_status(slot).raft.lost.is_any()
                }
                _ => self.is_dynamic(group),
            };
            is_gone
                && (0..self.nodes.len()).any(|other| {
                    !self.is_up(other)
                        || self
                            .replica(other, group)
                            .is_some_and(|(core, slot)| core.membership(slot).0.contains(state.id))
                })
        };
        read_since
            && cores.into_iter().all(is_whole)
            && !self.directory.ids().filter(|group| !self.directory[*group].is_contested).any(is_missed)
    }

    /// Forgets the damage of a node whose directories were replaced.
    pub(super) fn forget_damage(&mut self, node: usize) {
        let cores = self.nodes[node].cores.clone();
        self.damage.blocks.retain(|(core, ..), _| !cores.contains(core));
    }

    /// Whether a node's disks hold damage that is not known to be repaired.
    pub fn holds_damage(&self, node: usize) -> bool {
        let cores = &self.nodes[node].cores;
        self.damage.blocks.keys().any(|(core, ..)| cores.contains(core))
    }

    /// Whether a node's disks were ever damaged, so that their contents may differ from what was written.
    pub fn disk_lied(&self, node: usize) -> bool {
        self.damage.lied.get(node).copied().unwrap_or(false)
    }
}
