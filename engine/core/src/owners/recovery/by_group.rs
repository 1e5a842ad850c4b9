//! Sorts the log's records by group, a window at a time.
//!
//! In the log's order, every record would miss the processor's caches in another group's recovery state and keys. Groups recover
//! independently of each other, so only the order within a group matters. Reports of damage keep their place among all records.

use logdrive_wal::{EntryHeader, Recovery, StreamId};

use crate::base::generation::generation_of;
use crate::prefetch::{AHEAD, ahead_of, prefetch_bytes};

/// The most bytes of records that are sorted together.
pub(super) const WINDOW_BYTES: usize = 32 << 20;
/// The window adds to the memory of a full node, and few groups gain nothing from a large one.
const WINDOW_BYTES_PER_GROUP: usize = 32 << 10;
const WINDOW_BYTES_MIN: usize = 2 << 20;
/// How much of a record to prefetch. The hardware prefetcher handles the rest.
const PREFETCH_BYTES: usize = 320;

/// A waiting record begins with these words: stream, index, tag, note, and its kind with the length of its payload.
const HEAD_WORDS: usize = 5;
const HEAD_BYTES: usize = HEAD_WORDS * 8;

const ENTRY: u64 = 0;
const STATE: u64 = 1;
const COMPACTED: u64 = 2;
const KIND_BITS: u32 = 2;

/// The window of a core with this many groups.
pub(super) fn window_bytes(groups: usize) -> usize {
    groups.saturating_mul(WINDOW_BYTES_PER_GROUP).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES)
}

/// Passes records on to `inner`. End with [`ByGroup::flush`].
pub(super) struct ByGroup<'a> {
    inner: &'a mut dyn Recovery,
    window_bytes: usize,
    records: Vec<u8>,
    /// For each record, its group in the upper half and its offset in the lower.
    keys: Vec<u64>,
}

impl ByGroup<'_> {
    pub(super) fn new(inner: &mut dyn Recovery, window_bytes: usize) -> ByGroup<'_> {
        assert!(u32::try_from(window_bytes).is_ok(), "an offset must fit into half a key");
        ByGroup { inner, window_bytes, records: Vec::new(), keys: Vec::new() }
    }

    /// Passes on all records that wait.
    pub(super) fn flush(&mut self) {
        self.keys.sort_unstable();
        let record = |key: &u64| &self.records[*key as u32 as usize..];
        for (n, key) in self.keys.iter().enumerate() {
            for next in ahead_of(n, AHEAD).map_while(|at| self.keys.get(at)).map(record) {
                prefetch_bytes(&next[..next.len().min(PREFETCH_BYTES)]);
            }
            let (head, rest) = record(key).split_at(HEAD_BYTES);
            let words = head.as_chunks().0;
            let [stream, index, tag, note, last] = std::array::from_fn(|at| u64::from_le_bytes(words[at]));
            let (kind, payload) = (last % (1 << KIND_BITS), &rest[..(last >> KIND_BITS) as usize]);
            pass_on(self.inner, kind, StreamId(stream), EntryHeader { index, tag, note }, payload);
        }
        self.keys.clear();
        self.records.clear();
    }

    #[inline(always)]
    fn push(&mut self, kind: u64, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        let bytes = HEAD_BYTES + payload.len();
        if self.records.len() + bytes > self.window_bytes {
            self.flush();
            if bytes > self.window_bytes {
                return pass_on(self.inner, kind, stream, header, payload);
            }
        }
        self.keys.push(generation_of(stream).0.0 << 32 | self.records.len() as u64);
        let head =
            [stream.0, header.index, header.tag, header.note, (payload.len() as u64) << KIND_BITS | kind];
        self.records.extend_from_slice(head.map(u64::to_le_bytes).as_flattened());
        self.records.extend_from_slice(payload);
    }

    /// The recipient, once it has all earlier records.
    fn flushed(&mut self) -> &mut dyn Recovery {
        self.flush();
        self.inner
    }
}

#[inline(always)]
fn pass_on(to: &mut dyn Recovery, kind: u64, stream: StreamId, header: EntryHeader, payload: &[u8]) {
    match kind {
        ENTRY => to.entry(stream, header, payload),
        STATE => to.state(stream, payload),
        _ => to.compacted(stream, header.index),
    }
}

// A method that was left to its default would never reach `inner`.
#[deny(clippy::missing_trait_methods)]
impl Recovery for ByGroup<'_> {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.push(ENTRY, stream, header, payload);
    }

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        self.push(STATE, stream, EntryHeader { index: 0, tag: 0, note: 0 }, state);
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        self.push(COMPACTED, stream, EntryHeader { index, tag: 0, note: 0 }, &[]);
    }

    fn damaged(&mut self, stream: StreamId, first: u64, last: u64) {
        self.flushed().damaged(stream, first, last);
    }

    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.flushed().repaired(stream, header, payload);
    }

    fn unknown_lost_here(&mut self) {
        self.flushed().unknown_lost_here();
    }

    fn state_in_doubt(&mut self, stream: StreamId) {
        self.flushed().state_in_doubt(stream);
    }

    fn streams_unknown(&mut self) {
        self.flushed().streams_unknown();
    }

    fn progress(&mut self, done: u64, total: u64) {
        if done >= total {
            self.flush();
        }
        self.inner.progress(done, total);
    }
}

#[cfg(test)]
#[path = "by_group_tests.rs"]
mod tests;
