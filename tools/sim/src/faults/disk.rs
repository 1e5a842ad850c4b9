//! Failing, full and damaged disks.

use logdrive_shard::GroupId;
use logdrive_wal::{ALIGNMENT, Fault, FaultKind, OpKind};

use crate::clock::Nanos;
use crate::cluster::damage_tracker::DamageTracker;
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::counts::{Counts, Tally};
use crate::plan::disk_fault::{Rot, is_corruption, name};
use crate::plan::setup::Setup;
use crate::plan::shape::DISK_BYTES;
use crate::trace::Trace;
use crate::world::state::World;

/// Number of failing reads. It is large because each read is retried, whole and block by block.
const READS: u32 = 200;

/// Injects disk faults and damage, as far as the damage tracker allows.
pub(super) struct DiskFaults<'a> {
    setup: &'a Setup,
    now: Nanos,
    cluster: &'a mut Cluster,
    damage: &'a mut DamageTracker,
    trace: &'a mut Trace,
    injected: &'a mut Counts,
    reached: &'a mut Counts,
}

impl DiskFaults<'_> {
    pub(super) fn of(world: &mut World) -> DiskFaults<'_> {
        DiskFaults {
            setup: &world.setup,
            now: world.timeline.now(),
            cluster: &mut world.cluster,
            damage: &mut world.damage,
            trace: &mut world.trace,
            injected: &mut world.injected,
            reached: &mut world.reached,
        }
    }

    /// Injects a fault into a core's log disk, if the damage tracker allows it.
    pub(super) fn inject_disk_fault(&mut self, node: usize, core: u32, fault: &Fault) {
        let lies = is_corruption(fault);
        if lies && !self.damage.may_damage(self.setup, self.cluster, node) {
            return self.reached.tally("damage not allowed by the atlas");
        }
        self.cluster.nodes[node].disk_is_suspect = true;
        let at = self.cluster.core_at(node, core);
        if lies {
            self.note_damage(at, "whatever it is", 0, name(fault));
        }
        self.cluster.cores[at.0].device.inject(fault.clone());
    }

    /// Injects a fault into a core's snapshot disk, if the damage tracker allows it.
    pub(super) fn inject_snapshot_disk_fault(&mut self, node: usize, core: u32, fault: &Fault) {
        let lies = looks_damaged(fault);
        if lies && !self.damage.may_damage(self.setup, self.cluster, node) {
            return self.reached.tally("damage not allowed by the atlas");
        }
        self.cluster.nodes[node].disk_is_suspect = true;
        let at = self.cluster.core_at(node, core);
        if lies {
            self.note_damage(at, "a file of snapshots", 0, "snapshot disk fault");
        }
        self.cluster.cores[at.0].snapshots.inject(fault.clone());
    }

    /// Damages a block at rest, if the damage tracker allows it.
    ///
    /// The newest blocks are spared. Until a later write attests them, damage there looks like a torn tail: a
    /// documented limit of the log format.
    pub(super) fn rot(&mut self, node: usize, core: u32, place: u32, rot: Rot) {
        if !self.damage.may_damage(self.setup, self.cluster, node) {
            return self.reached.tally("damage not allowed by the atlas");
        }
        let at = self.cluster.core_at(node, core);
        let Some(live) = &mut self.cluster.cores[at.0].live else { return };
        let Some((file, block)) = live.core.wal().disk().settled_block(place) else {
            return self.reached.tally("nothing to damage yet");
        };
        if self.cluster.cores[at.0].device.damage(&file, block * ALIGNMENT as u64, rot.kind()) {
            self.note_damage(at, &file, block, rot.name());
            self.injected.tally(rot.name());
        }
    }

    /// Damages a snapshot block at rest, if the damage tracker allows it.
    pub(super) fn rot_snapshot(&mut self, node: usize, core: u32, place: u32, rot: Rot) {
        if !self.damage.may_damage(self.setup, self.cluster, node) {
            return self.reached.tally("damage not allowed by the atlas");
        }
        let at = self.cluster.core_at(node, core);
        let Some(live) = &mut self.cluster.cores[at.0].live else { return };
        let Some((file, block)) = live.core.snapshot_disk().snapshot_block(place) else {
            return self.reached.tally("nothing to damage yet");
        };
        if self.cluster.cores[at.0].snapshots.damage(&file, block * ALIGNMENT as u64, rot.kind()) {
            self.note_damage(at, &file, block, rot.name());
            self.injected.tally("snapshot damaged");
        }
    }

    /// Deletes a snapshot file, if the damage tracker allows it.
    pub(super) fn delete_snapshot(&mut self, node: usize, core: u32, place: u32) {
        if !self.damage.may_damage(self.setup, self.cluster, node) {
            return self.reached.tally("damage not allowed by the atlas");
        }
        let at = self.cluster.core_at(node, core);
        let state = &mut self.cluster.cores[at.0];
        let Some(live) = &mut state.live else { return };
        let Some((file, _)) = live.core.snapshot_disk().snapshot_block(place >> 1) else {
            return self.reached.tally("nothing to damage yet");
        };
        state.snapshots.remove(&file);
        if place & 1 == 0 {
            live.core.lose_snapshot_files(std::slice::from_ref(&file));
        }
        self.note_damage(at, &file, 0, "snapshot deleted");
        self.injected.tally("snapshot deleted");
    }

    /// Makes the previous boot's last blocks unreadable, if the damage tracker allows it. The header of this
    /// boot's first segment attests them, so they are not too new. If a full disk made the log continue its
    /// old segment, only the marks attest them, and nothing is damaged.
    pub(super) fn damage_previous_boot(&mut self, node: usize, group: GroupId) {
        if !self.damage.may_damage(self.setup, self.cluster, node) {
            return self.reached.tally("damage not allowed by the atlas");
        }
        let (at, _) = self.cluster.home(node, group);
        let last = self.cluster.cores[at.0].last_blocks.clone();
        let names = self.cluster.cores[at.0].device.list().into_iter().map(|(name, _)| name);
        let Some(live) = &mut self.cluster.cores[at.0].live else { return };
        let disk = live.core.wal().disk();
        let began = names.filter(|name| is_segment(name) && disk.was_written(name, 0)).max();
        let is_attested = |file: &str| is_segment(file) && Some(file) < began.as_deref();
        let blocks: Vec<_> = last
            .into_iter()
            // Spare segment headers, which the node needs to start.
            .filter(|(file, block)| *block > 0 && is_attested(file) && !disk.was_written(file, *block))
            .collect();
        for (file, block) in blocks {
            let rot = Rot::Unreadable;
            if self.cluster.cores[at.0].device.damage(&file, block * ALIGNMENT as u64, rot.kind()) {
                self.note_damage(at, &file, block, rot.name());
                self.injected.tally(rot.name());
            }
        }
    }

    /// Makes reads of a group's log fail on a node.
    pub(super) fn fail_reads(&mut self, node: usize, group: GroupId) {
        let (at, _) = self.cluster.home(node, group);
        let fails = Fault::next(OpKind::Read, FaultKind::Errno(libc::EIO));
        self.note_damage(at, "whatever it is", 0, "read fails");
        // Spare the marks. They hold no entries, and the scrubber reads them every round, so its repairs
        // would fail at once.
        let name_contains = ".seg".to_owned();
        self.cluster.cores[at.0].device.inject(Fault { times: READS, name_contains, ..fails });
    }

    fn note_damage(&mut self, at: CoreAt, file: &str, block: u64, what: &'static str) {
        self.damage.record(self.cluster, at, file, block, what);
        self.trace.note(
            self.now,
            self.cluster.node_id(at),
            format!("block {block} of {file} on core {}: {what}", at.0),
        );
    }
}

