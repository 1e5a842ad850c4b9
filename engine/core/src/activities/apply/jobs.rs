//! Choosing the next job of each group that has none in flight.

use logdrive_shard::{Intent, LogIndex, Membership, Moment};

use super::handler::ApplyHandler;
use super::progress::ENTRY_COST_BYTES;
use crate::activities::snapshots::backlog::backlog_bytes;
use crate::activities::snapshots::queries::applied_membership_bytes;
use crate::activities::splits::fork::{ChildState, fork_task};
use crate::activities::store::loans::{lend, postpone, takes_heavy_job};
use crate::activities::store::sync::probe_store_by;
use crate::api::{COSTLY_PER_CALL_MAX, StateMachine, is_system_group};
use crate::base::slot::SlotFlags;
use crate::levels;
use crate::mutant;
use crate::owners::apply::disk::strides::{STEP_BYTES, STEP_ENTRIES};
use crate::owners::apply::disk::worker::batch::Batch;
use crate::owners::apply::disk::worker::job::{GroupJob, Task, Work};
use crate::owners::apply::disk::{ErrandState, LENT_BYTES_MAX, MergeErrand};
use crate::owners::log::cold_reads::ReadPurpose;
use crate::owners::machine::sessions::command_of;
use crate::panics::contained;
use crate::wire::EntryKind;

/// A job takes no more entries once it has this many bytes.
const JOB_BYTES: u64 = 1 << 20;

