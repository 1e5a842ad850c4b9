//! Taking the results of jobs.

use logdrive_shard::{LogIndex, Moment, SnapshotMeta};

use super::backpressure::update_backpressure;
use super::damage::{is_handing_over_for_fault, stop_on_disk};
use super::faults::{on_job_failed, on_recovery, on_scrubbed};
use super::requests::answer_disk_read;
use crate::activities::apply::changes::wake_feeds;
use crate::activities::apply::progress::end_range;
use crate::activities::dynamic::schedule::poll_dynamic_soon;
use crate::activities::groups::prefetch::prefetch_slot;
use crate::activities::lifecycle::announce::invite_learners;
use crate::activities::snapshots::cancel::end_restore;
use crate::activities::snapshots::export::{on_freeze_failed, on_frozen, on_pulled};
use crate::activities::snapshots::lifecycle::note_membership;
use crate::activities::snapshots::queue::sync_store_by;
use crate::activities::snapshots::restore::fail_restore;
use crate::activities::snapshots::store_sync::on_store_synced;
use crate::api::{Busy, Error, MergeRefusal, StateMachine};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::ErrandState;
use crate::owners::apply::disk::worker::batch::{Batch, Summary};
use crate::owners::apply::disk::worker::job::{DiskJob, GroupJob, Loan, Task, Work};
use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::owners::machine::sessions::Sessions;
use crate::prefetch::{prefetch, prefetch_allocation};
use crate::scratch::ApplyRange;
use crate::states::States;
use crate::wire::EntryKind;

/// Takes back one of this core's jobs, after [`DiskJob::run`] and [`DiskJob::commit`].
pub(crate) fn complete_disk_job(host: &mut Host, states: &mut States, now: Moment, job: DiskJob) {
    host.parts.advance_clock(now);
    match job.0 {
        Work::Group(job) => complete_group_job(host, states, *job),
        Work::Sync(run, result) => on_store_synced(
            host,
            &mut states.backend,
            &mut states.sessions,
            &mut states.snapshots,
            run,
            result,
        ),
        Work::Recover(_, run) => on_recovery(
            &mut host.parts,
            &host.rafts,
            &mut states.machine,
            &mut states.backend,
            &mut states.snapshots,
            run,
        ),
        Work::Scrub(damaged) => on_scrubbed(&mut host.parts, &host.rafts, &mut states.backend, &damaged),
        Work::Pull(pull) => on_pulled(
            &mut host.parts,
            &host.rafts,
            &mut states.machine,
            &mut states.backend,
            &mut states.snapshots,
            *pull,
        ),
        Work::Discard(_) => {}
    }
}

/// [`complete_disk_job`] for each of `jobs`.
pub(crate) fn complete_disk_jobs(host: &mut Host, states: &mut States, now: Moment, jobs: Vec<DiskJob>) {
    let mut jobs = jobs.into_iter();
    while let Some(job) = jobs.next() {
        if let Some(DiskJob(Work::Group(later))) = jobs.as_slice().get(3) {
            prefetch(&**later);
        }
        if let Some(DiskJob(Work::Group(soon))) = jobs.as_slice().get(1) {
            prefetch_slot(&host.rafts, &host.parts.groups, soon.loan.slot);
            if let Task::Apply(batch) = &soon.task {
                prefetch_allocation(&batch.results);
                batch.replies.prefetch();
            }
        }
        complete_disk_job(host, states, now, job);
    }
}

