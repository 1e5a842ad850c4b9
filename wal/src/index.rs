//! The position of every entry: about four bytes each, or 48 bytes for an evenly spaced range.
//!
//! The usual case is also the worst: one entry per stream per batch, scattered through the log. Each stream
//! keeps chunks of consecutive entries. A chunk stores its first record's position and each entry's distance
//! from it, in units of eight bytes. If the records are evenly spaced, it stores only the stride, for any
//! number of entries. The growing chunk is inline in the stream's struct.

use std::collections::VecDeque;
use std::ops::Range;

use crate::format::Lsn;
use crate::ids::{StreamId, StreamSlot};

/// The maximum number of distances in a chunk.
const CHUNK_ENTRIES: usize = 256;
/// An evenly spaced run of at least this length keeps its own chunk when the spacing changes. Its distances
/// would take more memory than a chunk.
const EVEN_ENTRIES_MIN: u32 = 16;
/// log2 of the unit of distances: records are aligned to it.
const UNIT: u32 = crate::format::RECORD_ALIGN.trailing_zeros();
/// Buffers of dropped chunks that are kept for new ones.
const SPARE_CHUNKS_MAX: usize = 4096;

/// Consecutive entries. Evenly spaced as long as `distances` is empty.
#[derive(Debug, Default)]
struct Chunk {
    first: u64,
    base: Lsn,
    /// Entries; the length of `distances` where it is not empty.
    count: u32,
    /// The distance between evenly spaced entries, in units. Unused for a single entry.
    stride: u32,
    distances: Vec<u32>,
}

const _: () = assert!(size_of::<Chunk>() == 48);

impl Chunk {
    fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn lsn(&self, index: u64) -> Option<Lsn> {
        let place = index.checked_sub(self.first)?;
        if place >= u64::from(self.count) {
            return None;
        }
        let distance = match self.distances.get(place as usize) {
            Some(distance) => u64::from(*distance),
            None => place * u64::from(self.stride),
        };
        Some(self.base.plus(distance << UNIT))
    }

    /// The position of its oldest entry from `first` on.
    fn oldest(&self, first: u64) -> Option<Lsn> {
        self.lsn(first.max(self.first))
    }

