//! Writing a frozen state to a durable file.

use std::time::Duration;

use logdrive_shard::{Group, LogIndex, Moment};

use super::handler::SnapshotHandler;
use super::lost_files::awaits_probe;
use super::queries::{
    applied_membership_bytes, configured, due_jump, is_getting_snapshot, may_become_file, must_await_child,
    renumbered,
};
use super::queue::{answer_waiters, fail_waiters, on_snapshot_failed, sync_store_by, want_snapshot};
use crate::api::{Error, StateMachine};
use crate::base::buggify::CROWDED;
use crate::base::slot::SlotFlags;
use crate::levels;
use crate::mutant;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::digests::RefillStage;
use crate::owners::snapshots::jobs::{SliceProgress, Writing};
use crate::snapshot::{SnapshotMeta, WriteId};

/// Small snapshots share bundles once this many groups are taking one or waiting for their turn.
const CROWD: usize = 8;
/// How long they keep doing so after the crowd has gone.
const CROWDED_FOR: Duration = Duration::from_secs(1);
/// How long a snapshot that nothing waits for lets its bundle fill.
const LINGER: Duration = Duration::from_millis(100);

impl Snapshots {
    pub(crate) fn writing(&self, write: WriteId) -> Option<usize> {
        self.writings.iter().position(|writing| writing.write == write)
    }
}

