//! Choosing the next job of each group that has none in flight.

use logdrive_shard::{Group, LogIndex, Membership, Moment};

use super::backpressure::update_backpressure;
use super::faults::poll_faults;
use super::loans::{lend, postpone, takes_heavy_job};
use super::split::{ChildState, adopt_fork, child_state, fork_task};
use crate::activities::apply::progress::ENTRY_COST_BYTES;
use crate::activities::snapshots::export::begin_freeze;
use crate::activities::snapshots::queries::applied_membership_bytes;
use crate::activities::snapshots::restore::next_restore_task;
use crate::activities::snapshots::store_sync::{poll_store_work, probe_store_by};
use crate::api::COSTLY_PER_CALL_MAX;
use crate::base::erased_machine::ErasedMachine;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::levels;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::batch::Batch;
use crate::owners::apply::disk::worker::job::{GroupJob, Task, Work};
use crate::owners::apply::disk::{ErrandState, LENT_BYTES_MAX};
use crate::owners::groups::Groups;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::log::Log;
use crate::owners::log::cold_reads::ReadPurpose;
use crate::owners::machine::sessions::command_of;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::states::States;
use crate::wire::EntryKind;

/// A job takes no more entries once it has this many bytes.
const JOB_BYTES: u64 = 1 << 20;

/// Takes the place of applying: notes which groups have entries for the machine.
pub(crate) fn queue_committed(
    parts: &mut Parts,
    rafts: &[Group],
    backend: &mut Backend,
    snapshots: &Snapshots,
) {
    while let Some(slot) = parts.groups.begin_apply() {
        parts.groups.end_apply(slot, false);
        update_backpressure(parts, rafts, backend, snapshots, slot);
        backend.on_disk().wake(slot);
    }
}

/// Makes this turn's jobs.
pub(crate) fn dispatch_disk_jobs(host: &mut Host, states: &mut States) {
    poll_store_work(&mut host.parts, &host.rafts, &host.config, &mut states.backend, &mut states.snapshots);
    poll_faults(host, &states.machine, &mut states.backend, &states.snapshots);
    let (now, budget) = (host.parts.now, host.parts.settings.apply_bytes_per_turn.max(1));
    let disk = states.backend.on_disk();
    if disk.retry_at <= now {
        disk.retry_at = Moment::NEVER;
        std::mem::take(&mut disk.postponed).into_iter().for_each(|slot| disk.wake(slot));
    }
    let bytes_max = disk.lent_bytes.saturating_add(budget).min(LENT_BYTES_MAX);
    while states.backend.on_disk().lent_bytes < bytes_max
        && let Some(slot) = states.backend.on_disk().ready.pop_front()
    {
        let group = states.backend.group(slot);
        group.is_ready = false;
        if !group.is_lent
            && let Some(task) = next_task(host, states, slot)
        {
            dispatch(
                &host.parts.groups,
                &host.parts.log,
                &host.parts.problems,
                &mut states.backend,
                slot,
                task,
            );
        }
    }
    let disk = states.backend.on_disk();
    if disk.wants_probe(now) {
        probe_store_by(&mut states.snapshots, now.after(disk.sync_interval()));
    }
}

fn next_task(host: &mut Host, states: &mut States, slot: u32) -> Option<Task> {
    if let Some(ticket) = states.backend.group(slot).wipe_after {
        let is_durable = ticket <= host.parts.log.wal().durable() || mutant::WIPED_EARLY.on();
        if !is_durable || !takes_heavy_job(&mut states.backend) {
            return postpone(&mut states.backend, host.parts.now, slot);
        }
        states.backend.group(slot).wipe_after = None;
        return Some(Task::Wipe);
    }
    if host.parts.problems.is_restoring(slot) {
        return next_restore_task(
            &mut host.parts,
            &host.rafts,
            &mut states.machine,
            &mut states.backend,
            &mut states.snapshots,
            slot,
        );
    }
    if !adopt_fork(host, states, slot) {
        return postpone(&mut states.backend, host.parts.now, slot);
    }
    // Entries take turns with the other work, so that neither starves.
    let task = match states.backend.group(slot).has_applied {
        true => side_task(host, &mut states.machine, &mut states.backend, &mut states.snapshots, slot)
            .or_else(|| entry_task(host, states, slot)),
        false => entry_task(host, states, slot).or_else(|| {
            side_task(host, &mut states.machine, &mut states.backend, &mut states.snapshots, slot)
        }),
    };
    let group = states.backend.group(slot);
    task.or((group.needs_summary || !group.reads.is_empty()).then_some(Task::Open))
}

fn side_task(
    host: &Host,
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) -> Option<Task> {
    if begin_freeze(host, machine, backend, snapshots, slot) {
        return Some(Task::Freeze(None));
    }
    let takes_heavy_job = takes_heavy_job(backend);
    let group = backend.group(slot);
    if let Some((argument, _)) = group.verdicts.iter().find(|(_, verdict)| verdict.is_none()) {
        return Some(Task::JudgeSplit { argument: argument.clone(), is_accepted: false });
    }
    if let Some((index, state @ ErrandState::Wanted(_))) = group.errand.as_deref_mut()
        && let ErrandState::Wanted(errand) = std::mem::replace(state, ErrandState::Running)
    {
        return Some(Task::Errand { index: *index, errand, result: None });
    }
    match group.digests.is_empty() {
        true => std::mem::take(&mut group.needs_tidying).then_some(Task::Tidy),
        false if takes_heavy_job => Some(Task::Digest(std::mem::take(&mut group.digests))),
        false => postpone(backend, host.parts.now, slot),
    }
}

