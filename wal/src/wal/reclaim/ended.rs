//! For an owner whose streams end.

use crate::disk::Disk;
use crate::wal::{StreamSlot, Wal};

impl<D: Disk> Wal<D> {
    /// The number of streams that were recovered or opened. Their slots count up from 0, in that order.
    #[doc(hidden)]
    pub fn stream_count(&self) -> u32 {
        self.index.streams.len() as u32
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
    /// report them. Returns false, and changes nothing, if the stream has entries or losses.
    ///
    /// None of its records goes before all earlier writes are durable, because a trim waits for those. No discarded entry comes back,
    /// because its segment is freed no later than that of the compaction.
    #[doc(hidden)]
    pub fn forget(&mut self, stream: StreamSlot) -> bool {
        if !self.index.stream(stream).is_empty() || self.losses.is_open(stream) {
            return false;
        }
        let stream = self.index.stream_mut(stream);
        (stream.state_at, stream.state_copy_at, stream.compacted_at) = (None, None, None);
        stream.state = Vec::new();
        stream.shrink();
        self.reclaim.wanted = true;
        true
    }
}
