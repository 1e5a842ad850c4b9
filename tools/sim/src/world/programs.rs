//! Polls programs, kills them and starts them again.

use std::task::Poll;

use logdrive_shard::GroupId;

use super::calls::{begin_call, on_deadline, on_request, on_result, take_step};
use super::local_calls::call_locally;
use super::remote_feeds::check_changes;
use super::services::{poll_services, serve_errands};
use super::state::World;
use crate::check::{CheckResult, Violation};
use crate::clock::MILLISECOND;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::random::chance;
use crate::workload::programs::client::SimClient;
use crate::workload::programs::state::Due;
use crate::workload::programs::task::Task;

/// Programs that are polled more often without a pause never wait.
const POLLS_MAX: usize = 100_000;

/// The built-in programs keep to this many groups, so that they meet.
const BUSY_GROUPS: usize = 10;

/// Carries out what is due, then polls the programs that it has woken.
pub(crate) fn on_program_event(world: &mut World, id: u64) -> CheckResult {
    let Some(due) = world.programs.take_due(id) else { return Ok(()) };
    lock(&world.programs.mailbox).now = world.now();
    match due {
        Due::Start { runner, life } | Due::Kill { runner, life }
            if world.programs.runners[runner].life != life => {}
        Due::Start { runner, .. } => {
            let group = if world.plan().has_programs() { busy_group(world) } else { GroupId(1) };
            start_program(world, runner, group);
        }
        Due::Kill { runner, .. } => {
            world.reached.tally("programs killed");
            world.programs.restart_later(&mut world.timeline, runner);
        }
        Due::Timer(promise) => promise.send(()),
        Due::Step { call } => take_step(world, call),
        Due::Deadline { call } => on_deadline(world, call),
        Due::Request { call, group, node, boot } => on_request(world, call, group, node, boot)?,
        Due::Result { call, node, result } => on_result(world, call, node, result),
        Due::Changes(poll) => check_changes(world, poll),
        Due::Service { node, boot } => serve_errands(world, node, boot)?,
        Due::Local { life } if life != world.programs.life => {}
        Due::Local { life } => {
            let group = busy_group(world);
            call_locally(world, group)?;
            let pause = world.programs.random.below(20 * MILLISECOND);
            world.programs.schedule(&mut world.timeline, pause, Due::Local { life });
        }
    }
    poll_programs(world)
}

fn busy_group(world: &mut World) -> GroupId {
    world.cluster.directory.choose(&mut world.programs.random, BUSY_GROUPS)
}

/// Starts a program on a random node. Half of them are killed, after a time of any order of magnitude.
pub(crate) fn start_program(world: &mut World, runner: usize, group: GroupId) {
    let programs = &mut world.programs;
    lock(&programs.mailbox).now = world.timeline.now();
    let node = programs.random.below(world.cluster.nodes.len() as u64) as usize;
    let state = &mut programs.runners[runner];
    state.task = Some(Task::new(&state.logic, SimClient::new(group, node, &programs.mailbox)));
    if !state.is_final && chance(&mut programs.random, 2) {
        let (life, limit) = (state.life, (4 * MILLISECOND) << programs.random.below(10));
        let lifetime = programs.random.below(limit);
        programs.schedule(&mut world.timeline, lifetime, Due::Kill { runner, life });
    }
}

/// Polls until all programs wait, and takes their calls and timers.
pub(crate) fn poll_programs(world: &mut World) -> CheckResult {
    for _ in 0..POLLS_MAX {
        let mut runners = world.programs.runners.iter_mut().enumerate();
        let woken = runners.find_map(|(at, runner)| {
            Some((at, runner.is_final, runner.task.as_mut().filter(|task| task.is_woken())?))
        });
        let Some((runner, is_final, task)) = woken else {
            poll_services(world);
            return empty_mailbox(world);
        };
        let Poll::Ready(result) = task.poll() else { continue };
        let assertion = if is_final { "the final check passes" } else { "client logic succeeds" };
        // A built-in program may name its own assertion.
        result.map_err(|error| {
            error.downcast().unwrap_or_else(|error| Violation::new(assertion, error.to_string()))
        })?;
        world.reached.tally(if is_final { "final checks passed" } else { "programs finished" });
        world.programs.restart_later(&mut world.timeline, runner);
    }
    Err(Violation::new("client logic waits", format!("it was polled {POLLS_MAX} times while no time passed")))
}

fn empty_mailbox(world: &mut World) -> CheckResult {
    let mut mailbox = lock(&world.programs.mailbox);
    let (calls, timers) = (std::mem::take(&mut mailbox.calls), std::mem::take(&mut mailbox.timers));
    drop(mailbox);
    for (delay, promise) in timers {
        world.programs.schedule(&mut world.timeline, delay, Due::Timer(promise));
    }
    calls.into_iter().try_for_each(|call| begin_call(world, call))
}
