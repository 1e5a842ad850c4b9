//! Helpers that run plans and stories under all checks.

use std::ops::Range;

use clap::Parser;
use logdrive_sim::cli::Options;
use logdrive_sim::fault_file::FaultList;
use logdrive_sim::observer::CheckResult;
use logdrive_sim::plan::Plan;
use logdrive_sim::run::{Outcome, guard, outcome, run};
use logdrive_sim::shape::Shape;
use logdrive_sim::trace::Trace;
use logdrive_sim::world::World;
use logdrive_sim::{oracle, report};
use logdrive_testkit_base::sweep::is_full;

/// Parses a command line that begins with `logdrive sim`.
pub(crate) fn options(line: &str) -> Options {
    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        options: Options,
    }
    Command::try_parse_from(line.split(' ').skip(1)).unwrap().options
}

/// The plan of a command line that names one seed.
pub(crate) fn plan_of(line: &str) -> Plan {
    let options = options(line);
    let list = options.args.faults.as_ref().map(|path| FaultList::read(path).unwrap());
    Plan { list, ..options.plan(options.args.seed.unwrap()) }
}

/// Runs seeds from the start of `seeds` until each wanted fault has struck and each wanted path was reached; a full sweep runs at least
/// all of `seeds`. Every run must be clean.
pub(crate) fn cover(seeds: Range<u64>, plan: impl Fn(u64) -> Plan, wanted: &[&str]) {
    cover_from(&[], seeds, plan, wanted);
}

/// Like [`cover`], but begins with the seeds that are known to reach the rarest paths.
pub(crate) fn cover_from(first: &[u64], seeds: Range<u64>, plan: impl Fn(u64) -> Plan, wanted: &[&str]) {
    let (mut missing, count) = (wanted.to_vec(), seeds.end - seeds.start);
    let others = (seeds.start..seeds.end + count).filter(|seed| !first.contains(seed));
    for (runs, seed) in (1..).zip(first.iter().copied().chain(others)) {
        let outcome = run_clean(&plan(seed));
        let counts = [&outcome.injected, &outcome.reached];
        missing.retain(|name| counts.iter().all(|counts| counts.get(name).is_none_or(|count| *count == 0)));
        println!("after seed {seed}, {} are missing", missing.len());
        if missing.is_empty() && (!is_full() || runs >= count) {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}

/// Runs a plan that must break no assertion.
#[track_caller]
pub(crate) fn run_clean(plan: &Plan) -> Outcome {
    let outcome = run(plan);
    assert!(outcome.broken.is_none(), "{}", report::failure(&outcome));
    outcome
}

/// Starts a world and plays a story that must break no assertion.
pub(crate) fn play_clean(mut world: World, story: impl FnOnce(&mut World) -> CheckResult) {
    let verdict = guard(&mut world, |world| world.start().and_then(|()| story(world)));
    let outcome = outcome(world, verdict);
    assert!(outcome.broken.is_none(), "{}", report::failure(&outcome));
}

/// Adds all checks.
pub(crate) fn checked(mut world: World) -> World {
    oracle::all(world.plan()).into_iter().for_each(|check| world.observe(check));
    world
}

/// A world with all checks and short timeouts, in which every node votes.
pub(crate) fn brisk_world(plan: Plan, change: impl FnOnce(&mut Shape)) -> World {
    let mut shape = Shape::of(&plan).brisk();
    shape.everybody_votes = true;
    change(&mut shape);
    let trace = Trace::new(plan.groups as usize, None);
    checked(World::shaped(plan, shape, trace))
}