/// Lets reads succeed again. If repaired data were lost again, the node would declare its disk failing.
pub(super) fn restore_reads(cluster: &mut Cluster, node: usize, group: GroupId) {
    let (at, _) = cluster.home(node, group);
    let device = &cluster.cores[at.0].device;
    let mut rest = device.faults();
    rest.retain(|fault| fault.on != OpKind::Read || !is_corruption(fault));
    device.clear_faults();
    device.inject_all(&rest);
}

/// Fails every operation on a node's disks until the process has stopped and one restart has failed.
pub(crate) fn lose_disk(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].disk_is_suspect = true;
    let every = [OpKind::List, OpKind::Open, OpKind::Read, OpKind::Write, OpKind::Sync, OpKind::SyncDir];
    for at in cluster.nodes[node].cores.clone() {
        for on in every {
            let fault = Fault { times: u32::MAX, ..Fault::next(on, FaultKind::Errno(libc::EIO)) };
            cluster.cores[at].device.inject(fault.clone());
            cluster.cores[at].snapshots.inject(fault);
        }
    }
}

/// Leaves `left` free bytes on each of a node's disks.
pub(super) fn fill_disks(cluster: &mut Cluster, node: usize, left: u64) {
    cluster.nodes[node].disk_is_suspect = true;
    for at in cluster.nodes[node].cores.clone() {
        for device in [&cluster.cores[at].device, &cluster.cores[at].snapshots] {
            let used: u64 = device.list().iter().map(|file| file.1).sum();
            device.set_capacity(used + left);
        }
    }
}

pub(super) fn empty_disks(setup: &Setup, cluster: &mut Cluster, node: usize) {
    for at in cluster.nodes[node].cores.clone() {
        cluster.cores[at].device.set_capacity(DISK_BYTES);
        cluster.cores[at].snapshots.set_capacity(setup.shape.snapshot_disk_bytes);
    }
}

/// Whether a fault makes a snapshot file look damaged. The node then falls back to an older one, just as with
/// real damage. A short read counts, because it means the end of the file.
fn looks_damaged(fault: &Fault) -> bool {
    let fails = !matches!(fault.what, FaultKind::Delay(_) | FaultKind::Stall(_));
    is_corruption(fault) || fault.on == OpKind::Read && fails
}

/// Whether a file is a log segment.
fn is_segment(name: &str) -> bool {
    name.starts_with("wal-") && name.ends_with(".seg")
}
