//! [`Core::turn`]: the order of the work in a turn, and when the next turn is due.

use logdrive_shard::{Moment, NodeId};
use logdrive_wal::Disk;

use crate::activities::apply::crashes::retry_crashed_when_due;
use crate::activities::backup::cut::{expire_hold, poll_confirmation};
use crate::activities::backup::pins::next_pin_check;
use crate::activities::files::poll::next_snapshot_work;
use crate::activities::leadership::pledges::report_terms;
use crate::activities::leadership::slowness::review_speed;
use crate::activities::log::blocked::{next_blocked_check, watch_blocked_requests};
use crate::activities::peers::links::{answer_pulses, any_drained, pulse_when_due, resume_drained};
use crate::activities::proposals::clock_steps::{check_group_times_when_due, review_clock};
use crate::activities::proposals::time::next_expiry_scan;
use crate::activities::reads::timeout::{expire_stalled_reads, next_read_timeout};
use crate::activities::store::loans::next_disk_work;
use crate::api::StateMachine;
use crate::base::errors::Fatal;
use crate::base::slot::SlotFlags;
use crate::consensus::announce::invite_when_due;
use crate::consensus::hosting::known_leader;
use crate::consensus::prefetch::{prefetch_leader, prefetch_slot};
use crate::consensus::pulses::renew_grants;
use crate::consensus::step::{end_step, end_step_inline};
use crate::ids::Slot;
use crate::inner::Inner;
use crate::prefetch::{AHEAD, ahead_of};
use crate::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Runs a turn: handles durable writes and due deadlines, flushes the touched groups, submits the log, applies entries, and
    /// produces answers and one frame per link. Read `now` after the turn's events were collected.
    pub fn turn(&mut self, now: Moment) -> Result<(), Fatal> {
        if !self.inner.parts.rehoming.questions.is_empty() {
            self.answer_waiting_questions(now);
        }
        turn(&mut self.inner, now)
    }

    /// When [`Core::turn`] must be called at the latest if nothing happens.
    pub fn next_deadline(&self) -> Moment {
        next_deadline(&self.inner)
    }

    /// The reasons why the next turn is due at once. For diagnosing a core that never goes idle.
    pub fn due(&self) -> Vec<&'static str> {
        due(&self.inner)
    }

    /// Groups whose known leader changed since the last call, with the leader now known (`NONE` if none is). Appended to
    /// `changes`, each group at most once. All leaders are unknown when the core opens.
    pub fn leadership_changes(&mut self, changes: &mut Vec<(Slot, NodeId)>) {
        let first = changes.len();
        self.inner.parts.groups.take_leader_changes(|slot| changes.push((Slot(slot), NodeId::NONE)));
        for (slot, leader) in &mut changes[first..] {
            *leader = known_leader(&self.inner.parts, &self.inner.rafts, slot.0);
        }
    }

    /// Makes everything durable and closes the log cleanly. The commit indexes are saved too, so that the next start can apply all
    /// committed entries without asking its peers. Blocks.
    pub fn close(self, now: Moment) -> Result<(), Fatal> {
        close(self.inner, now)
    }
}

fn turn(inner: &mut Inner, now: Moment) -> Result<(), Fatal> {
    inner.parts.advance_clock(now);
    answer_pulses(&mut inner.parts, &mut inner.rafts, &inner.machine);
    review_clock(&mut inner.parts, &inner.rafts, &inner.machine);
    inner.log_handler().poll_log()?;
    inner.log_handler().poll_log_pressure();
    expire_deadlines(inner);
    inner.read_handler().decide_echoed_reads();
    inner.read_handler().decide_lease_reads();
    resume_drained(&mut inner.parts, &mut inner.rafts);
    inner.proposal_handler().propose_waiting();
    inner.compare_handler().compare_when_due();
    flush_groups(inner);
    poll_confirmation(&mut inner.parts, &inner.rafts, &mut inner.backups);
    inner.log_handler().report_log_full();
    inner.parts.log.submit(&inner.parts.groups, inner.parts.now);
    let backlog_bytes = inner.parts.log.wal().backlog_bytes();
    inner.parts.log.buggify_cache(&mut inner.parts.groups);
    inner.apply_handler().apply_and_serve();
    inner.machine_has_work = inner.machine.tidy();
    inner.parts.requests.expire_local_reads(&mut inner.parts.groups, inner.parts.now);
    inner.parts.requests.expire_doubts(&mut inner.parts.groups, &inner.rafts, inner.parts.now);
    expire_stalled_reads(&mut inner.parts, &mut inner.rafts, |slot| inner.backend.is_helping(slot));
    watch_blocked_requests(&mut inner.parts, &inner.rafts, &mut inner.snapshots);
    inner.apply_handler().watch_shortage();
    inner.apply_handler().watch_restart_memory();
    inner.file_handler().poll_snapshots();
    inner.apply_handler().dispatch_jobs();
    inner.log_handler().release_deferred();
    if inner.parts.log.wal().backlog_bytes() != backlog_bytes {
        // Work after the submit caused new writes: for example, a single voter won its election.
        inner.parts.log.submit_again(inner.parts.now);
    }
    report_terms(&mut inner.parts, &inner.rafts);
    inner.proposal_handler().plan_admission();
    renew_grants(&mut inner.parts);
    Ok(())
}

