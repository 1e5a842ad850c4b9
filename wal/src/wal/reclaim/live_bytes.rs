//! Counting the live and dead entries of each segment, which tells reclaim how much it can gain.

use std::collections::VecDeque;

use crate::disk::Disk;
use crate::format::Lsn;
use crate::wal::batch::Batch;
use crate::wal::space::Segments;
use crate::wal::{StreamSlot, Wal};

impl<D: Disk> Wal<D> {
    /// Counts entries `first .. end` of a stream as dead.
    pub(in crate::wal) fn note_dead(&mut self, stream: StreamSlot, first: u64, end: u64) {
        let (segments, closed, open) = (&mut self.segments, &mut self.closed, &mut self.open);
        let stream = self.index.stream(stream);
        let bytes = stream.mean_bytes();
        stream.each_lsn(first, end, &mut |lsn| note_dead(segments, closed, open, lsn, bytes));
    }

    /// Counts the entries from `index` on as dead before they are replaced. If that is the whole stream,
    /// returns the position of its newest record.
    #[cold]
    pub(in crate::wal) fn note_replaced(&mut self, stream: StreamSlot, index: u64) -> Option<Lsn> {
        self.note_dead(stream, index, u64::MAX);
        let entries = self.index.stream(stream);
        let last_at = entries.lsn(entries.next - 1).filter(|_| index <= entries.first)?;
        Some(self.newest_record(stream, last_at))
    }

    /// Counts the entry or copy at `lsn`, of approximately `bytes`, as dead.
    pub(in crate::wal) fn note_dead_at(&mut self, lsn: Lsn, bytes: u64) {
        note_dead(&mut self.segments, &mut self.closed, &mut self.open, lsn, bytes);
    }

    /// Initialises the counts of the recovered segments.
    pub(in crate::wal) fn count_dead(&mut self) {
        self.segments.all_dead();
        for stream in &self.index.streams {
            let bytes = stream.mean_bytes();
            stream.each_lsn(stream.first, stream.next, &mut |lsn| self.segments.note_live(lsn, bytes));
        }
    }
}

/// Counts one entry as dead in its segment, or in its batch if that is not submitted yet.
fn note_dead(
    segments: &mut Segments,
    closed: &mut VecDeque<Batch>,
    open: &mut Option<Batch>,
    lsn: Lsn,
    bytes: u64,
) {
    if segments.note_dead(lsn, bytes) {
        return;
    }
    if let Some(batch) = closed.iter_mut().chain(open).find(|batch| batch.bytes_at(lsn).is_some()) {
        batch.dead += 1;
        batch.live_bytes = batch.live_bytes.saturating_sub(bytes);
    }
}
