//! Taking the results of jobs.

use logdrive_shard::{LogIndex, Moment, SnapshotMeta};
use logdrive_wal::Disk;

use super::worker::failure::Failure;
use super::worker::job::{Batch, DiskJob, GroupJob, Loan, Summary, Task, Work};
use crate::api::{Busy, Error, FROM_STORE, StateMachine};
use crate::core::base::errors::busy;
use crate::core::base::slot::SlotFlags;
use crate::core::state::{ApplyRange, Core};
use crate::prefetch::{prefetch, prefetch_allocation};
use crate::wire::EntryKind;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Takes back one of this core's jobs, after [`DiskJob::run`] and [`DiskJob::commit`]. As after an event, a turn must follow.
    #[inline(never)]
    pub fn complete_disk_job(&mut self, now: Moment, job: DiskJob) {
        self.advance_clock(now);
        match job.0 {
            Work::Group(job) => self.complete_group_job(*job),
            Work::Sync(run, result) => self.on_store_synced(run, result),
            Work::Recover(_, run) => self.on_recovery(run),
            Work::Scrub(damaged) => self.on_scrubbed(&damaged),
            Work::Pull(pull) => self.on_pulled(*pull),
            Work::Discard(_) => {}
        }
    }

    /// [`Core::complete_disk_job`] for each of `jobs`. A worker wrote them last, so they are prefetched in two stages.
    pub(crate) fn complete_disk_jobs(&mut self, now: Moment, jobs: Vec<DiskJob>) {
        let mut jobs = jobs.into_iter();
        while let Some(job) = jobs.next() {
            if let Some(DiskJob(Work::Group(later))) = jobs.as_slice().get(3) {
                prefetch(&**later);
            }
            if let Some(DiskJob(Work::Group(soon))) = jobs.as_slice().get(1) {
                self.prefetch_slot(soon.loan.slot);
                if let Task::Apply(batch) = &soon.task {
                    prefetch_allocation(&batch.results);
                    batch.replies.prefetch();
                }
            }
            self.complete_disk_job(now, job);
        }
    }

    fn complete_group_job(&mut self, job: GroupJob) {
        let GroupJob { loan, applied, reads, task, is_isolated, staged, outcome, read_failure } = job;
        assert!(staged.is_none(), "a job is committed before it is completed");
        let (slot, group) = (loan.slot, loan.id.group);
        let is_current = self.take_back(loan);
        self.on_disk().heavy_jobs -= u32::from(task.is_heavy());
        let failure = outcome.as_ref().err().or(read_failure.as_ref()).filter(|_| is_current);
        let is_rewound = failure.is_some_and(|failure| self.on_job_failed(slot, &task, failure));
        let is_current = is_current && !is_rewound;
        for mut read in reads {
            if read.result == Err(Error::QueryFailed) && (is_rewound || self.is_handing_over_for_fault(slot))
            {
                read.result = Err(busy(Busy::ApplyQueue));
            }
            self.answer_disk_read(slot, applied, read);
        }
        match &outcome {
            Ok(Some(summary)) if is_current => self.note_summary(slot, *summary),
            Ok(_) => {}
            Err(why) => tracing::warn!(%group, %why, "a call of the state machine failed"),
        }
        if let Task::Apply(batch) = &task {
            self.on_disk().lent_bytes -= batch.bytes;
        }
        match (task, outcome) {
            (Task::Digest(unanswered), _) => {
                unanswered.into_iter().for_each(|reply| reply(Err(Error::QueryFailed)))
            }
            (Task::Fork { child, base, .. }, outcome) => {
                self.on_forked(child, outcome.is_ok().then_some(base));
                if is_current && let Err(why) = outcome {
                    self.stop_on_disk(slot, why);
                }
            }
            (Task::Freeze(Some((stream, sessions))), _) => self.on_frozen(slot, stream, sessions),
            _ if !is_current => {}
            (Task::Freeze(None), outcome) => {
                self.on_freeze_failed(slot, &outcome.err().unwrap_or_default().to_string())
            }
            (Task::Apply(batch), Ok(_)) => {
                self.on_batch_applied(slot, applied, &batch);
                self.on_disk().recycle(batch);
            }
            (Task::Apply(_), Err(why)) if is_isolated => self.stop_on_disk(slot, why),
            (Task::Apply(batch), Err(_)) => {
                self.disk_group(slot).isolated_until = applied.plus(batch.kinds.len() as u64)
            }
            (Task::JudgeSplit { argument, is_accepted }, _) => {
                let mut verdicts = self.disk_group(slot).verdicts.iter_mut();
                if let Some((_, verdict)) = verdicts.find(|asked| asked.0 == argument) {
                    *verdict = Some(is_accepted);
                }
            }
            (Task::BeginLoad | Task::Load(_) | Task::FinishLoad { .. }, Err(why)) => {
                self.fail_restore(slot, why)
            }
            (Task::FinishLoad { .. }, Ok(_)) => {
                self.end_restore(slot);
                self.update_backpressure(slot);
            }
            (Task::Open, Err(why)) if applied.0 > 0 => self.stop_on_disk(slot, why),
            // Data that a wipe left behind is deleted when the group is next opened, or at the next start.
            (Task::Open | Task::Tidy | Task::Wipe | Task::BeginLoad | Task::Load(_), _) => {}
        }
    }

    fn on_forked(&mut self, child: Loan, base: Option<Box<SnapshotMeta>>) {
        let (slot, durable) = (child.slot, self.parts.log.wal().durable());
        if self.take_back(child) {
            let group = self.disk_group(slot);
            // Half a copy would keep the room that other groups need.
            (group.wipe_after, group.forked) = (base.is_none().then_some(durable), base);
        }
    }

    /// Returns whether the state is still the group's.
    fn take_back(&mut self, loan: Loan) -> bool {
        let group = self.disk_group(loan.slot);
        group.run = if loan.replica.is_some() { loan.run } else { group.run };
        (group.is_lent, group.replica) = (false, loan.replica);
        let is_current = group.epoch == loan.epoch || crate::mutant::STALE_JOB_COUNTS.on();
        self.on_disk().faults.note_run(loan.run);
        self.on_disk().wake(loan.slot);
        is_current
    }

    fn note_summary(&mut self, slot: u32, summary: Summary) {
        self.disk_group(slot).needs_tidying =
            summary.needs_tidying && !self.parts.groups[slot].flags.has(SlotFlags::STOPPED);
        self.on_disk().front.update(slot, summary);
        if let Some(extent) = summary.sessions {
            self.sessions.mirror(slot, self.parts.now, extent);
        }
    }

    fn on_batch_applied(&mut self, slot: u32, before: LogIndex, batch: &Batch) {
        for (n, &(index, result)) in batch.results.iter().enumerate() {
            if result != Ok(LogIndex(index)) {
                self.sessions.skipped.insert(slot, index);
            }
            self.parts.requests.answer_proposal(
                &mut self.parts.groups,
                &self.raft,
                (slot, index),
                result,
                batch.replies.get(n),
            );
        }
        if batch.kinds[0] == EntryKind::Config {
            self.note_membership(slot, before.next(), batch.payloads.get(0));
            self.invite_learners(slot);
            self.disk_group(slot).verdicts.clear();
        }
        self.parts.counters.applied += batch.executed;
        let (first, last) = (before.0 + 1, before.0 + batch.kinds.len() as u64);
        self.guard.suspects.on_passed(self.parts.groups.id(slot), last);
        self.wake_feeds(slot, LogIndex(last));
        self.end_range(ApplyRange { slot, first, last, bytes: batch.bytes });
        let due = self.parts.now.after(self.on_disk().sync_interval());
        self.sync_store_by(slot, due);
        self.update_backpressure(slot);
    }

    /// Stops a group before its next entry.
    pub(in crate::core) fn stop_on_disk(&mut self, slot: u32, why: impl Into<Failure>) {
        let why = why.into();
        if !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            self.stop(slot, self.parts.groups[slot].applied.next(), format!("{FROM_STORE}{why}"));
            self.on_stopped(slot, &why);
        }
    }
}
