//! Traps for the log: writes that are replaced or left in flight, full disks, and entries that are unreadable when needed.

use logdrive_wal::{Fault, FaultKind as DiskFaultKind, OpKind as DiskOpKind};

use super::blocks::{
    POLL_INTERVAL, TrapStep, ask_if_up, choose_follower, cut_off, damage_old_entries, reconnect, slow_down,
    write_everywhere,
};
use crate::check::CheckResult;
use crate::clock::MILLISECOND;
use crate::cluster::crashes::schedule_crash;
use crate::counts::Tally;
use crate::faults::disk::{DiskFaults, fill_disks, restore_reads};
use crate::plan::fault::{Stop, TurnPoint};
use crate::workload::commands::{order_campaign, order_snapshots};
use crate::workload::ops::ClientOpKind;
use crate::world::start::start_node;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// A startup crash happens within this many final disk operations.
const LAST_OPERATIONS: u64 = 12;

/// Number of consecutive crash rounds.
const ROUNDS: u32 = 4;

/// Number of failing snapshot writes.
const WRITES: u32 = 3;

pub(super) fn old_writes(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader: node, span, .. } = trap;
    match step {
        0 => {
            let others: Vec<usize> = (0..world.cluster.nodes.len()).filter(|&other| other != node).collect();
            cut_off(world, active, node, &others);
            slow_down(world, active, node, 2 * span);
        }
        // The disk stays slow, so the replacements are in flight when the old writes complete.
        16 => reconnect(world, active),
        _ => {}
    }
    match step {
        ..6 => ask_if_up(world, ClientOpKind::Propose, group, node),
        _ => Ok(()),
    }
}

pub(super) fn full_disk(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, leader: node, choice, .. } = trap;
    if step == 0 {
        fill_disks(&mut world.cluster, node, u64::from(choice % 3) * 4096);
        slow_down(world, active, node, world.setup.election_base() / 16);
    }
    if step % 2 == 1 && world.cluster.nodes[node].is_up {
        let operations = (choice >> (step % 16)) as u16 % 8;
        schedule_crash(&mut world.cluster, node, TurnPoint::InDisk(operations), Stop::PowerLoss, MILLISECOND);
    }
    write_everywhere(world, 4, choice.wrapping_add(step as u32))
}

pub(super) fn only_copy(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, leader, .. } = trap;
    match step {
        0 => {
            let others = world.cluster.other_voters(world.timeline.now(), group, leader);
            cut_off(world, active, leader, &others);
            world.faults[active].trap.others = others;
            ask_if_up(world, ClientOpKind::Propose, group, leader)
        }
        1 | 2 => ask_if_up(world, ClientOpKind::Propose, group, leader),
        // Stop the others so that none is elected. The leader restarts with its log but an empty cache.
        3 => {
            for other in world.faults[active].trap.others.clone() {
                stop_node(world, other, Stop::Kill)?;
            }
            stop_node(world, leader, Stop::Kill)?;
            world.cluster.start_later(&mut world.timeline, leader, POLL_INTERVAL);
            Ok(())
        }
        5 => {
            reconnect(world, active);
            damage_old_entries(world, active, leader, group);
            for other in world.faults[active].trap.others.clone() {
                world.cluster.start_later(&mut world.timeline, other, POLL_INTERVAL);
            }
            Ok(())
        }
        6..14 => {
            order_campaign(world.timeline.now(), &mut world.cluster, group, leader);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Kills a process with writes in flight to a slow disk. The next process dies before writing, the third
/// loses power during startup, and so on. The log end that each finds must be final.
///
/// This exposes `empty_segment_recycled`: the dead process's write lands after its successor has read the
/// files, and the third process crashes halfway through reusing the successor's empty segment.
pub(super) fn late_writes(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, leader: node, choice, .. } = trap;
    if step == 0 {
        slow_down(world, active, node, world.setup.election_base() / 4);
    }
    if step < 4 || !step.is_multiple_of(3) {
        return write_everywhere(world, 8, choice.wrapping_add(step as u32));
    }
    for round in 0..ROUNDS {
        stop_node(world, node, Stop::Kill)?;
        if world.cluster.nodes[node].has_lost_data || world.cluster.nodes[node].stays_down {
            return Ok(());
        }
        restart_then_crash_in_startup(world, node, choice.rotate_right(step as u32 + round))?;
    }
    Ok(())
}

/// Starts the node, kills it at once, then crashes it during the next startup.
fn restart_then_crash_in_startup(world: &mut World, node: usize, choice: u32) -> CheckResult {
    let cores = world.cluster.nodes[node].cores.clone();
    let at = cores.start + (choice & 0xff) as usize % cores.len();
    let before = world.cluster.cores[at].device.performed();
    start_node(world, node)?;
    if !world.cluster.nodes[node].is_up {
        return Ok(());
    }
    let operations = world.cluster.cores[at].device.performed() - before;
    stop_node(world, node, Stop::Kill)?;
    // The operation count also selects which core crashes.
    let mut ends_after = operations.saturating_sub(u64::from(choice >> 8) % LAST_OPERATIONS);
    while ends_after as usize % cores.len() != at - cores.start {
        ends_after = ends_after.saturating_sub(1);
    }
    world.cluster.nodes[node].startup_crash = Some((ends_after as u16, Stop::PowerLoss, 1));
    start_node(world, node)
}

/// A follower cannot read entries that it must apply. Its repair requests are blocked until every peer
/// has compacted them, while new entries keep arriving. Only then does a leader offer a snapshot to a
/// member that already has its last entry.
pub(super) fn unread(world: &mut World, trap: TrapStep) -> CheckResult {
    let TrapStep { active, step, group, choice, .. } = trap;
    let all = world.cluster.group_count().min(32);
    if step == 0 {
        choose_follower(world, trap);
    }
    let [caught] = world.faults[active].trap.others[..] else { return Ok(()) };
    match step {
        6 => {
            if !world.damage.may_damage(&world.setup, &world.cluster, caught) {
                world.faults[active].trap.others.clear();
                world.reached.tally("damage not allowed by the atlas");
                return Ok(());
            }
            DiskFaults::of(world).fail_reads(caught, group);
            world.faults[active].trap.cacheless_cores = world.cluster.nodes[caught].cores.clone();
            world.faults.empty_caches(&world.buggify);
            let others = (0..world.cluster.nodes.len()).filter(|&node| node != caught);
            let deaf = others.map(|node| (caught, node)).collect();
            world.faults[active].trap.cuts = deaf;
            world.faults.recompute_routes(&world.cluster, &mut world.network);
        }
        8 => {
            for node in (0..world.cluster.nodes.len()).filter(|&node| node != caught) {
                order_snapshots(world.timeline.now(), &mut world.cluster, node, 0, all);
            }
        }
        9 => {
            restore_reads(&mut world.cluster, caught, group);
            if choice & 1 << 20 == 0 {
                let (at, _) = world.cluster.home(caught, group);
                let fails = Fault::next(DiskOpKind::Write, DiskFaultKind::Errno(libc::EIO));
                world.cluster.cores[at.0].snapshots.inject(Fault { times: WRITES, ..fails });
            }
            reconnect(world, active);
        }
        16 => {
            world.faults[active].trap.cacheless_cores = 0..0;
            world.faults.empty_caches(&world.buggify);
        }
        _ => {}
    }
    write_everywhere(world, all, choice.wrapping_add(step as u32))
}