    /// The first entry in `first .. end` at or after `position`, or `end` if there is none.
    fn first_at_or_after(&self, first: u64, end: u64, position: Lsn) -> u64 {
        // Positions ascend with the indexes.
        let (mut low, mut high) = (first, end.max(first));
        while low < high {
            let middle = low + (high - low) / 2;
            match self.lsn(middle).is_some_and(|lsn| lsn < position) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }

    /// Removes the first entry.
    fn pop_front(&mut self) {
        if self.distances.is_empty() {
            self.base = self.base.plus(u64::from(self.stride) << UNIT);
        } else {
            self.distances.remove(0);
        }
        self.first += 1;
        self.count -= 1;
    }

    /// Splits the chunk at an interior `index` and returns the second part.
    fn split_off(&mut self, index: u64) -> Chunk {
        let place = (index - self.first) as usize;
        let (count, stride) = (self.count - place as u32, self.stride);
        let (base, distances) = match self.distances.is_empty() {
            true => (self.lsn(index).unwrap_or(self.base), Vec::new()),
            false => (self.base, self.distances.split_off(place)),
        };
        self.count = place as u32;
        Chunk { first: index, base, count, stride, distances }
    }

    /// Resets the chunk to one entry.
    fn restart(&mut self, first: u64, base: Lsn) {
        self.distances.clear();
        (self.first, self.base, self.count, self.stride) = (first, base, 1, 0);
    }

    /// Keeps the first `count` entries.
    fn truncate(&mut self, count: u64) {
        self.distances.truncate(count as usize);
        self.count = self.count.min(count as u32);
    }

    /// Appends an entry if that needs no allocation.
    #[inline]
    fn extend(&mut self, lsn: Lsn) -> bool {
        let Some(distance) = lsn.0.checked_sub(self.base.0).map(|bytes| bytes >> UNIT) else { return false };
        if !self.distances.is_empty() {
            if self.distances.len() >= CHUNK_ENTRIES || distance > u64::from(u32::MAX) {
                return false;
            }
            self.distances.push(distance as u32);
        } else if self.count == 1 && distance <= u64::from(u32::MAX) {
            self.stride = distance as u32;
        } else if distance != u64::from(self.count) * u64::from(self.stride) || self.count == u32::MAX {
            return false;
        }
        self.count += 1;
        true
    }

    /// Appends an entry if the chunk can represent it.
    fn take_next(&mut self, lsn: Lsn) -> bool {
        if self.lsn(self.end() - 1).is_none_or(|last| last >= lsn) {
            return false;
        }
        if self.extend(lsn) {
            return true;
        }
        let near = lsn.0.checked_sub(self.base.0).is_some_and(|bytes| bytes >> UNIT <= u64::from(u32::MAX));
        if !self.distances.is_empty() || self.count >= EVEN_ENTRIES_MIN || !near {
            return false;
        }
        self.expand(Vec::new());
        self.extend(lsn)
    }

    /// Converts a short evenly spaced run to explicit distances, so that uneven entries can follow.
    fn expand(&mut self, distances: Vec<u32>) {
        self.distances = distances;
        self.distances.extend((0..self.count).map(|place| place * self.stride));
    }
}

/// One stream.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct Stream {
    pub(crate) id: StreamId,
    /// First entry in the log; `next` if there is none.
    pub(crate) first: u64,
    /// One past the last entry.
    pub(crate) next: u64,
    /// Entries up to here are not needed. Invariant: `compacted < first`, or no entry was ever written.
    pub(crate) compacted: u64,
    /// Invariant: the entries of `full`, then `tail` are consecutive and end at `next`; they may start before
    /// `first`.
    tail: Chunk,
    /// The size of its entry records. Removed entries are assumed to have the mean size.
    pub(crate) bytes: u64,
    full: VecDeque<Chunk>,
    /// The newest state and where its record is.
    pub(crate) state: Vec<u8>,
    pub(crate) state_at: Option<Lsn>,
    /// An older record of the same state, in another segment.
    pub(crate) state_copy_at: Option<Lsn>,
    /// Where the newest compaction record is.
    pub(crate) compacted_at: Option<Lsn>,
}

// Three cache lines. An append touches the first two.
const _: () = assert!(size_of::<Stream>() == 192 && std::mem::offset_of!(Stream, full) <= 128);

impl Stream {
    fn new(id: StreamId) -> Stream {
        Stream {
            id,
            first: 0,
            next: 0,
            compacted: 0,
            tail: Chunk::default(),
            full: VecDeque::new(),
            bytes: 0,
            state: Vec::new(),
            state_at: None,
            state_copy_at: None,
            compacted_at: None,
        }
    }

    /// Prefetches what an append reads.
    #[inline(always)]
    pub(crate) fn prefetch(&self) {
        prefetch(&self.id);
        prefetch(&self.bytes);
    }

    /// The older of the two records of the newest state.
    pub(crate) fn state_low(&self) -> Option<Lsn> {
        self.state_copy_at.or(self.state_at)
    }

    /// Whether the stream has entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Frees the memory that was set aside for more entries.
    pub(crate) fn shrink(&mut self) {
        self.tail.distances.shrink_to_fit();
        self.full.shrink_to_fit();
    }

    /// Whether `index` directly follows the last entry or replaces an existing one.
    pub(crate) fn accepts(&self, index: u64) -> bool {
        index > self.compacted && (self.is_empty() || index <= self.next)
    }

    /// Where the record of an entry is.
    pub(crate) fn lsn(&self, index: u64) -> Option<Lsn> {
        if index < self.first || index >= self.next {
            return None;
        }
        if index >= self.tail.first {
            return self.tail.lsn(index);
        }
        let chunk = self.full.partition_point(|c| c.first <= index).checked_sub(1)?;
        self.full.get(chunk)?.lsn(index)
    }

