//! Routes the log's records to their groups, and applies the entries that are known to be committed.

use logdrive_shard::{GroupId, ReplicaNumber};
use logdrive_wal::{EntryHeader, OpenError, Recovery, StreamId};

use super::applier::Applier;
use super::group::RecoveredGroup;
use super::leftovers::Departure;
use crate::api::StateMachine;
use crate::base::generation::{Generation, generation_of, stream_of};
use crate::base::slot::put;
use crate::base::whereabouts::Mark;
use crate::ids::GROUP_ID_MAX;
use crate::owners::groups::table::{SlotTable, Tombstone};
use crate::owners::log::ended_ids::EndedIds;
use crate::owners::log::promise::RecordedPromise;
use crate::owners::log::record::{STATE_VERSION, decode_mark, decode_origin, decode_state};

/// Receives the log's records.
pub(super) struct Replay<'a> {
    pub(super) table: SlotTable,
    pub(super) groups: Vec<RecoveredGroup>,
    pub(super) applier: Applier,
    /// The promise duration that earlier runs recorded in the log.
    pub(super) promised: RecordedPromise,
    pub(super) ended_ids: EndedIds,
    /// The number of records of groups that this core does not host.
    pub(super) foreign_records: u64,
    /// Set if a record has an unknown format.
    pub(super) unknown: Option<OpenError>,
    /// A dynamic group that the state machine cannot take.
    pub(super) unsupported: Option<GroupId>,
    /// The log may have lost every record of some group.
    pub(super) has_unknown_losses: bool,
    pub(super) progress: &'a mut dyn FnMut(u64, u64),
}

impl Replay<'_> {
    /// The slot of a stream; `None` for groups that this core does not host, and for earlier generations.
    fn slot(&mut self, stream: StreamId) -> Option<usize> {
        if RecordedPromise::is_in(stream) {
            return None;
        }
        if let Some(block) = EndedIds::block_in(stream) {
            // Its state may be lost, and must then be written again.
            self.ended_ids.0.entry(block).or_default();
            return None;
        }
        let (group, generation) = generation_of(stream);
        let slot = self.table.slot_of(group).or_else(|| self.discover(group, generation))?;
        let at = slot as usize;
        if generation > self.groups[at].generation {
            if generation.life > self.groups[at].generation.life {
                // The node had left the group, so its earlier state is void.
                self.note_ended(slot);
                self.applier.forget(self.table.ids(), slot);
                if self.table.is_dynamic(slot) && self.groups[at].log_last().0 > 0 {
                    self.applier.leftovers.superseded.insert(stream_of(group, self.groups[at].generation));
                }
            }
            self.groups[at].reset_group(generation);
        }
        (generation == self.groups[at].generation).then_some(at)
    }

    /// Gives a slot to a dynamic group whose stream or snapshot was found, unless a tombstone supersedes that generation.
    pub(super) fn discover(&mut self, group: GroupId, generation: Generation) -> Option<u32> {
        if generation < Generation::FIRST_DYNAMIC || !(1..=GROUP_ID_MAX).contains(&group.0) {
            self.foreign_records += 1;
            return None;
        }
        if self.applier.panicked.is_none() && !self.applier.machine.supports_dynamic_groups() {
            self.unsupported = Some(group);
            return None;
        }
        let known = self
            .table
            .tombstones()
            .get(&group)
            .map_or(Generation::FIRST_DYNAMIC, |tombstone| tombstone.generation);
        if generation < known {
            return None;
        }
        let (slot, tombstone) = self.table.assign(group);
        put(&mut self.groups, slot, RecoveredGroup::dynamic(known));
        self.applier.add_slot(slot, group);
        if let Some(tombstone) = tombstone {
            self.take_state(slot, &tombstone.state);
        }
        Some(slot)
    }

    /// Passes a state record to its group, and returns the replica that it names. `None` if its format is unknown.
    fn take_state(&mut self, slot: u32, blob: &[u8]) -> Option<ReplicaNumber> {
        let (state, creation_id, replica) = decode_state(blob)?;
        let (group, number) = (&mut self.groups[slot as usize], replica.number);
        group.on_state(state, creation_id, replica);
        group.mark = decode_mark(blob)
            .filter(|_| !crate::mutant::OLD_CORE_RETURNS.on())
            .map(|mark| (mark, blob.into()));
        if let Some((origin, _)) = decode_origin(blob) {
            group.on_origin(&origin);
            self.table.set_origin(slot, origin);
        }
        Some(number)
    }

    fn note_ended(&mut self, slot: u32) {
        let life = &self.groups[slot as usize];
        if self.applier.is_deferred && (life.applied > 0 || life.log_last().0 > 0) {
            self.applier.leftovers.ended.insert(self.table.ids()[slot as usize], life.clone());
        }
    }

    /// Takes a slot back at once, so that the groups that this node has left do not add up.
    fn release(&mut self, slot: u32, state: &[u8]) {
        self.applier.forget(self.table.ids(), slot);
        let RecoveredGroup { generation, .. } =
            std::mem::replace(&mut self.groups[slot as usize], RecoveredGroup::new(0, &[]));
        self.table.release(slot, Tombstone { generation, state: state.into() });
    }

    /// Fails recovery because a record has an unknown format.
    fn refuse(&mut self, stream: StreamId, bytes: &[u8]) {
        let found = bytes.first().copied().unwrap_or(0);
        self.unknown = Some(OpenError::State { stream: stream.0, found, supported: STATE_VERSION });
    }

    /// Applies the entries that were held back. The whole log has been read and replaced entries are truncated, so the rest is
    /// certain.
    pub(super) fn finish(&mut self) {
        self.follow_marks();
        let nameless: Vec<_> =
            self.table.dynamic().filter(|(slot, _)| self.table.origin(*slot).is_none()).collect();
        for (slot, group) in nameless {
            // A bundle or an older store may still have a group whose tombstone is gone.
            if !self.ended_ids.contains(group) {
                tracing::error!(%group, "the disk lost every state record of the group; its other members must restore it");
            }
            self.release(slot, &[]);
        }
        for slot in 0..self.groups.len() {
            if self.groups[slot].end_uncertainty() {
                self.advance(slot);
            }
        }
    }

    /// Releases the slots of the groups that are on another core, and notes the copies that may or may not count.
    fn follow_marks(&mut self) {
        for (slot, group) in self.table.dynamic().collect::<Vec<_>>() {
            let found = &mut self.groups[slot as usize];
            let Some((mark, state)) = found.mark.take() else { continue };
            match mark {
                // A lost record may have confirmed the copy or given it up, so the original may have gone on.
                Mark::Copying(_) | Mark::Copied(_) if found.in_doubt => {
                    found.damaged(found.log_last().0 + 1, u64::MAX)
                }
                Mark::Copied(original) => self.table.set_unconfirmed(slot, original),
                Mark::Away(_) | Mark::Copying(_) => {
                    let generation = found.generation;
                    self.release(slot, &[]);
                    self.table.depart(group, generation);
                    self.applier.leftovers.departures.push(Departure { group, generation, state });
                }
            }
        }
    }

    /// Applies a group's entries that are known to be committed.
    fn advance(&mut self, slot: usize) {
        let group = &mut self.groups[slot];
        if self.applier.is_deferred {
            return group.tail.clear();
        }
        let stopping = self.applier.suspects.stopping(self.table.ids()[slot], group.applied);
        let last = stopping.map_or(u64::MAX, |suspect| suspect.index - 1);
        while group.applied < last {
            let Some(entry) = group.pop_committed() else { return };
            self.applier.push(self.table.ids(), slot as u32, group.applied, &entry);
        }
        // The rest stays in the log until the group goes on.
        group.tail.clear();
    }
}

