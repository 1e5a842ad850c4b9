//! The stream that holds each group's log: compacting it, and replacing it with a new generation.

use std::collections::BTreeSet;

use logdrive_shard::{GroupId, HardState, LogIndex};
use logdrive_wal::{AppendError, EntryHeader, StreamId, StreamSlot, Ticket};

use super::Log;
use super::cold_reads::ReadPurpose;
use super::ended_ids::EndedIds;
use super::promise;
use super::record::{RECORD_BYTES, state_of};
use crate::base::generation::{Generation, generation_of, stream_of};
use crate::base::replica::LocalReplica;
use crate::base::slot::{SlotFlags, put};
use crate::mutant;
use crate::owners::groups::Groups;
use crate::wire::ended::IdBits;

impl Log {
    pub(crate) fn generation(&self, slot: u32) -> Generation {
        self.generations[slot as usize]
    }

    /// Starts the slot of a dynamic group, and returns its stream.
    pub(crate) fn add_slot(&mut self, slot: u32, group: GroupId, generation: Generation) -> StreamSlot {
        let stream = self.wal.stream(stream_of(group, generation));
        put(&mut self.streams, slot, stream);
        put(&mut self.generations, slot, generation);
        self.state_record_bytes = Self::state_record_bytes(true);
        stream
    }

    /// Drops entries that were read for the slot's group and never applied. Its stream's handle may go to another stream.
    pub(crate) fn release_slot(&mut self, groups: &mut Groups, slot: u32) {
        self.cold_reads.discard(slot, ReadPurpose::Apply);
        let stream = self.wal.stream(promise::STREAM);
        (self.streams[slot as usize], groups[slot].stream) = (stream, stream);
    }

    /// Discards a group's entries up to `index` on disk.
    pub(crate) fn compact(&mut self, slot: u32, index: LogIndex) -> Result<(), AppendError> {
        self.wal.compact(self.streams[slot as usize], index.0).map(|_| ())
    }

    /// See [`Wal::last_entry_older_than`](logdrive_wal::Wal::last_entry_older_than). `None` for a vacant slot, whose stream may be
    /// another's by now.
    pub(crate) fn last_entry_older_than(
        &self,
        groups: &Groups,
        slot: u32,
        age_bytes: u64,
    ) -> Option<LogIndex> {
        let stream = self.streams[slot as usize];
        let last = self.wal.last_entry_older_than(stream, age_bytes)?;
        (self.slot_of_stream(groups, stream) == Some(slot)).then_some(LogIndex(last))
    }

    /// Starts a group's next life, with an empty log. `last` is the end of the old log. Returns false if there is no room now.
    pub(crate) fn begin_generation(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        last: LogIndex,
        state: HardState,
        replica: &LocalReplica,
    ) -> bool {
        let (id, old) = (groups.id(slot), groups[slot].stream);
        let Some(generation) = self.generation(slot).next() else { return false };
        let state = state_of(groups, slot, state, replica);
        let Ok(new) = self.begin_stream(old, stream_of(id, generation), &state) else { return false };
        // The new life's record precedes this compaction in the log, so recovery never sees the compaction alone.
        if last > LogIndex(0)
            && !(replica.retired_by.is_some() && self.maybe_keep_ended(old))
            && let Err(error) = self.wal.compact(old, last.0)
        {
            tracing::warn!(group = %id, %error, "could not yet discard the log of a group that left this node");
            self.undiscarded.insert(self.wal.stream_id(old));
        }
        self.truncate_cache(groups, slot, LogIndex(1));
        self.switch_stream(groups, slot, generation, new);
        true
    }

    /// From now on, the log of a retired replica stays until it is old or its space is wanted. Takes those that stay out of `found`.
    pub(crate) fn keep_ended_logs(&mut self, found: &mut BTreeSet<StreamId>) {
        self.ended = Some(BTreeSet::new());
        found.retain(|id| {
            let stream = self.wal.stream(*id);
            !self.maybe_keep_ended(stream)
        });
    }

