//! [`Core::turn`]: the order of the work in a turn, and when the next turn is due.

use logdrive_shard::{Moment, NodeId};
use logdrive_wal::Disk;

use super::base::errors::Fatal;
use super::base::slot::SlotFlags;
use super::state::Core;
use crate::api::StateMachine;
use crate::ids::Slot;
use crate::prefetch::{AHEAD, ahead_of};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Runs a turn: handles durable writes and due deadlines, flushes the touched groups, submits the log, applies entries, and
    /// produces answers and one frame per link. Read `now` after the turn's events were collected.
    #[inline(never)]
    pub fn turn(&mut self, now: Moment) -> Result<(), Fatal> {
        self.advance_clock(now);
        self.answer_pulses();
        self.review_clock();
        self.poll_log()?;
        self.poll_log_pressure();
        self.expire_deadlines();
        self.decide_lease_reads();
        self.resume_drained();
        self.flush_groups();
        self.report_log_full();
        self.parts.log.submit(&self.parts.groups, self.parts.now);
        let backlog_bytes = self.parts.log.wal().backlog_bytes();
        self.parts.log.buggify_cache(&mut self.parts.groups);
        if self.disk.is_some() {
            self.queue_committed();
            self.queue_ready_reads();
        } else {
            self.apply_committed();
            self.serve_reads();
        }
        self.machine_has_work = self.machine.tidy();
        self.parts.requests.expire_local_reads(&self.parts.groups, self.parts.now);
        self.parts.requests.expire_doubts(&mut self.parts.groups, &self.raft, self.parts.now);
        self.expire_stalled_reads();
        self.watch_shortage();
        self.watch_shrinkage();
        self.poll_snapshots();
        if self.disk.is_some() {
            self.dispatch_disk_jobs();
        }
        self.release_deferred();
        if self.parts.log.wal().backlog_bytes() != backlog_bytes {
            // Work after the submit caused new writes: for example, a single voter won its election.
            self.parts.log.submit_again(self.parts.now);
        }
        Ok(())
    }

    /// When [`Core::turn`] must be called at the latest if nothing happens.
    #[inline(never)]
    pub fn next_deadline(&self) -> Moment {
        if self.pending_work().iter().any(|(_, pending)| *pending) {
            return self.parts.now;
        }
        self.deadlines().iter().fold(Moment::NEVER, |next, (_, at)| next.min(*at))
    }

    /// The reasons why the next turn is due at once. For diagnosing a core that never goes idle.
    pub fn due(&self) -> Vec<&'static str> {
        let pending = self.pending_work().into_iter().filter(|(_, pending)| *pending).map(|(name, _)| name);
        let deadlines = self.deadlines().into_iter().filter(|(_, at)| *at <= self.parts.now);
        pending.chain(deadlines.map(|(name, _)| name)).collect()
    }

    /// The work that is left for the next turn.
    #[inline]
    fn pending_work(&self) -> [(&'static str, bool); 6] {
        let groups = &self.parts.groups;
        [
            ("entries to apply", groups.apply_queue_len() > 0),
            ("groups to flush", groups.has_flushes()),
            ("reads", groups.has_reads()),
            ("completions of the log", self.parts.log.has_completions()),
            ("links that drained", self.any_drained()),
            ("the state machine's own work", self.machine_has_work),
        ]
    }

    #[inline]
    fn deadlines(&self) -> [(&'static str, Moment); 21] {
        let at = |nanos: Option<u64>| nanos.map_or(Moment::NEVER, Moment);
        [
            ("a group's timer", self.parts.groups.next_timer()),
            ("pulses", self.parts.peers.next_pulse()),
            ("notices", self.parts.groups.next_commit_notice()),
            ("proposals in doubt", self.parts.requests.next_doubt_deadline()),
            (
                "a full log",
                self.parts.log.next_write_retry().min(self.parts.eligibility.next_room_decision()),
            ),
            ("the log's mark", at(self.parts.log.wal().mark_due_nanos())),
            ("local reads", self.parts.requests.next_local_read_deadline()),
            ("stalled reads", self.next_read_timeout()),
            ("loads", self.parts.log.next_read_retry()),
            ("an entry that killed the process", self.guard.suspects.next_retry()),
            ("balance", self.parts.balancer.next_round()),
            ("retirement", self.retirements.next_deadline()),
            ("missing replicas", self.parts.invitations.next_deadline()),
            ("operations on groups", self.dynamic.next_poll()),
            ("healing", self.parts.repairs.next_fetch()),
            ("the scrubber", at(self.parts.log.wal().scrub_due_nanos())),
            ("reclaim", at(self.parts.log.wal().reclaim_due_nanos())),
            ("the machine on disk", self.next_disk_work()),
            ("snapshots", self.next_snapshot_work()),
            ("an expiry in the state machine", self.next_expiry_scan()),
            ("groups that are ahead in time", self.clocks.next_group_check.unwrap_or(Moment::NEVER)),
        ]
    }

    fn expire_deadlines(&mut self) {
        let mut slots = std::mem::take(&mut self.scratch.slots);
        self.parts.groups.take_expired(self.parts.now, &mut slots);
        for (n, &slot) in slots.iter().enumerate() {
            ahead_of(n, AHEAD).filter_map(|at| slots.get(at)).for_each(|&next| self.prefetch_slot(next));
            let deadline = self.raft[slot as usize].next_deadline();
            if deadline <= self.parts.now {
                self.step(slot, |group, env| group.on_deadline(env));
                self.end_step(slot);
            } else {
                self.parts.groups.arm(slot, deadline);
            }
        }
        slots.clear();
        self.scratch.slots = slots;
        self.send_commit_notices();
        self.pulse_when_due();
        self.balance_when_due();
        self.retry_crashed_when_due();
        if self.dynamic.next_poll() <= self.parts.now {
            self.poll_dynamic();
        }
        self.retire_when_due();
        self.invite_when_due();
        self.repair_when_due();
        self.scan_expiries_when_due();
        self.check_group_times_when_due();
    }

    fn send_commit_notices(&mut self) {
        let now = self.parts.now;
        let due = |core: &Self, position| core.parts.groups.peek_commit_notice(position, now);
        (0..AHEAD).map_while(|position| due(self, position)).for_each(|next| self.prefetch_leader(next));
        while let Some(slot) = self.parts.groups.pop_commit_notice(now) {
            if let Some(next) = due(self, AHEAD - 1) {
                self.prefetch_leader(next);
            }
            self.step(slot, |group, env| group.flush_commit(env));
            self.end_step(slot);
        }
    }

    fn flush_groups(&mut self) {
        let mut slots = std::mem::take(&mut self.scratch.slots);
        self.parts.groups.take_flushes(&mut slots);
        for (n, &slot) in slots.iter().enumerate() {
            ahead_of(n, AHEAD).map_while(|at| slots.get(at)).for_each(|&next| self.prefetch_leader(next));
            self.parts.groups[slot].flags.clear(SlotFlags::FLUSH);
            self.step(slot, |group, env| group.flush(env));
            self.end_step_inline(slot);
        }
        // A flush never queues another flush.
        assert!(!self.parts.groups.has_flushes());
        slots.clear();
        self.scratch.slots = slots;
    }

    /// Groups whose known leader changed since the last call, with the leader now known (`NONE` if none is). Appended to
    /// `changes`, each group at most once. All leaders are unknown when the core opens.
    pub fn leadership_changes(&mut self, changes: &mut Vec<(Slot, NodeId)>) {
        let first = changes.len();
        self.parts.groups.take_leader_changes(|slot| changes.push((Slot(slot), NodeId::NONE)));
        for (slot, leader) in &mut changes[first..] {
            *leader = self.known_leader(slot.0);
        }
    }

    /// Makes everything durable and closes the log cleanly. The commit indexes are saved too, so that the next start can apply all
    /// committed entries without asking its peers. Blocks.
    #[inline(never)]
    pub fn close(mut self, now: Moment) -> Result<(), Fatal> {
        let core = self.id.0;
        for (slot, group) in (0..).zip(&self.raft) {
            if self.parts.groups[slot].applied.0 > 0 {
                // If there is no space, the next start learns the commit index from its peers.
                self.parts.log.write_state(&mut self.parts.groups, slot, group.hard_state());
            }
        }
        self.snapshots.close();
        self.parts.log.close(now).map_err(|error| Fatal::LogPoisoned { core, error })
    }
}
