//! What each kind of fault does when it begins and ends.

use logdrive_shard::NodeId;

use super::backups::{
    all_peers_detect_rollback, back_up, restart_refused_node, restore_backup, schedule_refused_restart,
    wipe_node,
};
use super::disk::{DiskFaults, empty_disks, fill_disks, lose_disk};
use super::network::reset_disturbed_connections;
use super::pauses::{end_core_stalls, resume_node, stall_core};
use super::program::{begin_bug, end_fatal_entry, repair_program, restart_with_timeouts};
use super::target::{can_do_without, choose_trap_group, resolve_target};
use super::traps::steps::{end_trap, step_trap};
use super::wall_clocks::{begin_wall_step, end_wall_step};
use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::active_faults::{ActiveFault, TrapState};
use crate::cluster::crashes::schedule_crash;
use crate::cluster::node::CoreAt;
use crate::cluster::state::NO_GROUP;
use crate::cluster::timeline::WorldEvent;
use crate::counts::Tally;
use crate::plan::fault::{Fault, FaultKind, FaultTarget, Stop};
use crate::trace::TraceEvent;
use crate::workload::commands::{order_snapshots, order_transfer};
use crate::world::state::World;
use crate::world::stop::stop_node;

pub(crate) fn apply_listed_fault(world: &mut World, at: usize) -> CheckResult {
    let fault = world.faults.listed()[at].clone();
    apply_fault(world, fault)
}

/// Whether a fault passes without destroying data or changing members.
pub(crate) fn is_transient(fault: &FaultKind) -> bool {
    use FaultKind::*;
    matches!(
        fault,
        Crash { .. }
            | CrashInTurn { .. }
            | CrashInStart { .. }
            | Blackout
            | Pause { .. }
            | Aside { .. }
            | Partition { .. }
            | Cut { .. }
            | Link { .. }
            | Clog { .. }
            | Reset { .. }
            | ClockStep { .. }
            | DiskSlow { .. }
            | DiskFull { .. }
            | Transfer { .. }
            | Snapshots { .. }
    )
}

/// Applies one of the run's transient faults once more, to `node` if it stops or stalls a process.
pub(crate) fn repeat_fault(world: &mut World, node: u32, path: &'static str) -> CheckResult {
    let (now, end) = (world.timeline.now(), world.plan().faults_end());
    let faults: Vec<_> = world.faults.listed().iter().filter(|fault| is_transient(&fault.what)).collect();
    if faults.is_empty() || now >= end {
        return Ok(());
    }
    let mut fault = faults[world.group_operator.random().below(faults.len() as u64) as usize].clone();
    if let FaultKind::Crash { whom, .. }
    | FaultKind::CrashInTurn { whom, .. }
    | FaultKind::Pause { whom }
    | FaultKind::Aside { whom, .. } = &mut fault.what
    {
        *whom = FaultTarget::Node(node);
    }
    world.reached.tally(path);
    apply_fault(world, Fault { at: now, span: fault.span.min(end - now), ..fault })
}

/// Applies a fault now.
pub(crate) fn apply_fault(world: &mut World, mut fault: Fault) -> CheckResult {
    choose_trap_group(world.timeline.now(), &world.cluster, &mut fault.what);
    let Some(node) = resolve_target(
        &world.setup,
        world.timeline.now(),
        &world.cluster,
        &world.network,
        &world.damage,
        &fault.what,
    ) else {
        return Ok(());
    };
    let name = fault.what.name();
    world.trace.record(world.timeline.now(), NodeId::NONE, None, TraceEvent::Strikes(fault.id, name));
    world.damage.clear_repaired(&world.setup, &world.cluster, &mut world.reached);
    if !fault.what.counts_on_hit() {
        // The other kinds are counted when they hit an operation or block.
        world.injected.tally(name);
    }
    world.notify(|observer, world| observer.struck(world, &fault))?;
    let (span, what) = (fault.span, fault.what.clone());
    let active = world.faults.all().len();
    let is_over = span == 0;
    let group = match what {
        FaultKind::Change { group, .. } | FaultKind::Trap { group, .. } => world.cluster.group(group),
        _ => NO_GROUP,
    };
    world.faults.add(ActiveFault { fault, is_over, node, group, trap: TrapState::default() });
    if span > 0 {
        world.timeline.put_after(span, WorldEvent::EndFault { active: active as u32 });
    }
    begin_fault(world, &what, node, span, active)
}

