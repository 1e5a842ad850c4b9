//! Keeps two copies of each state, so that one damaged block cannot destroy it. A state is copied once the
//! next segment starts. Until then, the following batch's directory at least reveals its loss.

use super::{StreamSlot, Wal};
use crate::disk::Disk;
use crate::format::{Kind, Lsn, RECORD_OVERHEAD_MAX, RecordHeader};
use crate::mutant;

/// The maximum streams examined in one turn.
const STREAMS_PER_TURN: u32 = 1024;

impl<D: Disk> Wal<D> {
    /// Starts copying older states after a new segment begins.
    pub(super) fn copy_states_from(&mut self, first: StreamSlot) {
        self.copy_from = Some(first);
    }

    /// Copies a bounded number of states into the active segment.
    pub(super) fn copy_states(&mut self) {
        let Some(StreamSlot(from)) = self.copy_from else { return };
        let Some(limit) = self.segments.last().map(|s| s.start).filter(|_| self.segments.is_active()) else {
            return;
        };
        let to = (self.index.streams.len() as u32).min(from.saturating_add(STREAMS_PER_TURN));
        for slot in from..to {
            let stream = &self.index.streams[slot as usize];
            let alone = stream.state_copy_at.is_none() && stream.state_at.is_some_and(|at| at < limit);
            if !alone {
                continue;
            }
            if self.reserve_room < (stream.state.len() + RECORD_OVERHEAD_MAX) as u64 {
                self.copy_from = Some(StreamSlot(slot));
                return;
            }
            self.copy_state(StreamSlot(slot));
        }
        self.copy_from = ((to as usize) < self.index.streams.len()).then_some(StreamSlot(to));
    }

    /// Copies a stream's state into a different batch from the surviving record, so that one damaged block
    /// cannot destroy both.
    pub(super) fn copy_state(&mut self, slot: StreamSlot) -> Lsn {
        let stream = self.index.stream(slot);
        let is_in_open = |at: Lsn| self.open.as_ref().is_some_and(|batch| at >= batch.lsn);
        if stream.state_at.is_some_and(is_in_open) && !mutant::STATE_COPIES_TOGETHER.on() {
            self.cut_batch(stream.state.len());
        }
        let state = std::mem::take(&mut self.index.stream_mut(slot).state);
        let stream = self.index.stream(slot).id.0;
        let record = RecordHeader { kind: Kind::StateCopy, stream, index: 0, tag: 0, note: 0 };
        let (lsn, _) = self.put(&record, &state);
        let stream = self.index.stream_mut(slot);
        stream.state = state;
        (stream.state_copy_at, stream.state_at) = (stream.state_at, Some(lsn));
        lsn
    }
}