impl ApplyHandler<'_> {
    /// Takes the place of applying: notes which groups have entries for the machine.
    pub(super) fn queue_committed(&mut self) {
        while let Some(slot) = self.parts.groups.begin_apply() {
            self.parts.groups.end_apply(slot, false);
            self.snapshot_handler().update_backpressure(slot);
            self.backend.on_disk().wake(slot);
        }
    }

    /// Makes this turn's jobs.
    pub(super) fn dispatch_disk_jobs(&mut self) {
        self.store_handler().poll_store_work();
        self.store_handler().poll_faults();
        self.send_handler().poll_streams();
        let (now, budget) = (self.parts.now, self.parts.settings.apply_bytes_per_turn.max(1));
        let disk = self.backend.on_disk();
        if disk.retry_at <= now {
            disk.retry_at = Moment::NEVER;
            std::mem::take(&mut disk.postponed).into_iter().for_each(|slot| disk.wake(slot));
        }
        disk.strides.is_cache_short = self.parts.log.is_cache_half_full();
        while let Some(slot) = disk.strides.pop_rested(now) {
            disk.group(slot).stride.end_rest();
            disk.wake(slot);
        }
        let bytes_max = disk.lent_bytes.saturating_add(budget).min(LENT_BYTES_MAX);
        while self.backend.on_disk().lent_bytes < bytes_max
            && let Some(slot) = self.backend.on_disk().ready.pop_front()
        {
            let group = self.backend.group(slot);
            group.is_ready = false;
            if !group.is_lent
                && let Some(task) = self.next_task(slot)
            {
                self.dispatch(slot, task);
            }
        }
        let disk = self.backend.on_disk();
        if disk.wants_probe(now) {
            probe_store_by(self.snapshots, now.after(disk.sync_interval()));
            self.store_handler().find_stuck_calls();
        }
    }

    fn next_task(&mut self, slot: u32) -> Option<Task> {
        if let Some(ticket) = self.backend.group(slot).wipe_after {
            let is_durable = ticket <= self.parts.log.wal().durable() || mutant::WIPED_EARLY.on();
            if !is_durable || !takes_heavy_job(self.backend) {
                return postpone(self.backend, self.parts.now, slot);
            }
            self.backend.group(slot).wipe_after = None;
            return Some(Task::Wipe);
        }
        if self.parts.problems.is_restoring(slot) {
            return self.store_handler().next_restore_task(slot);
        }
        if self.backend.on_disk().jumps.contains_key(&slot) {
            return self.install_handler().next_jump_task(slot);
        }
        let group = self.backend.group(slot);
        if let Some(base) = group.forked.as_ref().filter(|_| group.is_fork_unconfirmed) {
            let index = base.index;
            return self.split_handler().confirmation_task(slot, index);
        }
        if !self.split_handler().adopt_fork(slot) {
            return postpone(self.backend, self.parts.now, slot);
        }
        if !self.snapshots.digests.owed.is_empty()
            && let Some(task) = self.compare_handler().digest_task(slot)
        {
            return Some(task);
        }
        // Entries take turns with the other work, so that neither starves.
        let task = match self.backend.group(slot).has_applied {
            true => self.side_task(slot).or_else(|| self.entry_task(slot)),
            false => self.entry_task(slot).or_else(|| self.side_task(slot)),
        };
        let (needs_view, group) =
            (self.backend.on_disk().reading.waiting(slot) > 0, self.backend.group(slot));
        task.or((needs_view || group.needs_summary || !group.reads.is_empty()).then_some(Task::Open))
    }

    fn side_task(&mut self, slot: u32) -> Option<Task> {
        if self.store_handler().begin_freeze(slot) {
            return Some(Task::Freeze(None));
        }
        if let Some(task) = self.send_handler().stream_task(slot) {
            return Some(task);
        }
        let takes_heavy_job = takes_heavy_job(self.backend);
        let group = self.backend.group(slot);
        if std::mem::take(&mut group.wants_holdings) {
            return Some(Task::Holdings(crate::api::Holdings::Unknown));
        }
        if let Some((argument, _)) = group.verdicts.iter().find(|(_, verdict)| verdict.is_none()) {
            return Some(Task::JudgeSplit { argument: argument.clone(), is_accepted: false });
        }
        if let Some(MergeErrand { index, state: state @ ErrandState::Wanted(_) }) =
            group.errand.as_deref_mut()
            && let ErrandState::Wanted(errand) = std::mem::replace(state, ErrandState::Running)
        {
            return Some(Task::Errand { index: *index, errand, result: None });
        }
        match group.digests.is_empty() {
            // A replica that moves to another core must come to rest.
            true if self.parts.groups.paused == Some(slot) => None,
            true => std::mem::take(&mut group.needs_tidying).then_some(Task::Tidy),
            false if takes_heavy_job => Some(Task::Digest(std::mem::take(&mut group.digests))),
            false => postpone(self.backend, self.parts.now, slot),
        }
    }

    /// The task for a group's next committed entries, if they are in memory.
    fn entry_task(&mut self, slot: u32) -> Option<Task> {
        let (first, group) = (self.parts.groups[slot].applied.next(), &self.rafts[slot as usize]);
        // Even a leader waits for its log, because a store may make a commit durable at any time.
        let limit = if mutant::STORE_BEFORE_LOG.on() { group.applicable_early() } else { group.applicable() };
        if first > limit {
            return None;
        }
        if self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            // Frees the entries that were read back for it.
            self.parts.log.on_applied(slot, limit.0);
            return None;
        }
        if self.puts_off(slot, limit) {
            return None;
        }
        let is_isolated = first <= self.backend.group(slot).isolated_until;
        let (care, last) = self.guard.suspects.care(self.parts.groups.id(slot), first.0);
        let last = last.min(self.snapshots.digests.apply_limit(slot));
        let Some(mut batch) =
            self.copy_entries(slot, first, if is_isolated { first } else { limit.min(LogIndex(last)) })
        else {
            self.parts.log.read_for_apply(&mut self.parts.groups[slot], slot, first.0, limit.0);
            return None;
        };
        batch.care = care;
        batch.outcomes_after =
            (self.parts.level >= levels::SAVED_OUTCOMES).then(|| self.sessions.outcomes.known_after(slot));
        let last = first.plus(batch.kinds.len() as u64 - 1);
        // A slow group should not hold one of the few buffers for cold entries.
        self.parts.log.on_applied(slot, last.0);
        for (n, index) in (first.0..=last.0).enumerate() {
            let term = self.rafts[slot as usize].term_at(LogIndex(index));
            batch.payloads.set_term(n, term.expect("unapplied entries are in the log"));
        }
        batch.founding = (first == LogIndex(1)).then(|| applied_membership_bytes(self.snapshots, slot));
        if batch.kinds[0] == EntryKind::Config
            && let Ok(membership) = Membership::decode(batch.payloads.get(0))
        {
            if self.awaits_absorbed(slot, first, &membership) {
                return postpone(self.backend, self.parts.now, slot);
            }
            match self.split_handler().child_state(slot, first, &membership) {
                ChildState::Settled => {}
                ChildState::Unready => return postpone(self.backend, self.parts.now, slot),
                ChildState::Empty(child) => {
                    return fork_task(self.parts, self.backend, child, first, &membership, batch);
                }
            }
        }
        Some(Task::Apply(batch))
    }

    /// Whether a follower waits for more entries than those up to `limit`.
    fn puts_off(&mut self, slot: u32, limit: LogIndex) -> bool {
        let (parts, raft) = (&*self.parts, &self.rafts[slot as usize]);
        let (hot, group) = (&parts.groups[slot], parts.groups.id(slot));
        let is_due = raft.is_leader()
            || limit >= hot.applied.plus(STEP_ENTRIES)
            || raft.membership_index() > hot.applied
            || [SlotFlags::HAS_READS, SlotFlags::LOG_FULL].into_iter().any(|flag| hot.flags.has(flag))
            || parts.requests.has_proposals(hot)
            || parts.groups.paused == Some(slot)
            || is_system_group(group)
            || self.feeds.awaits(group)
            || backlog_bytes(parts, self.rafts, self.backend, slot) >= STEP_BYTES;
        let disk = self.backend.on_disk();
        !is_due && disk.strides.puts_off(parts.now, slot, &mut disk.groups[slot as usize].stride)
    }

    /// Whether a merge that is replayed must wait, because the store has lost the other group's last writes too.
    fn awaits_absorbed(&mut self, slot: u32, index: LogIndex, membership: &Membership) -> bool {
        let Some(&Intent::Absorb { right, .. }) = membership.intent() else { return false };
        index <= self.backend.group(slot).replays_until
            && self.backend.hands_data_over()
            && !mutant::MERGE_REPLAYED_EARLY.on()
            && self.lifecycle_handler().may_be_replaying(right)
    }

    fn copy_entries(&mut self, slot: u32, first: LogIndex, last: LogIndex) -> Option<Box<Batch>> {
        let (mut count, mut costly, mut payload_bytes, mut bytes) = (0, 0, 0, 0);
        let entry = |index| self.parts.log.entry(&self.parts.groups[slot], slot, ReadPurpose::Apply, index);
        let is_costly = |command| {
            self.backend
                .disk
                .as_ref()
                .is_some_and(|disk| contained(|| disk.store.machine().is_costly(command)).unwrap_or(true))
        };
        for index in first.0..=last.0 {
            // A configuration goes alone, because a split decides where the later entries belong.
            let Some((kind, payload)) =
                entry(index).filter(|entry| entry.0 != EntryKind::Config || index == first.0)
            else {
                break;
            };
            count += 1;
            payload_bytes += payload.len();
            bytes += payload.len() as u64 + ENTRY_COST_BYTES;
            costly += u32::from(command_of(kind, payload).is_some_and(is_costly));
            if kind == EntryKind::Config || bytes >= JOB_BYTES || costly >= COSTLY_PER_CALL_MAX {
                break;
            }
        }
        let mut batch = (count > 0).then(|| self.backend.on_disk().spare_batches.take(bytes))?;
        batch.bytes = bytes;
        batch.kinds.reserve(count);
        batch.results.reserve(count);
        for (kind, payload) in (first.0..).take(count).filter_map(entry) {
            batch.kinds.push(kind);
            batch.payloads.push_with(|out| {
                // Only for the first. Growing would copy what an earlier job has left in the buffer.
                if out.capacity() < payload_bytes {
                    *out = Vec::with_capacity(
                        payload_bytes.next_power_of_two().min(JOB_BYTES as usize).max(payload_bytes),
                    );
                }
                out.extend_from_slice(payload);
            });
        }
        Some(batch)
    }

    fn dispatch(&mut self, slot: u32, task: Task) {
        let (loan, applied) = (lend(self.parts, self.backend, slot), self.parts.groups[slot].applied);
        let has_state = !matches!(task, Task::Wipe | Task::ConfirmFork { .. })
            && (!self.parts.problems.is_restoring(slot) || mutant::READ_DURING_LOAD.on());
        let disk = self.backend.on_disk();
        disk.heavy_jobs += u32::from(task.is_heavy());
        if let Task::Apply(batch) = &task {
            disk.lent_bytes += batch.bytes;
        }
        let group = &mut disk.groups[slot as usize];
        group.has_applied = matches!(task, Task::Apply(_));
        group.pace.begin(self.parts.now);
        let reads = if has_state { std::mem::take(&mut group.reads) } else { Vec::new() };
        group.call = task.name(!reads.is_empty());
        let is_short = match &task {
            // A configuration may split or merge.
            Task::Apply(batch) => !batch.kinds.contains(&EntryKind::Config),
            task => matches!(task, Task::Open),
        };
        group.call_bytes = Some(if is_short { 0 } else { self.machine.state_bytes(slot) });
        let wants_router = std::mem::take(&mut group.needs_summary) || !is_short;
        let is_isolated = applied < group.isolated_until;
        let is_merged = matches!(task, Task::Freeze(_)) && {
            let (index, membership) = self.rafts[slot as usize].committed_membership();
            applied >= index && membership.merged_into().is_some()
        };
        let job = GroupJob {
            loan,
            applied,
            reads,
            reads_left: 0,
            refresh: disk.reading.before_job(slot, applied, &task),
            task,
            is_isolated,
            wants_router,
            router: None,
            is_merged,
            staged: None,
            outcome: Ok(None),
            read_failure: None,
        };
        disk.submit(Work::Group(Box::new(job)));
    }
}
