//! Loading an installed snapshot into a machine on disk.
//!
//! The file is durable and verified, so it is the group's state from the moment the log is moved. The store catches up afterwards, in
//! place, while the group's entries wait. The file stays until then, and a start that finds it ahead of the store begins again.

use logdrive_shard::{Group, Membership, SnapshotMeta};

use super::cancel::{cancel_store_work, end_restore};
use crate::activities::store::backpressure::{fail_disk_reads, update_backpressure};
use crate::activities::store::damage::{await_recovery, stop_on_disk};
use crate::activities::store::loans::{is_being_forked, postpone};
use crate::api::Busy;
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::apply::disk::worker::job::Task;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::stored::Restore;
use crate::parts::Parts;
use crate::snapshot::{BeginError, ReadId, ReadPart, SnapshotHeader};

/// The most files that are loaded at once.
const READING_MAX: usize = 2;
/// With this many files waiting for the store, further offers wait too.
const WAITING_MAX: usize = 16;

pub(crate) fn begin_restore(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    header: SnapshotHeader,
) {
    cancel_store_work(&mut parts.problems, machine, backend, snapshots, slot);
    backend.on_disk().begin_epoch(&mut parts.problems, slot);
    snapshots.stored.files.insert(slot, header.index);
    snapshots.stored.restores.insert(slot, Restore { header, read: None, sessions: Vec::new() });
    parts.problems.begin_restore(slot);
    fail_disk_reads(&mut parts.requests, backend, slot, busy(Busy::ApplyQueue));
    update_backpressure(parts, rafts, backend, snapshots, slot);
}

/// Whether an offer has to wait for the store. A load that every newer snapshot restarted might never end.
pub(super) fn is_store_busy(
    rafts: &[Group],
    problems: &StateProblems,
    backend: &Backend,
    snapshots: &Snapshots,
    slot: u32,
) -> bool {
    snapshots.stored.restores.len() >= WAITING_MAX
        || problems.is_restoring(slot)
        || is_being_forked(rafts, backend, slot)
}

/// The group that is restored from this read.
pub(super) fn restored_from(snapshots: &Snapshots, read: ReadId) -> Option<u32> {
    snapshots.stored.restores.iter().find(|(_, restore)| restore.read == Some(read)).map(|(slot, _)| *slot)
}

pub(crate) fn next_restore_task(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) -> Option<Task> {
    let restore = snapshots.stored.restores.get_mut(&slot)?;
    let Some(read) = restore.read else {
        return open_restore(parts, rafts, machine, backend, snapshots, slot);
    };
    snapshots.more = true;
    loop {
        // Otherwise an event will report more data or a failure.
        match snapshots.store.read_part(read).ok()?? {
            ReadPart::Sessions(bytes) => restore.sessions = bytes,
            ReadPart::State(bytes) => return Some(Task::Load(bytes)),
            ReadPart::End => break,
        }
    }
    let SnapshotHeader { index, term, membership_index, ref membership, .. } = restore.header;
    let membership = Membership::decode(membership).expect("it was decoded when the file was installed");
    let base = Box::new(SnapshotMeta { index, term, membership, membership_index });
    Some(Task::FinishLoad { base, sessions: std::mem::take(&mut restore.sessions) })
}

fn open_restore(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
) -> Option<Task> {
    let stored = &mut snapshots.stored;
    if stored.restores_reading >= READING_MAX {
        return postpone(backend, parts.now, slot);
    }
    let restore = stored.restores.get_mut(&slot)?;
    match snapshots.store.begin_read(restore.header.id) {
        Ok(read) => {
            (restore.read, snapshots.more) = (Some(read), true);
            stored.restores_reading += 1;
            Some(Task::BeginLoad)
        }
        Err(BeginError::TooMany { .. }) => postpone(backend, parts.now, slot),
        Err(error) => {
            fail_restore(parts, rafts, machine, backend, snapshots, slot, error.to_string().into());
            None
        }
    }
}

pub(crate) fn fail_restore(
    parts: &mut Parts,
    rafts: &[Group],
    machine: &mut ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
    slot: u32,
    failure: Failure,
) {
    let file = snapshots.stored.restores.get(&slot).map(|restore| restore.header.clone());
    if let Some(file) = file.clone().filter(|_| failure.is_interrupted) {
        return begin_restore(parts, rafts, machine, backend, snapshots, slot, file);
    }
    end_restore(&mut parts.problems, snapshots, slot);
    snapshots.counters.installs_failed += 1;
    // The open state is outdated or half loaded, and must answer no read.
    let durable = parts.log.wal().durable();
    backend.on_disk().discard_after(&mut parts.problems, slot, durable);
    let (why, is_of_store) =
        (format!("cannot load the snapshot before it: {}", failure.why), failure.is_of_store());
    stop_on_disk(parts, rafts, backend, slot, Failure { why, ..failure });
    if is_of_store {
        await_recovery(backend, slot, file);
    }
}
