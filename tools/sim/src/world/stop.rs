//! Stops a node's process, on request or in the middle of a turn.

use logdrive_shard::Moment;

use super::jobs::stop_store;
use super::show::show_disk;
use super::state::World;
use crate::check::{CheckResult, Violation};
use crate::clock::{MILLISECOND, NEVER, SECOND};
use crate::cluster::coverage::{collect_counters, count_disk_faults, count_snapshot_faults};
use crate::cluster::crashes::{clear_read_corruption, maybe_leave_down};
use crate::cluster::node::{CoreAt, CoreStall};
use crate::cluster::stages::note_children_at_close;
use crate::counts::Tally;
use crate::plan::fault::{Stop, TurnPoint};

/// Number of final writes whose blocks are remembered across a restart.
const LAST_WRITES: usize = 12;

/// Stops a node's process.
pub(crate) fn stop_node(world: &mut World, node: usize, how: Stop) -> CheckResult {
    if !world.cluster.nodes[node].is_up {
        return Ok(());
    }
    world.trace.note(world.timeline.now(), world.cluster.nodes[node].id, format!("ends: {how:?}"));
    world.reached.tally("stops");
    stop_store(world, node, how)?;
    world.cluster.nodes[node].is_up = false;
    world.cluster.nodes[node].paused_until = 0;
    world.cluster.nodes[node].pending_crash = None;
    maybe_leave_down(&mut world.cluster, node);
    for at in world.cluster.nodes[node].cores.clone() {
        stop_core(world, CoreAt(at), how)?;
    }
    world.network.node_is_gone(&mut world.timeline, &world.cluster, node, how == Stop::PowerLoss);
    world.mesh.end_boot(&world.cluster, &mut world.reached, node);
    world.clients.abandon_requests_to(&mut world.timeline, &world.cluster, &world.history, node);
    world.programs.on_node_stopped(&mut world.timeline, &world.cluster, node);
    world.services.stop(node);
    clear_read_corruption(&mut world.cluster, node);
    world.notify(|observer, world| observer.stopped(world, node))
}

fn stop_core(world: &mut World, at: CoreAt, how: Stop) -> CheckResult {
    show_disk(world, at)?;
    if how == Stop::Clean {
        note_children_at_close(&world.setup, &mut world.cluster, at);
    }
    collect_counters(&world.cluster, &mut world.reached, at);
    world.operators.forget_changes(at);
    count_disk_faults(&mut world.cluster, &mut world.injected, at);
    count_snapshot_faults(&mut world.cluster, &mut world.injected, at);
    let state = &mut world.cluster.cores[at.0];
    let node = &world.cluster.nodes[state.node];
    state.turn_at = NEVER;
    state.stall = CoreStall::default();
    state.disk_busy_until = 0;
    let Some(mut live) = state.live.take() else { return Ok(()) };
    state.last_blocks = live.core.wal().disk().newest_blocks(LAST_WRITES);
    let mut closed = Ok(());
    match how {
        Stop::Clean => closed = live.core.close(Moment(node.clock.shows(world.timeline.now()))),
        Stop::Kill | Stop::PowerLoss => drop(live),
    }
    if how == Stop::PowerLoss {
        state.device.power_loss();
        state.snapshots.power_loss();
    }
    match closed {
        Err(error) if !node.disk_is_suspect && !state.device.halted() => {
            Err(Violation::new("a log closes cleanly", error.to_string()).on_node(node.id))
        }
        _ => Ok(()),
    }
}

/// Crashes the node if a crash is planned at this point. Returns true if so.
pub(super) fn maybe_crash_at(
    world: &mut World,
    node: usize,
    point: TurnPoint,
) -> Result<bool, Box<Violation>> {
    match world.cluster.nodes[node].pending_crash {
        Some((planned, how, down)) if planned == point => {
            world.cluster.nodes[node].pending_crash = None;
            world.reached.tally("crashes inside a turn");
            stop_node(world, node, how)?;
            world.cluster.start_later(&mut world.timeline, node, down);
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Crashes the node if its snapshot disk has reached the planned operation. Returns true if so.
pub(super) fn maybe_crash_in_snapshot(world: &mut World, at: CoreAt) -> Result<bool, Box<Violation>> {
    let node = world.cluster.cores[at.0].node;
    match world.cluster.nodes[node].pending_crash {
        Some((TurnPoint::InSnapshotDisk(_), how, down)) if world.cluster.cores[at.0].snapshots.halted() => {
            world.cluster.nodes[node].pending_crash = None;
            world.reached.tally("crashes between steps of a snapshot");
            stop_node(world, node, how)?;
            world.cluster.start_later(&mut world.timeline, node, down);
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Ends a running node if it has died in its turn, and returns whether it has. Its supervisor restarts it.
pub(super) fn maybe_die(world: &mut World, node: usize) -> Result<bool, Box<Violation>> {
    if !world.fatal.has_died(world.timeline.now(), &world.cluster, &mut world.reached, node)? {
        return Ok(false);
    }
    stop_node(world, node, Stop::Kill)?;
    let pause = MILLISECOND + world.faults.random().below(50 * MILLISECOND);
    world.cluster.start_later(&mut world.timeline, node, pause);
    Ok(true)
}

/// Handles a poisoned log by restarting the process.
pub(super) fn log_failed(world: &mut World, node: usize, fatal: &str) -> CheckResult {
    // Ask the disks, because a later fault may have replaced the planned crash point.
    let is_halted = world.cluster.cores_of(node).any(|at| world.cluster.cores[at.0].device.halted());
    if is_halted {
        let pending_crash = world.cluster.nodes[node].pending_crash.take();
        let (how, down) = pending_crash.map_or((Stop::Kill, SECOND), |(_, how, down)| (how, down));
        world.reached.tally("crashes inside a disk operation");
        stop_node(world, node, how)?;
        world.cluster.start_later(&mut world.timeline, node, down);
        return Ok(());
    }
    let id = world.cluster.nodes[node].id;
    if !world.cluster.nodes[node].disk_is_suspect {
        return Err(Violation::new("a log fails only after a disk fault", fatal).on_node(id));
    }
    world.reached.tally("logs poisoned");
    world.trace.note(world.timeline.now(), world.cluster.nodes[node].id, fatal.to_owned());
    stop_node(world, node, Stop::Kill)?;
    let pause = 50 * MILLISECOND + world.cluster.random.schedule.below(200 * MILLISECOND);
    world.cluster.start_later(&mut world.timeline, node, pause);
    Ok(())
}