    fn maybe_keep_ended(&mut self, stream: StreamSlot) -> bool {
        let is_cheap = self.has_ample_room() && self.wal.damaged_ranges(stream).is_empty();
        self.ended
            .as_mut()
            .filter(|_| is_cheap)
            .map(|ended| ended.insert(self.wal.stream_id(stream)))
            .is_some()
    }

    /// Discards those that have an entry after which the log has written more than `age_bytes`.
    pub(crate) fn expire_ended_logs(&mut self, groups: &Groups, age_bytes: u64) {
        let Some(mut ended) = self.ended.take() else { return };
        ended.retain(|id| {
            let stream = self.wal.stream(*id);
            if self.wal.last_entry_older_than(stream, age_bytes).is_some() {
                self.discard_stream(groups, stream);
            }
            self.wal.entries(stream).is_some()
        });
        self.ended = Some(ended);
    }

    /// Restarts a group's log, which ends at `last`, after `index`. Recovery brings back none of the old entries.
    pub(crate) fn restart_after(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        index: LogIndex,
        last: LogIndex,
        state: HardState,
    ) -> Result<(), AppendError> {
        if last < index {
            return self.compact(slot, index);
        }
        // The entries after `index` must go too, atomically. The first record of a new stream does that.
        let (id, old) = (groups.id(slot), groups[slot].stream);
        let generation = self
            .generation(slot)
            .next_log()
            .expect("a log diverges from its leader's fewer than 65,536 times");
        let state = state_of(groups, slot, state, groups.replica(slot));
        let new = self.begin_stream(old, stream_of(id, generation), &state)?;
        for (stream, index) in [(new, index.0), (old, last.0)] {
            if index > 0
                && let Err(error) = self.wal.compact(stream, index)
            {
                tracing::warn!(group = id.0, %error, "could not yet discard a replaced log");
                self.undiscarded.insert(self.wal.stream_id(old));
            }
        }
        self.switch_stream(groups, slot, generation, new);
        Ok(())
    }

    /// Moves a group's log past an installed snapshot at `index`. `keeps_tail`: the entries up to `last` agree with it and stay.
    pub(crate) fn install_snapshot(
        &mut self,
        groups: &mut Groups,
        slot: u32,
        index: LogIndex,
        last: LogIndex,
        state: HardState,
        keeps_tail: bool,
    ) {
        let moved = match keeps_tail {
            true => self.compact(slot, index),
            false => self.restart_after(groups, slot, index, last, state),
        };
        if let Err(error) = moved {
            let poisoned = matches!(error, AppendError::Poisoned(_));
            assert!(poisoned, "slot {slot}: the log had room to be moved: {error}");
        }
        if keeps_tail {
            self.release_cached(&mut groups[slot], index.next());
            self.cold_reads.void(slot, 0);
        } else {
            self.truncate_cache(groups, slot, LogIndex(1));
        }
        self.cold_reads.discard(slot, ReadPurpose::Apply);
    }

    /// Advances a stream to `last` if the disk lost its end and a snapshot covers the lost entries.
    pub(crate) fn skip_lost_tail(&mut self, slot: u32, last: LogIndex) -> Result<(), AppendError> {
        if self.wal.entries(self.streams[slot as usize]).is_some_and(|(_, found)| found < last.0) {
            self.compact(slot, last)?;
        }
        Ok(())
    }

    /// Writes a hard state that records a group's losses, then clears the stream's damage mark.
    pub(crate) fn write_losses(&mut self, groups: &mut Groups, slot: u32, state: HardState) {
        self.write_state(groups, slot, state);
        let hot = &groups[slot];
        if !hot.flags.has(SlotFlags::UNWRITTEN)
            && let Err(error) = self.wal.heal(hot.stream)
        {
            // The next start finds the same damage again.
            tracing::warn!(group = groups.id(slot).0, %error, "could not clear the damage mark of the group's log");
        }
    }

