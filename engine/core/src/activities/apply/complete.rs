//! Taking the results of jobs.

use logdrive_shard::{LogIndex, Moment, SnapshotMeta};

use super::handler::ApplyHandler;
use super::progress::end_range;
use crate::activities::install::reset::note_membership;
use crate::activities::snapshots::cancel::end_restore;
use crate::activities::snapshots::queue::note_unsynced;
use crate::activities::store::damage::{awaits_load, stop_on_disk};
use crate::activities::store::faults::on_scrubbed;
use crate::api::{DiskFault, Error, MergeRefusal, StateMachine};
use crate::base::slot::SlotFlags;
use crate::consensus::announce::invite_learners;
use crate::consensus::prefetch::prefetch_slot;
use crate::consensus::schedule::poll_dynamic_soon;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::batch::{Batch, Summary};
use crate::owners::apply::disk::worker::job::{DiskJob, GroupJob, Loan, Task, Work};
use crate::owners::apply::disk::worker::rehome::RecordTask;
use crate::owners::apply::disk::{ErrandState, MergeErrand};
use crate::owners::machine::sessions::command_of;
use crate::owners::rehoming::Job;
use crate::parts::Parts;
use crate::prefetch::{prefetch, prefetch_allocation};
use crate::scratch::ApplyRange;
use crate::wire::EntryKind;