fn complete_group_job(host: &mut Host, states: &mut States, job: GroupJob) {
    let GroupJob { loan, applied, reads, task, is_isolated, staged, outcome, read_failure } = job;
    assert!(staged.is_none(), "a job is committed before it is completed");
    let (slot, group) = (loan.slot, loan.id.group);
    let is_current = take_back(&mut states.backend, loan);
    states.backend.on_disk().heavy_jobs -= u32::from(task.is_heavy());
    let failure = outcome.as_ref().err().or(read_failure.as_ref()).filter(|_| is_current);
    let is_rewound = failure
        .is_some_and(|failure| on_job_failed(&mut host.parts, &host.rafts, states, slot, &task, failure));
    let is_current = is_current && !is_rewound;
    for mut read in reads {
        if read.result == Err(Error::QueryFailed)
            && (is_rewound
                || is_handing_over_for_fault(
                    &host.rafts,
                    &host.parts.problems,
                    &states.backend,
                    host.parts.me,
                    host.parts.now,
                    slot,
                ))
        {
            read.result = Err(busy(Busy::ApplyQueue));
        }
        answer_disk_read(host, &states.machine, slot, applied, read);
    }
    match &outcome {
        Ok(Some(summary)) if is_current => note_summary(
            &host.parts.groups,
            &mut states.backend,
            &mut states.sessions,
            host.parts.now,
            slot,
            *summary,
        ),
        Ok(_) => {}
        Err(why) => tracing::warn!(%group, %why, "a call of the state machine failed"),
    }
    if let Task::Apply(batch) = &task {
        states.backend.on_disk().lent_bytes -= batch.bytes;
    }
    match (task, outcome) {
        (Task::Digest(unanswered), _) => {
            unanswered.into_iter().for_each(|reply| reply(Err(Error::QueryFailed)))
        }
        (Task::Fork { child, base, .. }, outcome) => {
            on_forked(&host.parts.log, &mut states.backend, child, outcome.is_ok().then_some(base));
            if is_current && let Err(why) = outcome {
                stop_on_disk(&mut host.parts, &host.rafts, &mut states.backend, slot, why);
            }
        }
        (Task::Freeze(Some((stream, sessions))), _) => {
            on_frozen(&mut host.parts, &host.rafts, states, slot, stream, sessions)
        }
        (Task::Errand { index, result, .. }, _) => {
            if let Some((_, state)) =
                states.backend.group(slot).errand.as_deref_mut().filter(|known| known.0 == index)
            {
                // The store may have lost commits since the errand was asked for.
                let result = result.filter(|_| is_current && applied >= index);
                *state = ErrandState::Done(result.unwrap_or(Err(MergeRefusal::Stalled)));
                poll_dynamic_soon(&mut host.dynamic, host.parts.now);
            }
        }
        _ if !is_current => {}
        (Task::Freeze(None), outcome) => on_freeze_failed(
            &mut host.parts,
            &host.rafts,
            &mut states.machine,
            &mut states.backend,
            &mut states.snapshots,
            slot,
            &outcome.err().unwrap_or_default().to_string(),
        ),
        (Task::Apply(batch), Ok(_)) => {
            on_batch_applied(host, states, slot, applied, &batch);
            states.backend.on_disk().recycle(batch);
        }
        (Task::Apply(_), Err(why)) if is_isolated => {
            stop_on_disk(&mut host.parts, &host.rafts, &mut states.backend, slot, why)
        }
        (Task::Apply(batch), Err(_)) => {
            states.backend.group(slot).isolated_until = applied.plus(batch.kinds.len() as u64)
        }
        (Task::JudgeSplit { argument, is_accepted }, _) => {
            let mut verdicts = states.backend.group(slot).verdicts.iter_mut();
            if let Some((_, verdict)) = verdicts.find(|asked| asked.0 == argument) {
                *verdict = Some(is_accepted);
            }
        }
        (Task::BeginLoad | Task::Load(_) | Task::FinishLoad { .. }, Err(why)) => fail_restore(
            &mut host.parts,
            &host.rafts,
            &mut states.machine,
            &mut states.backend,
            &mut states.snapshots,
            slot,
            why,
        ),
        (Task::FinishLoad { .. }, Ok(_)) => {
            end_restore(&mut host.parts.problems, &mut states.snapshots, slot);
            update_backpressure(&mut host.parts, &host.rafts, &states.backend, &states.snapshots, slot);
        }
        (Task::Open, Err(why)) if applied.0 > 0 => {
            stop_on_disk(&mut host.parts, &host.rafts, &mut states.backend, slot, why)
        }
        // Data that a wipe left behind is deleted when the group is next opened, or at the next start.
        (Task::Open | Task::Tidy | Task::Wipe | Task::BeginLoad | Task::Load(_), _) => {}
    }
}

fn on_forked(log: &Log, backend: &mut Backend, child: Loan, base: Option<Box<SnapshotMeta>>) {
    let (slot, durable) = (child.slot, log.wal().durable());
    if take_back(backend, child) {
        let group = backend.group(slot);
        // Half a copy would keep the room that other groups need.
        (group.wipe_after, group.forked) = (base.is_none().then_some(durable), base);
    }
}

/// Returns whether the state is still the group's.
#[inline]
fn take_back(backend: &mut Backend, loan: Loan) -> bool {
    let group = backend.group(loan.slot);
    group.run = if loan.replica.is_some() { loan.run } else { group.run };
    (group.is_lent, group.replica) = (false, loan.replica);
    let is_current = group.epoch == loan.epoch || crate::mutant::STALE_JOB_COUNTS.on();
    backend.on_disk().loans -= 1;
    backend.on_disk().faults.note_run(loan.run);
    backend.on_disk().wake(loan.slot);
    is_current
}

#[inline]
fn note_summary(
    groups: &Groups,
    backend: &mut Backend,
    sessions: &mut Sessions,
    now: Moment,
    slot: u32,
    summary: Summary,
) {
    backend.group(slot).needs_tidying = summary.needs_tidying && !groups[slot].flags.has(SlotFlags::STOPPED);
    backend.on_disk().front.update(slot, summary);
    if let Some(table) = backend.group(slot).replica.as_ref().and_then(|replica| replica.session_table()) {
        sessions.mirror(slot, now, table);
    }
}

fn on_batch_applied(host: &mut Host, states: &mut States, slot: u32, before: LogIndex, batch: &Batch) {
    for (index, reply) in batch.outcomes(states.machine.feeds_replies()) {
        states.sessions.outcomes.note(slot, index, reply);
    }
    for (n, &(index, result)) in batch.results.iter().enumerate() {
        host.parts.requests.answer_proposal(
            &mut host.parts.groups,
            &host.rafts,
            (slot, index),
            result,
            batch.replies.get(n),
        );
    }
    if batch.kinds[0] == EntryKind::Config {
        note_membership(host, &mut states.snapshots, slot, before.next(), batch.payloads.get(0));
        invite_learners(&mut host.parts, &host.rafts, slot);
        states.backend.group(slot).verdicts.clear();
        states.backend.group(slot).errand = None;
    }
    host.parts.counters.applied += batch.executed;
    let (first, last) = (before.0 + 1, before.0 + batch.kinds.len() as u64);
    states.guard.suspects.on_passed(host.parts.groups.id(slot), last);
    wake_feeds(&mut host.parts, &host.rafts, states, slot, LogIndex(last));
    end_range(
        &mut host.parts,
        &host.rafts,
        &mut host.dynamic,
        &mut states.snapshots,
        ApplyRange { slot, first, last, bytes: batch.bytes },
    );
    let due = host.parts.now.after(states.backend.on_disk().sync_interval());
    sync_store_by(&mut states.snapshots, slot, due);
    update_backpressure(&mut host.parts, &host.rafts, &states.backend, &states.snapshots, slot);
}
