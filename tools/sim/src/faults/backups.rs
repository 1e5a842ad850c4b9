//! Nodes that lose their data: one restarts on empty directories or on an older copy of them, is refused, and keeps trying.
//!
//! The copy is taken while the node runs. A peer that saw the node progress afterwards must refuse it at
//! every later start, even though the copy's log may by then have outgrown the original.

use std::sync::Arc;

use logdrive::node::PeersMemory;
use logdrive::wire::BootNames;
use logdrive_wal::{EntryHeader, Recovery, SimDevice, SimDisk, SimOptions, StreamId, Wal};

use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos, SECOND};
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::disk::WatchedDisk;
use crate::cluster::node::{Backup, SimNode};
use crate::cluster::startup::snapshot_device;
use crate::cluster::state::Cluster;
use crate::cluster::timeline::{Timeline, WorldEvent};
use crate::counts::{Counts, Tally};
use crate::machine::journal::lock;
use crate::plan::fault::Stop;
use crate::plan::setup::Setup;
use crate::plan::shape::DISK_BYTES;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// Ignores recovered records; only the log's end matters here.
struct DiscardRecords;

impl Recovery for DiscardRecords {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
    fn damaged(&mut self, _: StreamId, _: u64, _: u64) {}
}

/// Copies a running node's disks and its memory of its peers, as a backup program would.
pub(super) fn back_up(cluster: &mut Cluster, node: usize) {
    let devices = cluster.nodes[node].cores.clone().map(|at| {
        let seed = cluster.random.lifecycle.next_u64();
        let state = &cluster.cores[at];
        (state.device.copy(seed), state.snapshots.copy(seed ^ 1), state.names)
    });
    let cores = devices.collect();
    let state = &mut cluster.nodes[node];
    let (boot, memory) = (state.boot, state.memory.clone());
    state.backup = Some(Backup { boot, memory, store: lock(&state.journal).calls.clone(), cores });
}

/// Restarts the node on its backup.
pub(super) fn restore_backup(world: &mut World, node: usize) -> CheckResult {
    let Some(backup) = world.cluster.nodes[node].backup.take() else { return Ok(()) };
    stop_node(world, node, Stop::Kill)?;
    world.damage.forget(&world.cluster, node);
    let cores = world.cluster.nodes[node].cores.clone();
    for (at, (device, snapshots, names)) in cores.zip(backup.cores) {
        // The backup is restored to disks with free space, even if the originals were full.
        device.set_capacity(DISK_BYTES);
        snapshots.set_capacity(DISK_BYTES);
        let state = &mut world.cluster.cores[at];
        (state.device, state.snapshots, state.names) = (device, snapshots, names);
        state.manifest = Default::default();
    }
    let state = &mut world.cluster.nodes[node];
    (state.boot, state.memory) = (backup.boot, backup.memory);
    lock(&state.journal).calls = backup.store;
    state.has_lost_data = true;
    world.cluster.start_later(&mut world.timeline, node, 20 * MILLISECOND);
    Ok(())
}

/// Restarts the node with empty directories.
pub(crate) fn wipe_node(world: &mut World, node: usize) -> CheckResult {
    stop_node(world, node, Stop::Kill)?;
    world.damage.forget(&world.cluster, node);
    for at in world.cluster.nodes[node].cores.clone() {
        let options =
            SimOptions { seed: world.cluster.random.lifecycle.next_u64(), capacity_bytes: DISK_BYTES };
        world.cluster.cores[at].device = SimDisk::new(options.clone()).device();
        world.cluster.cores[at].snapshots = snapshot_device(options);
        world.cluster.cores[at].names = BootNames::default();
        world.cluster.cores[at].manifest = Default::default();
    }
    let incarnation = world.cluster.random.lifecycle.next_u64() | 1;
    let state = &mut world.cluster.nodes[node];
    (state.boot, state.memory, state.incarnation) = (0, PeersMemory::default(), incarnation);
    state.journal = Arc::default();
    state.has_lost_data = true;
    world.cluster.start_later(&mut world.timeline, node, 20 * MILLISECOND);
    Ok(())
}

/// Whether every peer can detect the rollback: it has seen a later boot, or a durable log end beyond the
/// copy's. Other peers have no evidence; see the README.
pub(super) fn all_peers_detect_rollback(
    setup: &Setup,
    now: Nanos,
    cluster: &Cluster,
    reached: &mut Counts,
    node: usize,
) -> bool {
    let Some(backup) = &cluster.nodes[node].backup else { return false };
    let boot = backup.boot;
    let ends: Option<Vec<u64>> =
        backup.cores.iter().map(|(log, ..)| recovered_end(setup, now, log)).collect();
    let id = cluster.nodes[node].id;
    let cores = cluster.nodes[node].cores.clone().map(|at| cluster.cores[at].id);
    let ends: Vec<_> = cores.zip(ends.unwrap_or_default()).collect();
    let heard_more = |other: &SimNode| {
        let heard = |(core, end)| other.memory.remembered(id, core).durable_end > end;
        !ends.is_empty() && ends.iter().copied().all(heard)
    };
    let others = || cluster.nodes.iter().filter(|other| other.id != id);
    let met_later = |other: &SimNode| other.memory.of(id).is_some_and(|known| known.boot > boot);
    let would_know = others().all(|other| met_later(other) || heard_more(other));
    if would_know && !others().all(met_later) {
        reached.tally("backups of the boot that was met");
    }
    would_know
}

/// The log end that recovery would find on this disk.
fn recovered_end(setup: &Setup, now: Nanos, log: &SimDevice) -> Option<u64> {
    let copy = log.copy(1);
    copy.calm();
    let options = logdrive_wal::Options { log_id: 0, ..setup.settings.wal.clone() };
    let log = Wal::open(WatchedDisk::new(copy.open().ok()?, None), options, now, &mut DiscardRecords).ok()?;
    Some(log.durable_end())
}

/// Schedules a clean restart of a node that runs on its backup.
pub(super) fn schedule_refused_restart(timeline: &mut Timeline, faults: &mut ActiveFaults, active: usize) {
    let pause = SECOND / 2 + faults.random().below(SECOND);
    timeline.put_after(pause, WorldEvent::ContinueFault { active: active as u32 });
}

pub(super) fn restart_refused_node(world: &mut World, active: usize, node: usize) -> CheckResult {
    if !world.cluster.nodes[node].is_up || world.timeline.now() >= world.setup.plan.faults_end() {
        return Ok(());
    }
    stop_node(world, node, Stop::Clean)?;
    if !world.cluster.nodes[node].stays_down {
        world.reached.tally("refused nodes started again");
        world.cluster.start_later(&mut world.timeline, node, 20 * MILLISECOND);
        schedule_refused_restart(&mut world.timeline, &mut world.faults, active);
    }
    Ok(())
}