impl Recovery for Replay<'_> {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        if let Some(slot) = self.slot(stream) {
            if self.groups[slot].entry(self.table.ids()[slot], header, payload).is_err() {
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
        if let Some(block) = EndedIds::block_in(stream) {
            if !self.ended_ids.read(block, state) {
                self.refuse(stream, state);
            }
            return;
        }
        let (group, generation) = generation_of(stream);
        let known = self.table.slot_of(group).map(|slot| slot as usize);
        if let Some(slot) = known.filter(|&slot| generation < self.groups[slot].generation) {
            // A snapshot of a later life was loaded. Term and vote carry over from life to life.
            if let Some((state, creation_id, _)) = decode_state(state) {
                self.groups[slot].inherit_state(state, creation_id);
            }
            if let Some((origin, _)) = decode_origin(state) {
                self.table.set_origin(slot as u32, origin);
            }
            return;
        }
        let Some(slot) = self.slot(stream) else { return };
        match self.take_state(slot as u32, state) {
            None => self.refuse(stream, state),
            Some(ReplicaNumber::NONE) if self.table.is_dynamic(slot as u32) => {
                self.note_ended(slot as u32);
                self.release(slot as u32, state)
            }
            Some(_) => self.advance(slot),
        }
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        if let Some(slot) = self.slot(stream) {
            // Entries that can still be read make up for a snapshot that is damaged.
            self.groups[slot].committed_if_cut(index);
            self.advance(slot);
            self.groups[slot].compacted(index);
            if self.groups[slot].close_gap(self.table.ids()[slot]).is_err() {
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
            if self.groups[slot].repaired(self.table.ids()[slot], header, payload).is_err() {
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
        self.has_unknown_losses = true;
        for group in self.groups.iter_mut().filter(|group| group.fresh) {
            group.damaged(1, u64::MAX);
            group.doubt_state();
        }
    }

    fn progress(&mut self, done: u64, total: u64) {
        (self.progress)(done, total);
    }
}