    /// Calls `each` with the position of every existing entry in `first .. end`.
    pub(crate) fn each_lsn(&self, first: u64, end: u64, each: &mut dyn FnMut(Lsn)) {
        let (first, end) = (first.max(self.first), end.min(self.next));
        let from = self.full.partition_point(|chunk| chunk.end() <= first);
        for chunk in self.full.iter().skip(from).chain([&self.tail]) {
            (first.max(chunk.first)..end.min(chunk.end()))
                .filter_map(|index| chunk.lsn(index))
                .for_each(&mut *each);
        }
    }

    /// Bytes of one entry, on average.
    pub(crate) fn mean_bytes(&self) -> u64 {
        self.bytes / (self.next - self.first).max(1)
    }

    /// Scales `bytes` after the entry count has dropped from `before`.
    fn scale_bytes(&mut self, before: u64) {
        let left = self.next - self.first;
        self.bytes = if left == 0 { 0 } else { self.bytes - self.bytes / before.max(1) * (before - left) };
    }

    /// The oldest record of any entry. That is the first entry's, unless the stream was relocated.
    pub(crate) fn oldest_at(&self) -> Option<Lsn> {
        let from = self.full.partition_point(|chunk| chunk.end() <= self.first);
        let chunks = self.full.iter().skip(from).chain([&self.tail]);
        chunks.filter(|chunk| chunk.count > 0).filter_map(|chunk| chunk.oldest(self.first)).min()
    }

    /// The first and last index of the next run of entries, from `index` on, whose records lie in `place`.
    pub(crate) fn run_within(&self, index: u64, place: Range<Lsn>) -> Option<(u64, u64)> {
        let from = self.full.partition_point(|chunk| chunk.end() <= index.max(self.first));
        self.full.iter().skip(from).chain([&self.tail]).find_map(|chunk| {
            let (first, end) = (index.max(self.first).max(chunk.first), chunk.end().min(self.next));
            let (first, next) = (
                chunk.first_at_or_after(first, end, place.start),
                chunk.first_at_or_after(first, end, place.end),
            );
            (first < next).then(|| (first, next - 1))
        })
    }

    /// The last stored distance, if any; used for prefetching.
    pub(crate) fn end_of_index(&self) -> Option<&u32> {
        self.tail.distances.last()
    }

    /// Appends an entry that does not fit in the tail chunk.
    fn grow(&mut self, spare: &mut Vec<Vec<u32>>, index: u64, lsn: Lsn) {
        let tail = &mut self.tail;
        let near = lsn.0.checked_sub(tail.base.0).is_some_and(|bytes| bytes >> UNIT <= u64::from(u32::MAX));
        if tail.distances.is_empty() && tail.count < EVEN_ENTRIES_MIN && near {
            // A short stream allocates only what it needs. A long one will soon fill a whole chunk.
            let room = if self.full.is_empty() { 0 } else { CHUNK_ENTRIES };
            let distances = match std::mem::take(&mut tail.distances) {
                kept if kept.capacity() > 0 => kept,
                _ => spare.pop().unwrap_or_else(|| Vec::with_capacity(room)),
            };
            tail.expand(distances);
            if tail.extend(lsn) {
                return;
            }
        }
        let mut chunk = Chunk::default();
        if tail.distances.is_empty() {
            // Evenly spaced entries need no distances, so pass the buffer on to the next chunk.
            chunk.distances = std::mem::take(&mut tail.distances);
        }
        chunk.restart(index, lsn);
        self.full.push_back(std::mem::replace(tail, chunk));
    }

    /// The oldest entry's record.
    pub(crate) fn first_at(&self) -> Option<Lsn> {
        self.lsn(self.first)
    }

    /// If the first entry lies before `position`: an entry that does too, and whose successor does not.
    pub(crate) fn last_before(&self, position: Lsn) -> Option<u64> {
        let is_before = |index| self.lsn(index).is_some_and(|lsn| lsn < position);
        let (mut before, mut after) = (Some(self.first).filter(|first| is_before(*first))?, self.next);
        while before + 1 < after {
            let middle = before + (after - before) / 2;
            *(if is_before(middle) { &mut before } else { &mut after }) = middle;
        }
        Some(before)
    }
}