    /// The next group that the log asks to compact, with about how many bytes it holds in old segments. Discards obsolete streams on the way.
    pub(crate) fn poll_pressure(&mut self, groups: &Groups) -> Option<(u32, u64)> {
        if !self.undiscarded.is_empty() && !self.is_full() {
            let streams = std::mem::take(&mut self.undiscarded);
            self.discard_superseded(groups, streams);
        }
        loop {
            let (stream, bytes) = self.wal.poll_pressure()?;
            match self.slot_of_stream(groups, stream) {
                Some(slot) => return Some((slot, bytes)),
                None => self.discard_stream(groups, stream),
            }
        }
    }

    /// Lets the records of old lives leave the log; see `lives.rs`.
    pub(crate) fn forget_old_lives(&mut self, groups: &Groups) {
        self.lives.poll(&mut self.wal, |group, stream| {
            groups.slot_of(group).is_some_and(|slot| groups[slot].stream == stream)
        });
    }

    /// Lets all records of a group without a slot leave the log. Returns false if that has to wait.
    pub(crate) fn forget_group(&mut self, groups: &Groups, group: GroupId) -> bool {
        let Some(streams) = self.lives.of_group(&self.wal, group) else { return false };
        self.discard_superseded(groups, streams.iter().copied());
        let is_forgotten = self.has_ample_room() && self.lives.forget(&mut self.wal, group, &streams);
        for stream in streams.iter().filter(|_| is_forgotten) {
            self.undiscarded.remove(stream);
            self.ended.as_mut().map(|ended| ended.remove(stream));
        }
        is_forgotten
    }

    /// The group whose current generation is in `stream`.
    pub(super) fn slot_of_stream(&self, groups: &Groups, stream: StreamSlot) -> Option<u32> {
        let (group, _) = generation_of(self.wal.stream_id(stream));
        groups.slot_of(group).filter(|&slot| groups[slot].stream == stream)
    }

    fn switch_stream(&mut self, groups: &mut Groups, slot: u32, generation: Generation, stream: StreamSlot) {
        self.wal.shrink(groups[slot].stream);
        self.generations[slot as usize] = generation;
        self.streams[slot as usize] = stream;
        groups[slot].stream = stream;
    }

    /// Creates the successor of `old`, with its first state. A log that lost unidentified streams marks every unseen stream as
    /// damaged. That mark is cleared here, because the state records all that this stream has lost.
    fn begin_stream(
        &mut self,
        old: StreamSlot,
        id: StreamId,
        state: &[u8],
    ) -> Result<StreamSlot, AppendError> {
        // A damaged stream may be what keeps the log full, and only its successor lets it go.
        self.make_room_to_move(old, state.len() as u64);
        let stream = self.wal.stream(id);
        self.wal.put_state(stream, state)?;
        if let Err(error) = self.wal.heal(stream) {
            // The next start asks the other members.
            tracing::warn!(stream = id.0, %error, "could not clear the damage mark of a new stream");
        }
        Ok(stream)
    }

    /// Writes a state record of a move between cores. It says all that there is to know about its stream, which is then not in doubt.
    pub(crate) fn write_mark(
        &mut self,
        group: GroupId,
        generation: Generation,
        state: &[u8],
    ) -> Result<Ticket, AppendError> {
        self.write_whole_state(stream_of(group, generation), state)
    }

    /// Takes the ended ids that a start has found, and clears the marks of damage. Bits that are lost count as tombstones that are.
    pub(crate) fn take_ended_ids(&mut self, found: EndedIds) {
        for (block, bits) in &found.0 {
            let (id, state) = EndedIds::record(*block, bits);
            let stream = self.wal.stream(id);
            if self.wal.is_state_in_doubt(stream) || self.wal.is_tainted(stream).is_some() {
                // Without room, the next start tries again.
                let _ = self.write_whole_state(id, &state);
            }
        }
        self.ended_ids = found;
    }

