//! Choosing the next job of each group that has none in flight.

use logdrive_shard::{LogIndex, Membership, Moment};
use logdrive_wal::Disk;

use super::LENT_BYTES_MAX;
use super::split::ChildState;
use super::worker::job::{Batch, GroupJob, Loan, Task, Work};
use super::worker::record::Identity;
use super::worker::replica::command_of;
use crate::api::{COSTLY_PER_CALL_MAX, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::log::cold_reads::ReadPurpose;
use crate::core::procedures::apply::ENTRY_COST_BYTES;
use crate::core::state::Core;
use crate::mutant;
use crate::wire::EntryKind;

/// A job takes no more entries once it has this many bytes.
const JOB_BYTES: u64 = 1 << 20;
/// The most [heavy](Task::is_heavy) jobs in flight, so that threads remain for the others.
const HEAVY_JOBS_MAX: u32 = 2;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Takes the place of applying: notes which groups have entries for the machine.
    pub(in crate::core) fn queue_committed(&mut self) {
        while let Some(slot) = self.parts.groups.begin_apply() {
            self.parts.groups.end_apply(slot, false);
            self.update_backpressure(slot);
            self.on_disk().wake(slot);
        }
    }

    /// Makes this turn's jobs.
    pub(in crate::core) fn dispatch_disk_jobs(&mut self) {
        self.poll_store_work();
        self.poll_faults();
        let (now, budget) = (self.parts.now, self.parts.settings.apply_bytes_per_turn.max(1));
        let disk = self.on_disk();
        if disk.retry_at <= now {
            disk.retry_at = Moment::NEVER;
            std::mem::take(&mut disk.postponed).into_iter().for_each(|slot| disk.wake(slot));
        }
        let bytes_max = disk.lent_bytes.saturating_add(budget).min(LENT_BYTES_MAX);
        while self.on_disk().lent_bytes < bytes_max
            && let Some(slot) = self.on_disk().ready.pop_front()
        {
            let group = self.disk_group(slot);
            group.is_ready = false;
            if !group.is_lent
                && let Some(task) = self.next_task(slot)
            {
                self.dispatch(slot, task);
            }
        }
    }

    fn next_task(&mut self, slot: u32) -> Option<Task> {
        if let Some(ticket) = self.disk_group(slot).wipe_after {
            let is_durable = ticket <= self.parts.log.wal().durable() || mutant::WIPED_EARLY.on();
            if !is_durable || !self.takes_heavy_job() {
                return self.postpone(slot);
            }
            self.disk_group(slot).wipe_after = None;
            return Some(Task::Wipe);
        }
        if self.is_restoring(slot) {
            return self.next_restore_task(slot);
        }
        if !self.adopt_fork(slot) {
            return self.postpone(slot);
        }
        // Entries take turns with the other work, so that neither starves.
        let task = match self.disk_group(slot).has_applied {
            true => self.side_task(slot).or_else(|| self.entry_task(slot)),
            false => self.entry_task(slot).or_else(|| self.side_task(slot)),
        };
        let group = self.disk_group(slot);
        task.or((group.needs_summary || !group.reads.is_empty()).then_some(Task::Open))
    }

    pub(in crate::core) fn postpone(&mut self, slot: u32) -> Option<Task> {
        let now = self.parts.now;
        self.on_disk().postpone(now, slot);
        None
    }

    pub(super) fn takes_heavy_job(&mut self) -> bool {
        self.on_disk().heavy_jobs < HEAVY_JOBS_MAX
    }

    fn side_task(&mut self, slot: u32) -> Option<Task> {
        if self.begin_freeze(slot) {
            return Some(Task::Freeze(None));
        }
        let takes_heavy_job = self.takes_heavy_job();
        let group = self.disk_group(slot);
        if let Some((argument, _)) = group.verdicts.iter().find(|(_, verdict)| verdict.is_none()) {
            return Some(Task::JudgeSplit { argument: argument.clone(), is_accepted: false });
        }
        match group.digests.is_empty() {
            true => std::mem::take(&mut group.needs_tidying).then_some(Task::Tidy),
            false if takes_heavy_job => Some(Task::Digest(std::mem::take(&mut group.digests))),
            false => self.postpone(slot),
        }
    }

    /// The task for a group's next committed entries, if they are in memory.
    fn entry_task(&mut self, slot: u32) -> Option<Task> {
        let (first, limit) = (self.parts.groups[slot].applied.next(), self.raft[slot as usize].applicable());
        if first > limit {
            return None;
        }
        if self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            // Frees the entries that were read back for it.
            self.parts.log.on_applied(slot, limit.0);
            return None;
        }
        let is_isolated = first <= self.disk_group(slot).isolated_until;
        let mut batch = self.on_disk().spare_batches.pop().unwrap_or_default();
        let (care, last) = self.guard.suspects.care(self.parts.groups.id(slot), first.0);
        batch.care = care;
        self.copy_entries(
            slot,
            first,
            if is_isolated { first } else { limit.min(LogIndex(last)) },
            &mut batch,
        );
        if batch.kinds.is_empty() {
            self.parts.log.read_for_apply(&mut self.parts.groups[slot], slot, first.0, limit.0);
            return None;
        }
        let last = first.plus(batch.kinds.len() as u64 - 1);
        // A slow group should not hold one of the few buffers for cold entries.
        self.parts.log.on_applied(slot, last.0);
        if batch.kinds[0] == EntryKind::Config
            && let Ok(membership) = Membership::decode(batch.payloads.get(0))
        {
            match self.child_state(slot, first, &membership) {
                ChildState::Settled => {}
                ChildState::Unready => return self.postpone(slot),
                ChildState::Empty(child) => return self.fork_task(child, first, &membership),
            }
        }
        batch.term = self.raft[slot as usize].term_at(last).expect("unapplied entries are in the log");
        batch.founding = (first == LogIndex(1)).then(|| self.applied_membership_bytes(slot));
        Some(Task::Apply(batch))
    }

    fn copy_entries(&self, slot: u32, first: LogIndex, last: LogIndex, batch: &mut Batch) {
        let mut costly = 0;
        let is_costly =
            |command| self.disk.as_ref().is_some_and(|disk| disk.store.machine().is_costly(command));
        for index in first.0..=last.0 {
            let entry = self.parts.log.entry(&self.parts.groups[slot], slot, ReadPurpose::Apply, index);
            // A configuration goes alone, because a split decides where the later entries belong.
            let Some((kind, payload)) =
                entry.filter(|entry| entry.0 != EntryKind::Config || index == first.0)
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

    pub(super) fn lend(&mut self, slot: u32) -> Loan {
        let owner = self.on_disk().owner;
        let id =
            Identity { owner, group: self.parts.groups.id(slot), life: self.parts.log.generation(slot).life };
        let group = self.disk_group(slot);
        group.is_lent = true;
        Loan { slot, epoch: group.epoch, id, replica: group.replica.take(), run: group.run }
    }

    fn dispatch(&mut self, slot: u32, task: Task) {
        let (loan, applied) = (self.lend(slot), self.parts.groups[slot].applied);
        let has_state =
            !matches!(task, Task::Wipe) && (!self.is_restoring(slot) || mutant::READ_DURING_LOAD.on());
        let disk = self.on_disk();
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
}
