//! Handling what the disk has completed: durable writes, the messages that waited for them, and cold reads.

use std::time::Duration;

use logdrive_wal::ReadError;

use super::catch_up::{is_paced, send_paced_entries};
use super::repair::{on_fetch_read, poll_damage};
use crate::activities::apply::changes::on_feed_read;
use crate::activities::backup::entries::on_log_read;
use crate::activities::groups::prefetch::prefetch_leader;
use crate::activities::lifecycle::announce::on_replica_durable;
use crate::base::errors::Fatal;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::mutant;
use crate::owners::groups::Groups;
use crate::owners::log::LOG_RETRY;
use crate::owners::log::awaiting_durable::LocalNotice;
use crate::owners::log::cold_reads::ReadPurpose;
use crate::owners::log::read::FinishedRead;
use crate::prefetch::AHEAD;
use crate::states::States;
use crate::step::{end_step, end_step_inline};

/// The delay before a failed read of the log is retried.
const READ_RETRY: Duration = Duration::from_secs(1);

/// Handles the log's completions. A poisoned log is fatal: nothing more is acknowledged.
pub(crate) fn poll_log(host: &mut Host, states: &mut States) -> Result<(), Fatal> {
    host.parts
        .log
        .poll(host.parts.now)
        .map_err(|error| Fatal::LogPoisoned { core: host.parts.core_id.0, error })?;
    finish_cold_reads(host, states);
    poll_damage(host);
    let written = host.parts.log.wal().last_ticket();
    let durable = if mutant::DURABLE_WHEN_WRITTEN.on() { written } else { host.parts.log.wal().durable() };
    while let Some(write) = host.parts.log.pop_durable_write(durable) {
        if let Some(next) = host.parts.log.peek_write(AHEAD) {
            prefetch_leader(&host.rafts, &host.parts.groups, next);
        }
        let (slot, epoch, last) = (write.slot, write.epoch, logdrive_shard::LogIndex(write.last));
        host.step(slot, |group, env| group.on_durable(env, epoch, last));
        end_step_inline(host, slot);
        if host.rafts[slot as usize].applicable_early() > host.parts.groups[slot].applied {
            host.parts.groups.queue_apply(slot);
        }
    }
    release_deferred(host);
    if host.parts.log.has_unwritten() {
        host.parts.log.retry_unwritten(&mut host.parts.groups, host.parts.now, host.parts.me);
    }
    Ok(())
}

/// Delivers the deferred messages whose writes are durable.
pub(crate) fn release_deferred(host: &mut Host) {
    let written = host.parts.log.wal().last_ticket();
    let durable = if mutant::VOUCHES_EARLY.on() { written } else { host.parts.log.wal().durable() };
    while let Some((slot, own)) = host.parts.release(durable) {
        match own {
            LocalNotice::Vote(term) => {
                host.step(slot, |group, env| group.on_vote_durable(env, term));
                end_step(host, slot);
            }
            LocalNotice::ReplicaCreated => {
                on_replica_durable(&mut host.parts, &host.rafts, &host.dynamic, slot)
            }
        }
    }
}

fn finish_cold_reads(host: &mut Host, states: &mut States) {
    while let Some(read) = host.parts.log.poll_read() {
        let (want, entries, result) = match read {
            FinishedRead::Cold { want, entries, result } => (want, entries, result),
            FinishedRead::ForFeed(done) => {
                if let Some(done) = on_log_read(host, states, done) {
                    on_feed_read(&mut host.parts, &host.rafts, states, done);
                }
                continue;
            }
            FinishedRead::ForPeer(done) => {
                on_fetch_read(&mut host.parts, done);
                continue;
            }
        };
        host.parts.counters.cold_entries += entries;
        match (result, want.purpose) {
            (Ok(()), ReadPurpose::Send) if is_paced(&host.rafts, &host.parts.settings, &want) => {
                send_paced_entries(host, want.slot)
            }
            (Ok(()), ReadPurpose::Send) => send_cold_entries(host, want.slot),
            (Ok(()), ReadPurpose::Apply) => continue_apply(&mut host.parts.groups, want.slot),
            (Err(ReadError::NotFound { index }), purpose) => {
                on_entry_not_found(host, want.slot, index, purpose)
            }
            (Err(error), purpose) => {
                let slot = want.slot;
                let group = host.parts.groups.id(slot);
                // Damage is already being repaired.
                if !matches!(error, ReadError::Damaged { .. }) {
                    tracing::error!(%group, %error, "reading the log failed");
                }
                host.parts.log.retry_read_at(host.parts.now.after(READ_RETRY), slot, purpose);
            }
        }
    }
    while let Some(want) = host.parts.log.pop_asked_in_pause() {
        // A group has only one read at a time, and commits may depend on a voter that waits behind a learner.
        if !is_paced(&host.rafts, &host.parts.settings, &want) && host.parts.log.end_pause(want.slot) {
            send_cold_entries(host, want.slot);
        }
    }
    while let Some((slot, purpose)) = host.parts.log.pop_read_retry(host.parts.now) {
        match purpose {
            ReadPurpose::Send => send_cold_entries(host, slot),
            ReadPurpose::Apply => continue_apply(&mut host.parts.groups, slot),
        }
    }
}

/// The log lacks an entry that a group asked for. Usually it was compacted or replaced meanwhile, and the group decides again at
/// once. But an evicted entry that still waits for space appears only when there is room, so retrying at once would spin.
fn on_entry_not_found(host: &mut Host, slot: u32, index: u64, purpose: ReadPurpose) {
    let group = &host.rafts[slot as usize];
    if (group.first_index().0..=group.last_index().0).contains(&index) {
        return host.parts.log.retry_read_at(host.parts.now.after(LOG_RETRY), slot, purpose);
    }
    match purpose {
        ReadPurpose::Send => send_cold_entries(host, slot),
        ReadPurpose::Apply => continue_apply(&mut host.parts.groups, slot),
    }
}

/// Lets a group send the cold entries that were read for it, or ask for them again.
fn send_cold_entries(host: &mut Host, slot: u32) {
    host.parts.log.begin_cold_send();
    host.step(slot, |group, env| group.on_entries_loaded(env));
    end_step(host, slot);
    host.parts.log.end_cold_send(&mut host.parts.groups[slot], slot);
}

fn continue_apply(groups: &mut Groups, slot: u32) {
    groups[slot].flags.clear(SlotFlags::READING_TO_APPLY);
    groups.queue_apply(slot);
}
