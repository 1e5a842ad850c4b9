//! What a healed cluster must achieve in bounded time.

use logdrive::api::{CLOCK_TOLERANCE_MS, StateMachine};
use logdrive_shard::{GroupId, Intent, NodeId};

use super::event_loop::run_for;
use super::heal::{flood_orphans, heal_the_rest};
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, Nanos, SECOND};
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::quorums::{groups_with_quorum, is_orphaned};
use crate::cluster::wall_clocks::true_time;
use crate::counts::Tally;
use crate::oracle::convergence::{applied_by_members, why_unsettled};
use crate::oracle::remains::find_remains;
use crate::plan::fault::{FaultKind, Stop};
use crate::plan::inputs::MachineKind;
use crate::random::chance;
use crate::workload::commands::correct_time;
use crate::workload::ops::ClientOpKind;
use crate::workload::programs::state::Runner;
use crate::workload::programs::task::Logic;
use crate::world::programs::{poll_programs, start_program};
use crate::world::requests::ask_somewhere;
use crate::world::start::start_node;
use crate::world::state::World;
use crate::world::stop::stop_node;

/// How often convergence is checked.
const POLL_INTERVAL: Nanos = 20 * MILLISECOND;

/// A core checks every three seconds whether it needs a link, and closes one at the second check.
const LINKS_REST: Nanos = 7 * SECOND;

/// This long after a move was last seen, the old core has durably discarded the replica.
const CORE_MOVE_ENDS: Nanos = 100 * MILLISECOND;

/// For how many election timeouts a move may wait for a feed's consumer, before it is called off.
const HELD_MOVE_ELECTIONS: Nanos = 120;

/// Runs until all groups are idle and their members agree.
pub(super) fn settle(world: &mut World, limit: Nanos) -> CheckResult {
    let began = world.timeline.now();
    let (mut end, held_end) =
        (began + limit, began + limit + HELD_MOVE_ELECTIONS * world.setup.election_max());
    world.services.late_moves.clear();
    let mut is_moving = look_for_core_moves(world);
    while let Some((group, why)) = why_unsettled(
        &world.setup,
        world.timeline.now(),
        &world.cluster,
        &world.mesh,
        &world.history,
        &world.services.late_moves,
    )
    .or_else(|| is_moving.then(|| (None, "replicas still move between cores".to_owned())))
    {
        let now = world.timeline.now();
        // An operation is named only once all groups agree.
        if now < held_end && group.is_some_and(|group| has_held_move(world, group)) {
            end = end.max(now + 2 * SECOND);
        }
        if now >= end {
            let limit = (end - began) / MILLISECOND;
            let mut broken = Violation::new(
                "the cluster converges",
                format!("still unsettled {limit} ms after the faults ended: {why}"),
            );
            broken.group = group;
            return Err(broken);
        }
        let is_absorbed = |group| world.cluster.directory[group].stage == Stage::Merged;
        world.mark(
            "waits for the members of an absorbed group",
            group.is_some_and(is_absorbed) && world.setup.shape.has_programs,
        );
        run_for(world, POLL_INTERVAL)?;
        if let Some(group) = group {
            restart_after_failed_loads(world, group)?;
        }
        is_moving = look_for_core_moves(world);
    }
    Ok(())
}

/// Returns whether a move between cores is under way, or has only just ended.
fn look_for_core_moves(world: &mut World) -> bool {
    if world.plan().has_core_moves() && is_copying_between_cores(world) {
        world.reached.tally("waits for a copy between cores");
        world.services.core_move_seen = world.now();
    }
    world.now() < world.services.core_move_seen + CORE_MOVE_ENDS
}

/// Whether a core's log has a replica that does not run there yet, or any more.
fn is_copying_between_cores(world: &World) -> bool {
    let cores = world.cores().filter(|at| world.cluster.is_participating(world.now(), world.node_of(*at)));
    let mut cores = cores.filter_map(|at| world.core(at));
    cores.any(|core| {
        world.cluster.groups().any(|group| core.is_moving(group) && core.slot_of(group).is_none())
    })
}

