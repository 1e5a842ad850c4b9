//! [`Core::turn`]: the order of the work in a turn, and when the next turn is due.

use logdrive_shard::{Moment, NodeId};
use logdrive_wal::Disk;

use crate::activities::apply::crashes::retry_crashed_when_due;
use crate::activities::apply::dispatch::{apply_and_serve, dispatch_jobs, watch_restart_memory};
use crate::activities::apply::shortage::watch_shortage;
use crate::activities::backup::cut::{expire_hold, poll_confirmation};
use crate::activities::dynamic::poll::poll_dynamic;
use crate::activities::groups::prefetch::{prefetch_leader, prefetch_slot};
use crate::activities::leadership::leader_placement::balance_when_due;
use crate::activities::leadership::pledges::report_terms;
use crate::activities::leadership::slowness::review_speed;
use crate::activities::lifecycle::announce::invite_when_due;
use crate::activities::lifecycle::hosting::known_leader;
use crate::activities::lifecycle::retire::retire_when_due;
use crate::activities::log::blocked::{next_blocked_check, watch_blocked_requests};
use crate::activities::log::durable::{poll_log, release_deferred};
use crate::activities::log::log_space::{poll_log_pressure, report_log_full};
use crate::activities::log::repair::repair_when_due;
use crate::activities::machine::clock_steps::{check_group_times_when_due, review_clock};
use crate::activities::machine::time::{next_expiry_scan, scan_expiries_when_due};
use crate::activities::peers::links::{answer_pulses, any_drained, pulse_when_due, resume_drained};
use crate::activities::peers::pulses::renew_grants;
use crate::activities::requests::overload::plan_admission;
use crate::activities::requests::propose::propose_waiting;
use crate::activities::requests::read::{decide_echoed_reads, decide_lease_reads};
use crate::activities::requests::read_timeout::{expire_stalled_reads, next_read_timeout};
use crate::activities::snapshots::pins::{check_pins_when_due, next_pin_check};
use crate::activities::snapshots::poll::{next_snapshot_work, poll_snapshots};
use crate::activities::store::loans::next_disk_work;
use crate::api::StateMachine;
use crate::base::errors::Fatal;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::ids::Slot;
use crate::prefetch::{AHEAD, ahead_of};
use crate::scratch::Scratch;
use crate::state::Core;
use crate::states::States;
use crate::step::{end_step, end_step_inline};

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Runs a turn: handles durable writes and due deadlines, flushes the touched groups, submits the log, applies entries, and
    /// produces answers and one frame per link. Read `now` after the turn's events were collected.
    pub fn turn(&mut self, now: Moment) -> Result<(), Fatal> {
        turn(&mut self.host, &mut self.states, &mut self.scratch, now)
    }

    /// When [`Core::turn`] must be called at the latest if nothing happens.
    pub fn next_deadline(&self) -> Moment {
        next_deadline(&self.host, &self.states)
    }

    /// The reasons why the next turn is due at once. For diagnosing a core that never goes idle.
    pub fn due(&self) -> Vec<&'static str> {
        due(&self.host, &self.states)
    }

    /// Groups whose known leader changed since the last call, with the leader now known (`NONE` if none is). Appended to
    /// `changes`, each group at most once. All leaders are unknown when the core opens.
    pub fn leadership_changes(&mut self, changes: &mut Vec<(Slot, NodeId)>) {
        let first = changes.len();
        self.host.parts.groups.take_leader_changes(|slot| changes.push((Slot(slot), NodeId::NONE)));
        for (slot, leader) in &mut changes[first..] {
            *leader = known_leader(
                &self.host.rafts,
                &self.host.parts.groups,
                &self.host.parts.peers,
                self.host.parts.level,
                slot.0,
            );
        }
    }

    /// Makes everything durable and closes the log cleanly. The commit indexes are saved too, so that the next start can apply all
    /// committed entries without asking its peers. Blocks.
    pub fn close(self, now: Moment) -> Result<(), Fatal> {
        close(self.host, self.states, now)
    }
}