impl SnapshotHandler<'_> {
    /// Freezes a group's state and begins its file, if there is anything new.
    pub(super) fn begin_snapshot(&mut self, slot: u32) {
        let at = slot as usize;
        let applied = self.parts.groups[slot].applied;
        let state = &self.snapshots.groups[at];
        if must_await_child(self.parts, self.rafts, self.machine, self.snapshots, slot) {
            self.snapshots.groups[at].awaits_split = true;
            return;
        }
        let is_in_memory = self.backend.restarts_from_snapshots();
        let refill = self.snapshots.refill_stage(slot).filter(|_| is_in_memory);
        // It would overtake the leader's, but the log is shared with other groups.
        let is_arriving =
            || is_getting_snapshot(self.parts, self.snapshots, slot) && self.parts.log.has_ample_room();
        let yields = refill == Some(RefillStage::Fetching)
            && (!state.under_pressure || is_arriving())
            && !self.rafts[at].is_being_refounded();
        if state.is_busy || self.guard.is_behind(slot) || yields {
            return;
        }
        let is_evidence = refill == Some(RefillStage::WantsEvidence);
        let term = self.rafts[at].term_at(applied);
        let is_new =
            applied > state.index || is_evidence || (is_in_memory && self.lacks_jump_file(slot, applied));
        let (Some(term), true) = (term, is_new && may_become_file(self.snapshots, slot)) else {
            if awaits_probe(self.parts, self.backend, self.snapshots, slot) {
                return;
            }
            // There is nothing new, but the log may still need compacting.
            self.compact_log(slot);
            let newest = self.snapshots.groups[at].index;
            let is_newest = newest >= applied;
            let result = if is_newest { Ok(newest) } else { Err(Error::SnapshotFailed) };
            answer_waiters(&mut self.parts.requests, self.snapshots, slot, result);
            // Any that remain need entries which a rebuilt state may never apply again. They would queue the group for ever.
            return fail_waiters(&mut self.parts.requests, self.snapshots, slot);
        };
        if !is_in_memory {
            return sync_store_by(self.snapshots, slot, self.parts.now);
        }
        let meta = SnapshotMeta {
            group: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).number(),
            index: applied,
            term,
            membership_index: state.membership_index,
            membership: applied_membership_bytes(self.snapshots, slot),
            sessions: match self.parts.level >= levels::SAVED_OUTCOMES {
                true => self.sessions.encoded_with_outcomes(slot, self.kept_for_feeds(slot)),
                false => self.sessions.encoded(slot),
            },
        };
        let Some(meta) = configured(self.parts, self.snapshots, slot, meta) else { return };
        let meta = renumbered(self.parts, &self.rafts[at], slot, meta);
        let (state_bytes, file_bytes) = (self.machine.state_bytes(slot), self.next_file_bytes(slot));
        let begun = match self.bundle_due(slot).filter(|_| !is_evidence) {
            Some(due) => self.snapshots.store.begin_shared_write(meta, file_bytes.min(state_bytes), due),
            None => self.snapshots.store.begin_write(meta, file_bytes.min(state_bytes)),
        };
        let write = match begun {
            Ok(write) => write,
            Err(error) => {
                return on_snapshot_failed(self.parts, self.rafts, self.snapshots, slot, &error.to_string());
            }
        };
        let is_evidence = self.snapshots.maybe_keep_as_evidence(slot, write);
        let state = &mut self.snapshots.groups[at];
        (state.is_busy, state.is_probed, state.frozen_bytes) = (true, false, state_bytes);
        let log_bytes = state.log_bytes;
        self.snapshots.writings.push(Writing {
            slot,
            view: Some(self.machine.freeze(slot)),
            overdraft_permille: Some(self.machine.memory_overdraft_permille()),
            is_streaming: false,
            awaits_log: applied > self.rafts[at].durable() && !mutant::SNAPSHOT_BEFORE_LOG.on(),
            is_evidence,
            write,
            index: applied,
            log_bytes,
            uncounted_bytes: u64::from(self.parts.groups[slot].uncounted_bytes),
            rest: Vec::new(),
            taken_bytes: 0,
            from: 0,
            is_stuck: false,
            is_finished: false,
        });
        self.snapshots.counters.begun += 1;
    }

    fn lacks_jump_file(&self, slot: u32, applied: LogIndex) -> bool {
        due_jump(self.parts, &self.rafts[slot as usize], slot, applied).is_some_and(|(jump, _)| {
            let (group, life) = (self.parts.groups.id(slot), self.parts.log.generation(slot).number());
            self.snapshots.store.newest(group, life).ok().flatten().is_none_or(|file| file.index < jump.index)
        })
    }

    /// If the group's snapshot may join a bundle: when to write that, at the latest.
    fn bundle_due(&mut self, slot: u32) -> Option<Moment> {
        if self.parts.level < levels::BUNDLES {
            return None;
        }
        if 1 + self.snapshots.writings.len() + self.snapshots.due.len() >= CROWD
            || self.parts.log.strikes(CROWDED)
        {
            self.snapshots.crowded_until = self.parts.now.after(CROWDED_FOR);
        }
        let state = &self.snapshots.groups[slot as usize];
        let is_urgent = state.under_pressure
            || !state.waiters.is_empty()
            || self.parts.dynamic.merges.carries.contains_key(&slot)
            || self.parts.groups[slot].flags.has(SlotFlags::LOG_FULL);
        (self.parts.now < self.snapshots.crowded_until)
            .then(|| if is_urgent { self.parts.now } else { self.parts.now.after(LINGER) })
    }

    /// Hands the next bytes of a frozen state to the store.
    pub(crate) fn write_step(&mut self, at: usize, bytes_max: usize) -> SliceProgress {
        let writing = &mut self.snapshots.writings[at];
        if writing.from == writing.rest.len()
            && let Some(mut view) = writing.view.take()
        {
            writing.rest.clear();
            writing.from = 0;
            let rest = &mut writing.rest;
            match self.guard.call_read_only(|| self.machine.write_view(&mut view, bytes_max, rest)) {
                Ok(true) => self.machine.release(view),
                Ok(false) => writing.view = Some(view),
                Err(message) => {
                    self.machine.release(view);
                    let write = writing.write;
                    self.on_write_failed(at, &format!("the state machine panicked: {message}"));
                    // The write was aborted, and nothing waits for its result.
                    let _ = self.snapshots.store.abort(write);
                    return SliceProgress::Over;
                }
            }
        }
        self.snapshots.more = true;
        let written = self.snapshots.store.write(writing.write, &writing.rest[writing.from..]);
        // If it failed, the store says so with an event.
        let Ok(taken) = written else {
            writing.is_finished = true;
            return SliceProgress::Over;
        };
        writing.from += taken;
        writing.taken_bytes += taken as u64;
        writing.is_stuck = writing.from < writing.rest.len();
        if !writing.is_stuck && writing.view.is_none() && !writing.is_streaming {
            writing.is_finished = true;
            // As above.
            let _ = self.snapshots.store.finish(writing.write);
        }
        if writing.wants_slice() { SliceProgress::Done(taken as u64) } else { SliceProgress::Over }
    }

    /// The file is durable under its name.
    pub(crate) fn on_written(&mut self, at: usize) {
        let writing = self.snapshots.writings.swap_remove(at);
        let (slot, index) = (writing.slot, writing.index);
        let at = slot as usize;
        let newest =
            self.snapshots.store.newest(self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let file_bytes = newest.ok().flatten().map_or(0, |header| header.file_bytes());
        self.snapshots.counters.written += 1;
        self.snapshots.failures.clear();
        let state = &mut self.snapshots.groups[at];
        assert!(state.is_busy, "slot {slot}: a group is busy until its snapshot at {index} is written");
        state.is_busy = false;
        self.parts.problems.set_snapshot_failure(slot, None);
        if index > state.index {
            let entries = index.0 - state.index.0;
            state.entry_bytes = (writing.log_bytes + writing.uncounted_bytes) / entries;
            (state.index, state.file_bytes, state.at) = (index, file_bytes, self.parts.now);
            state.log_bytes = state.log_bytes.saturating_sub(writing.log_bytes);
            state.measured = Some((index, state.frozen_bytes));
            state.has_lost_file = false;
            self.snapshots.reclaim.pins.get_mut(at).into_iter().for_each(|pin| pin.moves = 0);
            state.peak_bytes = state.frozen_bytes;
        }
        self.compact_log(slot);
        self.maybe_log_full(slot);
        answer_waiters(&mut self.parts.requests, self.snapshots, slot, Ok(index));
    }

    /// Lets the group accept proposals again if its log is below the limit. Otherwise requests another snapshot.
    pub(crate) fn maybe_log_full(&mut self, slot: u32) {
        if !self.backend.restarts_from_snapshots() {
            return self.update_backpressure(slot);
        }
        let at = slot as usize;
        let state = &self.snapshots.groups[at];
        if state.log_bytes < self.snapshots.triggers.log_bytes_max(state.file_bytes) {
            self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
        } else {
            want_snapshot(self.snapshots, slot, true);
        }
    }

    pub(crate) fn on_write_failed(&mut self, at: usize, why: &str) {
        let writing = self.snapshots.writings.swap_remove(at);
        writing.view.into_iter().for_each(|view| self.machine.release(view));
        self.snapshots.groups[writing.slot as usize].is_busy = false;
        on_snapshot_failed(self.parts, self.rafts, self.snapshots, writing.slot, why);
    }
}

/// Lets the snapshots go on whose entries have become durable in the log.
#[inline]
pub(crate) fn resume_after_log(rafts: &[Group], snapshots: &mut Snapshots) {
    for writing in snapshots.writings.iter_mut().filter(|writing| writing.awaits_log) {
        writing.awaits_log = writing.index > rafts[writing.slot as usize].durable();
        snapshots.more |= !writing.awaits_log;
    }
}
