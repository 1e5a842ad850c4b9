//! Loading an installed snapshot into a machine on disk.
//!
//! The file is durable and verified, so it is the group's state from the moment the log is moved. The store catches up afterwards, in
//! place, while the group's entries wait. The file stays until then, and a start that finds it ahead of the store begins again.

use logdrive_shard::{Membership, SnapshotMeta};
use logdrive_wal::Disk;

use crate::api::{Busy, StateMachine};
use crate::core::base::errors::busy;
use crate::core::disk::worker::failure::Failure;
use crate::core::disk::worker::job::Task;
use crate::core::snapshots::stored::Restore;
use crate::core::state::Core;
use crate::snapshot::{BeginError, ReadId, ReadPart, SnapshotHeader};

/// The most files that are loaded at once.
const READING_MAX: usize = 2;
/// With this many files waiting for the store, further offers wait too.
const WAITING_MAX: usize = 16;

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(in crate::core) fn begin_restore(&mut self, slot: u32, header: SnapshotHeader) {
        self.cancel_store_work(slot);
        self.on_disk().begin_epoch(slot);
        self.snapshots.stored.files.insert(slot, header.index);
        self.snapshots.stored.restores.insert(slot, Restore { header, read: None, sessions: Vec::new() });
        self.fail_disk_reads(slot, busy(Busy::ApplyQueue));
        self.update_backpressure(slot);
    }

    pub(in crate::core) fn is_restoring(&self, slot: u32) -> bool {
        self.snapshots.stored.restores.contains_key(&slot)
    }

    /// Whether an offer has to wait for the store. A load that every newer snapshot restarted might never end.
    pub(super) fn is_store_busy(&self, slot: u32) -> bool {
        self.snapshots.stored.restores.len() >= WAITING_MAX
            || self.is_restoring(slot)
            || self.is_being_forked(slot)
    }

    /// The group that is restored from this read.
    pub(super) fn restored_from(&self, read: ReadId) -> Option<u32> {
        self.snapshots
            .stored
            .restores
            .iter()
            .find(|(_, restore)| restore.read == Some(read))
            .map(|(slot, _)| *slot)
    }

    pub(in crate::core) fn next_restore_task(&mut self, slot: u32) -> Option<Task> {
        let restore = self.snapshots.stored.restores.get_mut(&slot)?;
        let Some(read) = restore.read else { return self.open_restore(slot) };
        self.snapshots.more = true;
        loop {
            // Otherwise an event will report more data or a failure.
            match self.snapshots.store.read_part(read).ok()?? {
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

    fn open_restore(&mut self, slot: u32) -> Option<Task> {
        let stored = &mut self.snapshots.stored;
        if stored.restores_reading >= READING_MAX {
            return self.postpone(slot);
        }
        let restore = stored.restores.get_mut(&slot)?;
        match self.snapshots.store.begin_read(restore.header.id) {
            Ok(read) => {
                (restore.read, self.snapshots.more) = (Some(read), true);
                stored.restores_reading += 1;
                Some(Task::BeginLoad)
            }
            Err(BeginError::TooMany { .. }) => self.postpone(slot),
            Err(error) => {
                self.fail_restore(slot, error.to_string().into());
                None
            }
        }
    }

    pub(in crate::core) fn end_restore(&mut self, slot: u32) {
        if let Some(read) = self.snapshots.stored.restores.remove(&slot).and_then(|restore| restore.read) {
            self.snapshots.stored.restores_reading -= 1;
            self.snapshots.store.end_read(read);
            self.snapshots.more = true;
        }
    }

    pub(in crate::core) fn fail_restore(&mut self, slot: u32, failure: Failure) {
        let file = self.snapshots.stored.restores.get(&slot).map(|restore| restore.header.clone());
        if let Some(file) = file.clone().filter(|_| failure.is_interrupted) {
            return self.begin_restore(slot, file);
        }
        self.end_restore(slot);
        self.snapshots.counters.installs_failed += 1;
        // The open state is outdated or half loaded, and must answer no read.
        let durable = self.parts.log.wal().durable();
        self.on_disk().discard_after(slot, durable);
        let (why, is_of_store) =
            (format!("cannot load the snapshot before it: {}", failure.why), failure.is_of_store());
        self.stop_on_disk(slot, Failure { why, ..failure });
        if is_of_store {
            self.await_recovery(slot, file);
        }
    }
}
