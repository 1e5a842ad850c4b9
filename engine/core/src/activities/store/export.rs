//! Writing a snapshot of a machine on disk for a peer or a backup. The stream goes to an ordinary file, so its transfer is checked and resumed like
//! any other, and the store's view is held no longer than the local disk needs.

use super::damage::note_damage;
use super::handler::StoreHandler;
use crate::activities::snapshots::cancel::{abandon_writing, discard_stream, end_export};
use crate::activities::snapshots::queries::{
    applied_membership_bytes, configured, may_become_file, must_await_child, renumbered,
};
use crate::activities::snapshots::queue::on_snapshot_failed;
use crate::api::{SnapshotStream, StateMachine};
use crate::owners::apply::disk::worker::job::{Pull, Work};
use crate::owners::snapshots::jobs::Writing;
use crate::owners::snapshots::stored::Export;
use crate::snapshot::SnapshotMeta;

impl StoreHandler<'_> {
    /// Begins an export if there is capacity. The caller asks again otherwise.
    pub(crate) fn want_export(&mut self, slot: u32) {
        if must_await_child(self.parts, self.rafts, self.machine, self.snapshots, slot) {
            // It could not freeze, and the child may need the capacity.
            return;
        }
        let exports = &mut self.snapshots.stored.exports;
        if exports.len() < self.parts.settings.snapshots.at_once.max(1) as usize
            && self.snapshots.failures.pause_until <= self.parts.now
        {
            exports.entry(slot).or_insert(Export::Wanted);
            self.backend.on_disk().wake(slot);
        }
    }

    /// Like [`want_export`] for a group that is being refounded, which also waits for the next free capacity. Thousands of groups may do so at
    /// once, and they ask again only rarely.
    pub(crate) fn queue_export(&mut self, slot: u32) {
        self.want_export(slot);
        let stored = &mut self.snapshots.stored;
        if stored.exports.contains_key(&slot) {
            stored.refoundings.remove(&slot);
        } else if stored.exports.len() >= self.parts.settings.snapshots.at_once.max(1) as usize {
            stored.refoundings.insert(slot);
        }
    }

    /// Gives free capacity to the groups that [`queue_export`] has left waiting.
    pub(super) fn begin_queued_exports(&mut self) {
        let stored = &mut self.snapshots.stored;
        while stored.exports.len() < self.parts.settings.snapshots.at_once.max(1) as usize
            && self.snapshots.failures.pause_until <= self.parts.now
            && let Some(slot) = stored.refoundings.pop_first()
        {
            let raft = &self.rafts[slot as usize];
            if raft.is_being_refounded() && self.parts.groups[slot].applied == raft.last_index() {
                stored.exports.entry(slot).or_insert(Export::Wanted);
                self.backend.on_disk().wake(slot);
            }
        }
    }

    /// Whether the group's next job should freeze it. The group has no job in flight.
    pub(crate) fn begin_freeze(&mut self, slot: u32) -> bool {
        if !matches!(self.snapshots.stored.exports.get(&slot), Some(Export::Wanted)) {
            return false;
        }
        let Some(meta) = self.meta_to_freeze(slot) else {
            end_export(self.machine, self.backend, self.snapshots, slot);
            return false;
        };
        self.snapshots.stored.files.insert(slot, meta.index);
        self.snapshots.stored.exports.insert(slot, Export::Freezing(meta));
        true
    }

    /// Describes a group's applied state without its sessions, if it may become a snapshot now.
    pub(crate) fn meta_to_freeze(&self, slot: u32) -> Option<SnapshotMeta> {
        let (state, index) = (&self.snapshots.groups[slot as usize], self.parts.groups[slot].applied);
        let is_possible = !state.is_busy
            && may_become_file(self.snapshots, slot)
            && !must_await_child(self.parts, self.rafts, self.machine, self.snapshots, slot);
        let term = self.rafts[slot as usize].term_at(index).filter(|_| is_possible)?;
        Some(SnapshotMeta {
            group: self.parts.groups.id(slot),
            life: self.parts.log.generation(slot).number(),
            index,
            term,
            membership_index: state.membership_index,
            membership: applied_membership_bytes(self.snapshots, slot),
            sessions: Vec::new(),
        })
    }

    pub(crate) fn on_frozen(&mut self, slot: u32, stream: SnapshotStream, sessions: Vec<u8>) {
        let export = self.snapshots.stored.exports.remove(&slot);
        let (Some(Export::Freezing(meta)), false) = (export, self.snapshots.groups[slot as usize].is_busy)
        else {
            return discard_stream(self.backend, Some(stream));
        };
        let Some(meta) = configured(self.parts, self.snapshots, slot, meta) else {
            return discard_stream(self.backend, Some(stream));
        };
        let index = meta.index;
        let meta =
            renumbered(self.parts, &self.rafts[slot as usize], slot, SnapshotMeta { sessions, ..meta });
        let state_bytes = self.machine.state_bytes(slot);
        self.snapshots.groups[slot as usize].frozen_bytes = state_bytes;
        let write = match self.snapshots.store.begin_write(meta, state_bytes) {
            Ok(write) => write,
            Err(error) => {
                discard_stream(self.backend, Some(stream));
                return on_snapshot_failed(self.parts, self.rafts, self.snapshots, slot, &error.to_string());
            }
        };
        self.snapshots.groups[slot as usize].is_busy = true;
        self.snapshots.counters.begun += 1;
        let is_evidence = self.snapshots.maybe_keep_as_evidence(slot, write);
        self.snapshots.stored.exports.insert(slot, Export::Writing(write, Some(stream)));
        self.snapshots.writings.push(Writing {
            slot,
            view: None,
            overdraft_permille: None,
            is_streaming: true,
            awaits_log: false,
            is_evidence,
            write,
            index,
            log_bytes: 0,
            uncounted_bytes: 0,
            rest: Vec::new(),
            taken_bytes: 0,
            from: 0,
            is_stuck: false,
            is_finished: false,
        });
    }

    pub(crate) fn on_freeze_failed(&mut self, slot: u32, why: &str) {
        end_export(self.machine, self.backend, self.snapshots, slot);
        on_snapshot_failed(self.parts, self.rafts, self.snapshots, slot, why);
    }

    /// Pulls more bytes for the files that have taken all they had, and ends the exports whose file is done or abandoned.
    pub(super) fn poll_exports(&mut self) {
        let mut exports = std::mem::take(&mut self.snapshots.stored.exports);
        exports.retain(|&slot, export| {
            let Export::Writing(write, stream) = export else { return true };
            let Some(at) = self.snapshots.writing(*write) else {
                discard_stream(self.backend, stream.take());
                return false;
            };
            if self.snapshots.writings[at].awaits_stream() && stream.is_some() {
                let bytes_max = self.parts.settings.snapshots.files.chunk_bytes as usize;
                let pull =
                    Pull { slot, write: *write, stream: stream.take(), bytes_max, bytes: Ok(Vec::new()) };
                self.backend.on_disk().submit(Work::Pull(Box::new(pull)));
            }
            true
        });
        assert!(
            self.snapshots.stored.exports.is_empty(),
            "exports began during a poll: {}",
            self.snapshots.stored.exports.len()
        );
        self.snapshots.stored.exports = exports;
    }

    pub(crate) fn on_pulled(&mut self, pull: Pull) {
        let Pull { slot, write, stream, bytes, .. } = pull;
        let Some(at) = self.snapshots.writing(write) else { return discard_stream(self.backend, stream) };
        self.snapshots.more = true;
        match bytes {
            Ok(bytes) => {
                let writing = &mut self.snapshots.writings[at];
                (writing.rest, writing.from, writing.is_streaming) = (bytes, 0, stream.is_some());
                self.snapshots.stored.exports.insert(slot, Export::Writing(write, stream));
            }
            Err(why) => {
                abandon_writing(self.machine, self.snapshots, slot);
                note_damage(self.parts, self.rafts, slot, &why);
                on_snapshot_failed(self.parts, self.rafts, self.snapshots, slot, &why.to_string());
            }
        }
    }
}
