//! Starts a world, and runs it from event to event.

use crate::check::{CheckResult, Violation};
use crate::clock::Nanos;
use crate::cluster::node::CoreAt;
use crate::cluster::startup::place_nodes;
use crate::cluster::timeline::WorldEvent;
use crate::faults::apply::{apply_listed_fault, continue_fault, end_fault, repeat_fault};
use crate::faults::core_moves::{move_any_replica, schedule_core_moves, strike_move};
use crate::faults::shortages::change_shortages;
use crate::random::within;
use crate::world::frames::{arrive, upgrade};
use crate::world::programs::on_program_event;
use crate::world::requests::{burst, client_acts};
use crate::world::start::{start_if_due, start_node};
use crate::world::state::World;
use crate::world::turn::run_turn;

/// Maximum number of queued events. More indicates a leak.
const EVENTS_MAX: usize = 4_000_000;

/// The bursts of a run that has any.
const BURSTS: u32 = 3;

/// Starts all nodes, the clients and the list of faults.
pub(super) fn start_world(world: &mut World) -> CheckResult {
    place_nodes(&world.setup, &mut world.timeline, &mut world.cluster, world.clients.user().is_some());
    world.network.make_connections(&mut world.timeline, &world.cluster);
    for node in 0..world.cluster.nodes.len() {
        start_node(world, node)?;
    }
    world.clients.start(&world.setup, &mut world.timeline);
    world.programs.resume(&world.setup.plan, &mut world.timeline);
    if world.setup.shape.is_dynamic {
        world.group_operator.start(&world.setup, &mut world.timeline, &world.faults);
    }
    if world.setup.plan.has_core_moves() {
        schedule_core_moves(world);
    }
    if world.setup.plan.has_shortages() {
        change_shortages(world);
    }
    for _ in (0..BURSTS).filter(|_| world.setup.plan.has_bursts()) {
        let at = within(world.group_operator.random(), world.timeline.now()..world.setup.plan.faults_end());
        world.timeline.put(at, WorldEvent::Burst);
    }
    for at in 0..world.faults.listed().len() {
        world.timeline.put(world.faults.listed()[at].at, WorldEvent::BeginFault { fault: at as u32 });
    }
    Ok(())
}

/// Runs for `nanos` of simulated time.
pub(super) fn run_for(world: &mut World, nanos: Nanos) -> CheckResult {
    run_until(world, world.timeline.now() + nanos)
}

/// Runs until world time `end`, jumping from event to event.
pub(super) fn run_until(world: &mut World, end: Nanos) -> CheckResult {
    loop {
        let mut turn_at = Nanos::MAX;
        let mut turn = 0;
        for (at, core) in world.cluster.cores.iter().enumerate() {
            if core.turn_at < turn_at {
                (turn_at, turn) = (core.turn_at, at);
            }
        }
        let next = world.timeline.next();
        if next.min(turn_at) > end {
            world.timeline.set_now(end);
            return Ok(());
        }
        world.timeline.set_now(world.timeline.now().max(next.min(turn_at)));
        if next <= turn_at {
            let Some(event) = world.timeline.pop() else { return Ok(()) };
            dispatch(world, event)?;
        } else {
            run_turn(world, CoreAt(turn))?;
        }
    }
}

fn dispatch(world: &mut World, event: WorldEvent) -> CheckResult {
    if world.timeline.len() > EVENTS_MAX {
        return Err(Violation::new(
            "the event queue is bounded",
            format!("{} events are queued", world.timeline.len()),
        ));
    }
    match event {
        WorldEvent::Arrive { connection, generation, to } => {
            world.trace.mix(world.timeline.now() ^ 1 << 62 ^ u64::from(connection) << 1 ^ u64::from(to));
            arrive(world, connection as usize, generation, to.into())
        }
        WorldEvent::Down { connection, generation, side } => world.network.side_down(
            world.timeline.now(),
            &mut world.cluster,
            connection as usize,
            generation,
            side.into(),
        ),
        WorldEvent::Connect { connection } => world.links().connect(connection as usize),
        WorldEvent::PollMesh { node, lane } => world.lanes().serve_lane(node as usize, lane as usize),
        WorldEvent::Client { client } => client_acts(world, client as usize),
        WorldEvent::Start { node } => start_if_due(world, node as usize),
        WorldEvent::Level { node, level } => {
            upgrade(world, node as usize, level);
            Ok(())
        }
        WorldEvent::Shortage => {
            change_shortages(world);
            Ok(())
        }
        WorldEvent::Burst => burst(world),
        WorldEvent::Operate => {
            world.group_operations().operate();
            Ok(())
        }
        WorldEvent::Program { id } => on_program_event(world, id),
        WorldEvent::BeginFault { fault } => apply_listed_fault(world, fault as usize),
        WorldEvent::RepeatFault { node } => repeat_fault(world, node, "faults at a step of a merge"),
        WorldEvent::MoveCore => {
            move_any_replica(world);
            Ok(())
        }
        WorldEvent::StrikeMove { node } => strike_move(world, node),
        WorldEvent::EndFault { active } => end_fault(world, active as usize),
        WorldEvent::ContinueFault { active } => continue_fault(world, active as usize),
    }
}