fn begin_fault(world: &mut World, what: &FaultKind, node: usize, span: Nanos, active: usize) -> CheckResult {
    match *what {
        FaultKind::Crash { how, .. } => {
            stop_node(world, node, how)?;
            world.cluster.start_later(&mut world.timeline, node, span);
        }
        FaultKind::CrashInTurn { point, how, .. } => {
            schedule_crash(&mut world.cluster, node, point, how, span)
        }
        FaultKind::CrashInStart { how, operations, times, .. } => {
            world.cluster.nodes[node].startup_crash = Some((operations, how, times));
            stop_node(world, node, how)?;
            world.cluster.start_later(&mut world.timeline, node, span);
        }
        FaultKind::Trap { .. } => step_trap(world, active)?,
        FaultKind::CrashSlowLeader { slow, .. } => {
            world.faults.slow_disks(&world.setup, world.timeline.now(), &mut world.cluster);
            let wait = world.faults.random().below(2 * slow);
            world.timeline.put_after(wait, WorldEvent::ContinueFault { active: active as u32 });
        }
        FaultKind::Blackout => {
            for node in 0..world.cluster.nodes.len() {
                stop_node(world, node, Stop::PowerLoss)?;
                let pause = world.faults.random().below(span.max(1));
                world.cluster.start_later(&mut world.timeline, node, pause);
            }
        }
        FaultKind::Pause { .. } => world.cluster.pause(node, world.timeline.now() + span),
        FaultKind::Aside { core, after_turn, .. } => {
            stall_core(world.timeline.now(), &mut world.cluster, node, core, span, after_turn)
        }
        FaultKind::Straggle { .. } => {
            stop_node(world, node, Stop::Kill)?;
            world.cluster.start_later(&mut world.timeline, node, span / 2);
        }
        FaultKind::SlowCore { .. } => world.faults.slow_cores(&mut world.cluster),
        FaultKind::Restore { .. } => back_up(&mut world.cluster, node),
        FaultKind::Wipe { .. } => wipe_node(world, node)?,
        FaultKind::Bug { after, kind, .. } => begin_bug(&mut world.cluster, node, after, kind),
        FaultKind::FatalEntry { after, .. } => {
            let first_attempt = world.history.client_history().attempts.len() as u64 + u64::from(after);
            world.fatal.begin_fatal_entry(&mut world.cluster, active, first_attempt);
        }
        FaultKind::Retimed { permille, .. } => restart_with_timeouts(world, node, permille)?,
        FaultKind::Partition { .. } | FaultKind::Bridge { .. } | FaultKind::Apart { .. } => {
            world.faults.recompute_routes(&world.cluster, &mut world.network);
            let hangs = matches!(
                what,
                FaultKind::Partition { breaks: false, .. } | FaultKind::Apart { breaks: false, .. }
            );
            if !hangs {
                world.network.reset_cut_connections(&mut world.timeline, &world.cluster);
            }
        }
        FaultKind::Cut { .. } | FaultKind::Link { .. } | FaultKind::Clog { .. } => {
            world.faults.recompute_routes(&world.cluster, &mut world.network)
        }
        FaultKind::Reset { connection } => {
            let connection = connection as usize % world.network.connections().len();
            let notice = [(); 2].map(|()| world.faults.random().below(50 * MILLISECOND));
            world.network.reset(&mut world.timeline, connection, notice);
        }
        FaultKind::ClockStep { ahead, .. } => {
            world.cluster.nodes[node].clock.step(world.timeline.now(), ahead);
            world.cluster.clock_changed(world.timeline.now(), node);
        }
        FaultKind::ClockDrift { ppm, .. } => {
            world.cluster.nodes[node].clock.drift(world.timeline.now(), ppm.into());
            world.cluster.clock_changed(world.timeline.now(), node);
        }
        FaultKind::WallStep { nodes, reboots, .. } => begin_wall_step(world, nodes, reboots)?,
        FaultKind::Transfer { group, to } => {
            let group = world.cluster.group(group);
            order_transfer(world.timeline.now(), &mut world.cluster, group, node, to);
        }
        FaultKind::Change { group, choice } => {
            let group = world.cluster.group(group);
            if let Some(after) = world.changes().order_change(group, node, choice) {
                world.timeline.put_after(after, WorldEvent::ContinueFault { active: active as u32 });
            }
        }
        FaultKind::DiskSlow { .. } => {
            world.faults.slow_disks(&world.setup, world.timeline.now(), &mut world.cluster)
        }
        FaultKind::DiskFull { left, .. } => fill_disks(&mut world.cluster, node, left.into()),
        FaultKind::Disk { core, ref fault, .. } => {
            DiskFaults::of(world).inject_disk_fault(node, core, fault);
        }
        FaultKind::DiskGone { .. } => lose_disk(&mut world.cluster, node),
        FaultKind::Rot { core, place, what, .. } => DiskFaults::of(world).rot(node, core, place, what),
        FaultKind::SnapshotDisk { core, ref fault, .. } => {
            DiskFaults::of(world).inject_snapshot_disk_fault(node, core, fault);
        }
        FaultKind::SnapshotDeleted { core, place, .. } => {
            DiskFaults::of(world).delete_snapshot(node, core, place)
        }
        FaultKind::SnapshotRot { core, place, what, .. } => {
            DiskFaults::of(world).rot_snapshot(node, core, place, what)
        }
        FaultKind::Snapshots { group, count, .. } => {
            order_snapshots(world.timeline.now(), &mut world.cluster, node, group, count)
        }
    }
    Ok(())
}