/// Prefetches all cache lines of `value`.
#[inline(always)]
pub(crate) fn prefetch<T>(value: &T) {
    #[cfg(target_arch = "x86_64")]
    for offset in (0..size_of::<T>()).step_by(64) {
        let line = std::ptr::from_ref(value).cast::<i8>().wrapping_add(offset);
        // SAFETY: a prefetch never faults, and this address lies within `value` anyway.
        unsafe { std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(line) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = value;
}

/// All streams of a log.
pub(crate) struct Index {
    pub(crate) streams: Vec<Stream>,
    slots: ahash::AHashMap<u64, u32>,
    spare: Vec<Vec<u32>>,
}

impl Index {
    pub(crate) fn new() -> Index {
        // Fixed seeds keep runs deterministic, although nothing iterates in hash order.
        let hasher = ahash::RandomState::with_seeds(0x6c6f_6764, 0x7269_7665, 0x7761_6c00, 1);
        Index { streams: Vec::new(), slots: ahash::AHashMap::with_hasher(hasher), spare: Vec::new() }
    }

    /// The slot of a stream, a new one if it was never seen.
    pub(crate) fn slot(&mut self, id: StreamId) -> StreamSlot {
        if let Some(&slot) = self.slots.get(&id.0) {
            return StreamSlot(slot);
        }
        let slot = self.streams.len() as u32;
        self.streams.push(Stream::new(id));
        self.slots.insert(id.0, slot);
        StreamSlot(slot)
    }

    pub(crate) fn find(&self, id: StreamId) -> Option<StreamSlot> {
        self.slots.get(&id.0).copied().map(StreamSlot)
    }

    /// Gives the slot of a stream without any record to a new one.
    pub(crate) fn reuse(&mut self, slot: StreamSlot, id: StreamId) {
        let old = std::mem::replace(self.stream_mut(slot), Stream::new(id));
        self.slots.remove(&old.id.0);
        self.slots.insert(id.0, slot.0);
    }

    pub(crate) fn stream(&self, slot: StreamSlot) -> &Stream {
        &self.streams[slot.0 as usize]
    }

    pub(crate) fn stream_mut(&mut self, slot: StreamSlot) -> &mut Stream {
        &mut self.streams[slot.0 as usize]
    }

    /// Adds an entry, replacing the stream from its index on. The caller has checked [`Stream::accepts`].
    #[inline]
    pub(crate) fn push(&mut self, slot: StreamSlot, index: u64, lsn: Lsn) {
        let stream = &mut self.streams[slot.0 as usize];
        if index == stream.next && stream.tail.count > 0 && stream.tail.extend(lsn) {
            stream.next += 1;
            return;
        }
        self.push_slow(slot, index, lsn);
    }

    fn push_slow(&mut self, slot: StreamSlot, index: u64, lsn: Lsn) {
        let spare = &mut self.spare;
        let stream = &mut self.streams[slot.0 as usize];
        debug_assert!(stream.accepts(index), "entry {index} of {:?}", stream.id);
        let before = stream.next - stream.first;
        if stream.is_empty() || index <= stream.first {
            // The whole log of the stream is replaced.
            stream.full.drain(..).for_each(|chunk| keep_spare(spare, chunk.distances));
            stream.tail.truncate(0);
            (stream.first, stream.next) = (index, index);
        } else if index < stream.next {
            while index < stream.tail.first {
                let Some(chunk) = stream.full.pop_back() else { break };
                keep_spare(spare, std::mem::replace(&mut stream.tail, chunk).distances);
            }
            stream.tail.truncate(index - stream.tail.first);
            stream.next = index;
        }
        if stream.next - stream.first < before {
            stream.scale_bytes(before);
        }
        if stream.tail.count == 0 {
            stream.tail.restart(index, lsn);
        } else if !stream.tail.extend(lsn) {
            stream.grow(spare, index, lsn);
        }
        stream.next = index + 1;
    }

    /// Forgets the entries up to `index`. Returns whether that changed anything.
    pub(crate) fn compact(&mut self, slot: StreamSlot, index: u64) -> bool {
        let spare = &mut self.spare;
        let stream = &mut self.streams[slot.0 as usize];
        if index <= stream.compacted {
            return false;
        }
        stream.compacted = index;
        if stream.is_empty() || index < stream.first {
            if stream.is_empty() {
                (stream.first, stream.next) = (index + 1, index + 1);
            }
            return true;
        }
        let before = stream.next - stream.first;
        stream.first = index + 1;
        while stream.full.front().is_some_and(|c| c.end() <= stream.first) {
            if let Some(chunk) = stream.full.pop_front() {
                keep_spare(spare, chunk.distances);
            }
        }
        if stream.first >= stream.next {
            stream.next = stream.first;
            stream.tail.truncate(0);
        }
        stream.scale_bytes(before);
        true
    }

    /// Sets an entry's position to `lsn`, which is after all others. A new index may leave gaps, which the
    /// caller must fill.
    pub(crate) fn place(&mut self, slot: StreamSlot, index: u64, lsn: Lsn) {
        let stream = &mut self.streams[slot.0 as usize];
        if stream.is_empty() {
            return self.push(slot, index, lsn);
        }
        let mut chunks = std::mem::take(&mut stream.full);
        chunks.push_back(std::mem::take(&mut stream.tail));
        let mut at = chunks.partition_point(|chunk| chunk.end() <= index);
        if let Some(chunk) = chunks.get_mut(at).filter(|chunk| chunk.first <= index) {
            // The entry already has another position.
            if chunk.first < index {
                let mut after = chunk.split_off(index);
                after.pop_front();
                at += 1;
                chunks.insert(at, after);
            } else {
                chunk.pop_front();
            }
            if chunks[at].count == 0 {
                chunks.remove(at);
            }
        }
        let before = at.checked_sub(1).and_then(|before| chunks.get_mut(before));
        if !before.is_some_and(|chunk| chunk.end() == index && chunk.take_next(lsn)) {
            let mut chunk = Chunk::default();
            chunk.restart(index, lsn);
            chunks.insert(at, chunk);
        }
        (stream.first, stream.next) = (stream.first.min(index), stream.next.max(index + 1));
        stream.tail = chunks.pop_back().unwrap_or_default();
        stream.full = chunks;
    }

    /// Removes a stream's entries from `index` on. The stream may have gaps.
    pub(crate) fn cut(&mut self, slot: StreamSlot, index: u64) {
        let stream = &mut self.streams[slot.0 as usize];
        if index >= stream.next {
            return;
        }
        let before = stream.next - stream.first;
        while stream.tail.first >= index {
            let Some(chunk) = stream.full.pop_back() else { break };
            stream.tail = chunk;
        }
        stream.tail.truncate(index.saturating_sub(stream.tail.first));
        stream.next = stream.tail.end().max(stream.first);
        if stream.tail.count == 0 || stream.next == stream.first {
            stream.tail.truncate(0);
            stream.first = stream.next;
        }
        stream.scale_bytes(before);
    }

    /// The first gap of a stream from `index` on: the first and the last entry that it lacks.
    pub(crate) fn gap(&self, slot: StreamSlot, index: u64) -> Option<(u64, u64)> {
        let stream = self.stream(slot);
        let mut next = index.max(stream.first);
        let from = stream.full.partition_point(|chunk| chunk.end() <= next);
        for chunk in stream.full.iter().skip(from).chain([&stream.tail]) {
            if chunk.first > next {
                return Some((next, chunk.first - 1));
            }
            next = chunk.end();
        }
        None
    }

    /// Bytes of memory that the positions take, as allocated.
    pub(crate) fn position_bytes(&self) -> u64 {
        let chunk = size_of::<Chunk>();
        let stream_bytes = |s: &Stream| {
            let chunks: usize = s.full.iter().map(|c| c.distances.capacity() * 4).sum();
            s.tail.distances.capacity() * 4 + chunks + s.full.capacity() * chunk
        };
        let spare: usize = self.spare.iter().map(|s| s.capacity() * 4).sum();
        (self.streams.iter().map(stream_bytes).sum::<usize>() + spare) as u64
    }
}

fn keep_spare(spare: &mut Vec<Vec<u32>>, mut distances: Vec<u32>) {
    if distances.capacity() >= CHUNK_ENTRIES && spare.len() < SPARE_CHUNKS_MAX {
        distances.clear();
        spare.push(distances);
    }
}

#[cfg(test)]
mod tests;
