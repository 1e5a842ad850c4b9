//! Takes the answers of a turn, shows them to the checks and passes them on.

use logdrive::api::{Busy, Completions, Error, Shortage};
use logdrive::core::CoreId;
use logdrive::mesh::Owner;
use logdrive_shard::LogIndex;

use super::state::World;
use crate::check::{CheckResult, Violation, ensure};
use crate::cluster::node::CoreAt;
use crate::counts::Tally;
use crate::trace::TraceEvent;
use crate::workload::commands::UNTRACKED_TOKEN;
use crate::workload::group_operator::is_operation;
use crate::workload::maintenance::is_maintenance;
use crate::workload::operators::is_change;
use crate::workload::ops::ClientOpKind;

/// Delivers a turn's answers to local ports, and puts traffic for other cores into the lanes.
pub(super) fn take_answers(world: &mut World, at: CoreAt) -> CheckResult {
    let Some(live) = &mut world.cluster.cores[at.0].live else { return Ok(()) };
    let mut ports = Vec::new();
    live.core.ports_with_answers(&mut ports);
    let mut answers = std::mem::take(&mut world.scratch.answers);
    for port in ports {
        let Some(live) = &mut world.cluster.cores[at.0].live else { break };
        answers.clear();
        live.core.take_answers(port, &mut answers);
        match *live.mesh.owner(port) {
            Owner::Embedder => deliver_to_embedder(world, at, &answers)?,
            Owner::Client(door) => {
                for (completion, reply) in answers.iter() {
                    core_answers(world, completion.token, completion.result, reply)?;
                    world.lanes().client_reached(Some(door), completion.token, completion.result)?;
                }
            }
            Owner::Core(other) => answers_leave(world, at, other, &answers)?,
            Owner::Nobody => world.reached.tally("answers to nobody"),
        }
    }
    answers.clear();
    world.scratch.answers = answers;
    deliver_refusals(world, at)?;
    world.mesh.fill_lanes(&world.setup, &mut world.timeline, &mut world.cluster, &mut world.reached, at)
}

fn deliver_to_embedder(world: &mut World, at: CoreAt, answers: &Completions) -> CheckResult {
    for (completion, reply) in answers.iter().filter(|(completion, _)| completion.token != UNTRACKED_TOKEN) {
        if is_maintenance(completion.token) {
            world.maintenance.add(completion.token, completion.result.map(|_| reply.to_vec()));
            continue;
        }
        if is_operation(completion.token) {
            world.group_operations().operation_answered(at, completion.token, completion.result.map(drop))?;
            let result = completion.result.map(|index| (index, Vec::new()));
            world.programs.on_result(&mut world.timeline, completion.token, result);
            world.services.late_moves.remove(&completion.token);
            if let Some(reply) = world.services.operations.remove(&completion.token) {
                reply.send(completion.result.map(drop));
            }
            continue;
        }
        if is_change(completion.token) {
            world.changes().change_answered(at, completion.token, completion.result)?;
            continue;
        }
        core_answers(world, completion.token, completion.result, reply)?;
        world.history.mark_told(completion.token);
    }
    Ok(())
}

fn answers_leave(world: &mut World, at: CoreAt, other: CoreId, answers: &Completions) -> CheckResult {
    for (completion, reply) in answers.iter() {
        let Some(live) = &mut world.cluster.cores[at.0].live else { return Ok(()) };
        let Some(attempt) = live.remote_attempts.remove(&(other, completion.token)) else {
            let what = format!("token {} of core {}", completion.token, other.0);
            return Err(Violation::new("a core answers only requests it received", what)
                .on_node(world.cluster.node_id(at)));
        };
        core_answers(world, attempt, completion.result, reply)?;
        world.mesh.expect_answer(&world.cluster, at, other, attempt, completion.result, reply);
    }
    if let Some(live) = &mut world.cluster.cores[at.0].live {
        live.mesh.answered(other, answers);
    }
    Ok(())
}

/// Answers the requests that the full mesh rejected.
fn deliver_refusals(world: &mut World, at: CoreAt) -> CheckResult {
    let refusals = match &mut world.cluster.cores[at.0].live {
        Some(live) if !live.refusals.is_empty() => std::mem::take(&mut live.refusals),
        _ => return Ok(()),
    };
    for (door, attempt, error) in refusals {
        ensure(
            matches!(error, Error::Busy { why: Busy::Mesh, .. }),
            "the mesh refuses requests only when full",
            || error.to_string(),
        )?;
        world.reached.tally("mesh: lanes full");
        // Skip clients that have since disconnected.
        if world.mesh.is_connected(door) {
            core_answers(world, attempt, Err(error), &[])?;
            world.lanes().client_reached(Some(door), attempt, Err(error))?;
        }
    }
    Ok(())
}

/// Records and checks the answer of the group's core. It may still have to cross the mesh.
fn core_answers(world: &mut World, token: u64, result: Result<LogIndex, Error>, reply: &[u8]) -> CheckResult {
    let own_reply = world.programs.call_of(token).map_or(reply, |call| call.split_age(reply).0);
    let first =
        world.history.add_answer(token, (world.timeline.now(), world.trace.number()), result, own_reply);
    let node = world.history.client_history().attempts[token as usize].node;
    let (kind, group) =
        (world.history.client_history().op_of(token).kind, world.history.group_of_attempt(token));
    ensure(first, "an attempt is answered once", || format!("attempt {token} was answered twice"))?;
    world.trace.record(world.timeline.now(), node, Some(group), TraceEvent::Told { attempt: token, result });
    world.reached.tally(match result {
        Ok(_) if kind.is_write() => "commands acknowledged",
        Ok(_) => "reads and sessions answered",
        Err(Error::Indeterminate) => "answers indeterminate",
        Err(Error::Moved { .. }) => "requests for keys that moved",
        Err(Error::NoRoom { shortage: Shortage::Memory, .. }) => "writes refused for lack of memory",
        Err(Error::NoRoom { .. }) => "writes refused for lack of disk",
        Err(_) => "requests refused",
    });
    if kind == ClientOpKind::InSession && result == Err(Error::NoSuchGroup) && world.setup.shape.has_slots {
        world.reached.tally("timed session commands for absent groups");
    }
    if let Some(call) = world.programs.call_of(token) {
        world.reached.tally(call.path(result));
        world.programs.on_result(&mut world.timeline, token, result.map(|index| (index, reply.to_vec())));
    }
    world.notify(|observer, world| observer.answered(world, token, reply))
}