impl ApplyHandler<'_> {
    /// Takes back one of this core's jobs, after [`DiskJob::run`] and [`DiskJob::commit`].
    pub(crate) fn complete_disk_job(&mut self, now: Moment, job: DiskJob) {
        self.parts.advance_clock(now);
        match job.0 {
            Work::Group(job) => self.complete_group_job(job),
            Work::Sync(run, result) => self.store_handler().on_store_synced(run, result),
            Work::Recover(_, run) => self.store_handler().on_recovery(run),
            Work::Scrub(damaged) => on_scrubbed(self.parts, self.rafts, self.backend, &damaged),
            Work::Pull(pull) => self.store_handler().on_pulled(*pull),
            Work::Chunks(pull) => self.send_handler().on_chunks(*pull),
            Work::Digest(pull) => self.compare_handler().on_digest_pulled(*pull),
            Work::Records(task) => {
                let is_copy = matches!(*task, RecordTask::Copy { .. });
                self.parts.rehoming.job = if is_copy { Job::Done(task) } else { Job::Idle };
                poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
            }
            Work::Discard(_) | Work::Reads(_) | Work::Release(..) => {}
        }
    }

    /// [`complete_disk_job`] for each of `jobs`.
    pub(crate) fn complete_disk_jobs(&mut self, now: Moment, jobs: Vec<DiskJob>) {
        let mut jobs = jobs.into_iter();
        while let Some(job) = jobs.next() {
            if let Some(DiskJob(Work::Group(later))) = jobs.as_slice().get(3) {
                prefetch(&**later);
            }
            if let Some(DiskJob(Work::Group(later))) = jobs.as_slice().get(2)
                && let Task::Apply(batch) = &later.task
            {
                prefetch(&**batch);
            }
            if let Some(DiskJob(Work::Group(soon))) = jobs.as_slice().get(1) {
                prefetch_slot(self.rafts, &self.parts.groups, soon.loan.slot);
                if let Task::Apply(batch) = &soon.task {
                    prefetch_allocation(&batch.results);
                    batch.replies.prefetch();
                }
            }
            self.complete_disk_job(now, job);
        }
    }

    #[allow(clippy::boxed_local, reason = "unboxing would copy all of it")]
    fn complete_group_job(&mut self, job: Box<GroupJob>) {
        let GroupJob { loan, applied, reads, task, is_isolated, staged, outcome, read_failure, .. } = *job;
        assert!(staged.is_none(), "a job is committed before it is completed");
        let (slot, group) = (loan.slot, loan.id.group);
        let is_current = take_back(self.parts, self.backend, loan);
        self.backend.on_disk().heavy_jobs -= u32::from(task.is_heavy());
        let failure = outcome.as_ref().err().or(read_failure.as_ref()).filter(|_| is_current);
        let is_rewound =
            failure.is_some_and(|failure| self.store_handler().on_job_failed(slot, &task, failure));
        let is_current = is_current && !is_rewound;
        let viewless = self.backend.on_disk().reading.after_job(
            slot,
            applied,
            job.refresh,
            is_current && outcome.is_ok(),
        );
        self.backend.group(slot).reads.extend(viewless);
        if !reads.is_empty() {
            self.read_handler().on_job_read((slot, applied), reads, job.reads_left, is_current);
        }
        if job.wants_router && is_current && matches!(outcome, Ok(Some(_))) {
            self.backend.on_disk().front.set_router(slot, job.router);
        }
        match &outcome {
            Ok(Some(summary)) if is_current => self.note_summary(slot, *summary),
            Ok(_) => {}
            // The stop has said why the store lacks the group.
            Err(why) if why.remainder.is_some() && awaits_load(self.backend, slot) => {}
            Err(why) if why.is_of_store() && !self.backend.on_disk().faults.admit_warning(self.parts.now) => {
            }
            Err(why) => tracing::warn!(%group, %why, "a call of the state machine failed"),
        }
        if let Task::Apply(batch) = &task {
            self.backend.on_disk().lent_bytes -= batch.bytes;
        }
        match (task, outcome) {
            (Task::Digest(unanswered), _) => {
                unanswered.into_iter().for_each(|(_, reply)| reply(Err(Error::QueryFailed)))
            }
            (Task::Compare { round, begun, .. }, outcome) => {
                let (digester, stream) = begun.unzip();
                let digester = digester.filter(|_| is_current && outcome.is_ok());
                self.compare_handler().on_digested((slot, round), digester, stream.flatten());
            }
            (Task::Fork { child, base, split, .. }, outcome) => {
                self.on_forked(child, (outcome.is_ok() || split.is_some()).then_some(base), split.is_some());
                match (outcome, split) {
                    (Err(why), _) if is_current => {
                        stop_on_disk(self.parts, self.rafts, self.backend, slot, why)
                    }
                    (Ok(_), Some(split)) if is_current => self.on_batch_applied(slot, applied, &split),
                    _ => {}
                }
            }
            (Task::Freeze(Some((stream, sessions))), _) => {
                self.store_handler().on_frozen(slot, stream, sessions)
            }
            (Task::Stream(freeze), _) => self.send_handler().on_stream_frozen(slot, *freeze, is_current),
            (Task::Errand { index, result, .. }, _) => {
                if let Some(MergeErrand { state, .. }) =
                    self.backend.group(slot).errand.as_deref_mut().filter(|known| known.index == index)
                {
                    // The store may have lost commits since the errand was asked for.
                    let result = result.filter(|_| is_current && applied >= index);
                    *state = ErrandState::Done(result.unwrap_or(Err(MergeRefusal::Stalled)));
                    poll_dynamic_soon(&mut self.parts.dynamic, self.parts.now);
                }
            }
            _ if !is_current => {}
            (Task::Renumber(task), outcome) => {
                self.install_handler().on_renumbered(slot, &task, outcome.err())
            }
            (Task::ConfirmFork { .. }, Err(why)) if why.fault != Some(DiskFault::Damaged) => {
                self.backend.on_disk().faults.hindered.insert(slot);
            }
            (Task::ConfirmFork { is_stored: true, .. }, _) => {
                self.backend.group(slot).is_fork_unconfirmed = false
            }
            (Task::ConfirmFork { .. }, _) => {
                let (group, durable) = (self.backend.group(slot), self.parts.log.wal().durable());
                (group.wipe_after, group.forked) = (Some(durable), None);
            }
            (Task::Freeze(None), outcome) => {
                self.store_handler().on_freeze_failed(slot, &outcome.err().unwrap_or_default().to_string())
            }
            (Task::Apply(batch), Ok(_)) => {
                self.backend.group(slot).pace.end(self.parts.now, batch.kinds.len());
                self.on_batch_applied(slot, applied, &batch);
                self.backend.on_disk().spare_batches.put(batch);
            }
            (Task::Apply(_), Err(why)) if is_isolated => {
                stop_on_disk(self.parts, self.rafts, self.backend, slot, why)
            }
            (Task::Apply(batch), Err(_)) => {
                self.backend.group(slot).isolated_until = applied.plus(batch.kinds.len() as u64)
            }
            (Task::Holdings(_), Err(why)) if why.is_of_store() => {}
            (Task::Holdings(holdings), outcome) => {
                self.backend.group(slot).holdings =
                    Some(Box::new((applied, outcome.is_ok().then_some(holdings))));
            }
            (Task::JudgeSplit { argument, is_accepted }, _) => {
                let mut verdicts = self.backend.group(slot).verdicts.iter_mut();
                if let Some((_, verdict)) = verdicts.find(|asked| asked.0 == argument) {
                    *verdict = Some(is_accepted);
                }
            }
            (Task::BeginLoad | Task::Load(_) | Task::FinishLoad { .. }, Err(why)) => {
                self.store_handler().fail_restore(slot, why)
            }
            (Task::FinishLoad { .. }, Ok(_)) => {
                end_restore(&mut self.parts.problems, self.snapshots, slot);
                self.snapshot_handler().update_backpressure(slot);
            }
            (Task::Open, Err(why)) if applied.0 > 0 => {
                stop_on_disk(self.parts, self.rafts, self.backend, slot, why)
            }
            // Data that a wipe left behind is deleted when the group is next opened, or at the next start.
            (Task::Wipe, Err(_)) => _ = self.parts.dynamic.forgetting.unwiped.insert(group),
            (Task::Wipe, Ok(_)) => _ = self.parts.dynamic.forgetting.unwiped.remove(&group),
            (Task::Open | Task::Tidy | Task::BeginLoad | Task::Load(_), _) => {}
        }
    }

    fn on_forked(&mut self, child: Loan, base: Option<Box<SnapshotMeta>>, is_in_place: bool) {
        let (slot, durable) = (child.slot, self.parts.log.wal().durable());
        if take_back(self.parts, self.backend, child) {
            let group = self.backend.group(slot);
            // Half a copy would keep the room that other groups need.
            (group.wipe_after, group.forked) = (base.is_none().then_some(durable), base);
            group.is_fork_unconfirmed = is_in_place;
        }
    }

    #[inline]
    fn note_summary(&mut self, slot: u32, summary: Summary) {
        self.backend.group(slot).needs_tidying =
            summary.needs_tidying && !self.parts.groups[slot].flags.has(SlotFlags::STOPPED);
        self.backend.on_disk().front.update(slot, summary);
        if let Some(table) =
            self.backend.group(slot).replica.as_ref().and_then(|replica| replica.session_table())
        {
            self.sessions.mirror(slot, self.parts.now, table);
        }
    }

    fn on_batch_applied(&mut self, slot: u32, before: LogIndex, batch: &Batch) {
        for (index, reply) in batch.outcomes(self.machine.feeds_replies()) {
            self.sessions.outcomes.note(slot, index, reply);
        }
        let mark = self.parts.requests.tracer().on_worker_called(batch.code_nanos);
        for (n, &(index, result)) in batch.results.iter().enumerate() {
            self.parts.requests.answer_proposal(
                &mut self.parts.groups,
                self.rafts,
                (slot, index),
                result,
                batch.replies.get(n),
            );
        }
        self.parts.requests.tracer().end_writes(mark, |index| {
            let n = index.checked_sub(before.0 + 1)? as usize;
            command_of(*batch.kinds.get(n)?, batch.payloads.get(n))
        });
        if batch.kinds[0] == EntryKind::Config {
            note_membership(
                self.parts,
                self.rafts,
                self.snapshots,
                slot,
                before.next(),
                batch.payloads.get(0),
            );
            invite_learners(self.parts, self.rafts, slot);
            self.backend.group(slot).verdicts.clear();
            self.backend.group(slot).errand = None;
        }
        self.parts.counters.applied += batch.executed;
        let (first, last) = (before.0 + 1, before.0 + batch.kinds.len() as u64);
        self.guard.suspects.on_passed(self.parts.groups.id(slot), last);
        self.feed_handler().wake_feeds(slot, LogIndex(last));
        end_range(
            self.parts,
            self.rafts,
            self.snapshots,
            ApplyRange { slot, first, last, bytes: batch.bytes },
        );
        let due = self.parts.now.after(self.backend.on_disk().sync_interval());
        note_unsynced(self.snapshots, slot, due);
        self.snapshot_handler().update_backpressure(slot);
    }
}

/// Returns whether the state is still the group's.
#[inline]
fn take_back(parts: &mut Parts, backend: &mut Backend, loan: Loan) -> bool {
    let disk = backend.on_disk();
    if disk.group(loan.slot).lent_at_probe < disk.probes {
        disk.old_loans -= 1;
        if parts.problems.stuck_calls.remove(&loan.slot).is_some() {
            tracing::info!(group = %loan.id.group, "the call that blocked this replica has returned");
        }
    }
    let group = backend.group(loan.slot);
    group.run = if loan.replica.is_some() { loan.run } else { group.run };
    (group.is_lent, group.replica) = (false, loan.replica);
    let is_current = group.epoch == loan.epoch || crate::mutant::STALE_JOB_COUNTS.on();
    backend.on_disk().loans -= 1;
    backend.on_disk().faults.note_run(loan.run);
    backend.on_disk().wake(loan.slot);
    is_current
}
