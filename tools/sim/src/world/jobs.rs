//! Runs the jobs of machines on disk after random delays, in any order, and cuts them short when their node crashes.

use logdrive::core::DiskJob;

use super::show::show_applied;
use super::state::World;
use crate::check::CheckResult;
use crate::clock::{MICROSECOND, Nanos};
use crate::cluster::node::CoreAt;
use crate::cluster::stages::note_cuts;
use crate::cluster::stores::job_delay;
use crate::counts::Tally;
use crate::machine::journal::{Call, lock};
use crate::plan::fault::Stop;
use crate::random::{chance, within};

/// Runs the jobs that are due by `due`, and commits them together.
fn run_jobs(world: &mut World, at: CoreAt, due: Nanos) -> CheckResult {
    let state = &mut world.cluster.cores[at.0];
    let node = &world.cluster.nodes[state.node];
    let (Some(live), Some(store)) = (&mut state.live, &node.store) else { return Ok(()) };
    let mut jobs: Vec<_> = live.jobs.waiting.extract_if(.., |job| job.0 <= due).map(|job| job.1).collect();
    if jobs.is_empty() {
        return Ok(());
    }
    lock(&node.journal).bug.copy_from(&node.program.borrow());
    jobs.iter_mut().for_each(|job| job.run(store));
    DiskJob::commit(store, &mut jobs);
    live.jobs.done.extend(
        jobs.into_iter().map(|job| (world.timeline.now() + job_delay(&mut world.cluster.random.store), job)),
    );
    let mut journal = lock(&node.journal);
    node.program.borrow().continue_from(&journal.bug);
    world.cluster.directory.cuts.borrow_mut().append(&mut journal.cuts);
    let (applied, steps) = (std::mem::take(&mut journal.applied), std::mem::take(&mut journal.steps));
    drop(journal);
    if world.clients.user().is_some() || world.setup.shape.has_slots || world.setup.shape.has_catalog {
        world.cluster.steps.borrow_mut().extend(steps);
    }
    world.reached.tally("store: batches of jobs");
    note_cuts(&mut world.cluster, &mut world.reached)?;
    applied.iter().try_for_each(|applied| show_applied(world, at, applied))
}

/// Runs the jobs that are due, with those that would share their commit, and hands back the finished ones.
pub(super) fn advance_jobs(world: &mut World, at: CoreAt) -> CheckResult {
    let is_on_disk = world.cluster.store_factory().is_some();
    let state = &mut world.cluster.cores[at.0];
    let Some(live) = state.live.as_mut().filter(|_| is_on_disk) else { return Ok(()) };
    for (_, job) in live.jobs.done.extract_if(.., |job| job.0 <= world.timeline.now()) {
        live.core.complete_disk_job(state.read_clock, job);
    }
    run_jobs(world, at, world.timeline.now() + 100 * MICROSECOND)
}

/// Ends a node's jobs between any two of their calls. A power loss also takes some of the calls since the last sync.
pub(super) fn stop_store(world: &mut World, node: usize, how: Stop) -> CheckResult {
    if world.cluster.store_factory().is_none() {
        return Ok(());
    }
    let before = lock(&world.cluster.nodes[node].journal).calls.len() as u64;
    world.cluster.cores_of(node).try_for_each(|at| run_jobs(world, at, Nanos::MAX))?;
    // The node is ending anyway.
    world.fatal.take_death();
    let mut journal = lock(&world.cluster.nodes[node].journal);
    let made = within(&mut world.cluster.random.store, before..journal.calls.len() as u64 + 1);
    let synced = journal.calls[..made as usize]
        .iter()
        .rposition(|call| matches!(call, Call::Sync))
        .map_or(0, |at| at as u64 + 1);
    let kept = match how {
        Stop::PowerLoss if chance(&mut world.cluster.random.store, 2) => synced,
        Stop::PowerLoss => within(&mut world.cluster.random.store, synced..made + 1),
        Stop::Kill | Stop::Clean => made,
    };
    journal.calls.truncate(kept as usize);
    drop(journal);
    world.reached.tally_by("store: crashes inside a job", (made > before).into());
    world.reached.tally_by("store: unsynced calls lost", made - kept);
    Ok(())
}