    /// Records more ids as ended. Returns a ticket that covers them, unless there are none, or the log has no room to spare.
    pub(crate) fn record_ended(&mut self, block: GroupId, new: &IdBits) -> Option<Ticket> {
        let mut bits = self.ended_ids.0.get(&block).cloned().unwrap_or_default();
        if !bits.add(new) {
            return None;
        }
        let (stream, state) = EndedIds::record(block, &bits);
        self.admit_beside_headroom(state.len() as u64).ok()?;
        let ticket = self.write_whole_state(stream, &state).ok()?;
        self.ended_ids.0.insert(block, bits);
        Some(ticket)
    }

    fn write_whole_state(&mut self, id: StreamId, state: &[u8]) -> Result<Ticket, AppendError> {
        let stream = self.wal.stream(id);
        let ticket = self.wal.put_state(stream, state)?;
        // If this fails, the next start finds the stream in doubt, which is safe.
        Ok(self.wal.heal(stream).unwrap_or(ticket))
    }

    /// Appends an entry from another core's log. It leaves the headroom free.
    pub(crate) fn append_copy(
        &mut self,
        slot: u32,
        header: EntryHeader,
        payload: &[u8],
    ) -> Result<(), AppendError> {
        self.admit_beside_headroom(payload.len() as u64 + RECORD_BYTES)?;
        self.wal.append(self.streams[slot as usize], header, payload).map(drop)
    }

    /// Drops what is in memory of a group that leaves this core.
    pub(crate) fn forget_slot(&mut self, groups: &mut Groups, slot: u32) {
        self.truncate_cache(groups, slot, LogIndex(1));
        self.unwritten.retain(|unwritten| unwritten.slot() != slot);
        groups[slot].flags.clear(SlotFlags::UNWRITTEN);
    }

    /// Discards the entries of a group that is on another core.
    pub(crate) fn discard_departed(&mut self, groups: &Groups, group: GroupId, generation: Generation) {
        self.discard_superseded(groups, [stream_of(group, generation)]);
    }

    /// Discards earlier generations at a start. A crash may have come between a tombstone and the compaction that follows it.
    pub(crate) fn discard_superseded(
        &mut self,
        groups: &Groups,
        streams: impl IntoIterator<Item = StreamId>,
    ) {
        for id in streams {
            let stream = self.wal.stream(id);
            self.discard_stream(groups, stream);
            self.wal.shrink(stream);
        }
    }

    /// Discards a stream of an earlier generation, which nothing will read again.
    fn discard_stream(&mut self, groups: &Groups, stream: StreamSlot) {
        let Some((_, last)) = self.wal.entries(stream) else { return };
        let stream_id = self.wal.stream_id(stream);
        let (group, generation) = generation_of(stream_id);
        let tombstone = groups.table().tombstones().get(&group);
        let current = groups.slot_of(group).map(|slot| self.generation(slot));
        let departed = groups.table().departed(group).and_then(Generation::next);
        let Some(current) = current.or(tombstone.map(|tombstone| tombstone.generation)).or(departed) else {
            // The group was placed on another core, so this one must not discard its data.
            return;
        };
        // A group whose every state record is lost returns only in a new generation, unless the disk reads them again after all.
        // So its entries stay until damage among them keeps the log full.
        let is_given_up = generation == current
            && tombstone.is_some_and(|tombstone| tombstone.state.is_empty())
            && self.is_full()
            && !self.wal.damaged_ranges(stream).is_empty();
        if is_given_up {
            tracing::warn!(%group, "discarding the entries of a group whose state records are lost, because they keep the log full");
        } else if generation >= current {
            return;
        }
        // Recovery takes a compaction within a log as proof of commitment, and the successor's state record may be missing or come
        // later. So this one must lie past every entry, including those that cannot be read now.
        let index = if mutant::DISCARD_COMMITS.on() { last } else { last.saturating_add(u32::MAX.into()) };
        if let Err(error) = self.wal.compact(stream, index) {
            tracing::debug!(%group, ?generation, %error, "could not yet discard an earlier generation of the group's log");
            self.undiscarded.insert(stream_id);
        }
        self.wal.shrink(stream);
    }
}