fn has_held_move(world: &World, group: GroupId) -> bool {
    let leader = world.leader_of(group).and_then(|leader| world.replica(leader, group));
    leader.is_some_and(|(core, slot)| {
        matches!(core.membership(slot).0.intent(), Some(Intent::Move { .. }))
            && !core.consumers(slot).is_empty()
    })
}

/// Restarts the nodes whose store could not load a snapshot because their disk had damaged the file, as an operator would.
fn restart_after_failed_loads(world: &mut World, group: GroupId) -> CheckResult {
    for node in 0..world.cluster.nodes.len() {
        let failure = world.cluster.replica(node, group).and_then(|(core, slot)| core.apply_failure(slot));
        let has_failed =
            failure.is_some_and(|failure| failure.to_string().contains("cannot load the snapshot"));
        if has_failed
            && world.cluster.is_participating(world.timeline.now(), node)
            && world.damage.disk_lied(node)
        {
            stop_node(world, node, Stop::Clean)?;
            world.cluster.nodes[node].disk_is_suspect = true;
            start_node(world, node)?;
        }
    }
    Ok(())
}

/// Checks that every group with a quorum commits a write within `limit`.
pub(super) fn every_group_takes_a_write(world: &mut World, limit: Nanos) -> CheckResult {
    let end = world.timeline.now() + limit;
    let mut open: Vec<(GroupId, Option<u64>)> =
        groups_with_quorum(world.timeline.now(), &world.cluster).map(|group| (group, None)).collect();
    loop {
        let mut left = Vec::new();
        open.retain(|(group, _)| world.cluster.directory[*group].stage < Stage::Merged);
        for (group, attempt) in open {
            match attempt.map(|attempt| world.history.answer(attempt)) {
                Some(Some(Ok(_))) => continue,
                Some(None) => left.push((group, attempt)),
                Some(Some(Err(_))) | None => left.push((group, write_at_leader(world, group)?)),
            }
        }
        let Some(&(group, _)) = left.first() else { return Ok(()) };
        let waiting = left.len();
        if world.timeline.now() >= end {
            let what = format!(
                "{waiting} groups, including this one, accepted no write within {} ms",
                limit / MILLISECOND
            );
            return Err(Violation::new("every group accepts a write", what).in_group(group));
        }
        open = left;
        run_for(world, POLL_INTERVAL / 4)?;
    }
}

fn write_at_leader(world: &mut World, group: GroupId) -> Result<Option<u64>, Box<Violation>> {
    match world
        .cluster
        .leader_of(group)
        .filter(|&leader| world.cluster.is_participating(world.timeline.now(), leader))
    {
        Some(leader) => {
            ask_somewhere(world, ClientOpKind::Propose, group, NodeId(leader as u32 + 1)).map(Some)
        }
        None => Ok(None),
    }
}

/// Runs the workload without faults for a while, then requires convergence.
pub(super) fn load_then_settle(world: &mut World) -> CheckResult {
    world.clients.resume(&mut world.timeline);
    world.programs.resume(&world.setup.plan, &mut world.timeline);
    run_for(world, 2 * world.setup.election_base() + if world.setup.shape.is_dynamic { 0 } else { SECOND })?;
    let limit = world.setup.longest_heal();
    if world.setup.shape.is_heavy {
        catch_up_under_load(world, limit)?;
    }
    world.clients.stop();
    world.programs.stop();
    settle(world, limit)?;
    every_group_takes_a_write(world, limit)?;
    settle(world, limit)?;
    ensure(
        groups_with_quorum(world.timeline.now(), &world.cluster)
            .all(|group| world.cluster.leader_of(group).is_some()),
        "every group has a leader",
        String::new,
    )
}

/// Leaves the cluster idle until the links that no group needs are quiet or closed. It must then work as before.
pub(super) fn rest_links(world: &mut World) -> CheckResult {
    if !world.setup.shape.has_links_on_demand {
        return Ok(());
    }
    run_for(world, LINKS_REST)?;
    load_then_settle(world)
}