/// The task for a group's next committed entries, if they are in memory.
fn entry_task(host: &mut Host, states: &mut States, slot: u32) -> Option<Task> {
    let (first, group) = (host.parts.groups[slot].applied.next(), &host.rafts[slot as usize]);
    // Even a leader waits for its log, because a store may make a commit durable at any time.
    let limit = if mutant::STORE_BEFORE_LOG.on() { group.applicable_early() } else { group.applicable() };
    if first > limit {
        return None;
    }
    if host.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
        // Frees the entries that were read back for it.
        host.parts.log.on_applied(slot, limit.0);
        return None;
    }
    let is_isolated = first <= states.backend.group(slot).isolated_until;
    let mut batch = states.backend.on_disk().spare_batches.pop().unwrap_or_default();
    let (care, last) = states.guard.suspects.care(host.parts.groups.id(slot), first.0);
    batch.care = care;
    batch.outcomes_after =
        (host.parts.level >= levels::SAVED_OUTCOMES).then(|| states.sessions.outcomes.known_after(slot));
    copy_entries(
        &host.parts.groups,
        &host.parts.log,
        &states.backend,
        slot,
        first,
        if is_isolated { first } else { limit.min(LogIndex(last)) },
        &mut batch,
    );
    if batch.kinds.is_empty() {
        host.parts.log.read_for_apply(&mut host.parts.groups[slot], slot, first.0, limit.0);
        return None;
    }
    let last = first.plus(batch.kinds.len() as u64 - 1);
    // A slow group should not hold one of the few buffers for cold entries.
    host.parts.log.on_applied(slot, last.0);
    if batch.kinds[0] == EntryKind::Config
        && let Ok(membership) = Membership::decode(batch.payloads.get(0))
    {
        match child_state(host, states, slot, first, &membership) {
            ChildState::Settled => {}
            ChildState::Unready => return postpone(&mut states.backend, host.parts.now, slot),
            ChildState::Empty(child) => {
                return fork_task(
                    &host.parts.groups,
                    &host.parts.log,
                    &mut states.backend,
                    child,
                    first,
                    &membership,
                );
            }
        }
    }
    for (n, index) in (first.0..=last.0).enumerate() {
        let term = host.rafts[slot as usize].term_at(LogIndex(index));
        batch.payloads.set_term(n, term.expect("unapplied entries are in the log"));
    }
    batch.founding = (first == LogIndex(1)).then(|| applied_membership_bytes(&states.snapshots, slot));
    Some(Task::Apply(batch))
}

fn copy_entries(
    groups: &Groups,
    log: &Log,
    backend: &Backend,
    slot: u32,
    first: LogIndex,
    last: LogIndex,
    batch: &mut Batch,
) {
    let mut costly = 0;
    let is_costly =
        |command| backend.disk.as_ref().is_some_and(|disk| disk.store.machine().is_costly(command));
    for index in first.0..=last.0 {
        let entry = log.entry(&groups[slot], slot, ReadPurpose::Apply, index);
        // A configuration goes alone, because a split decides where the later entries belong.
        let Some((kind, payload)) = entry.filter(|entry| entry.0 != EntryKind::Config || index == first.0)
        else {
            break;
        };
        batch.kinds.push(kind);
        batch.payloads.push(payload);
        batch.bytes += payload.len() as u64 + ENTRY_COST_BYTES;
        costly += u32::from(command_of(kind, payload).is_some_and(is_costly));
        if kind == EntryKind::Config || batch.bytes >= JOB_BYTES || costly >= COSTLY_PER_CALL_MAX {
            break;
        }
    }
}

fn dispatch(
    groups: &Groups,
    log: &Log,
    problems: &StateProblems,
    backend: &mut Backend,
    slot: u32,
    task: Task,
) {
    let (loan, applied) = (lend(groups, log, backend, slot), groups[slot].applied);
    let has_state =
        !matches!(task, Task::Wipe) && (!problems.is_restoring(slot) || mutant::READ_DURING_LOAD.on());
    let disk = backend.on_disk();
    disk.heavy_jobs += u32::from(task.is_heavy());
    if let Task::Apply(batch) = &task {
        disk.lent_bytes += batch.bytes;
    }
    let group = &mut disk.groups[slot as usize];
    (group.has_applied, group.needs_summary) = (matches!(task, Task::Apply(_)), false);
    let reads = if has_state { std::mem::take(&mut group.reads) } else { Vec::new() };
    let is_isolated = applied < group.isolated_until;
    let job = GroupJob {
        loan,
        applied,
        reads,
        task,
        is_isolated,
        staged: None,
        outcome: Ok(None),
        read_failure: None,
    };
    disk.submit(Work::Group(Box::new(job)));
}
