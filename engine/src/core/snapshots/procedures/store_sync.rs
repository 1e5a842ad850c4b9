//! Syncing a machine on disk, cutting the log up to there, and deleting the files that nobody needs.

use logdrive_shard::{LogIndex, Moment, NodeId};
use logdrive_wal::Disk;

use super::send::ASK_AFTER;
use crate::api::{Error, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::disk::worker::failure::Failure;
use crate::core::disk::worker::job::Work;
use crate::core::state::Core;
use crate::mutant;

/// How many groups lose their old trailing entries after one sync, which bounds the records that this adds to a batch.
const EXPIRED_PER_SYNC: u64 = 1_024;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Starts a group that the store holds up to `stored`. If recovery got further, it has found a newer file.
    pub(in crate::core) fn start_from_store(&mut self, slot: u32, stored: LogIndex) {
        let applied = self.parts.groups[slot].applied;
        let state = &mut self.snapshots.groups[slot as usize];
        if state.index > LogIndex(0) {
            self.snapshots.stored.files.insert(slot, state.index);
        }
        (state.index, state.log_bytes) = (applied, 0);
        self.cut_skipped_damage(slot);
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

    /// The applied configuration; empty if there is none.
    pub(in crate::core) fn applied_membership_bytes(&self, slot: u32) -> Vec<u8> {
        let membership = &self.snapshots.groups[slot as usize].membership;
        if membership.is_empty() { Vec::new() } else { membership.encode() }
    }

    pub(in crate::core) fn applied_membership_index(&self, slot: u32) -> LogIndex {
        self.snapshots.groups[slot as usize].membership_index
    }

    /// A group has gone back to `index`, so no earlier sync or export vouches for more.
    pub(in crate::core) fn forget_syncs_after(&mut self, slot: u32, index: LogIndex) {
        self.end_export(slot);
        if let Some(syncing) = &mut self.snapshots.stored.syncing {
            syncing.remove(&slot);
        }
        let state = &mut self.snapshots.groups[slot as usize];
        (state.index, state.log_bytes) = (state.index.min(index), 0);
    }

    /// Includes a group in a sync that begins by `due`, or after the one in flight.
    pub(in crate::core) fn sync_store_by(&mut self, slot: u32, due: Moment) {
        let stored = &mut self.snapshots.stored;
        stored.unsynced.insert(slot);
        stored.sync_due = Some(stored.sync_due.map_or(due, |known| known.min(due)));
    }

    pub(in crate::core) fn has_too_much_unsynced(&self, slot: u32) -> bool {
        self.snapshots.groups[slot as usize].log_bytes >= self.parts.settings.snapshots.group_log_bytes_max
    }

    pub(in crate::core) fn next_store_work(&self) -> Moment {
        let stored = &self.snapshots.stored;
        let sync = stored.sync_due.filter(|_| stored.syncing.is_none()).unwrap_or(Moment::NEVER);
        if stored.files.is_empty() { sync } else { sync.min(stored.next_sweep) }
    }

    pub(in crate::core) fn poll_store_work(&mut self) {
        self.poll_exports();
        self.sweep_files();
        let stored = &mut self.snapshots.stored;
        if stored.syncing.is_some() || stored.sync_due.take_if(|due| *due <= self.parts.now).is_none() {
            return;
        }
        let covered = std::mem::take(&mut stored.unsynced).into_iter().filter_map(|slot| {
            let (hot, state) = (&mut self.parts.groups[slot], &mut self.snapshots.groups[slot as usize]);
            state.log_bytes += u64::from(std::mem::take(&mut hot.uncounted_bytes));
            // A start cannot build on a record without a configuration, so that log stays whole.
            (!state.membership.is_empty()).then_some((slot, (hot.applied, state.log_bytes)))
        });
        stored.syncing = Some(covered.collect());
        self.on_disk().submit(Work::Sync(0, Ok(())));
    }

    pub(in crate::core) fn on_store_synced(&mut self, run: u64, result: Result<(), Failure>) {
        self.note_store_run(run);
        for (slot, (index, log_bytes)) in self.snapshots.stored.syncing.take().unwrap_or_default() {
            if let Err(why) = &result {
                self.stop_on_disk(slot, why.clone());
                self.answer_waiters(slot, Err(Error::SnapshotFailed));
                continue;
            }
            if !self.is_covered_by_sync(slot, run) {
                continue;
            }
            let index = if mutant::SYNC_COVERS_LATER.on() { self.parts.groups[slot].applied } else { index };
            let needs_snapshot = self.snapshots.uses_slot(slot);
            let state = &mut self.snapshots.groups[slot as usize];
            state.failure.take_if(|_| !needs_snapshot);
            state.log_bytes = state.log_bytes.saturating_sub(log_bytes);
            if index > state.index {
                state.entry_bytes = log_bytes / (index.0 - state.index.0);
                (state.index, state.at) = (index, Some(self.parts.now));
            }
            self.compact_log(slot);
            self.update_backpressure(slot);
            self.answer_waiters(slot, Ok(index));
        }
        self.expire_trailing_entries();
    }

    /// Cuts the logs of groups that write seldom. Their few entries would keep every later segment, which a start has to read.
    fn expire_trailing_entries(&mut self) {
        let (limit, end) = (self.on_disk().trailing_log_bytes(), self.parts.log.wal().durable_end());
        if end < self.snapshots.stored.next_expiry_bytes.max(limit) {
            return;
        }
        let cuts_before = self.snapshots.counters.logs_cut;
        for slot in 0..self.raft.len() as u32 {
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
            let held = self.retained_for_transfers(slot, false);
            self.cut_log(slot, self.snapshots.groups[slot as usize].index.min(held).min(old), 0);
        }
        self.snapshots.stored.next_expiry_bytes = end.saturating_add(limit / 16);
    }

    /// The index after which entries stay for peers. A snapshot of a large state costs far more than entries do, so those for a lagging
    /// member stay until the log is half full, and then up to the group's share.
    /// `is_asked`: the log has asked for old entries.
    pub(super) fn retained_on_disk(&self, slot: u32, is_asked: bool) -> Option<LogIndex> {
        self.disk.as_ref()?;
        if self.is_store_damaged(slot) && (!is_asked || self.is_getting_snapshot(slot)) {
            // The snapshot that replaces the state may be older than it.
            return Some(LogIndex(0));
        }
        let is_awaited = self
            .snapshots
            .transfers
            .queue
            .range((slot, NodeId(0))..=(slot, NodeId(u32::MAX)))
            .next()
            .is_some();
        let exported = self.snapshots.stored.files.get(&slot).copied().filter(|_| is_awaited);
        let (raft, wal) = (&self.raft[slot as usize], self.parts.log.wal());
        // This is 0 while a member is disconnected.
        let matched = LogIndex(raft.needed_from().0 - 1);
        let half = wal.entry_bytes_max() / 2;
        let sharers = if wal.space().used_bytes < half { 1 } else { self.raft.len() as u64 };
        let share = (half / sharers).min(self.parts.settings.snapshots.group_log_bytes_max);
        let keeps = !is_asked && self.bytes_after(slot, matched) < share;
        exported.into_iter().chain(keeps.then_some(matched)).min()
    }

    /// Drops the work for a group whose state is discarded or replaced.
    pub(in crate::core) fn cancel_store_work(&mut self, slot: u32) {
        self.end_restore(slot);
        self.end_export(slot);
        let stored = &mut self.snapshots.stored;
        stored.unsynced.remove(&slot);
        stored.files.remove(&slot);
        if let Some(syncing) = &mut stored.syncing {
            syncing.remove(&slot);
        }
    }

    fn sweep_files(&mut self) {
        if self.snapshots.stored.files.is_empty() || self.parts.now < self.snapshots.stored.next_sweep {
            return;
        }
        self.snapshots.stored.next_sweep = self.parts.now.after(self.heartbeats(ASK_AFTER));
        let mut files = std::mem::take(&mut self.snapshots.stored.files);
        files.retain(|&slot, _| self.needs_files(slot) || !self.delete_files(slot));
        self.snapshots.stored.files = files;
    }

    fn needs_files(&self, slot: u32) -> bool {
        // The file of a failed restore is the only copy of the state on this node.
        self.parts.groups[slot].flags.has(SlotFlags::STOPPED)
            || self.is_restoring(slot)
            || self.snapshots.stored.exports.contains_key(&slot)
            || self.snapshots.uses_slot(slot)
            || self.refused_transfers(slot).next().is_some()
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