/// Pauses the follower of a two-voter group and floods the group. The other groups must keep working
/// until the node returns.
pub(super) fn orphan_a_group(world: &mut World) -> CheckResult {
    let pair = world
        .cluster
        .groups()
        .find(|&group| world.setup.shape.is_heavy && world.cluster.founders(group).len() == 2);
    let Some((group, leader)) = pair.and_then(|group| Some((group, world.cluster.leader_of(group)?))) else {
        return Ok(());
    };
    let (&[follower], 3..) =
        (&world.cluster.other_voters(world.timeline.now(), group, leader)[..], world.cluster.nodes.len())
    else {
        return Ok(());
    };
    world.cluster.pause(follower, Nanos::MAX);
    flood_orphans(world)?;
    load_then_settle(world)?;
    heal_the_rest(world)?;
    settle(world, world.setup.longest_heal())
}

/// Runs under load until every participating member has applied all entries committed so far.
fn catch_up_under_load(world: &mut World, limit: Nanos) -> CheckResult {
    let end = world.timeline.now() + limit;
    for group in world.cluster.groups() {
        let wanted = applied_by_members(world.timeline.now(), &world.cluster, group).max();
        while !is_orphaned(world.timeline.now(), &world.cluster, group)
            && applied_by_members(world.timeline.now(), &world.cluster, group).min() < wanted
        {
            if world.timeline.now() >= end {
                let what = format!("still behind after {} ms", limit / MILLISECOND);
                return Err(Violation::new("members catch up under load", what).in_group(group));
            }
            run_for(world, POLL_INTERVAL)?;
        }
    }
    Ok(())
}

/// After a step, one correction with right clocks must give every core and every group the true time, and it must keep running.
pub(super) fn time_returns(world: &mut World) -> CheckResult {
    if !world.faults.all().iter().any(|active| matches!(active.fault.what, FaultKind::WallStep { .. })) {
        return Ok(());
    }
    world.wall_clocks.set_right();
    if world
        .cluster
        .cores()
        .filter_map(|at| world.cluster.core(at))
        .any(|core| core.health().clock.groups_ahead > 0)
    {
        world.reached.tally("groups ahead in time");
    }
    correct_time(
        world.timeline.now(),
        &mut world.cluster,
        &mut world.wall_clocks,
        &mut world.operators,
        &mut world.trace,
    )?;
    let limit = world.setup.longest_heal();
    // Two rounds show the rate.
    for _ in 0..2 {
        run_for(world, 3 * SECOND / 2)?;
        check_times(world, limit)?;
    }
    settle(world, limit)
}

fn check_times(world: &mut World, limit: Nanos) -> CheckResult {
    // A correction leaves a group alone that is within the tolerance, and a leader's time may lag by as much.
    let slack = 2 * CLOCK_TOLERANCE_MS;
    let earliest = true_time(world.timeline.now()) - slack;
    // A group that a policy splits off meanwhile gets no write.
    let written = Vec::from_iter(world.cluster.groups().filter(|group| *group != CATALOG));
    every_group_takes_a_write(world, limit)?;
    // The replica that applied the write may have left its group since.
    let is_applying = |group: &GroupId| {
        let leader = world.leader_of(*group).and_then(|leader| world.replica(leader, *group));
        leader.is_some_and(|(core, slot)| core.applied(slot) < core.group_status(slot).raft.commit)
    };
    if written.iter().any(is_applying) {
        settle(world, limit)?;
    }
    let true_times = earliest..=true_time(world.timeline.now()) + slack;
    for at in world
        .cluster
        .cores()
        .filter(|&at| world.cluster.is_participating(world.timeline.now(), world.cluster.node_of(at)))
    {
        let clock = world.cluster.core(at).map(|core| core.health().clock).unwrap_or_default();
        ensure(clock.agrees_with_system(), "the cores return to the true time", || format!("{clock:?}"))
            .map_err(|broken| broken.on_node(world.cluster.node_id(at)))?;
    }
    let has_time = world.setup.shape.has_slots
        || world.setup.shape.has_rows
        || (world.setup.plan.machine == MachineKind::Kv && !world.setup.shape.is_dynamic);
    for group in world.cluster.groups().filter(|&group| {
        has_time && written.contains(&group) && !is_orphaned(world.timeline.now(), &world.cluster, group)
    }) {
        let replicas = (0..world.cluster.nodes.len())
            .filter(|&node| world.cluster.is_participating(world.timeline.now(), node));
        let replicas = replicas.filter_map(|node| world.cluster.replica(node, group));
        // A replica that still loads a snapshot has its index already, but no time yet.
        let newest =
            replicas.map(|(core, slot)| (core.applied(slot), core.machine().applied_time(slot.0))).max();
        let time = newest.map_or(0, |(_, time)| time);
        ensure(true_times.contains(&time), "the groups return to the true time", || {
            format!("a write has the time {time}, and the true time is within {true_times:?}")
        })
        .map_err(|broken| broken.in_group(group))?;
    }
    Ok(())
}

