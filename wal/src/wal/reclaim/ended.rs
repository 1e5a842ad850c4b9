//! For an owner whose streams end.

use crate::disk::Disk;
use crate::wal::{AppendError, StreamId, StreamSlot, Ticket, Wal};

impl<D: Disk> Wal<D> {
    /// The number of streams in memory. Their slots count up from 0.
    #[doc(hidden)]
    pub fn stream_count(&self) -> u32 {
        self.index.streams.len() as u32
    }

    /// Reports each stream once, after it was recovered or opened.
    #[doc(hidden)]
    #[inline]
    pub fn pop_new_stream(&mut self) -> Option<StreamSlot> {
        let (count, ended) = (self.stream_count(), &mut self.reclaim.ended);
        if ended.reported == count {
            return ended.reused.pop();
        }
        ended.reported += 1;
        Some(StreamSlot(ended.reported - 1))
    }

    #[doc(hidden)]
    pub fn has_new_streams(&self) -> bool {
        self.reclaim.ended.reported < self.stream_count() || !self.reclaim.ended.reused.is_empty()
    }

    /// Writes a stream's state again, so that it stays in the log longer than any earlier record.
    #[doc(hidden)]
    pub fn repeat_state(&mut self, stream: StreamSlot) -> Result<Ticket, AppendError> {
        self.put_state(stream, &self.index.stream(stream).state.clone())
    }

    /// Whether the log keeps a state of the stream.
    #[doc(hidden)]
    pub fn has_state(&self, stream: StreamSlot) -> bool {
        self.index.stream(stream).state_at.is_some()
    }

    /// Frees the memory that a stream has set aside for more entries.
    #[doc(hidden)]
    pub fn shrink(&mut self, stream: StreamSlot) {
        self.index.stream_mut(stream).shrink();
    }

    /// Stops copying a stream's state and compaction forward, so that they go with their segments. Until then, recovery may still
    /// report them. Returns false, and changes nothing, if the stream has entries or losses. Once they are gone, a new stream
    /// may get its slot, so drop the handle.
    ///
    /// None of its records goes before all earlier writes are durable, because a trim waits for those. No discarded entry comes back,
    /// because its segment is freed no later than that of the compaction.
    #[doc(hidden)]
    pub fn forget(&mut self, stream: StreamSlot) -> bool {
        if !self.index.stream(stream).is_empty() || self.losses.is_open(stream) {
            return false;
        }
        self.reclaim.ended.forgotten.push_back((stream, self.stream_id(stream), self.segments.last_id()));
        let stream = self.index.stream_mut(stream);
        (stream.state_at, stream.state_copy_at, stream.compacted_at) = (None, None, None);
        stream.state = Vec::new();
        stream.shrink();
        self.reclaim.wanted = true;
        true
    }

    /// Gives a new stream the slot of a forgotten one to which nothing refers any more.
    pub(in crate::wal) fn reuse_slot(&mut self, id: StreamId) -> Option<StreamSlot> {
        loop {
            let &(slot, old, last) = self.reclaim.ended.forgotten.front()?;
            let is_named = self.reclaim.scattered.contains_key(&slot.0)
                || self.reclaim.last_rewrites.iter().any(|rewrite| rewrite.slot == slot);
            let stream = self.index.stream(slot);
            let is_written =
                stream.id != old || !stream.is_empty() || stream.state_at.or(stream.compacted_at).is_some();
            if !is_written && (self.segments.first_id() <= Some(last) || is_named) {
                return None;
            }
            self.reclaim.ended.forgotten.pop_front();
            if !is_written && !self.losses.contains(slot) {
                self.index.reuse(slot, id);
                self.reclaim.ended.reused.extend((slot.0 < self.reclaim.ended.reported).then_some(slot));
                return Some(slot);
            }
        }
    }
}
