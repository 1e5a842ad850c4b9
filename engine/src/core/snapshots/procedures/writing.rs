//! Writing a frozen state to a durable file, and compacting the log afterwards.

use logdrive_shard::LogIndex;
use logdrive_wal::Disk;

use super::triggers::COMPACTION_RETRY;
use crate::api::{Error, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::snapshots::Snapshots;
use crate::core::snapshots::jobs::{SliceProgress, Writing};
use crate::core::state::Core;
use crate::snapshot::{SnapshotMeta, WriteId};

impl<D: Disk, M: StateMachine> Snapshots<D, M> {
    pub(super) fn writing(&self, write: WriteId) -> Option<usize> {
        self.writings.iter().position(|writing| writing.write == write)
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Freezes a group's state and begins its file, if there is anything new.
    pub(super) fn begin_snapshot(&mut self, slot: u32) {
        let at = slot as usize;
        let applied = self.parts.groups[slot].applied;
        let state = &self.snapshots.groups[at];
        if self.is_child_at_risk(slot, state.membership_index, &state.membership) {
            self.snapshots.groups[at].awaits_split = true;
            return;
        }
        if state.is_busy || self.guard.is_behind(slot) {
            return;
        }
        let term = self.raft[at].term_at(applied);
        let (Some(term), true) = (term, applied > state.index && !state.membership.is_empty()) else {
            // There is nothing new, but the log may still need compacting.
            self.compact_log(slot);
            let newest = self.snapshots.groups[at].index;
            let is_newest = newest >= applied;
            return self
                .answer_waiters(slot, if is_newest { Ok(newest) } else { Err(Error::SnapshotFailed) });
        };
        if self.disk.is_some() {
            return self.sync_store_by(slot, self.parts.now);
        }
        let meta = SnapshotMeta {
            group: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).number(),
            index: applied,
            term,
            membership_index: state.membership_index,
            membership: state.membership.encode(),
            sessions: self.sessions.encoded(slot),
        };
        let (state_bytes, file_bytes) = (self.machine.state_bytes(slot), self.next_file_bytes(slot));
        let write = match self.snapshots.store.begin_write(meta, file_bytes.min(state_bytes)) {
            Ok(write) => write,
            Err(error) => return self.on_snapshot_failed(slot, &error.to_string()),
        };
        let state = &mut self.snapshots.groups[at];
        (state.is_busy, state.frozen_bytes) = (true, state_bytes);
        let log_bytes = state.log_bytes;
        self.snapshots.writings.push(Writing {
            slot,
            view: Some(self.machine.freeze(slot)),
            is_streaming: false,
            write,
            index: applied,
            log_bytes,
            uncounted_bytes: u64::from(self.parts.groups[slot].uncounted_bytes),
            rest: Vec::new(),
            from: 0,
            is_stuck: false,
            is_finished: false,
        });
        self.snapshots.counters.begun += 1;
    }

    /// Hands the next bytes of a frozen state to the store.
    pub(super) fn write_step(&mut self, at: usize, bytes_max: usize) -> SliceProgress {
        let (snapshots, machine) = (&mut self.snapshots, &mut self.machine);
        let writing = &mut snapshots.writings[at];
        if writing.from == writing.rest.len()
            && let Some(mut view) = writing.view.take()
        {
            writing.rest.clear();
            writing.from = 0;
            let rest = &mut writing.rest;
            match self.guard.call_read_only(|| machine.write_view(&mut view, bytes_max, rest)) {
                Ok(true) => machine.release(view),
                Ok(false) => writing.view = Some(view),
                Err(message) => {
                    machine.release(view);
                    let write = writing.write;
                    self.on_write_failed(at, &format!("the state machine panicked: {message}"));
                    // The write was aborted, and nothing waits for its result.
                    let _ = self.snapshots.store.abort(write);
                    return SliceProgress::Over;
                }
            }
        }
        snapshots.more = true;
        let written = snapshots.store.write(writing.write, &writing.rest[writing.from..]);
        // If it failed, the store says so with an event.
        let Ok(taken) = written else {
            writing.is_finished = true;
            return SliceProgress::Over;
        };
        writing.from += taken;
        writing.is_stuck = writing.from < writing.rest.len();
        if !writing.is_stuck && writing.view.is_none() && !writing.is_streaming {
            writing.is_finished = true;
            // As above.
            let _ = snapshots.store.finish(writing.write);
        }
        if writing.wants_slice() { SliceProgress::Done(taken as u64) } else { SliceProgress::Over }
    }

    /// The file is durable under its name.
    pub(super) fn on_written(&mut self, at: usize) {
        let writing = self.snapshots.writings.swap_remove(at);
        let (slot, index) = (writing.slot, writing.index);
        let at = slot as usize;
        let newest =
            self.snapshots.store.newest(self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let file_bytes = newest.ok().flatten().map_or(0, |header| header.file_bytes());
        self.snapshots.counters.written += 1;
        self.snapshots.failures.clear();
        let state = &mut self.snapshots.groups[at];
        state.is_busy = false;
        state.failure = None;
        if index > state.index {
            let entries = index.0 - state.index.0;
            state.entry_bytes = (writing.log_bytes + writing.uncounted_bytes) / entries;
            (state.index, state.file_bytes, state.at) = (index, file_bytes, Some(self.parts.now));
            state.log_bytes = state.log_bytes.saturating_sub(writing.log_bytes);
            state.measured = Some((index, state.frozen_bytes));
            state.peak_bytes = state.frozen_bytes;
        }
        self.compact_log(slot);
        self.maybe_log_full(slot);
        self.answer_waiters(slot, Ok(index));
    }

    /// Lets the group accept proposals again if its log is below the limit. Otherwise requests another snapshot.
    fn maybe_log_full(&mut self, slot: u32) {
        if self.disk.is_some() {
            return self.update_backpressure(slot);
        }
        let at = slot as usize;
        if self.snapshots.groups[at].log_bytes < self.parts.settings.snapshots.group_log_bytes_max {
            self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
        } else {
            self.want_snapshot(slot, true);
        }
    }

    /// Discards the entries that a durable snapshot covers, except the last ones, which followers may need.
    pub(super) fn compact_log(&mut self, slot: u32) {
        let at = slot as usize;
        // A member that receives a snapshot needs the entries after it.
        let held = self.retained_for_transfers(slot, self.snapshots.groups[at].under_pressure);
        let settings = &self.parts.settings.snapshots;
        let state = &mut self.snapshots.groups[at];
        let trailing = match std::mem::take(&mut state.under_pressure) {
            true => 0,
            false => {
                settings.keep_trailing_entries.min(settings.keep_trailing_bytes / state.entry_bytes.max(1))
            }
        };
        let upto = state.index.min(held);
        self.cut_log(slot, upto, trailing);
    }

    /// Discards the entries up to `trailing` before `upto`, which a durable snapshot covers.
    pub(super) fn cut_log(&mut self, slot: u32, upto: LogIndex, trailing: u64) {
        let at = slot as usize;
        let Some(index) = self.raft[at].compactable(upto, trailing) else {
            if trailing == 0 {
                self.cut_skipped_entries(slot, upto);
            }
            return;
        };
        let state = &mut self.snapshots.groups[at];
        if let Err(error) = self.parts.log.compact(slot, index) {
            if self.snapshots.uncompacted.is_empty() && !self.snapshots.compaction_failure_logged {
                tracing::warn!(group = %self.parts.groups.id(slot), %error, "cannot compact logs after snapshots; will keep retrying");
                self.snapshots.compaction_failure_logged = true;
            }
            state.under_pressure = trailing == 0;
            if !std::mem::replace(&mut state.is_uncompacted, true) {
                self.snapshots.uncompacted.push(slot);
            }
            self.snapshots.next_compaction = self.parts.now.after(COMPACTION_RETRY);
            return;
        }
        self.raft[at].compacted(index);
        self.sessions.skipped.forget_until(slot, index.0);
        self.parts.log.release_cached(&mut self.parts.groups[slot], index.next());
        self.snapshots.counters.logs_cut += 1;
    }

    /// Discards the entries up to `upto` that are still on the disk, although Raft's log began after them at the start. If one is
    /// damaged, nothing else ends its repair or frees its segment.
    pub(super) fn cut_skipped_entries(&mut self, slot: u32, upto: LogIndex) {
        let index = upto.min(LogIndex(self.raft[slot as usize].first_index().0 - 1));
        let stored = self.parts.log.wal().entries(self.parts.groups[slot].stream);
        if stored.is_some_and(|(first, _)| first <= index.0)
            && !self.dynamic.is_log_untouched(slot)
            && let Err(error) = self.parts.log.compact(slot, index)
        {
            // The log, or the repair, asks again.
            tracing::debug!(group = %self.parts.groups.id(slot), %error, "cannot compact the log yet");
        }
    }

    pub(super) fn retry_compactions(&mut self) {
        if self.parts.now < self.snapshots.next_compaction {
            return;
        }
        self.snapshots.next_compaction = logdrive_shard::Moment::NEVER;
        let mut slots = std::mem::take(&mut self.snapshots.uncompacted);
        while let Some(slot) = slots.pop() {
            self.snapshots.groups[slot as usize].is_uncompacted = false;
            self.compact_log(slot);
            if !self.snapshots.uncompacted.is_empty() {
                // If one compaction was refused, the others would be too.
                break;
            }
        }
        self.snapshots.uncompacted.append(&mut slots);
        self.snapshots.compaction_failure_logged &= !self.snapshots.uncompacted.is_empty();
    }

    pub(super) fn on_write_failed(&mut self, at: usize, why: &str) {
        let writing = self.snapshots.writings.swap_remove(at);
        writing.view.into_iter().for_each(|view| self.machine.release(view));
        self.snapshots.groups[writing.slot as usize].is_busy = false;
        self.on_snapshot_failed(writing.slot, why);
    }

    /// Schedules a failed snapshot to be retried. Consensus is not affected.
    pub(super) fn on_snapshot_failed(&mut self, slot: u32, why: &str) {
        tracing::error!(
            group = %self.parts.groups.id(slot),
            why,
            "could not write a snapshot; will retry after a pause. The group continues, and its log grows up to the per-group \
             limit"
        );
        self.snapshots.counters.failed += 1;
        self.snapshots.failures.add(self.parts.now);
        self.snapshots.groups[slot as usize].failure = Some(why.into());
        self.answer_waiters(slot, Err(Error::SnapshotFailed));
        self.want_snapshot(slot, false);
        self.maybe_misplaced(slot);
    }

    /// Cancels the snapshot being written, because the group's state is being replaced.
    pub(super) fn abandon_writing(&mut self, slot: u32) {
        let Some(at) = self.snapshots.writings.iter().position(|writing| writing.slot == slot) else {
            return;
        };
        let writing = self.snapshots.writings.swap_remove(at);
        if let Some(view) = self.abandon(writing) {
            self.machine.release(view);
        }
    }

    /// Aborts a write, and returns its frozen view.
    pub(super) fn abandon(&mut self, writing: Writing<M::View>) -> Option<M::View> {
        self.snapshots.groups[writing.slot as usize].is_busy = false;
        // The write may have ended already.
        let _ = self.snapshots.store.abort(writing.write);
        writing.view
    }

    /// Answers the requests that wait for a snapshot of the group. Those that need a later one keep waiting.
    pub(super) fn answer_waiters(&mut self, slot: u32, result: Result<LogIndex, Error>) {
        for waiter in std::mem::take(&mut self.snapshots.groups[slot as usize].waiters) {
            if result.is_ok_and(|index| index < waiter.index) {
                self.snapshots.groups[slot as usize].waiters.push(waiter);
            } else {
                self.answer_snapshot(waiter, result);
            }
        }
        if !self.snapshots.groups[slot as usize].waiters.is_empty() {
            self.want_snapshot(slot, true);
        }
    }
}
