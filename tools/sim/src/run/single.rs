//! Executes one run and returns its outcome. Panics in production code are caught and reported as violations.

use std::cell::RefCell;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use super::backups::Backups;
use super::catalog::catalog_catches_up;
use super::event_loop::start_world;
use super::heal::{heal_a_quorum, heal_the_rest};
use super::liveness::{
    await_cleanup, load_then_settle, orphan_a_group, rest_links, run_final_checks, time_returns,
};
use crate::check::{CheckResult, Violation};
use crate::cluster::coverage::{collect_counters, count_disk_faults};
use crate::oracle;
use crate::plan::inputs::{Plan, START};
use crate::report::outcome::Outcome;
use crate::report::text::state_on;
use crate::trace::Trace;
use crate::world::state::{Observer, World};

/// Number of events shown in a failure report.
const STORY_LINES: usize = 50;

thread_local! {
    /// The last panic message of this thread's run.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static RUNS: RefCell<bool> = const { RefCell::new(false) };
}

/// Installs a hook that captures panics during runs instead of printing them.
fn catch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !RUNS.with_borrow(|runs| *runs) {
                return before(info);
            }
            let place = info.location().map(ToString::to_string).unwrap_or_default();
            let text = info.payload_as_str().unwrap_or("a panic without a message");
            let told = format!("{text} (at {place})");
            if cfg!(panic = "abort") {
                // The process is about to abort, so print the message now.
                eprintln!("production code panicked: {told}");
            }
            PANIC.with_borrow_mut(|panic| *panic = Some(told));
        }));
    });
}

/// Runs `what` on a world, turning a panic into a violation.
pub fn guard(world: &mut World, what: impl FnOnce(&mut World) -> CheckResult) -> CheckResult {
    catch_panics();
    RUNS.with_borrow_mut(|runs| *runs = true);
    let caught = catch_unwind(AssertUnwindSafe(|| what(world)));
    RUNS.with_borrow_mut(|runs| *runs = false);
    let mut verdict = match caught {
        Ok(verdict) => verdict,
        Err(_) => {
            let text = PANIC.with_borrow_mut(Option::take).unwrap_or_default();
            Err(Violation::new("production code does not panic", text))
        }
    };
    if let Err(broken) = &mut verdict {
        broken.at = world.now();
    }
    verdict
}

/// Runs a plan with all checks.
pub fn run(plan: &Plan) -> Outcome {
    run_traced(plan, None)
}

/// Like [`run`], and writes every event to `file`.
pub fn run_traced(plan: &Plan, file: Option<Box<dyn Write>>) -> Outcome {
    run_observed(plan, file, Vec::new())
}

/// Like [`run_traced`], with additional checks.
pub fn run_observed(plan: &Plan, file: Option<Box<dyn Write>>, more: Vec<Box<dyn Observer>>) -> Outcome {
    let trace = Trace::new(plan.groups as usize, file);
    run_world(World::new(plan.clone(), trace), oracle::all(plan).into_iter().chain(more).collect())
}

/// Runs a world that has not started through all phases.
pub(crate) fn run_world(mut world: World, observers: Vec<Box<dyn Observer>>) -> Outcome {
    for observer in observers {
        world.observe(observer);
    }
    let phases = match world.plan().has_recovery() {
        true if world.plan().has_rows() => super::rows::recovery::phases,
        true => super::recovery::phases,
        false => phases,
    };
    let verdict = guard(&mut world, phases);
    outcome(world, verdict)
}

/// Injects faults, heals a quorum, then heals all nodes.
fn phases(world: &mut World) -> CheckResult {
    start_world(world)?;
    let mut backups = Backups::new(world.plan())?;
    backups.run_until(world, world.plan().faults_end())?;
    heal_a_quorum(world)?;
    load_then_settle(world)?;
    heal_the_rest(world)?;
    load_then_settle(world)?;
    catalog_catches_up(world)?;
    rest_links(world)?;
    backups.after_healing(world, false)?;
    time_returns(world)?;
    orphan_a_group(world)?;
    await_cleanup(world)?;
    run_final_checks(world)?;
    world.notify(|observer, world| observer.finished(world))?;
    super::rows::restore::maybe_restore(world, &backups)
}

/// Collects the outcome of a finished world.
pub fn outcome(mut world: World, verdict: CheckResult) -> Outcome {
    for at in world.cores() {
        collect_counters(&world.cluster, &mut world.reached, at);
        count_disk_faults(&mut world.cluster, &mut world.injected, at);
    }
    world.buggify.count(&mut world.reached);
    world.reached.append(&mut world.services.shared.borrow_mut().reached);
    let broken = verdict.err();
    let (mut story, mut states) = (Vec::new(), Vec::new());
    if let Some(broken) = &broken {
        story = world.trace.last(broken.group, STORY_LINES);
        if let Some(group) = broken.group {
            states = (0..world.nodes()).map(|node| state_on(&world, node, group)).collect();
        }
    }
    // A core whose code panicked may do so again when it is dropped.
    let outcome = Outcome {
        plan: world.plan().clone(),
        broken,
        hash: world.trace.hash(),
        simulated: world.now() - START,
        turns: world.turns(),
        injected: std::mem::take(&mut world.injected),
        reached: std::mem::take(&mut world.reached),
        faults: world.faults().to_vec(),
        story,
        states,
    };
    RUNS.with_borrow_mut(|runs| *runs = true);
    let _ = catch_unwind(AssertUnwindSafe(|| drop(world)));
    RUNS.with_borrow_mut(|runs| *runs = false);
    outcome
}