/// Runs the next step of a multi-step fault.
pub(crate) fn continue_fault(world: &mut World, active: usize) -> CheckResult {
    let ActiveFault { fault, node, is_over, .. } = &world.faults[active];
    let (node, span) = (*node, fault.span);
    if let FaultKind::Change { choice, .. } = fault.what {
        world.operators.change(
            world.timeline.now(),
            &mut world.cluster,
            world.faults[active].group,
            node,
            choice / 3,
        );
        return Ok(());
    }
    if let FaultKind::Trap { .. } = fault.what {
        return step_trap(world, active);
    }
    if let FaultKind::Restore { .. } = fault.what {
        return restart_refused_node(world, active, node);
    }
    let FaultKind::CrashSlowLeader { how, companion, .. } = fault.what else { return Ok(()) };
    if *is_over {
        return Ok(());
    }
    let companion = companion.map(|node| node as usize % world.cluster.nodes.len());
    for node in [Some(node), companion].into_iter().flatten() {
        if world.cluster.nodes[node].is_up {
            stop_node(world, node, how)?;
            world.cluster.start_later(&mut world.timeline, node, span);
        }
    }
    Ok(())
}

pub(crate) fn end_fault(world: &mut World, active: usize) -> CheckResult {
    let ended = &mut world.faults[active];
    if std::mem::replace(&mut ended.is_over, true) {
        return Ok(());
    }
    let (id, what, node) = (ended.fault.id, ended.fault.what.clone(), ended.node);
    world.trace.record(world.timeline.now(), NodeId::NONE, None, TraceEvent::Ends(id, what.name()));
    match what {
        FaultKind::Pause { .. } if world.cluster.nodes[node].paused_until <= world.timeline.now() => {
            resume_node(&mut world.timeline, &mut world.cluster, &mut world.network, &mut world.mesh, node)
        }
        FaultKind::Aside { .. } => end_core_stalls(
            &mut world.timeline,
            &mut world.cluster,
            &mut world.network,
            &mut world.mesh,
            node,
        ),
        FaultKind::SlowCore { .. } => world.faults.slow_cores(&mut world.cluster),
        FaultKind::Restore { .. }
            if can_do_without(&world.setup, &world.cluster, &world.damage, node)
                && all_peers_detect_rollback(
                    &world.setup,
                    world.timeline.now(),
                    &world.cluster,
                    &mut world.reached,
                    node,
                ) =>
        {
            restore_backup(world, node)?;
            schedule_refused_restart(&mut world.timeline, &mut world.faults, active);
        }
        FaultKind::Restore { .. } => world.cluster.nodes[node].backup = None,
        FaultKind::Bug { .. } => repair_program(world, node)?,
        FaultKind::FatalEntry { restarts, .. } => end_fatal_entry(world, restarts)?,
        FaultKind::Retimed { .. } => restart_with_timeouts(world, node, 1_000)?,
        FaultKind::Partition { .. }
        | FaultKind::Bridge { .. }
        | FaultKind::Apart { .. }
        | FaultKind::Cut { .. }
        | FaultKind::Clog { .. } => {
            world.faults.recompute_routes(&world.cluster, &mut world.network);
            world.network.deliver_delayed(&mut world.timeline);
        }
        FaultKind::Link { .. } => {
            world.faults.recompute_routes(&world.cluster, &mut world.network);
            reset_disturbed_connections(&mut world.timeline, &mut world.network, &mut world.faults);
        }
        FaultKind::ClockDrift { .. } => {
            world.cluster.nodes[node].clock.drift(world.timeline.now(), 0);
            world.cluster.clock_changed(world.timeline.now(), node);
        }
        FaultKind::CrashSlowLeader { .. } | FaultKind::DiskSlow { .. } | FaultKind::Straggle { .. } => {
            world.faults.slow_disks(&world.setup, world.timeline.now(), &mut world.cluster);
        }
        FaultKind::WallStep { .. } => end_wall_step(
            world.timeline.now(),
            &mut world.cluster,
            &mut world.faults,
            &mut world.wall_clocks,
            &mut world.operators,
            &mut world.trace,
        )?,
        FaultKind::DiskFull { .. } => empty_disks(&world.setup, &mut world.cluster, node),
        FaultKind::Trap { .. } => end_trap(world, active)?,
        _ => {}
    }
    Ok(())
}

