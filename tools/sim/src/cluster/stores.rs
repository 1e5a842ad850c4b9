//! Runs the jobs of machines on disk after random delays, in any order, and cuts them short when their node crashes.

use std::time::Duration;

use logdrive::core::{DiskJob, Slot};
use logdrive_shard::Random;

use super::{Call, lock};
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::faults::Stop;
use crate::machine::CommandCounter;
use crate::node::CoreAt;
use crate::observer::{CheckResult, Violation};
use crate::random::{chance, within};
use crate::world::World;

/// A core's jobs, each with the time of its next step.
#[derive(Default)]
pub(crate) struct Jobs {
    waiting: Vec<(Nanos, DiskJob)>,
    done: Vec<(Nanos, DiskJob)>,
}

fn delay(random: &mut Random) -> Nanos {
    let limit = if chance(random, 16) { 40 * MILLISECOND } else { 500 * MICROSECOND };
    1 + random.below(limit)
}

impl World {
    /// Opens the store of a node that starts, if the machine is on disk.
    pub(crate) fn open_store(&mut self, node: usize) -> CheckResult {
        let Some(factory) = &self.store_factory else { return Ok(()) };
        let state = &mut self.nodes[node];
        lock(&state.journal).sync_interval =
            Duration::from_millis([20, 200, 1_000][self.random.store.below(3) as usize]);
        lock(&state.journal).trailing_log_bytes =
            [4 << 10, 256 << 10, 1 << 30][self.random.store.below(3) as usize];
        let store = factory(&state.journal)
            .map_err(|why| Violation::new("a store takes the same calls again", why).on_node(state.id))?;
        state.store = Some(store.with_marker(self.fatal.marker(node)));
        Ok(())
    }

    /// Takes the jobs of a turn, and schedules the next turn for them.
    pub(crate) fn take_jobs(&mut self, at: CoreAt) {
        let state = &mut self.cores[at.0];
        let Some(live) = state.live.as_mut().filter(|_| self.store_factory.is_some()) else { return };
        let mut new = Vec::new();
        live.core.take_disk_jobs(&mut new);
        live.jobs.waiting.extend(new.into_iter().map(|job| (self.now + delay(&mut self.random.store), job)));
        state.turn_at =
            live.jobs.waiting.iter().chain(&live.jobs.done).fold(state.turn_at, |next, job| next.min(job.0));
    }

    /// Runs the jobs that are due by `due`, and commits them together.
    fn run_jobs(&mut self, at: CoreAt, due: Nanos) -> CheckResult {
        let state = &mut self.cores[at.0];
        let node = &self.nodes[state.node];
        let (Some(live), Some(store)) = (&mut state.live, &node.store) else { return Ok(()) };
        let mut jobs: Vec<_> =
            live.jobs.waiting.extract_if(.., |job| job.0 <= due).map(|job| job.1).collect();
        if jobs.is_empty() {
            return Ok(());
        }
        lock(&node.journal).bug.copy_from(&node.program.borrow());
        jobs.iter_mut().for_each(|job| job.run(store));
        DiskJob::commit(store, &mut jobs);
        live.jobs.done.extend(jobs.into_iter().map(|job| (self.now + delay(&mut self.random.store), job)));
        let mut journal = lock(&node.journal);
        node.program.borrow().continue_from(&journal.bug);
        self.directory.cuts.borrow_mut().append(&mut journal.cuts);
        let (applied, steps) = (std::mem::take(&mut journal.applied), std::mem::take(&mut journal.steps));
        drop(journal);
        if let Some(user) = &self.user {
            user.steps.borrow_mut().extend(steps);
        }
        self.reach("store: batches of jobs");
        self.note_cuts()?;
        applied.iter().try_for_each(|applied| self.show_applied(at, applied))
    }

    /// Runs the jobs that are due, with those that would share their commit, and hands back the finished ones.
    pub(crate) fn advance_jobs(&mut self, at: CoreAt) -> CheckResult {
        let state = &mut self.cores[at.0];
        let Some(live) = state.live.as_mut().filter(|_| self.store_factory.is_some()) else { return Ok(()) };
        for (_, job) in live.jobs.done.extract_if(.., |job| job.0 <= self.now) {
            live.core.complete_disk_job(state.read_clock, job);
        }
        self.run_jobs(at, self.now + 100 * MICROSECOND)
    }

    /// Ends a node's jobs between any two of their calls. A power loss also takes some of the calls since the last sync.
    pub(crate) fn stop_store(&mut self, node: usize, how: Stop) -> CheckResult {
        if self.store_factory.is_none() {
            return Ok(());
        }
        let before = lock(&self.nodes[node].journal).calls.len() as u64;
        self.cores_of(node).try_for_each(|at| self.run_jobs(at, Nanos::MAX))?;
        // The node is ending anyway.
        self.fatal.take_death();
        let mut journal = lock(&self.nodes[node].journal);
        let made = within(&mut self.random.store, before..journal.calls.len() as u64 + 1);
        let synced = journal.calls[..made as usize]
            .iter()
            .rposition(|call| matches!(call, Call::Sync))
            .map_or(0, |at| at as u64 + 1);
        let kept = match how {
            Stop::PowerLoss if chance(&mut self.random.store, 2) => synced,
            Stop::PowerLoss => within(&mut self.random.store, synced..made + 1),
            Stop::Kill | Stop::Clean => made,
        };
        journal.calls.truncate(kept as usize);
        drop(journal);
        self.reach_often("store: crashes inside a job", (made > before).into());
        self.reach_often("store: unsynced calls lost", made - kept);
        Ok(())
    }

    /// What the store holds of a group, if the machine is on disk.
    fn stored(&self, at: CoreAt, slot: Slot) -> Option<(CommandCounter, Option<u64>)> {
        let group = self.group_at(at, slot.0).filter(|_| self.store_factory.is_some())?;
        Some(lock(&self.nodes[self.node_of(at)].journal).groups.get(&group).copied().unwrap_or_default())
    }

    /// A replica's command counter, in memory or on disk.
    pub(crate) fn counter_of(&self, at: CoreAt, slot: Slot) -> CommandCounter {
        let (count, digest) = self.core(at).map_or((0, 0), |core| core.machine().counted(slot.0));
        self.stored(at, slot).map_or(CommandCounter { count, digest }, |(counter, _)| counter)
    }

    /// The digest of a replica's state, in memory or on disk.
    pub(crate) fn digest_of(&self, at: CoreAt, slot: Slot) -> Option<u64> {
        self.stored(at, slot)
            .map_or_else(|| Some(self.core(at)?.group_digest(slot).digest), |(_, digest)| digest)
    }
}
