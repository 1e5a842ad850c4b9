//! Cancelling the work on a group's files because its state is replaced or discarded.

use logdrive_shard::{LogIndex, SnapshotMeta};

use super::handler::SnapshotHandler;
use super::queue::answer_snapshot;
use crate::api::{SnapshotStream, StateMachine};
use crate::base::erased_machine::{ErasedMachine, Opaque};
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::job::Work;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::digests::DigestStage;
use crate::owners::snapshots::group::GroupSnapshots;
use crate::owners::snapshots::jobs::Writing;
use crate::owners::snapshots::stored::Export;
use crate::parts::Parts;

impl SnapshotHandler<'_> {
    /// Drops the work for a group whose state is discarded or replaced.
    pub(crate) fn cancel_store_work(&mut self, slot: u32) {
        end_restore(&mut self.parts.problems, self.snapshots, slot);
        end_export(self.machine, self.backend, self.snapshots, slot);
        let stored = &mut self.snapshots.stored;
        stored.unsynced.remove(&slot);
        stored.files.remove(&slot);
        if let Some(syncing) = &mut stored.syncing {
            syncing.remove(&slot);
        }
    }
}

pub(crate) fn end_export(
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    if let Some(Export::Writing(_, stream)) = snapshots.stored.exports.remove(&slot) {
        abandon_writing(machine, snapshots, slot);
        discard_stream(backend, stream);
    }
}

pub(crate) fn discard_stream(backend: &mut Backend, stream: Option<SnapshotStream>) {
    if stream.is_some() {
        backend.on_disk().submit(Work::Discard(stream));
    }
}

/// Gives up the digest that a group owes, if any.
pub(crate) fn abandon_digest(
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    match snapshots.digests.position(slot).map(|at| snapshots.digests.owed.remove(at).stage) {
        Some(DigestStage::View(_, view, _)) => machine.release(view),
        Some(DigestStage::Stream(_, stream)) => discard_stream(backend, Some(stream)),
        Some(DigestStage::Waiting | DigestStage::Lent) | None => {}
    }
}

/// Cancels a group's installations.
pub(crate) fn abandon_installs(snapshots: &mut Snapshots, slot: u32) {
    while let Some(at) = snapshots.installs.iter().position(|install| install.origin.slot == slot) {
        let install = snapshots.installs.swap_remove(at);
        snapshots.store.end_read(install.read);
        snapshots.groups[slot as usize].is_busy = false;
    }
}

/// Resets the applied configuration to that of a rebuilt state, which is a snapshot or empty. Later configurations are noted
/// again as they are applied.
pub(crate) fn reset_applied_membership(snapshots: &mut Snapshots, slot: u32, loaded: Option<SnapshotMeta>) {
    let state = &mut snapshots.groups[slot as usize];
    match loaded {
        Some(meta) => (state.membership_index, state.membership) = (meta.membership_index, meta.membership),
        None if state.membership_index == LogIndex(0) => {}
        None => {
            state.membership_index = LogIndex(0);
            state.membership = state.founding.take().map(|founding| *founding).unwrap_or_default();
        }
    }
}

/// Invalidates the snapshots of a group that starts a new life.
pub(crate) fn forget_snapshots(
    parts: &mut Parts,
    machine: &mut ErasedMachine,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    let at = slot as usize;
    if let Some(before) = parts.log.generation(slot).number().checked_sub(1)
        && !crate::mutant::SNAPSHOTS_OUTLIVE_REPLICA.on()
    {
        snapshots.ended_lives.push((parts.groups.id(slot), before, parts.log.wal().last_ticket()));
    }
    abandon_writing(machine, snapshots, slot);
    abandon_installs(snapshots, slot);
    snapshots
        .refills
        .remove(&slot)
        .into_iter()
        .for_each(|refill| refill.end(Err(crate::api::Error::NoSuchGroup)));
    snapshots.set_aside.remove(&slot);
    let state = &mut snapshots.groups[at];
    let waiters = std::mem::take(&mut state.waiters);
    // The group stays in its queues, where it will find nothing to do.
    *state = GroupSnapshots {
        is_due: state.is_due,
        is_uncompacted: state.is_uncompacted,
        ..GroupSnapshots::default()
    };
    parts.problems.set_snapshot_failure(slot, None);
    for waiter in waiters {
        answer_snapshot(&mut parts.requests, waiter, Err(crate::api::Error::NoSuchGroup));
    }
}

pub(crate) fn end_restore(problems: &mut StateProblems, snapshots: &mut Snapshots, slot: u32) {
    let (restore, was_restoring) = (snapshots.stored.restores.remove(&slot), problems.end_restore(slot));
    assert_eq!(
        restore.is_some(),
        was_restoring,
        "slot {slot}: a restore is a problem for as long as it lasts"
    );
    if let Some(read) = restore.and_then(|restore| restore.read) {
        assert!(
            snapshots.stored.restores_reading > 0,
            "slot {slot}: every open file of a restore is counted"
        );
        snapshots.stored.restores_reading -= 1;
        snapshots.store.end_read(read);
        snapshots.more = true;
    }
}

/// A group has gone back to `index`, so no earlier sync or export vouches for more.
pub(crate) fn forget_syncs_after(
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    index: LogIndex,
) {
    end_export(machine, backend, snapshots, slot);
    if let Some(syncing) = &mut snapshots.stored.syncing {
        syncing.remove(&slot);
    }
    let state = &mut snapshots.groups[slot as usize];
    (state.index, state.log_bytes) = (state.index.min(index), 0);
}

/// Cancels the snapshot being written, because the group's state is being replaced.
pub(crate) fn abandon_writing(machine: &mut ErasedMachine, snapshots: &mut Snapshots, slot: u32) {
    let Some(at) = snapshots.writings.iter().position(|writing| writing.slot == slot) else {
        return;
    };
    let writing = snapshots.writings.swap_remove(at);
    if let Some(view) = abandon_write(snapshots, writing) {
        machine.release(view);
    }
}

/// Aborts a write, and returns its frozen view.
pub(crate) fn abandon_write(snapshots: &mut Snapshots, writing: Writing) -> Option<Opaque> {
    snapshots.groups[writing.slot as usize].is_busy = false;
    // The write may have ended already.
    let _ = snapshots.store.abort(writing.write);
    writing.view
}

/// Removes a group's snapshots of earlier states.
pub(crate) fn remove_files_before(parts: &Parts, snapshots: &mut Snapshots, slot: u32, index: LogIndex) {
    let of = (parts.groups.id(slot), parts.log.generation(slot).number());
    let older =
        snapshots.store.snapshots().filter(|file| (file.group, file.life) == of && file.index < index);
    for file in Vec::from_iter(older.map(|file| file.id)) {
        snapshots.store.remove(file);
    }
}
