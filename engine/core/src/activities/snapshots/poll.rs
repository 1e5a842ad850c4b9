//! The snapshot work of a turn, and the events of the store.

use logdrive_shard::{Config as ShardConfig, Moment};

use super::compaction::retry_compactions;
use super::install::{fail_install, on_received};
use super::lost_files::on_files_checked;
use super::queries::is_seed;
use super::restore::{fail_restore, restored_from};
use super::slices::{run_slice, slice_in_turn};
use super::transfer::{next_transfer_work, poll_transfers};
use super::triggers::{begin_due_snapshots, may_begin_snapshot};
use super::writing::{on_write_failed, on_written, resume_after_log};
use crate::activities::dynamic::seeds::on_seed_durable;
use crate::api::DiskFault;
use crate::host::Host;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::log::Log;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::SliceProgress;
use crate::parts::Parts;
use crate::snapshot::{SnapshotId, StoreEvent};
use crate::states::States;

/// Bytes between two readings of the stopwatch: a few microseconds of work.
const STEP_BYTES: u64 = 2 << 10;

/// Deletes the files of lives whose end is durable. If they were deleted earlier, a start after a crash would report data loss.
fn delete_ended_lives(log: &Log, snapshots: &mut Snapshots) {
    let durable = log.wal().durable();
    while let Some(at) = snapshots.ended_lives.iter().position(|ended_lives| ended_lives.2 <= durable) {
        let (group, life, _) = snapshots.ended_lives.swap_remove(at);
        snapshots.store.forget(group, life);
        snapshots.more = true;
    }
}

/// Does a turn's snapshot work, after everything that clients and peers wait for.
pub(crate) fn poll_snapshots(host: &mut Host, states: &mut States) {
    delete_ended_lives(&host.parts.log, &mut states.snapshots);
    resume_after_log(&host.rafts, &mut states.snapshots);
    if states.snapshots.is_quiet()
        && host.parts.snapshot_orders.is_empty()
        && host.parts.now < states.snapshots.store.next_wake()
    {
        return;
    }
    poll_transfers(host, &states.machine, &mut states.backend, &mut states.snapshots);
    retry_compactions(host, &states.backend, &mut states.sessions, &mut states.snapshots);
    begin_due_snapshots(host, states);
    slice_in_turn(host, states);
    poll_store(host, states);
}

/// When snapshots next need a turn.
pub(crate) fn next_snapshot_work(parts: &Parts, config: &ShardConfig, snapshots: &Snapshots) -> Moment {
    if snapshots.is_quiet() && parts.snapshot_orders.is_empty() {
        return snapshots.store.next_wake().max(parts.now);
    }
    if snapshots.more || !parts.snapshot_orders.is_empty() {
        return parts.now;
    }
    let mut next = snapshots.store.next_wake().min(snapshots.next_compaction);
    next = next.min(snapshots.next_slice(parts.foreground_at));
    if !snapshots.due.is_empty() && may_begin_snapshot(&parts.log, &parts.settings, snapshots) {
        next = next.min(snapshots.failures.pause_until);
    }
    next.min(next_transfer_work(config, &parts.peers, &parts.settings, snapshots, parts.now)).max(parts.now)
}

fn poll_store(host: &mut Host, states: &mut States) {
    let snapshots = &mut states.snapshots;
    let mut events = std::mem::take(&mut snapshots.events);
    snapshots.more = snapshots.store.poll(host.parts.now, &mut events) || !events.is_empty();
    for event in events.drain(..) {
        on_store_event(host, states, event);
    }
    states.snapshots.events = events;
    on_files_checked(&host.parts, &states.backend, &mut states.snapshots);
}

fn on_store_event(host: &mut Host, states: &mut States, event: StoreEvent) {
    match event {
        StoreEvent::Durable { write, snapshot } => match states.snapshots.writing(write) {
            Some(at) if is_seed(&host.rafts, &states.snapshots.writings[at]) => {
                on_seed_written(host, states, at, snapshot)
            }
            Some(at) => on_written(host, &states.backend, &mut states.sessions, &mut states.snapshots, at),
            None => on_received(
                &mut host.parts,
                &host.rafts,
                &mut states.machine,
                &states.backend,
                &mut states.snapshots,
                write,
                snapshot,
            ),
        },
        StoreEvent::WriteFailed { write, ref failure } => match states.snapshots.writing(write) {
            Some(at) => on_write_failed(
                &mut host.parts,
                &host.rafts,
                &mut states.machine,
                &mut states.snapshots,
                at,
                &failure.to_string(),
            ),
            None if states.snapshots.is_incoming(write) => {
                states.snapshots.incoming.retain(|incoming| incoming.write != write);
                states.snapshots.transfer_events.push(event);
            }
            // The write was aborted, and nothing waits for its result.
            None => {}
        },
        StoreEvent::Writable { write } => match states.snapshots.writing(write) {
            Some(at) => states.snapshots.writings[at].is_stuck = false,
            None if states.snapshots.is_incoming(write) => states.snapshots.transfer_events.push(event),
            None => {}
        },
        StoreEvent::Readable { read } => {
            if let Some(at) = states.snapshots.install(read) {
                states.snapshots.installs[at].is_stuck = false;
            } else if let Some(slot) = restored_from(&states.snapshots, read) {
                states.backend.on_disk().wake(slot);
            }
        }
        StoreEvent::ReadFailed { read, ref failure, .. } => match states.snapshots.install(read) {
            Some(at) => fail_install(
                &host.parts.groups,
                &mut host.parts.problems,
                &mut states.snapshots,
                at,
                &failure.to_string(),
            ),
            None => match restored_from(&states.snapshots, read) {
                Some(slot) => fail_restore(
                    &mut host.parts,
                    &host.rafts,
                    &mut states.machine,
                    &mut states.backend,
                    &mut states.snapshots,
                    slot,
                    Failure::new(DiskFault::Damaged, failure.to_string()),
                ),
                None => states.snapshots.transfer_events.push(event),
            },
        },
        StoreEvent::Chunk { .. } => states.snapshots.transfer_events.push(event),
    }
}

fn on_seed_written(host: &mut Host, states: &mut States, at: usize, file: SnapshotId) {
    let slot = states.snapshots.writings.swap_remove(at).slot;
    states.snapshots.groups[slot as usize].is_busy = false;
    on_seed_durable(host, states, slot, file);
}

/// Runs one slice of snapshot work, if one is due, until its time is up.
pub(crate) fn work_on_snapshots(host: &mut Host, states: &mut States, now: Moment) {
    host.parts.advance_clock(now);
    let Some(mut timed) = states.snapshots.slices.timed.take() else { return };
    if states.snapshots.slice_wanted_at() <= host.parts.now
        && let Some(granted) = timed.share.grant(host.parts.now, host.parts.foreground_at)
    {
        let began = (timed.stopwatch)();
        let step = run_slice(host, states, STEP_BYTES, || (timed.stopwatch)().since(began) >= granted);
        // Handing chunks to the disk is work as well.
        poll_store(host, states);
        // Finished work may have produced writes or messages, which need a turn.
        states.snapshots.more |= step == SliceProgress::Over;
        timed.share.spend((timed.stopwatch)().since(began));
    }
    states.snapshots.slices.timed = Some(timed);
}
