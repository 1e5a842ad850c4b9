//! Writing a snapshot of a machine on disk for a peer. The stream goes to an ordinary file, so its transfer is checked and resumed like
//! any other, and the store's view is held no longer than the local disk needs.

use logdrive_wal::Disk;

use crate::api::{SnapshotStream, StateMachine};
use crate::core::disk::worker::job::{Pull, Work};
use crate::core::snapshots::jobs::Writing;
use crate::core::snapshots::stored::Export;
use crate::core::state::Core;
use crate::snapshot::SnapshotMeta;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Begins an export if there is capacity. The queue of transfers asks again otherwise.
    pub(super) fn want_export(&mut self, slot: u32) {
        let state = &self.snapshots.groups[slot as usize];
        if self.is_child_at_risk(slot, state.membership_index, &state.membership) {
            // It could not freeze, and the child may need the capacity.
            return;
        }
        let exports = &mut self.snapshots.stored.exports;
        if exports.len() < self.parts.settings.snapshots.at_once.max(1) as usize
            && self.snapshots.failures.pause_until <= self.parts.now
            && self.raft[slot as usize].is_leader()
        {
            exports.entry(slot).or_insert(Export::Wanted);
            self.on_disk().wake(slot);
        }
    }

    /// Whether the group's next job should freeze it. The group has no job in flight.
    pub(in crate::core) fn begin_freeze(&mut self, slot: u32) -> bool {
        if !matches!(self.snapshots.stored.exports.get(&slot), Some(Export::Wanted)) {
            return false;
        }
        let (state, index) = (&self.snapshots.groups[slot as usize], self.parts.groups[slot].applied);
        let is_possible = !state.is_busy
            && !state.membership.is_empty()
            && !self.is_child_at_risk(slot, state.membership_index, &state.membership);
        let Some(term) = self.raft[slot as usize].term_at(index).filter(|_| is_possible) else {
            self.end_export(slot);
            return false;
        };
        let meta = SnapshotMeta {
            group: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).number(),
            index,
            term,
            membership_index: state.membership_index,
            membership: state.membership.encode(),
            sessions: Vec::new(),
        };
        self.snapshots.stored.exports.insert(slot, Export::Freezing(meta));
        self.snapshots.stored.files.insert(slot, index);
        true
    }

    pub(in crate::core) fn on_frozen(&mut self, slot: u32, stream: SnapshotStream, sessions: Vec<u8>) {
        let export = self.snapshots.stored.exports.remove(&slot);
        let (Some(Export::Freezing(meta)), false) = (export, self.snapshots.groups[slot as usize].is_busy)
        else {
            return self.discard_stream(Some(stream));
        };
        let index = meta.index;
        let write = match self
            .snapshots
            .store
            .begin_write(SnapshotMeta { sessions, ..meta }, self.machine.state_bytes(slot))
        {
            Ok(write) => write,
            Err(error) => {
                self.discard_stream(Some(stream));
                return self.on_snapshot_failed(slot, &error.to_string());
            }
        };
        self.snapshots.groups[slot as usize].is_busy = true;
        self.snapshots.counters.begun += 1;
        self.snapshots.stored.exports.insert(slot, Export::Writing(write, Some(stream)));
        self.snapshots.writings.push(Writing {
            slot,
            view: None,
            is_streaming: true,
            write,
            index,
            log_bytes: 0,
            uncounted_bytes: 0,
            rest: Vec::new(),
            from: 0,
            is_stuck: false,
            is_finished: false,
        });
    }

    pub(in crate::core) fn on_freeze_failed(&mut self, slot: u32, why: &str) {
        self.end_export(slot);
        self.on_snapshot_failed(slot, why);
    }

    /// Pulls more bytes for the files that have taken all they had, and ends the exports whose file is done or abandoned.
    pub(super) fn poll_exports(&mut self) {
        let mut exports = std::mem::take(&mut self.snapshots.stored.exports);
        exports.retain(|&slot, export| {
            let Export::Writing(write, stream) = export else { return true };
            let Some(at) = self.snapshots.writing(*write) else {
                self.discard_stream(stream.take());
                return false;
            };
            if self.snapshots.writings[at].awaits_stream() && stream.is_some() {
                let bytes_max = self.parts.settings.snapshots.files.chunk_bytes as usize;
                let pull =
                    Pull { slot, write: *write, stream: stream.take(), bytes_max, bytes: Ok(Vec::new()) };
                self.on_disk().submit(Work::Pull(Box::new(pull)));
            }
            true
        });
        self.snapshots.stored.exports = exports;
    }

    pub(in crate::core) fn on_pulled(&mut self, pull: Pull) {
        let Pull { slot, write, stream, bytes, .. } = pull;
        let Some(at) = self.snapshots.writing(write) else { return self.discard_stream(stream) };
        self.snapshots.more = true;
        match bytes {
            Ok(bytes) => {
                let writing = &mut self.snapshots.writings[at];
                (writing.rest, writing.from, writing.is_streaming) = (bytes, 0, stream.is_some());
                self.snapshots.stored.exports.insert(slot, Export::Writing(write, stream));
            }
            Err(why) => {
                self.abandon_writing(slot);
                self.note_damage(slot, &why);
                self.on_snapshot_failed(slot, &why.to_string());
            }
        }
    }

    pub(super) fn end_export(&mut self, slot: u32) {
        if let Some(Export::Writing(_, stream)) = self.snapshots.stored.exports.remove(&slot) {
            self.abandon_writing(slot);
            self.discard_stream(stream);
        }
    }

    fn discard_stream(&mut self, stream: Option<SnapshotStream>) {
        if stream.is_some() {
            self.on_disk().submit(Work::Discard(stream));
        }
    }
}
