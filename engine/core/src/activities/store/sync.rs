//! Syncing a machine on disk, cutting the log up to there, and deleting the files that nobody needs.

use std::time::Duration;

use logdrive_shard::{LogIndex, Moment, NodeId};

use super::damage::{resumes_from_store, stop_on_disk};
use super::handler::StoreHandler;
use crate::activities::snapshots::queries::{ASK_AFTER, heartbeats, refused_transfers};
use crate::activities::snapshots::queue::{answer_waiters, fail_waiters};
use crate::base::slot::SlotFlags;
use crate::mutant;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::snapshots::Snapshots;

/// How many groups lose their old trailing entries after one sync, which bounds the records that this adds to a batch.
const EXPIRED_PER_SYNC: u64 = 1_024;
/// A core is busy if its log grows by this much in one interval between syncs, but by less than its budget divided by this.
const BUSY_BYTES_MIN: u64 = 1 << 20;
const BUSY_BUDGET_DIVISOR: u64 = 32;
/// The least time between two sweeps that delete files for room. The next offer writes such a file again, and the room may not suffice.
const GIVE_WAY_INTERVAL: Duration = Duration::from_secs(30);

impl StoreHandler<'_> {
    /// Starts a group that the store holds up to `stored`. If recovery got further, it has found a newer file.
    pub(super) fn start_from_store(&mut self, slot: u32, stored: LogIndex) {
        self.backend.group(slot).replays_until = self.rafts[slot as usize].last_index();
        let applied = self.parts.groups[slot].applied;
        let state = &mut self.snapshots.groups[slot as usize];
        if state.index > LogIndex(0) {
            self.snapshots.stored.files.insert(slot, state.index);
        }
        (state.index, state.log_bytes) = (applied, 0);
        self.snapshot_handler().cut_skipped_damage(slot);
        if applied > stored {
            let wanted = (self.parts.groups.id(slot), self.parts.log.generation(slot).number(), applied);
            let file = self
                .snapshots
                .store
                .snapshots()
                .find(|file| (file.group, file.life, file.index) == wanted)
                .cloned();
            self.begin_restore(slot, file.expect("recovery has just verified it"));
        }
    }

    pub(crate) fn poll_store_work(&mut self) {
        self.poll_exports();
        self.begin_queued_exports();
        self.sweep_files();
        let stored = &mut self.snapshots.stored;
        if stored.syncing.is_some()
            || stored.sync_due.take_if(|due| *due <= self.parts.now).is_none()
            || self.puts_sync_off()
        {
            return;
        }
        let stored = &mut self.snapshots.stored;
        let covered = std::mem::take(&mut stored.unsynced).into_iter().filter_map(|slot| {
            let (hot, state) = (&mut self.parts.groups[slot], &mut self.snapshots.groups[slot as usize]);
            state.log_bytes += u64::from(std::mem::take(&mut hot.uncounted_bytes));
            // A start cannot build on a record without a configuration, so that log stays whole.
            (!state.membership.is_empty()).then_some((slot, (hot.applied, state.log_bytes)))
        });
        stored.syncing = Some(covered.collect());
        self.backend.on_disk().begin_sync(self.parts.now, self.parts.settings.disk_stall);
    }

    /// Call it when a sync is due. Fewer syncs save a busy store writes, and the log has all that it could lose.
    fn puts_sync_off(&mut self) -> bool {
        let (now, stored, disk) = (self.parts.now, &mut self.snapshots.stored, self.backend.on_disk());
        let period @ 1.. = disk.store.settings().busy_sync_interval.as_nanos() as u64 else { return false };
        let (end, budget) = (self.parts.log.wal().durable_end(), self.parts.log.wal().space().budget_bytes);
        let grown = end.saturating_sub(std::mem::replace(&mut stored.log_end_bytes, end));
        let is_busy = (BUSY_BYTES_MIN..budget / BUSY_BUDGET_DIVISOR).contains(&grown);
        if !std::mem::take(&mut stored.is_sync_awaited) && is_busy && now < stored.busy_sync_due {
            stored.sync_due = Some(now.after(disk.sync_interval()).min(stored.busy_sync_due));
            return true;
        }
        // The cores of a node share their store, so they sync together. Nodes that share a machine take turns.
        let phase = (now.0 + u64::from(disk.owner.node.0 % 3) * period / 3) % period;
        stored.busy_sync_due = Moment(now.0 + period - phase);
        false
    }

    pub(crate) fn on_store_synced(&mut self, run: u64, result: Result<(), Failure>) {
        self.backend.on_disk().end_sync(&mut self.parts.problems, run);
        for (slot, (index, log_bytes)) in self.snapshots.stored.syncing.take().unwrap_or_default() {
            if let Err(why) = &result {
                stop_on_disk(self.parts, self.rafts, self.backend, slot, why.clone());
                fail_waiters(&mut self.parts.requests, self.snapshots, slot);
                continue;
            }
            if !self.is_covered_by_sync(slot, run) {
                // No later sync covers a stopped group.
                if self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
                    fail_waiters(&mut self.parts.requests, self.snapshots, slot);
                }
                continue;
            }
            let index = if mutant::SYNC_COVERS_LATER.on() { self.parts.groups[slot].applied } else { index };
            if !self.snapshots.uses_slot(slot) {
                self.parts.problems.set_snapshot_failure(slot, None);
            }
            let state = &mut self.snapshots.groups[slot as usize];
            state.log_bytes = state.log_bytes.saturating_sub(log_bytes);
            if index > state.index {
                state.entry_bytes = log_bytes / (index.0 - state.index.0);
                (state.index, state.at) = (index, self.parts.now);
            }
            self.snapshot_handler().compact_log(slot);
            self.snapshot_handler().update_backpressure(slot);
            answer_waiters(&mut self.parts.requests, self.snapshots, slot, Ok(index));
        }
        self.expire_trailing_entries();
    }

    /// Cuts the logs of groups that write seldom. Their few entries would keep every later segment, which a start has to read.
    fn expire_trailing_entries(&mut self) {
        let (limit, end) = (self.backend.on_disk().trailing_log_bytes(), self.parts.log.wal().durable_end());
        if end < self.snapshots.stored.next_expiry_bytes.max(limit) {
            return;
        }
        self.parts.log.expire_ended_logs(&self.parts.groups, limit);
        let cuts_before = self.snapshots.counters.logs_cut;
        for slot in 0..self.rafts.len() as u32 {
            let is_stopped = self.parts.groups[slot].flags.has(SlotFlags::STOPPED);
            let older_than = |bytes| self.parts.log.last_entry_older_than(&self.parts.groups, slot, bytes);
            // Cutting to half the limit leaves the group alone for a while. Change feeds and peers may still need the rest.
            let Some(old) = older_than(limit).filter(|_| !is_stopped).and_then(|_| older_than(limit / 2))
            else {
                continue;
            };
            if self.snapshots.counters.logs_cut - cuts_before == EXPIRED_PER_SYNC {
                return;
            }
            let held = self.snapshot_handler().retained_for_transfers(slot, false);
            let index = self.snapshots.groups[slot as usize].index.min(held).min(old);
            self.snapshot_handler().cut_log(slot, index, 0);
        }
        self.snapshots.stored.next_expiry_bytes = end.saturating_add(limit / 16);
    }

    fn sweep_files(&mut self) {
        if self.snapshots.stored.files.is_empty() || self.parts.now < self.snapshots.stored.next_sweep {
            return;
        }
        self.snapshots.stored.next_sweep = self.parts.now.after(heartbeats(&self.parts.config, ASK_AFTER));
        let (now, stored) = (self.parts.now, &mut self.snapshots.stored);
        let count = self.backend.on_disk().store.recoveries_without_room();
        let lacks_room = std::mem::replace(&mut stored.recoveries_without_room, count) != count;
        let makes_room = lacks_room && now >= stored.keeps_offers_until;
        let mut files = std::mem::take(&mut stored.files);
        files.retain(|&slot, _| {
            let gives_way = makes_room && self.are_files_in_vain(slot);
            if self.needs_files(slot) || (self.may_send_files(slot) && !gives_way) {
                return true;
            }
            if gives_way {
                self.snapshots.stored.keeps_offers_until = now.after(GIVE_WAY_INTERVAL);
            }
            !self.delete_files(slot)
        });
        assert!(
            self.snapshots.stored.files.is_empty(),
            "files appeared during a sweep: {}",
            self.snapshots.stored.files.len()
        );
        self.snapshots.stored.files = files;
    }

    fn needs_files(&self, slot: u32) -> bool {
        // The file of a failed restore is the only copy of the state on this node. Any other may take the room that the group waits for.
        (self.parts.groups[slot].flags.has(SlotFlags::STOPPED) && !resumes_from_store(self.backend, slot))
            || self.parts.problems.is_restoring(slot)
            || self.snapshots.stored.exports.contains_key(&slot)
            || self.snapshots.works_on_slot(slot)
            || self.snapshots.pins.needs_file(slot)
    }

    /// Whether all who need a group's file have refused it, or need a newer one that cannot be written. Either can last, so these files give
    /// way to a group that waits for room.
    fn are_files_in_vain(&self, slot: u32) -> bool {
        let (group, life) = (self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let Ok(Some(newest)) = self.snapshots.store.newest(group, life) else { return false };
        let members = (slot, NodeId(0))..=(slot, NodeId(u32::MAX));
        let (transfers, raft) = (&self.snapshots.transfers, &self.rafts[slot as usize]);
        let has_refused = |of| transfers.refused.get(of).is_some_and(|refusal| refusal.term == raft.term());
        let has_failed = self.parts.problems.has_snapshot_failed(slot);
        let is_too_old = |at_least| newest.index < at_least || newest.index.next() < raft.first_index();
        (has_failed || transfers.refused.range(members.clone()).any(|(of, _)| has_refused(of)))
            && (transfers.queue.range(members))
                .all(|(of, waiting)| has_refused(of) || (has_failed && is_too_old(waiting.wanted.at_least)))
    }

    fn may_send_files(&self, slot: u32) -> bool {
        self.snapshots.uses_slot(slot) || refused_transfers(self.rafts, self.snapshots, slot).next().is_some()
    }

    /// Deletes the files that the store has caught up with. Returns false if one is still being read.
    fn delete_files(&mut self, slot: u32) -> bool {
        let of = (self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let (state, store) = (&mut self.snapshots.groups[slot as usize], &mut self.snapshots.store);
        let covered =
            store.snapshots().filter(|file| (file.group, file.life) == of && file.index <= state.index);
        let covered: Vec<_> = covered.map(|file| file.id).collect();
        (state.file_bytes, self.snapshots.more) = (0, true);
        covered.into_iter().all(|file| store.remove(file))
    }
}

/// Has a sync begin by `due`, although nothing was applied.
pub(crate) fn probe_store_by(snapshots: &mut Snapshots, due: Moment) {
    snapshots.stored.sync_due.get_or_insert(due);
}
