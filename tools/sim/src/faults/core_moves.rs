//! Moves replicas between the cores of their nodes, and strikes while they are on the way.

use std::sync::{Arc, Mutex};

use logdrive::core::{CoreId, CoreMoveError};
use logdrive_shard::GroupId;

use super::apply::{apply_fault, repeat_fault};
use crate::check::CheckResult;
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::node::CoreAt;
use crate::cluster::timeline::WorldEvent;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::plan::fault::{Fault, FaultKind, FaultTarget, Stop, TurnPoint};
use crate::random::{RandomPurpose, chance, stream};
use crate::world::state::World;

/// The longest pause between two requests.
const PAUSE_MAX: Nanos = 100 * MILLISECOND;

/// About as long as an undisturbed move takes.
const MOVE_TAKES: Nanos = 40 * MILLISECOND;

/// The result of a move, once it has ended.
pub(crate) type MoveResult = Arc<Mutex<Option<Result<(), CoreMoveError>>>>;

/// Schedules all requests of the fault phase.
pub(crate) fn schedule_core_moves(world: &mut World) {
    let mut random = stream(world.setup.plan.seed, RandomPurpose::Clients, 77);
    let mut at = world.now();
    while at < world.setup.plan.faults_end() {
        world.timeline.put(at, WorldEvent::MoveCore);
        at += random.below(PAUSE_MAX);
    }
    for fault in world.faults.listed().iter().filter(|_| chance(&mut random, 2)).collect::<Vec<_>>() {
        world.timeline.put(fault.at.saturating_sub(random.below(MOVE_TAKES)), WorldEvent::MoveCore);
    }
}

/// Asks any node to move any of its replicas.
pub(crate) fn move_any_replica(world: &mut World) {
    let random = world.group_operator.random();
    let node = random.below(world.cluster.nodes.len() as u64) as usize;
    let (hosted, cores) =
        (world.cluster.nodes[node].registry.hosted(), world.cluster.nodes[node].cores.len());
    if hosted.is_empty() || cores == 1 {
        return;
    }
    let (group, step) = (hosted[random.below(hosted.len() as u64) as usize], random.below(cores as u64 - 1));
    if chance(random, 12) {
        world.timeline.put_after(random.below(MOVE_TAKES), WorldEvent::StrikeMove { node: node as u32 });
    }
    let from = world.cluster.cores[world.home(node, group).0.0].id;
    move_to_core(world, node, group, world.cluster.core_at(node, u32::from(from.0) + 1 + step as u32));
}

/// Asks a node to move its replica of a group.
pub(crate) fn move_to_core(world: &mut World, node: usize, group: GroupId, to: CoreAt) -> MoveResult {
    let (now, at, CoreId(to)) = (world.now(), world.home(node, group).0, world.cluster.cores[to.0].id);
    let (result, marks) = (MoveResult::default(), Arc::clone(&world.buggify.marks));
    let is_sole_voter =
        world.replica(node, group).is_some_and(|(core, slot)| core.membership(slot).0.voters().len() == 1);
    world.trace.note(now, world.cluster.nodes[node].id, format!("moves group {group} to core {to}"));
    let shared = Arc::clone(&result);
    world.cluster.move_to_core(now, at, group, CoreId(to), move |moved| {
        lock(&marks).tally(match moved {
            Ok(()) if is_sole_voter => "core moves: of a sole voter",
            Ok(()) => "core moves: done",
            Err(CoreMoveError::Failed { .. }) => "core moves: failed",
            Err(_) => "core moves: refused",
        });
        *lock(&shared) = Some(moved);
    });
    result
}

/// Repeats a listed fault on a node that is moving a replica, or has it crash at one of its next writes if the list has a crash.
pub(crate) fn strike_move(world: &mut World, node: u32) -> CheckResult {
    let (now, end, random) = (world.now(), world.plan().faults_end(), world.group_operator.random());
    let crash = world.faults.listed().iter().find(|fault| matches!(fault.what, FaultKind::Crash { .. }));
    let Some(crash) = crash.filter(|_| now < end && chance(random, 2)).cloned() else {
        return repeat_fault(world, node, "core moves: faults");
    };
    let point = [TurnPoint::InDisk, TurnPoint::InDisk, TurnPoint::InSnapshotDisk][random.below(3) as usize];
    let how = if chance(random, 3) { Stop::Kill } else { Stop::PowerLoss };
    let what =
        FaultKind::CrashInTurn { whom: FaultTarget::Node(node), point: point(random.below(6) as u16), how };
    world.reached.tally("core moves: faults");
    apply_fault(world, Fault { at: now, span: crash.span.min(end - now), what, ..crash })
}
