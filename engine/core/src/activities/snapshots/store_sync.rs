//! Syncing a machine on disk, cutting the log up to there, and deleting the files that nobody needs.

use logdrive_shard::{Config as ShardConfig, Group, LogIndex, Moment};

use super::compaction::{compact_log, cut_log, cut_skipped_damage};
use super::export::{begin_queued_exports, poll_exports};
use super::queries::{ASK_AFTER, heartbeats, refused_transfers};
use super::queue::answer_waiters;
use super::restore::begin_restore;
use super::retention::retained_for_transfers;
use crate::activities::store::backpressure::update_backpressure;
use crate::activities::store::damage::{is_covered_by_sync, resumes_from_store, stop_on_disk};
use crate::api::Error;
use crate::base::erased_machine::ErasedMachine;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::groups::Groups;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::log::Log;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// How many groups lose their old trailing entries after one sync, which bounds the records that this adds to a batch.
const EXPIRED_PER_SYNC: u64 = 1_024;

/// Starts a group that the store holds up to `stored`. If recovery got further, it has found a newer file.
pub(crate) fn start_from_store(
    host: &mut Host,
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    stored: LogIndex,
) {
    let applied = host.parts.groups[slot].applied;
    let state = &mut snapshots.groups[slot as usize];
    if state.index > LogIndex(0) {
        snapshots.stored.files.insert(slot, state.index);
    }
    (state.index, state.log_bytes) = (applied, 0);
    cut_skipped_damage(&host.rafts, &host.dynamic, &host.parts.groups, &mut host.parts.log, snapshots, slot);
    if applied > stored {
        let wanted = (host.parts.groups.id(slot), host.parts.log.generation(slot).number(), applied);
        let file =
            snapshots.store.snapshots().find(|file| (file.group, file.life, file.index) == wanted).cloned();
        begin_restore(
            &mut host.parts,
            &host.rafts,
            machine,
            backend,
            snapshots,
            slot,
            file.expect("recovery has just verified it"),
        );
    }
}

pub(crate) fn poll_store_work(
    parts: &mut Parts,
    rafts: &[Group],
    config: &ShardConfig,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
) {
    poll_exports(&parts.settings, backend, snapshots);
    begin_queued_exports(parts, rafts, backend, snapshots);
    sweep_files(parts, rafts, config, backend, snapshots);
    let stored = &mut snapshots.stored;
    if stored.syncing.is_some() || stored.sync_due.take_if(|due| *due <= parts.now).is_none() {
        return;
    }
    let covered = std::mem::take(&mut stored.unsynced).into_iter().filter_map(|slot| {
        let (hot, state) = (&mut parts.groups[slot], &mut snapshots.groups[slot as usize]);
        state.log_bytes += u64::from(std::mem::take(&mut hot.uncounted_bytes));
        // A start cannot build on a record without a configuration, so that log stays whole.
        (!state.membership.is_empty()).then_some((slot, (hot.applied, state.log_bytes)))
    });
    stored.syncing = Some(covered.collect());
    backend.on_disk().begin_sync(parts.now, parts.settings.disk_stall);
}

/// Has a sync begin by `due`, although nothing was applied.
pub(crate) fn probe_store_by(snapshots: &mut Snapshots, due: Moment) {
    snapshots.stored.sync_due.get_or_insert(due);
}

pub(crate) fn on_store_synced(
    host: &mut Host,
    backend: &mut Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
    run: u64,
    result: Result<(), Failure>,
) {
    backend.on_disk().end_sync(&mut host.parts.problems, run);
    for (slot, (index, log_bytes)) in snapshots.stored.syncing.take().unwrap_or_default() {
        if let Err(why) = &result {
            stop_on_disk(&mut host.parts, &host.rafts, backend, slot, why.clone());
            answer_waiters(&mut host.parts.requests, snapshots, slot, Err(Error::SnapshotFailed));
            continue;
        }
        if !is_covered_by_sync(&mut host.parts.groups, backend, snapshots, host.parts.now, slot, run) {
            continue;
        }
        let index = if mutant::SYNC_COVERS_LATER.on() { host.parts.groups[slot].applied } else { index };
        if !snapshots.uses_slot(slot) {
            host.parts.problems.set_snapshot_failure(slot, None);
        }
        let state = &mut snapshots.groups[slot as usize];
        state.log_bytes = state.log_bytes.saturating_sub(log_bytes);
        if index > state.index {
            state.entry_bytes = log_bytes / (index.0 - state.index.0);
            (state.index, state.at) = (index, host.parts.now);
        }
        compact_log(host, backend, sessions, snapshots, slot);
        update_backpressure(&mut host.parts, &host.rafts, backend, snapshots, slot);
        answer_waiters(&mut host.parts.requests, snapshots, slot, Ok(index));
    }
    expire_trailing_entries(host, backend, sessions, snapshots);
}

