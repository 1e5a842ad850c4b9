//! Handling what the disk has completed: durable writes, the messages that waited for them, and cold reads.

use std::time::Duration;

use logdrive_wal::ReadError;

use super::catch_up::{is_paced, send_paced_entries};
use super::handler::LogHandler;
use super::repair::on_fetch_read;
use crate::base::errors::Fatal;
use crate::base::slot::SlotFlags;
use crate::consensus::announce::on_replica_durable;
use crate::consensus::prefetch::prefetch_leader;
use crate::consensus::step::{end_step, end_step_inline};
use crate::mutant;
use crate::owners::groups::Groups;
use crate::owners::log::LOG_RETRY;
use crate::owners::log::awaiting_durable::LocalNotice;
use crate::owners::log::cold_reads::ReadPurpose;
use crate::owners::log::read::FinishedRead;
use crate::owners::requests::proposal_queue::Milestone;
use crate::prefetch::AHEAD;

/// The delay before a failed read of the log is retried.
const READ_RETRY: Duration = Duration::from_secs(1);

impl LogHandler<'_> {
    /// Handles the log's completions. A poisoned log is fatal: nothing more is acknowledged.
    pub(crate) fn poll_log(&mut self) -> Result<(), Fatal> {
        self.parts
            .log
            .poll(self.parts.now)
            .map_err(|error| Fatal::LogPoisoned { core: self.parts.core_id.0, error })?;
        self.finish_cold_reads();
        self.poll_damage();
        let written = self.parts.log.wal().last_ticket();
        let durable =
            if mutant::DURABLE_WHEN_WRITTEN.on() { written } else { self.parts.log.wal().durable() };
        while let Some(write) = self.parts.log.pop_durable_write(durable) {
            if let Some(next) = self.parts.log.peek_write(AHEAD) {
                prefetch_leader(self.rafts, &self.parts.groups, next);
            }
            let (slot, epoch, last) = (write.slot, write.epoch, logdrive_shard::LogIndex(write.last));
            self.parts.requests.stamp_reads_behind_log(
                &self.parts.groups[slot],
                slot,
                &self.rafts[slot as usize],
            );
            self.rafts.step(self.parts, slot, |group, env| group.on_durable(env, epoch, last));
            let logged = self.rafts[slot as usize].durable();
            self.parts.requests.stamp_proposals(&self.parts.groups[slot], Milestone::Logged, logged);
            end_step_inline(self.parts, self.rafts, slot);
            if self.rafts[slot as usize].applicable_early() > self.parts.groups[slot].applied {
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
    pub(crate) fn release_deferred(&mut self) {
        let written = self.parts.log.wal().last_ticket();
        let durable = if mutant::VOUCHES_EARLY.on() { written } else { self.parts.log.wal().durable() };
        while let Some((slot, own)) = self.parts.release(durable) {
            match own {
                LocalNotice::Vote(term) => {
                    self.rafts.step(self.parts, slot, |group, env| group.on_vote_durable(env, term));
                    end_step(self.parts, self.rafts, slot);
                }
                LocalNotice::ReplicaCreated => on_replica_durable(self.parts, self.rafts, slot),
            }
        }
    }

    fn finish_cold_reads(&mut self) {
        while let Some(read) = self.parts.log.poll_read() {
            let (want, entries, result) = match read {
                FinishedRead::Cold { want, entries, result } => (want, entries, result),
                FinishedRead::ForFeed(done) if self.parts.rehoming.log_read == Some(done.token) => {
                    self.parts.rehoming.log_result = Some(done);
                    continue;
                }
                FinishedRead::ForFeed(done) => {
                    if let Some(done) = self.backup_handler().on_log_read(done) {
                        self.feed_handler().on_feed_read(done);
                    }
                    continue;
                }
                FinishedRead::ForPeer(done) => {
                    on_fetch_read(self.parts, done);
                    continue;
                }
            };
            self.parts.counters.cold_entries += entries;
            match (result, want.purpose) {
                (Ok(()), ReadPurpose::Send) if is_paced(self.rafts, &self.parts.settings, &want) => {
                    send_paced_entries(self.parts, self.rafts, want.slot)
                }
                (Ok(()), ReadPurpose::Send) => self.send_cold_entries(want.slot),
                (Ok(()), ReadPurpose::Apply) => continue_apply(&mut self.parts.groups, want.slot),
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
            if !is_paced(self.rafts, &self.parts.settings, &want) && self.parts.log.end_pause(want.slot) {
                self.send_cold_entries(want.slot);
            }
        }
        while let Some((slot, purpose)) = self.parts.log.pop_read_retry(self.parts.now) {
            match purpose {
                ReadPurpose::Send => self.send_cold_entries(slot),
                ReadPurpose::Apply => continue_apply(&mut self.parts.groups, slot),
            }
        }
    }

    /// The log lacks an entry that a group asked for. Usually it was compacted or replaced meanwhile, and the group decides again at
    /// once. But an evicted entry that still waits for space appears only when there is room, so retrying at once would spin.
    fn on_entry_not_found(&mut self, slot: u32, index: u64, purpose: ReadPurpose) {
        let group = &self.rafts[slot as usize];
        if (group.first_index().0..=group.last_index().0).contains(&index) {
            return self.parts.log.retry_read_at(self.parts.now.after(LOG_RETRY), slot, purpose);
        }
        match purpose {
            ReadPurpose::Send => self.send_cold_entries(slot),
            ReadPurpose::Apply => continue_apply(&mut self.parts.groups, slot),
        }
    }

    /// Lets a group send the cold entries that were read for it, or ask for them again.
    fn send_cold_entries(&mut self, slot: u32) {
        self.parts.log.begin_cold_send();
        self.rafts.step(self.parts, slot, |group, env| group.on_entries_loaded(env));
        end_step(self.parts, self.rafts, slot);
        self.parts.log.end_cold_send(&mut self.parts.groups[slot], slot);
    }
}

fn continue_apply(groups: &mut Groups, slot: u32) {
    groups[slot].flags.clear(SlotFlags::READING_TO_APPLY);
    groups.queue_apply(slot);
}
