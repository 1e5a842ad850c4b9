//! The snapshot work of a turn, and the events of the store.

use logdrive_shard::Moment;

use super::handler::FileHandler;
use super::hang::{next_hang_check, watch_snapshot_disk};
use crate::activities::install::load::fail_install;
use crate::activities::receiving::receive::on_evidence_lost;
use crate::activities::receiving::transfer::next_transfer_work;
use crate::activities::snapshots::lost_files::on_files_checked;
use crate::activities::snapshots::queries::is_seed;
use crate::activities::snapshots::triggers::may_begin_snapshot;
use crate::activities::snapshots::writing::resume_after_log;
use crate::activities::store::restore::restored_from;
use crate::api::DiskFault;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::snapshot::{SnapshotId, StoreEvent};

impl FileHandler<'_> {
    /// Deletes the files of lives whose end is durable. If they were deleted earlier, a start after a crash would report data loss.
    fn delete_ended_lives(&mut self) {
        let durable = self.parts.log.wal().durable();
        while let Some(at) =
            self.snapshots.ended_lives.iter().position(|ended_lives| ended_lives.2 <= durable)
        {
            let (group, life, _) = self.snapshots.ended_lives.swap_remove(at);
            self.snapshots.store.forget(group, life);
            self.snapshots.more = true;
        }
    }

    /// Does a turn's snapshot work, after everything that clients and peers wait for.
    pub(crate) fn poll_snapshots(&mut self) {
        self.snapshots.slices.on_turn(self.parts.now, self.parts.foreground_at);
        self.delete_ended_lives();
        resume_after_log(self.rafts, self.snapshots);
        if self.snapshots.is_quiet()
            && self.parts.snapshot_orders.is_empty()
            && self.parts.now < self.snapshots.store.next_wake()
        {
            watch_snapshot_disk(self.parts, self.rafts, self.snapshots);
            return;
        }
        self.receive_handler().poll_transfers();
        self.snapshot_handler().retry_compactions();
        self.snapshot_handler().begin_due_snapshots();
        self.slice_in_turn();
        self.poll_store();
        watch_snapshot_disk(self.parts, self.rafts, self.snapshots);
    }

    pub(super) fn poll_store(&mut self) {
        let mut events = std::mem::take(&mut self.snapshots.events);
        self.snapshots.more = self.snapshots.store.poll(self.parts.now, &mut events) || !events.is_empty();
        for event in events.drain(..) {
            self.on_store_event(event);
        }
        self.snapshots.events = events;
        on_files_checked(self.parts, self.backend, self.snapshots);
        for name in self.snapshots.store.take_lost_evidence() {
            on_evidence_lost(self.parts, self.snapshots, &name);
        }
    }

    fn on_store_event(&mut self, event: StoreEvent) {
        match event {
            StoreEvent::Chunk { read, .. } | StoreEvent::ReadFailed { read, .. }
                if self.parts.rehoming.file_read == Some(read) =>
            {
                self.parts.rehoming.file_events.push(event)
            }
            StoreEvent::Durable { write, snapshot } => match self.snapshots.writing(write) {
                Some(at) if is_seed(self.rafts, &self.snapshots.writings[at]) => {
                    self.on_seed_written(at, snapshot)
                }
                Some(at) if self.snapshots.writings[at].is_evidence => {
                    self.compare_handler().on_evidence_written(at)
                }
                Some(at) => self.snapshot_handler().on_written(at),
                None => self.install_handler().on_received(write, snapshot),
            },
            StoreEvent::WriteFailed { write, ref failure } => match self.snapshots.writing(write) {
                Some(at) => self.snapshot_handler().on_write_failed(at, &failure.to_string()),
                None if self.snapshots.is_incoming(write) => {
                    self.snapshots.incoming.retain(|incoming| incoming.write != write);
                    self.snapshots.transfer_events.push(event);
                }
                // The write was aborted, and nothing waits for its result.
                None => {}
            },
            StoreEvent::Writable { write } => match self.snapshots.writing(write) {
                Some(at) => self.snapshots.writings[at].is_stuck = false,
                None if self.snapshots.is_incoming(write) => self.snapshots.transfer_events.push(event),
                None => {}
            },
            StoreEvent::Readable { read } => {
                if let Some(at) = self.snapshots.install(read) {
                    self.snapshots.installs[at].is_stuck = false;
                } else if let Some(slot) = restored_from(self.snapshots, read) {
                    self.backend.on_disk().wake(slot);
                }
            }
            StoreEvent::ReadFailed { read, ref failure, .. } => match self.snapshots.install(read) {
                Some(at) => fail_install(self.parts, self.snapshots, at, &failure.to_string()),
                None => match restored_from(self.snapshots, read) {
                    Some(slot) => {
                        // After a failed write, the group loads the same file again.
                        let fault =
                            if failure.is_postponed() { DiskFault::WriteFailed } else { DiskFault::Damaged };
                        self.store_handler().fail_restore(slot, Failure::new(fault, failure.to_string()))
                    }
                    None => self.snapshots.transfer_events.push(event),
                },
            },
            StoreEvent::Chunk { .. } => self.snapshots.transfer_events.push(event),
        }
    }

    fn on_seed_written(&mut self, at: usize, file: SnapshotId) {
        let slot = self.snapshots.writings.swap_remove(at).slot;
        self.snapshots.groups[slot as usize].is_busy = false;
        self.split_handler().on_seed_durable(slot, file);
    }
}

/// When snapshots next need a turn.
pub(crate) fn next_snapshot_work(parts: &Parts, snapshots: &Snapshots) -> Moment {
    if snapshots.is_quiet() && parts.snapshot_orders.is_empty() {
        return snapshots.store.next_wake().max(parts.now);
    }
    if snapshots.more || !parts.snapshot_orders.is_empty() {
        return parts.now;
    }
    let mut next = snapshots.store.next_wake().min(snapshots.next_compaction);
    next = next.min(snapshots.next_slice(parts.foreground_at)).min(next_hang_check(parts, snapshots));
    if !snapshots.due.is_empty() && may_begin_snapshot(parts, snapshots) {
        next = next.min(snapshots.failures.pause_until);
    }
    next.min(next_transfer_work(parts, snapshots)).max(parts.now)
}