fn turn(host: &mut Host, states: &mut States, scratch: &mut Scratch, now: Moment) -> Result<(), Fatal> {
    host.parts.advance_clock(now);
    answer_pulses(host, &states.machine);
    review_clock(&mut host.parts, &host.rafts, &host.promises, &mut host.clocks, &states.machine);
    poll_log(host, states)?;
    poll_log_pressure(host, &states.backend, &mut states.sessions, &mut states.snapshots);
    expire_deadlines(host, states, scratch);
    decide_echoed_reads(host);
    decide_lease_reads(host);
    resume_drained(host);
    propose_waiting(host, states, scratch);
    flush_groups(host, scratch);
    poll_confirmation(host, &mut states.backups);
    report_log_full(&mut host.parts, &host.rafts, &host.promises, &host.clocks);
    host.parts.log.submit(&host.parts.groups, host.parts.now);
    let backlog_bytes = host.parts.log.wal().backlog_bytes();
    host.parts.log.buggify_cache(&mut host.parts.groups);
    apply_and_serve(host, states, scratch);
    states.machine_has_work = states.machine.tidy();
    host.parts.requests.expire_local_reads(&mut host.parts.groups, host.parts.now);
    host.parts.requests.expire_doubts(&mut host.parts.groups, &host.rafts, host.parts.now);
    expire_stalled_reads(&mut host.parts, &mut host.rafts, &host.config, |slot| {
        states.backend.is_helping(slot)
    });
    watch_blocked_requests(&mut host.parts, &host.rafts, &mut states.snapshots);
    watch_shortage(host, &mut states.machine, &states.backend, &states.guard, &mut states.snapshots);
    watch_restart_memory(host, &states.machine, &states.backend, &states.guard, &mut states.snapshots);
    poll_snapshots(host, states);
    dispatch_jobs(host, states);
    release_deferred(host);
    if host.parts.log.wal().backlog_bytes() != backlog_bytes {
        // Work after the submit caused new writes: for example, a single voter won its election.
        host.parts.log.submit_again(host.parts.now);
    }
    report_terms(host);
    plan_admission(&mut host.parts, &host.rafts);
    renew_grants(&mut host.parts, &host.promises, &host.clocks);
    Ok(())
}

fn next_deadline(host: &Host, states: &States) -> Moment {
    if pending_work(host, states).iter().any(|(_, pending)| *pending) {
        return host.parts.now;
    }
    deadlines(host, states).iter().fold(Moment::NEVER, |next, (_, at)| next.min(*at))
}

fn due(host: &Host, states: &States) -> Vec<&'static str> {
    let pending =
        pending_work(host, states).into_iter().filter(|(_, pending)| *pending).map(|(name, _)| name);
    let deadlines = deadlines(host, states).into_iter().filter(|(_, at)| *at <= host.parts.now);
    pending.chain(deadlines.map(|(name, _)| name)).collect()
}

