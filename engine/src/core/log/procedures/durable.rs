//! Handling what the disk has completed: durable writes, the messages that waited for them, and cold reads.

use std::time::Duration;

use logdrive_wal::{Disk, ReadError};

use crate::api::StateMachine;
use crate::core::base::errors::Fatal;
use crate::core::base::slot::SlotFlags;
use crate::core::log::LOG_RETRY;
use crate::core::log::awaiting_durable::LocalNotice;
use crate::core::log::cold_reads::ReadPurpose;
use crate::core::log::read::FinishedRead;
use crate::core::state::Core;
use crate::mutant;
use crate::prefetch::AHEAD;

/// The delay before a failed read of the log is retried.
const READ_RETRY: Duration = Duration::from_secs(1);

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Handles the log's completions. A poisoned log is fatal: nothing more is acknowledged.
    pub(in crate::core) fn poll_log(&mut self) -> Result<(), Fatal> {
        self.parts.log.poll(self.parts.now).map_err(|error| Fatal::LogPoisoned { core: self.id.0, error })?;
        self.finish_cold_reads();
        self.poll_damage();
        let written = self.parts.log.wal().last_ticket();
        let durable =
            if mutant::DURABLE_WHEN_WRITTEN.on() { written } else { self.parts.log.wal().durable() };
        while let Some(write) = self.parts.log.pop_durable_write(durable) {
            if let Some(next) = self.parts.log.peek_write(AHEAD) {
                self.prefetch_leader(next);
            }
            let (slot, epoch, last) = (write.slot, write.epoch, logdrive_shard::LogIndex(write.last));
            self.step(slot, |group, env| group.on_durable(env, epoch, last));
            self.end_step_inline(slot);
            if self.raft[slot as usize].applicable() > self.parts.groups[slot].applied {
                self.parts.groups.queue_apply(slot);
            }
        }
        self.release_deferred();
        if self.parts.log.has_unwritten() {
            self.parts.log.retry_unwritten(&mut self.parts.groups, self.parts.now, self.parts.me);
        }
        Ok(())
    }

    /// Delivers the deferred messages whose writes are durable.
    pub(in crate::core) fn release_deferred(&mut self) {
        let written = self.parts.log.wal().last_ticket();
        let durable = if mutant::VOUCHES_EARLY.on() { written } else { self.parts.log.wal().durable() };
        while let Some((slot, own)) = self.parts.release(durable) {
            match own {
                LocalNotice::Vote(term) => {
                    self.step(slot, |group, env| group.on_vote_durable(env, term));
                    self.end_step(slot);
                }
                LocalNotice::ReplicaCreated => self.on_replica_durable(slot),
            }
        }
    }

    fn finish_cold_reads(&mut self) {
        while let Some(read) = self.parts.log.poll_read() {
            let (want, entries, result) = match read {
                FinishedRead::Cold { want, entries, result } => (want, entries, result),
                FinishedRead::ForFeed(done) => {
                    self.on_feed_read(done);
                    continue;
                }
                FinishedRead::ForPeer(done) => {
                    self.on_fetch_read(done);
                    continue;
                }
            };
            self.parts.counters.cold_entries += entries;
            match (result, want.purpose) {
                (Ok(()), ReadPurpose::Send) if self.is_paced(&want) => self.send_paced_entries(want.slot),
                (Ok(()), ReadPurpose::Send) => self.send_cold_entries(want.slot),
                (Ok(()), ReadPurpose::Apply) => self.continue_apply(want.slot),
                (Err(ReadError::NotFound { index }), purpose) => {
                    self.on_entry_not_found(want.slot, index, purpose)
                }
                (Err(error), purpose) => {
                    let slot = want.slot;
                    let group = self.parts.groups.id(slot);
                    // Damage is already being repaired.
                    if !matches!(error, ReadError::Damaged { .. }) {
                        tracing::error!(%group, %error, "reading the log failed");
                    }
                    self.parts.log.retry_read_at(self.parts.now.after(READ_RETRY), slot, purpose);
                }
            }
        }
        while let Some(want) = self.parts.log.pop_asked_in_pause() {
            // A group has only one read at a time, and commits may depend on a voter that waits behind a learner.
            if !self.is_paced(&want) && self.parts.log.end_pause(want.slot) {
                self.send_cold_entries(want.slot);
            }
        }
        while let Some((slot, purpose)) = self.parts.log.pop_read_retry(self.parts.now) {
            match purpose {
                ReadPurpose::Send => self.send_cold_entries(slot),
                ReadPurpose::Apply => self.continue_apply(slot),
            }
        }
    }

    /// The log lacks an entry that a group asked for. Usually it was compacted or replaced meanwhile, and the group decides again at
    /// once. But an evicted entry that still waits for space appears only when there is room, so retrying at once would spin.
    fn on_entry_not_found(&mut self, slot: u32, index: u64, purpose: ReadPurpose) {
        let group = &self.raft[slot as usize];
        if (group.first_index().0..=group.last_index().0).contains(&index) {
            return self.parts.log.retry_read_at(self.parts.now.after(LOG_RETRY), slot, purpose);
        }
        match purpose {
            ReadPurpose::Send => self.send_cold_entries(slot),
            ReadPurpose::Apply => self.continue_apply(slot),
        }
    }

    /// Lets a group send the cold entries that were read for it, or ask for them again.
    fn send_cold_entries(&mut self, slot: u32) {
        self.parts.log.begin_cold_send();
        self.step(slot, |group, env| group.on_entries_loaded(env));
        self.end_step(slot);
        self.parts.log.end_cold_send(&mut self.parts.groups[slot], slot);
    }

    fn continue_apply(&mut self, slot: u32) {
        self.parts.groups[slot].flags.clear(SlotFlags::READING_TO_APPLY);
        self.parts.groups.queue_apply(slot);
    }
}