/// Ends all faults that are active, at once.
pub(crate) fn end_all_faults(world: &mut World) -> CheckResult {
    for active in 0..world.faults.all().len() {
        match world.faults[active].fault.what {
            FaultKind::Restore { .. } => world.faults[active].is_over = true,
            _ => end_fault(world, active)?,
        }
    }
    for node in 0..world.cluster.nodes.len() {
        // A process whose disk has halted counts as dead, even if only a removal has failed so far.
        if world.cluster.nodes[node].is_up
            && world.cluster.nodes[node].cores.clone().any(|at| world.cluster.cores[at].snapshots.halted())
        {
            stop_node(world, node, Stop::Kill)?;
        }
        (world.cluster.nodes[node].pending_crash, world.cluster.nodes[node].startup_crash) = (None, None);
        for at in world.cluster.nodes[node].cores.clone() {
            for device in [&world.cluster.cores[at].device, &world.cluster.cores[at].snapshots] {
                device.clear_faults();
                device.revive();
            }
            if let Some(live) = &mut world.cluster.cores[at].live {
                live.core.wal().disk().inner.end_delays();
                live.core.snapshot_disk().inner.end_delays();
                world.cluster.wake(world.timeline.now(), CoreAt(at));
            }
        }
        if world.cluster.nodes[node].is_up && world.cluster.nodes[node].paused_until > 0 {
            resume_node(&mut world.timeline, &mut world.cluster, &mut world.network, &mut world.mesh, node);
        }
    }
    reset_disturbed_connections(&mut world.timeline, &mut world.network, &mut world.faults);
    Ok(())
}
