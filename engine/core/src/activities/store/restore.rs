//! Loading an installed snapshot into a machine on disk.
//!
//! The file is durable and verified, so it is the group's state from the moment the log is moved. The store catches up afterwards, in
//! place, while the group's entries wait. The file stays until then, and a start that finds it ahead of the store begins again.

use std::time::Duration;

use logdrive_shard::{Group, Membership, SnapshotMeta};

use super::backpressure::fail_disk_reads;
use super::damage::{await_recovery, stop_on_disk};
use super::handler::StoreHandler;
use super::loans::{is_being_forked, postpone};
use crate::activities::snapshots::cancel::{end_restore, remove_files_before};
use crate::api::{Busy, Shortage};
use crate::base::errors::busy;
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::failure::Failure;
use crate::owners::apply::disk::worker::job::Task;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::stored::Restore;
use crate::snapshot::{BeginError, ReadId, ReadPart, SnapshotHeader};

/// The most files that are loaded at once.
const READING_MAX: usize = 2;
/// With this many files waiting for the store, further offers wait too.
const WAITING_MAX: usize = 16;
/// A job loads up to this much of ordered rows. Other machines get the pieces as they are read.
const LOAD_BYTES: usize = 256 << 10;
/// How often loads that lacked room are tried again while the store does not recover.
const LOAD_INTERVAL: Duration = Duration::from_secs(10);

impl StoreHandler<'_> {
    pub(crate) fn begin_restore(&mut self, slot: u32, header: SnapshotHeader) {
        self.snapshot_handler().cancel_store_work(slot);
        self.backend.on_disk().begin_epoch(&mut self.parts.problems, slot);
        if self.parts.shortage == Some(Shortage::Disk) && !self.snapshots.pins.needs_file(slot) {
            // A file whose load has failed may take the room that this one needs.
            remove_files_before(self.parts, self.snapshots, slot, header.index);
        }
        self.snapshots.stored.files.insert(slot, header.index);
        self.snapshots
            .stored
            .restores
            .insert(slot, Restore { header, read: None, sessions: Vec::new(), has_ended: false });
        self.parts.problems.begin_restore(slot);
        fail_disk_reads(&mut self.parts.requests, self.backend, slot, busy(Busy::ApplyQueue));
        self.snapshot_handler().update_backpressure(slot);
    }

    pub(crate) fn next_restore_task(&mut self, slot: u32) -> Option<Task> {
        let restore = self.snapshots.stored.restores.get_mut(&slot)?;
        let Some(read) = restore.read else {
            return self.open_restore(slot);
        };
        self.snapshots.more = true;
        let (mut state, wanted_bytes) =
            (Vec::new(), if self.backend.hands_data_over() { LOAD_BYTES } else { 1 });
        while !restore.has_ended && state.len() < wanted_bytes {
            match self.snapshots.store.read_part(read) {
                Ok(Some(ReadPart::Sessions(bytes))) => restore.sessions = bytes,
                Ok(Some(ReadPart::State(bytes))) => state.extend(bytes),
                Ok(Some(ReadPart::End)) => restore.has_ended = true,
                // An event will report more data or a failure.
                Ok(None) | Err(_) if state.is_empty() => return None,
                Ok(None) | Err(_) => break,
            }
        }
        if !state.is_empty() {
            return Some(Task::Load(state));
        }
        let SnapshotHeader { index, term, membership_index, ref membership, .. } = restore.header;
        let membership = Membership::decode(membership).expect("it was decoded when the file was installed");
        let base = Box::new(SnapshotMeta { index, term, membership, membership_index });
        Some(Task::FinishLoad { base, sessions: std::mem::take(&mut restore.sessions) })
    }

    fn open_restore(&mut self, slot: u32) -> Option<Task> {
        let stored = &mut self.snapshots.stored;
        if stored.restores_reading >= READING_MAX {
            return postpone(self.backend, self.parts.now, slot);
        }
        let restore = stored.restores.get_mut(&slot)?;
        match self.snapshots.store.begin_read(restore.header.id) {
            Ok(read) => {
                (restore.read, self.snapshots.more) = (Some(read), true);
                stored.restores_reading += 1;
                Some(Task::BeginLoad)
            }
            Err(BeginError::TooMany { .. }) => postpone(self.backend, self.parts.now, slot),
            Err(error) => {
                self.fail_restore(slot, error.to_string().into());
                None
            }
        }
    }

    pub(crate) fn fail_restore(&mut self, slot: u32, failure: Failure) {
        let file = self.snapshots.stored.restores.get(&slot).map(|restore| restore.header.clone());
        if let Some(file) = file.clone().filter(|_| failure.is_interrupted) {
            return self.begin_restore(slot, file);
        }
        end_restore(&mut self.parts.problems, self.snapshots, slot);
        self.snapshots.counters.installs_failed += 1;
        // The open state is outdated or half loaded, and must answer no read.
        let durable = self.parts.log.wal().durable();
        self.backend.on_disk().discard_after(&mut self.parts.problems, slot, durable);
        let (why, is_of_store) =
            (format!("cannot load the snapshot before it: {}", failure.why), failure.is_of_store());
        stop_on_disk(self.parts, self.rafts, self.backend, slot, Failure { why, ..failure });
        if is_of_store {
            // A later failure does not put off the others' attempt.
            let (now, faults) = (self.parts.now, &mut self.backend.on_disk().faults);
            if faults.next_load <= now {
                faults.next_load = now.after(LOAD_INTERVAL);
            }
            await_recovery(self.backend, slot, file);
        }
    }
}

/// Whether an offer has to wait for the store. A load that every newer snapshot restarted might never end.
pub(crate) fn is_store_busy(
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
pub(crate) fn restored_from(snapshots: &Snapshots, read: ReadId) -> Option<u32> {
    snapshots.stored.restores.iter().find(|(_, restore)| restore.read == Some(read)).map(|(slot, _)| *slot)
}
