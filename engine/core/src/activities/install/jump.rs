//! A jump that leaves the data alone: a job moves the group's record to the new index and syncs it, and then the log follows.
//!
//! After a crash in between, the start finds a store that is ahead of the log, and moves the log itself. If the replica may no longer
//! jump, as when a recovery has fenced it, the record moves back. A restore begins its new log in the same way, but without sessions.

use logdrive_shard::{LogIndex, SnapshotMeta};

use super::handler::InstallHandler;
use crate::activities::snapshots::cancel::forget_syncs_after;
use crate::activities::snapshots::queries::{due_jump, heartbeats};
use crate::activities::store::backpressure::fail_disk_reads;
use crate::activities::store::damage::stop_on_disk;
use crate::activities::store::loans::{postpone, takes_heavy_job};
use crate::api::{Busy, DiskFault};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::consensus::schedule::poll_again;
use crate::consensus::step::end_step;
use crate::owners::apply::disk::Jump;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::apply::disk::worker::job::Task;
use crate::owners::apply::disk::worker::replica::Renumbering;
use crate::owners::machine::outcomes::GroupOutcomes;

/// The first member to jump deposes the leader, and one that has not heard of the commit by then needs a snapshot. So each waits for
/// this many heartbeat intervals.
const SPREAD_HEARTBEATS: u32 = 2;
/// The group takes no deletes until it has jumped. So it drops its carried changes once a full store has refused them this often, which
/// takes about ten seconds.
const REFUSALS_MAX: u32 = 20;

impl InstallHandler<'_> {
    pub(super) fn begin_jump(&mut self, slot: u32, to: LogIndex) {
        let not_before = self.parts.now.after(heartbeats(&self.parts.config, SPREAD_HEARTBEATS));
        let disk = self.backend.on_disk();
        disk.jumps.entry(slot).or_insert(Jump { to, is_stored: false, not_before, refusals: 0 });
        disk.wake(slot);
    }

    /// Takes the next step of a jump. The group has no job in flight.
    pub(crate) fn next_jump_task(&mut self, slot: u32) -> Option<Task> {
        let &Jump { to, is_stored, not_before, .. } = self.backend.on_disk().jumps.get(&slot)?;
        let (now, index) = (self.parts.now, self.parts.groups[slot].applied);
        fail_disk_reads(&mut self.parts.requests, self.backend, slot, busy(Busy::ApplyQueue));
        let must_wait = match is_stored {
            true => {
                now < not_before || self.snapshots.groups[slot as usize].is_busy || !self.can_move_log(slot)
            }
            false => self.backend.on_disk().faults.hindered.contains(&slot) || !takes_heavy_job(self.backend),
        };
        let (raft, state) = (&self.rafts[slot as usize], &self.snapshots.groups[slot as usize]);
        let due = due_jump(self.parts, raft, slot, index)
            .filter(|(base, _)| base.index == to && !self.snapshots.awaits_refill(slot))
            .map(|(base, carried)| (base, Some(carried)))
            .or_else(|| Some((raft.refounded_at().filter(|base| base.index == to)?, None)));
        if is_stored && due.is_none() {
            self.backend.on_disk().jumps.get_mut(&slot)?.is_stored = false;
            return postpone(self.backend, now, slot);
        }
        if must_wait || self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            return postpone(self.backend, now, slot);
        }
        let (base, outcomes) =
            match due.map(|(base, carried)| (base, carried.map(|it| GroupOutcomes::carrying(to, it)))) {
                Some((base, outcomes)) if is_stored => {
                    self.end_jump(slot, base, outcomes);
                    return None;
                }
                Some((base, None)) => (base, None),
                Some((base, Some(outcomes))) => {
                    let mut encoded = Vec::new();
                    outcomes.encode(0, &mut encoded);
                    (base, Some(encoded))
                }
                None => {
                    let (membership, membership_index) = (state.membership.clone(), state.membership_index);
                    (SnapshotMeta { index, term: raft.term_at(index)?, membership, membership_index }, None)
                }
            };
        Some(Task::Renumber(Box::new(Renumbering { jump: to, base, outcomes })))
    }

    pub(crate) fn on_renumbered(&mut self, slot: u32, task: &Renumbering, failure: Option<Failure>) {
        let jumps = &mut self.backend.on_disk().jumps;
        match failure {
            None if task.base.index == task.jump => {
                _ = jumps.entry(slot).and_modify(|jump| jump.is_stored = true)
            }
            None => _ = jumps.remove(&slot),
            // It is repeated after an attempt to recover.
            Some(why) if why.fault == Some(DiskFault::Full) => self.on_jump_refused(slot),
            Some(why) if why.is_of_store() => {}
            Some(why) => {
                jumps.remove(&slot);
                stop_on_disk(self.parts, self.rafts, self.backend, slot, why);
            }
        }
    }

    fn on_jump_refused(&mut self, slot: u32) {
        let Some(jump) = self.backend.on_disk().jumps.get_mut(&slot) else { return };
        jump.refusals = jump.refusals.saturating_add(1);
        if jump.refusals >= REFUSALS_MAX
            && let Some(carry) = self.parts.dynamic.merges.carries.get_mut(&slot)
            && carry.from < carry.end
        {
            carry.skip_to(carry.end, "its store has no room for them");
            poll_again(&mut self.parts.dynamic, self.parts.now);
        }
    }

    fn end_jump(&mut self, slot: u32, base: SnapshotMeta, outcomes: Option<GroupOutcomes>) {
        forget_syncs_after(self.machine, self.backend, self.snapshots, slot, base.index);
        // A peer may have asked for a file meanwhile, which was ahead of the store until now.
        self.snapshots.stored.files.insert(slot, base.index);
        self.restart_log(slot, base, outcomes, 0);
        let disk = self.backend.on_disk();
        disk.jumps.remove(&slot);
        disk.group(slot).needs_summary = true;
        disk.wake(slot);
        end_step(self.parts, self.rafts, slot);
    }
}