fn next_deadline(inner: &Inner) -> Moment {
    if pending_work(inner).iter().any(|(_, pending)| *pending) {
        return inner.parts.now;
    }
    deadlines(inner).iter().fold(Moment::NEVER, |next, (_, at)| next.min(*at))
}

fn due(inner: &Inner) -> Vec<&'static str> {
    let pending = pending_work(inner).into_iter().filter(|(_, pending)| *pending).map(|(name, _)| name);
    let deadlines = deadlines(inner).into_iter().filter(|(_, at)| *at <= inner.parts.now);
    pending.chain(deadlines.map(|(name, _)| name)).collect()
}

/// The work that is left for the next turn.
#[inline]
fn pending_work(inner: &Inner) -> [(&'static str, bool); 8] {
    let groups = &inner.parts.groups;
    [
        ("entries to apply", groups.apply_queue_len() > 0),
        ("groups to flush", groups.has_flushes()),
        ("reads", groups.has_reads()),
        ("completions of the log", inner.parts.log.has_completions()),
        ("links that drained", any_drained(&inner.parts.peers)),
        ("proposals that can be appended", inner.parts.requests.waiting.is_due()),
        ("replicas that differ", !inner.sessions.changed.is_empty()),
        ("the state machine's own work", inner.machine_has_work),
    ]
}

#[inline]
fn deadlines(inner: &Inner) -> [(&'static str, Moment); 30] {
    let at = |nanos: Option<u64>| nanos.map_or(Moment::NEVER, Moment);
    let wal = inner.parts.log.wal();
    [
        ("a group's timer", inner.parts.groups.next_timer()),
        ("pulses", inner.parts.peers.next_pulse()),
        ("notices", inner.parts.groups.next_commit_notice()),
        ("proposals that wait", inner.parts.requests.waiting.next_deadline()),
        ("a pause of large writes", inner.parts.log.pause_end()),
        ("the throttle", inner.parts.log.next_throttle_update()),
        ("old entries", inner.snapshots.reclaim.next_deadline()),
        ("proposals in doubt", inner.parts.requests.next_doubt_deadline()),
        ("a full log", inner.parts.log.next_write_retry().min(inner.parts.eligibility.next_room_decision())),
        ("requests that a log blocks", next_blocked_check(&inner.parts)),
        ("the log's mark or batch", at(wal.mark_due_nanos()).min(at(wal.linger_due_nanos()))),
        ("local reads", inner.parts.requests.next_local_read_deadline()),
        ("stalled reads", next_read_timeout(&inner.parts.config, &inner.parts.requests)),
        ("loads", inner.parts.log.next_read_retry()),
        ("an entry that killed the process", inner.guard.suspects.next_retry()),
        ("snapshots that a rebuild could not load", inner.guard.next_reload),
        ("balance", inner.parts.balancer.next_round()),
        ("retirement", inner.parts.retirements.next_deadline()),
        ("missing replicas", inner.parts.invitations.next_deadline()),
        ("operations on groups", inner.parts.dynamic.next_poll()),
        ("healing", inner.parts.repairs.next_fetch()),
        ("the scrubber", at(inner.parts.log.wal().scrub_due_nanos())),
        ("reclaim", at(inner.parts.log.wal().reclaim_due_nanos())),
        ("the machine on disk", next_disk_work(&inner.parts, &inner.backend, &inner.snapshots)),
        ("helper threads", inner.backend.next_helper_poll()),
        ("snapshots", next_snapshot_work(&inner.parts, &inner.snapshots)),
        ("an expiry in the state machine", next_expiry_scan(&inner.parts, &inner.machine)),
        ("comparisons", inner.parts.comparisons.next_work()),
        ("a backup", inner.backups.next_deadline().min(next_pin_check(&inner.snapshots))),
        ("groups that are ahead in time", inner.parts.clocks.next_group_check.unwrap_or(Moment::NEVER)),
    ]
}

fn close(Inner { mut parts, rafts, snapshots, .. }: Inner, now: Moment) -> Result<(), Fatal> {
    let core = parts.core_id.0;
    for (slot, group) in (0..).zip(rafts.iter()) {
        let applied = parts.groups[slot].applied;
        // An untouched log has lost nothing if the right snapshot or store is put back.
        if applied.0 > 0 && !parts.dynamic.is_log_untouched(slot) {
            // A leader may have applied entries that are still being written. This record follows them in the log.
            let mut state = group.hard_state();
            state.commit = state.commit.max(applied);
            // If there is no space, the next start learns the commit index from its peers.
            parts.log.write_state(&mut parts.groups, slot, state);
        }
    }
    snapshots.close();
    parts.log.close(now).map_err(|error| Fatal::LogPoisoned { core, error })
}

fn expire_deadlines(inner: &mut Inner) {
    let mut slots = std::mem::take(&mut inner.scratch.slots);
    inner.parts.groups.take_expired(inner.parts.now, &mut slots);
    for (n, &slot) in slots.iter().enumerate() {
        ahead_of(n, AHEAD)
            .filter_map(|at| slots.get(at))
            .for_each(|&next| prefetch_slot(&inner.rafts, &inner.parts.groups, next));
        let deadline = inner.rafts[slot as usize].next_deadline();
        if inner.parts.groups.paused == Some(slot) {
            // It is armed again if the replica stays.
        } else if deadline <= inner.parts.now {
            inner.rafts.step(&mut inner.parts, slot, |group, env| group.on_deadline(env));
            end_step(&mut inner.parts, &mut inner.rafts, slot);
        } else {
            inner.parts.groups.arm(slot, deadline);
        }
    }
    slots.clear();
    inner.scratch.slots = slots;
    send_commit_notices(inner);
    expire_hold(&mut inner.parts, &mut inner.backups);
    inner.backup_handler().check_pins_when_due();
    if pulse_when_due(&mut inner.parts, &mut inner.rafts) {
        review_speed(&mut inner.parts, &mut inner.rafts);
    }
    inner.leadership_handler().balance_when_due();
    retry_crashed_when_due(&mut inner.parts, &inner.rafts, &mut inner.guard);
    if inner.guard.next_reload <= inner.parts.now {
        inner.install_handler().reload_states();
    }
    if inner.parts.dynamic.next_poll() <= inner.parts.now {
        inner.dynamic_handler().poll_dynamic();
        inner.feed_handler().poll_carries();
        inner.rehome_handler().poll_rehoming();
    }
    inner.lifecycle_handler().retire_when_due();
    invite_when_due(&mut inner.parts, &inner.rafts);
    inner.log_handler().repair_when_due();
    inner.proposal_handler().scan_expiries_when_due();
    check_group_times_when_due(&mut inner.parts, &mut inner.rafts, &inner.machine);
}

fn send_commit_notices(inner: &mut Inner) {
    let now = inner.parts.now;

    (0..AHEAD)
        .map_while(|position| inner.parts.groups.peek_commit_notice(position, now))
        .for_each(|next| prefetch_leader(&inner.rafts, &inner.parts.groups, next));
    while let Some(slot) = inner.parts.groups.pop_commit_notice(now) {
        if let Some(next) = inner.parts.groups.peek_commit_notice(AHEAD - 1, now) {
            prefetch_leader(&inner.rafts, &inner.parts.groups, next);
        }
        inner.rafts.step(&mut inner.parts, slot, |group, env| group.flush_commit(env));
        end_step(&mut inner.parts, &mut inner.rafts, slot);
    }
}

fn flush_groups(inner: &mut Inner) {
    let mut slots = std::mem::take(&mut inner.scratch.slots);
    inner.parts.groups.take_flushes(&mut slots);
    for (n, &slot) in slots.iter().enumerate() {
        ahead_of(n, AHEAD)
            .map_while(|at| slots.get(at))
            .for_each(|&next| prefetch_leader(&inner.rafts, &inner.parts.groups, next));
        inner.parts.groups[slot].flags.clear(SlotFlags::FLUSH);
        inner.rafts.step(&mut inner.parts, slot, |group, env| group.flush(env));
        end_step_inline(&mut inner.parts, &mut inner.rafts, slot);
    }
    assert!(!inner.parts.groups.has_flushes(), "a flush never queues another flush");
    slots.clear();
    inner.scratch.slots = slots;
}