/// Runs the programs that check the healed cluster, unless a group has lost its quorum for good.
pub(super) fn run_final_checks(world: &mut World) -> CheckResult {
    let limit = world.setup.longest_heal();
    for logic in std::mem::take(&mut world.programs.finally) {
        if !world.cluster.groups().eq(groups_with_quorum(world.timeline.now(), &world.cluster)) {
            world.reached.tally("final checks skipped");
            continue;
        }
        run_final_check(world, logic)?;
        settle(world, limit)?;
    }
    check_no_difference(world)
}

pub(super) fn run_final_check(world: &mut World, logic: Logic) -> CheckResult {
    let limit = world.setup.longest_heal();
    let (runner, end) = (world.programs.runners.len(), world.timeline.now() + 10 * limit);
    world.programs.runners.push(Runner { logic, task: None, life: 0, is_final: true });
    start_program(world, runner, GroupId(1));
    poll_programs(world)?;
    while world.programs.runners[runner].task.is_some() {
        ensure(world.timeline.now() < end, "the final check ends", || {
            format!("it still runs after {} s", 10 * limit / SECOND)
        })?;
        run_for(world, POLL_INTERVAL)?;
    }
    world.programs.stop();
    Ok(())
}

/// Other checks show that the replicas are equal, so a recorded difference is a false alarm. The record outlasts restarts.
pub(super) fn check_no_difference(world: &World) -> CheckResult {
    let cores = world.cluster.cores.iter().filter_map(|core| core.live.as_ref());
    let groups: Vec<_> = cores.flat_map(|live| live.core.health().differing_groups).collect();
    ensure(groups.is_empty(), "equal replicas are never reported to differ", || {
        format!("groups {groups:?} are")
    })
}

/// How long a node keeps a removed group's snapshot for a backup whose coordinator was killed, with a second to delete it.
const BACKUP_LEASE: Nanos = 31 * SECOND;

/// Waits until all nodes have dropped the groups that left them. In some runs, all nodes first lose power.
pub(super) fn await_cleanup(world: &mut World) -> CheckResult {
    if !world.setup.shape.is_dynamic {
        return Ok(());
    }
    if chance(world.faults.heal_random(), 4) {
        (0..world.cluster.nodes.len()).try_for_each(|node| stop_node(world, node, Stop::PowerLoss))?;
        heal_the_rest(world)?;
        settle(world, world.setup.longest_heal())?;
        // A link that no group needs may return 400 ms late. Until then a region counts as cut off.
        if world.setup.shape.has_regions {
            run_for(world, SECOND)?;
        }
    }
    let kept_for = if world.plan().has_backups() { BACKUP_LEASE } else { 0 };
    let began = world.timeline.now();
    let end = (began + world.setup.longest_heal()).max(world.plan().faults_end() + kept_for);
    while let Some(broken) = find_remains(&world.setup, world.timeline.now(), &world.cluster, &world.damage) {
        if world.timeline.now() >= end {
            return Err(broken);
        }
        world.mark(
            "waits for the lease of a killed backup",
            kept_for > 0 && world.timeline.now() >= began + kept_for / 3,
        );
        run_for(world, 100 * MILLISECOND)?;
    }
    settle(world, world.setup.longest_heal())
}
