//! Routes the log's records to their groups, and applies the entries that are known to be committed.

use logdrive_shard::GroupId;
use logdrive_wal::{EntryHeader, OpenError, Recovery, StreamId};

use super::applier::Applier;
use super::group::RecoveredGroup;
use crate::api::StateMachine;
use crate::core::groups::find_slot;
use crate::core::log::generation::generation_of;
use crate::core::log::promise::RecordedPromise;
use crate::core::log::record::{STATE_VERSION, decode_state};

/// Receives the log's records.
pub(super) struct Replay<'a, M> {
    pub(super) ids: &'a [GroupId],
    pub(super) sorted: &'a [(GroupId, u32)],
    pub(super) groups: Vec<RecoveredGroup>,
    pub(super) applier: Applier<M>,
    /// The promise duration that earlier runs recorded in the log.
    pub(super) promised: RecordedPromise,
    /// The number of records of groups that this core does not host.
    pub(super) foreign_records: u64,
    /// Set if a record has an unknown format.
    pub(super) unknown: Option<OpenError>,
    pub(super) progress: &'a mut dyn FnMut(u64, u64),
}

impl<M: StateMachine> Replay<'_, M> {
    /// The slot of a stream; `None` for groups that this core does not host, and for earlier generations.
    fn slot(&mut self, stream: StreamId) -> Option<usize> {
        if RecordedPromise::is_in(stream) {
            return None;
        }
        let (group, generation) = generation_of(stream);
        let Some(slot) = find_slot(self.sorted, group) else {
            self.foreign_records += 1;
            return None;
        };
        let at = slot as usize;
        if generation > self.groups[at].generation {
            if generation.life > self.groups[at].generation.life {
                // The node had left the group, so its earlier state is void.
                self.applier.forget(self.ids, slot);
            }
            self.groups[at].reset_group(generation);
        }
        (generation == self.groups[at].generation).then_some(at)
    }

    /// Fails recovery because a record has an unknown format.
    fn refuse(&mut self, stream: StreamId, bytes: &[u8]) {
        let found = bytes.first().copied().unwrap_or(0);
        self.unknown = Some(OpenError::State { stream: stream.0, found, supported: STATE_VERSION });
    }

    /// Applies the entries that were held back. The whole log has been read and replaced entries are truncated, so the rest is
    /// certain.
    pub(super) fn finish(&mut self) {
        for slot in 0..self.groups.len() {
            if self.groups[slot].end_uncertainty() {
                self.advance(slot);
            }
        }
    }

    /// Applies a group's entries that are known to be committed.
    fn advance(&mut self, slot: usize) {
        let group = &mut self.groups[slot];
        while let Some(entry) = group.pop_committed() {
            self.applier.push(self.ids, slot as u32, group.applied, &entry);
        }
    }
}

impl<M: StateMachine> Recovery for Replay<'_, M> {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        if let Some(slot) = self.slot(stream) {
            if self.groups[slot].entry(self.ids[slot], header, payload).is_err() {
                return self.refuse(stream, payload);
            }
            self.advance(slot);
        }
    }

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        if RecordedPromise::is_in(stream) {
            if !self.promised.read(state) {
                self.refuse(stream, state);
            }
            return;
        }
        let (group, generation) = generation_of(stream);
        let known = find_slot(self.sorted, group).map(|slot| slot as usize);
        if let Some(slot) = known.filter(|&slot| generation < self.groups[slot].generation) {
            // A snapshot of a later life was loaded. Term and vote carry over from life to life.
            if let Some((state, creation_id, _)) = decode_state(state) {
                self.groups[slot].inherit_state(state, creation_id);
            }
            return;
        }
        let Some(slot) = self.slot(stream) else { return };
        let Some((state, creation_id, replica)) = decode_state(state) else {
            return self.refuse(stream, state);
        };
        self.groups[slot].on_state(state, creation_id, replica);
        self.advance(slot);
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        if let Some(slot) = self.slot(stream) {
            // Entries that can still be read make up for a snapshot that is damaged.
            self.groups[slot].committed_if_cut(index);
            self.advance(slot);
            self.groups[slot].compacted(index);
            if self.groups[slot].close_gap(self.ids[slot]).is_err() {
                return self.refuse(stream, &[]);
            }
            self.advance(slot);
        }
    }

    fn damaged(&mut self, stream: StreamId, first: u64, last: u64) {
        if let Some(slot) = self.slot(stream) {
            self.groups[slot].damaged(first, last);
        }
    }

    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        if let Some(slot) = self.slot(stream) {
            if self.groups[slot].repaired(self.ids[slot], header, payload).is_err() {
                return self.refuse(stream, payload);
            }
            self.advance(slot);
        }
    }

    fn unknown_lost_here(&mut self) {
        self.groups.iter_mut().for_each(RecoveredGroup::unknown_lost);
    }

    fn state_in_doubt(&mut self, stream: StreamId) {
        if RecordedPromise::is_in(stream) {
            return self.promised.doubt();
        }
        if let Some(slot) = self.slot(stream) {
            self.groups[slot].doubt_state();
        }
    }

    fn streams_unknown(&mut self) {
        for group in self.groups.iter_mut().filter(|group| group.fresh) {
            group.damaged(1, u64::MAX);
            group.doubt_state();
        }
    }

    fn progress(&mut self, done: u64, total: u64) {
        (self.progress)(done, total);
    }
}