/// The work that is left for the next turn.
#[inline]
fn pending_work(host: &Host, states: &States) -> [(&'static str, bool); 7] {
    let groups = &host.parts.groups;
    [
        ("entries to apply", groups.apply_queue_len() > 0),
        ("groups to flush", groups.has_flushes()),
        ("reads", groups.has_reads()),
        ("completions of the log", host.parts.log.has_completions()),
        ("links that drained", any_drained(&host.parts.peers)),
        ("proposals that can be appended", host.parts.requests.waiting.is_due()),
        ("the state machine's own work", states.machine_has_work),
    ]
}

#[inline]
fn deadlines(host: &Host, states: &States) -> [(&'static str, Moment); 26] {
    let at = |nanos: Option<u64>| nanos.map_or(Moment::NEVER, Moment);
    [
        ("a group's timer", host.parts.groups.next_timer()),
        ("pulses", host.parts.peers.next_pulse()),
        ("notices", host.parts.groups.next_commit_notice()),
        ("proposals that wait", host.parts.requests.waiting.next_deadline()),
        ("a pause of large writes", host.parts.log.pause_end()),
        ("proposals in doubt", host.parts.requests.next_doubt_deadline()),
        ("a full log", host.parts.log.next_write_retry().min(host.parts.eligibility.next_room_decision())),
        ("requests that a log blocks", next_blocked_check(&host.parts)),
        ("the log's mark", at(host.parts.log.wal().mark_due_nanos())),
        ("local reads", host.parts.requests.next_local_read_deadline()),
        ("stalled reads", next_read_timeout(&host.config, &host.parts.requests)),
        ("loads", host.parts.log.next_read_retry()),
        ("an entry that killed the process", states.guard.suspects.next_retry()),
        ("balance", host.parts.balancer.next_round()),
        ("retirement", host.retirements.next_deadline()),
        ("missing replicas", host.parts.invitations.next_deadline()),
        ("operations on groups", host.dynamic.next_poll()),
        ("healing", host.parts.repairs.next_fetch()),
        ("the scrubber", at(host.parts.log.wal().scrub_due_nanos())),
        ("reclaim", at(host.parts.log.wal().reclaim_due_nanos())),
        (
            "the machine on disk",
            next_disk_work(&host.parts.problems, &states.backend, &states.snapshots, host.parts.now),
        ),
        ("helper threads", states.backend.next_helper_poll()),
        ("snapshots", next_snapshot_work(&host.parts, &host.config, &states.snapshots)),
        ("an expiry in the state machine", next_expiry_scan(&host.clocks, &states.machine, host.parts.now)),
        ("a backup", states.backups.next_deadline().min(next_pin_check(&states.snapshots))),
        ("groups that are ahead in time", host.clocks.next_group_check.unwrap_or(Moment::NEVER)),
    ]
}

fn close(mut host: Host, states: States, now: Moment) -> Result<(), Fatal> {
    let core = host.parts.core_id.0;
    for (slot, group) in (0..).zip(&host.rafts) {
        let applied = host.parts.groups[slot].applied;
        // An untouched log has lost nothing if the right snapshot or store is put back.
        if applied.0 > 0 && !host.dynamic.is_log_untouched(slot) {
            // A leader may have applied entries that are still being written. This record follows them in the log.
            let mut state = group.hard_state();
            state.commit = state.commit.max(applied);
            // If there is no space, the next start learns the commit index from its peers.
            host.parts.log.write_state(&mut host.parts.groups, slot, state);
        }
    }
    states.snapshots.close();
    host.parts.log.close(now).map_err(|error| Fatal::LogPoisoned { core, error })
}

fn expire_deadlines(host: &mut Host, states: &mut States, scratch: &mut Scratch) {
    let mut slots = std::mem::take(&mut scratch.slots);
    host.parts.groups.take_expired(host.parts.now, &mut slots);
    for (n, &slot) in slots.iter().enumerate() {
        ahead_of(n, AHEAD)
            .filter_map(|at| slots.get(at))
            .for_each(|&next| prefetch_slot(&host.rafts, &host.parts.groups, next));
        let deadline = host.rafts[slot as usize].next_deadline();
        if deadline <= host.parts.now {
            host.step(slot, |group, env| group.on_deadline(env));
            end_step(host, slot);
        } else {
            host.parts.groups.arm(slot, deadline);
        }
    }
    slots.clear();
    scratch.slots = slots;
    send_commit_notices(host);
    expire_hold(host, &mut states.backups);
    check_pins_when_due(host, states);
    if pulse_when_due(host) {
        review_speed(host);
    }
    balance_when_due(host, states, scratch);
    retry_crashed_when_due(&mut host.parts, &host.rafts, &mut states.guard);
    if host.dynamic.next_poll() <= host.parts.now {
        poll_dynamic(host, states);
    }
    retire_when_due(host, states);
    invite_when_due(&mut host.parts, &host.rafts, &host.config);
    repair_when_due(host, &mut states.snapshots);
    scan_expiries_when_due(host, &states.machine);
    check_group_times_when_due(host, &states.machine);
}

fn send_commit_notices(host: &mut Host) {
    let now = host.parts.now;

    (0..AHEAD)
        .map_while(|position| host.parts.groups.peek_commit_notice(position, now))
        .for_each(|next| prefetch_leader(&host.rafts, &host.parts.groups, next));
    while let Some(slot) = host.parts.groups.pop_commit_notice(now) {
        if let Some(next) = host.parts.groups.peek_commit_notice(AHEAD - 1, now) {
            prefetch_leader(&host.rafts, &host.parts.groups, next);
        }
        host.step(slot, |group, env| group.flush_commit(env));
        end_step(host, slot);
    }
}

fn flush_groups(host: &mut Host, scratch: &mut Scratch) {
    let mut slots = std::mem::take(&mut scratch.slots);
    host.parts.groups.take_flushes(&mut slots);
    for (n, &slot) in slots.iter().enumerate() {
        ahead_of(n, AHEAD)
            .map_while(|at| slots.get(at))
            .for_each(|&next| prefetch_leader(&host.rafts, &host.parts.groups, next));
        host.parts.groups[slot].flags.clear(SlotFlags::FLUSH);
        host.step(slot, |group, env| group.flush(env));
        end_step_inline(host, slot);
    }
    assert!(!host.parts.groups.has_flushes(), "a flush never queues another flush");
    slots.clear();
    scratch.slots = slots;
}