/// Cuts the logs of groups that write seldom. Their few entries would keep every later segment, which a start has to read.
fn expire_trailing_entries(
    host: &mut Host,
    backend: &mut Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
) {
    let (limit, end) = (backend.on_disk().trailing_log_bytes(), host.parts.log.wal().durable_end());
    if end < snapshots.stored.next_expiry_bytes.max(limit) {
        return;
    }
    let cuts_before = snapshots.counters.logs_cut;
    for slot in 0..host.rafts.len() as u32 {
        let is_stopped = host.parts.groups[slot].flags.has(SlotFlags::STOPPED);
        let older_than = |bytes| host.parts.log.last_entry_older_than(&host.parts.groups, slot, bytes);
        // Cutting to half the limit leaves the group alone for a while. Change feeds and peers may still need the rest.
        let Some(old) = older_than(limit).filter(|_| !is_stopped).and_then(|_| older_than(limit / 2)) else {
            continue;
        };
        if snapshots.counters.logs_cut - cuts_before == EXPIRED_PER_SYNC {
            return;
        }
        let held =
            retained_for_transfers(&host.parts, &host.rafts, &host.config, backend, snapshots, slot, false);
        cut_log(host, sessions, snapshots, slot, snapshots.groups[slot as usize].index.min(held).min(old), 0);
    }
    snapshots.stored.next_expiry_bytes = end.saturating_add(limit / 16);
}

fn sweep_files(
    parts: &Parts,
    rafts: &[Group],
    config: &ShardConfig,
    backend: &Backend,
    snapshots: &mut Snapshots,
) {
    if snapshots.stored.files.is_empty() || parts.now < snapshots.stored.next_sweep {
        return;
    }
    snapshots.stored.next_sweep = parts.now.after(heartbeats(config, ASK_AFTER));
    let mut files = std::mem::take(&mut snapshots.stored.files);
    files.retain(|&slot, _| {
        needs_files(rafts, &parts.groups, &parts.problems, backend, snapshots, slot)
            || !delete_files(&parts.groups, &parts.log, snapshots, slot)
    });
    assert!(
        snapshots.stored.files.is_empty(),
        "files appeared during a sweep: {}",
        snapshots.stored.files.len()
    );
    snapshots.stored.files = files;
}

fn needs_files(
    rafts: &[Group],
    groups: &Groups,
    problems: &StateProblems,
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
) -> bool {
    // The file of a failed restore is the only copy of the state on this node. Any other may take the room that the group waits for.
    (groups[slot].flags.has(SlotFlags::STOPPED) && !resumes_from_store(backend, slot))
        || problems.is_restoring(slot)
        || snapshots.stored.exports.contains_key(&slot)
        || snapshots.uses_slot(slot)
        || snapshots.pins.needs_file(slot)
        || refused_transfers(rafts, snapshots, slot).next().is_some()
}

/// Deletes the files that the store has caught up with. Returns false if one is still being read.
fn delete_files(groups: &Groups, log: &Log, snapshots: &mut Snapshots, slot: u32) -> bool {
    let of = (groups.id(slot), log.generation(slot).number());
    let (state, store) = (&mut snapshots.groups[slot as usize], &mut snapshots.store);
    let covered = store.snapshots().filter(|file| (file.group, file.life) == of && file.index <= state.index);
    let covered: Vec<_> = covered.map(|file| file.id).collect();
    (state.file_bytes, snapshots.more) = (0, true);
    covered.into_iter().all(|file| store.remove(file))
}
