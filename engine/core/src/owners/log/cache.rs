//! The entry cache: payloads of recent entries of all groups, in chunks that are filled in order of arrival.
//!
//! An entry is released as soon as nothing is expected to need it, and a chunk without live entries is reused first. So in the
//! steady state a few chunks circulate and stay in the processor's caches. Over the size limit, the oldest chunk is evicted with
//! all its entries; they can be read back from the log.
//!
//! A group's cached entries are one contiguous run that ends at its last entry, see [`CacheWindow`]. Its references point straight
//! into the chunks, where a header precedes each payload. Reading an entry costs one cache miss, and releasing it none.
//!
//! A large entry has a chunk of its own that holds only its header. Its payload is a [`SharedPayload`], which frames refer to. One
//! that leaves the cache before it is sent still counts against the limits of its links.

use logdrive_wal::Checksum;

use super::spare_payloads::SparePayloads;
use crate::base::slot::SlotState;
use crate::base::window::{CacheWindow, NIL, Spills};
use crate::prefetch::prefetch_bytes;
use crate::wire::{EntryKind, LARGE_PAYLOAD_BYTES, SharedPayload};

/// Bytes of a chunk.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// Empty chunks whose memory is kept.
const CHUNKS_KEPT: usize = 64;
/// The size of an [`EntryHeader`]. Entries begin at multiples of it.
const HEADER_BYTES: usize = 16;
/// A reference holds an entry's offset, in units of [`HEADER_BYTES`], in this many low bits. The other bits number the chunk.
const OFFSET_BITS: u32 = (CHUNK_BYTES / HEADER_BYTES).ilog2();
/// The most chunks in use. Their numbers, and those of the empty ones, must fit into a reference.
const CHUNKS_MAX: u64 = 15 << 16;
const _: () = assert!(CHUNKS_MAX + 1024 < 1 << (32 - OFFSET_BITS));
/// The largest size limit.
const BYTES_MAX: u64 = 15 << 30;
/// How much of an entry to prefetch. The hardware prefetcher handles the rest.
const PREFETCH_BYTES: usize = 192;

/// What precedes a payload in its chunk.
#[derive(Clone, Copy, Debug)]
struct EntryHeader {
    index: u64,
    slot: u32,
    /// Below 2^30.
    len: u32,
    kind: EntryKind,
}

impl EntryHeader {
    #[inline(always)]
    fn encode(self) -> [u8; HEADER_BYTES] {
        let high = u64::from(self.slot) << 32 | u64::from(self.len << 2 | self.kind as u32);
        (u128::from(high) << 64 | u128::from(self.index)).to_le_bytes()
    }

    #[inline(always)]
    fn decode(bytes: &[u8]) -> EntryHeader {
        let word = u128::from_le_bytes(*bytes.first_chunk().expect("a header precedes every entry"));
        let (index, high) = (word as u64, (word >> 64) as u64);
        let kind = EntryKind::from_number(high as u8 & 3).expect("there are four kinds");
        EntryHeader { index, slot: (high >> 32) as u32, len: high as u32 >> 2, kind }
    }
}

/// The bytes that an entry takes in its chunk.
fn entry_bytes(payload_bytes: usize) -> usize {
    HEADER_BYTES + payload_bytes.next_multiple_of(HEADER_BYTES)
}

fn reference_to(chunk: u32, offset: usize) -> u32 {
    chunk << OFFSET_BITS | (offset / HEADER_BYTES) as u32
}

#[derive(Debug)]
struct Chunk {
    data: Vec<u8>,
    /// The payload of a large entry, whose header is all of `data`.
    large: Option<SharedPayload>,
    /// Entries in it that are in a window.
    live: u32,
    /// Neighbours in order of age.
    older: u32,
    newer: u32,
}

/// The payloads of the recent entries of all groups.
#[derive(Debug)]
pub(super) struct EntryCache {
    chunks: Vec<Chunk>,
    /// Unused chunks that have kept their memory.
    chunks_free: Vec<u32>,
    /// Unused chunks with room for a header at most.
    chunks_bare: Vec<u32>,
    spares: SparePayloads,
    oldest: u32,
    newest: u32,
    /// The chunk being filled.
    current: u32,
    spills: Spills,
    bytes: u64,
    bytes_max: u64,
    evictions: u64,
}

impl EntryCache {
    pub(super) fn new(bytes_max: u64) -> EntryCache {
        EntryCache {
            chunks: Vec::new(),
            chunks_free: Vec::new(),
            chunks_bare: Vec::new(),
            spares: SparePayloads::default(),
            oldest: NIL,
            newest: NIL,
            current: NIL,
            spills: Spills::default(),
            bytes: 0,
            bytes_max: bytes_max.clamp(4 * CHUNK_BYTES as u64, BYTES_MAX),
            evictions: 0,
        }
    }

    /// Bytes of all chunks that hold something.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Entries evicted because of the size limit.
    pub(super) fn evictions(&self) -> u64 {
        self.evictions
    }

    /// The size limit. The newest chunk may exceed it.
    pub(super) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Frees the memory that holds no entry.
    pub(super) fn free_spare_buffers(&mut self) {
        self.spares = SparePayloads::default();
        for chunk in self.chunks_free.drain(..) {
            self.chunks[chunk as usize].data = Vec::new();
            self.chunks_bare.push(chunk);
        }
    }

    /// Whether [`EntryCache::evict`] is due.
    pub(super) fn is_over(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Adds a group's next entry.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        window: &mut CacheWindow,
        slot: u32,
        index: u64,
        kind: EntryKind,
        payload: &[u8],
    ) {
        if payload.len() >= LARGE_PAYLOAD_BYTES {
            self.push_large(window, slot, index, (kind, payload), None);
            return;
        }
        let bytes = entry_bytes(payload.len());
        let chunk = self.chunk_for(bytes);
        let into = &mut self.chunks[chunk as usize];
        let offset = into.data.len();
        into.data.extend_from_slice(&EntryHeader { index, slot, len: payload.len() as u32, kind }.encode());
        into.data.extend_from_slice(payload);
        into.data.resize(offset + bytes, 0);
        into.live += 1;
        window.push(&mut self.spills, slot, index, reference_to(chunk, offset));
    }

    /// [`EntryCache::push`] for a large payload. Returns its checksum, which is computed unless it is `known`.
    #[cold]
    pub(super) fn push_large(
        &mut self,
        window: &mut CacheWindow,
        slot: u32,
        index: u64,
        (kind, payload): (EntryKind, &[u8]),
        known: Option<Checksum>,
    ) -> Checksum {
        let checksum = known.unwrap_or_else(|| Checksum::of(payload));
        let large = self.spares.fill(payload, checksum);
        let chunk = self.open_chunk(Some(large));
        let into = &mut self.chunks[chunk as usize];
        into.data.extend_from_slice(&EntryHeader { index, slot, len: payload.len() as u32, kind }.encode());
        into.live = 1;
        window.push(&mut self.spills, slot, index, reference_to(chunk, 0));
        checksum
    }

    /// The entry at `index`, if it is cached.
    #[inline(always)]
    pub(super) fn get(&self, window: &CacheWindow, index: u64) -> Option<(EntryKind, &[u8])> {
        let bytes = self.bytes_from(window, index)?;
        let header = EntryHeader::decode(bytes);
        debug_assert_eq!(header.index, index);
        match bytes.get(HEADER_BYTES..HEADER_BYTES + header.len as usize) {
            Some(payload) => Some((header.kind, payload)),
            None => Some((header.kind, self.shared(window, index)?.bytes())),
        }
    }

    /// The payload of the entry at `index`, if it is cached and large.
    #[cold]
    pub(super) fn shared(&self, window: &CacheWindow, index: u64) -> Option<&SharedPayload> {
        let reference = window.contains(index).then(|| window.reference(&self.spills, index))?;
        self.chunks[(reference >> OFFSET_BITS) as usize].large.as_ref()
    }

    /// Payload bytes of the entry at `index`, if it is cached.
    #[inline(always)]
    pub(super) fn len_of(&self, window: &CacheWindow, index: u64) -> Option<u32> {
        self.bytes_from(window, index).map(|bytes| EntryHeader::decode(bytes).len)
    }

    /// Prefetches the beginning of the entry at `index`, if it is cached.
    #[inline(always)]
    pub(super) fn prefetch(&self, window: &CacheWindow, index: u64) {
        if let Some(bytes) = self.bytes_from(window, index) {
            prefetch_bytes(bytes.get(..PREFETCH_BYTES).unwrap_or(bytes));
        }
    }

    /// Releases the entries before `index`.
    #[inline(always)]
    pub(super) fn release(&mut self, window: &mut CacheWindow, index: u64) {
        while let Some(reference) = window.pop_before(&mut self.spills, index) {
            self.free(reference);
        }
    }

    /// Removes the entries from `index` on: they were replaced.
    #[inline(always)]
    pub(super) fn truncate(&mut self, window: &mut CacheWindow, index: u64) {
        while let Some(reference) = window.pop_from(&mut self.spills, index) {
            self.free(reference);
        }
    }

    /// Evicts the oldest chunks until the cache is within its limit.
    pub(super) fn evict(&mut self, states: &mut [SlotState]) {
        while self.bytes > self.bytes_max && self.oldest != NIL && self.oldest != self.newest {
            self.give_up(self.oldest, states);
        }
    }

    /// Evicts the oldest chunk, even if it is the only one.
    pub(super) fn evict_oldest(&mut self, states: &mut [SlotState]) {
        if self.oldest != NIL {
            self.give_up(self.oldest, states);
        }
    }

    /// Evicts a chunk with all its entries.
    fn give_up(&mut self, chunk: u32, states: &mut [SlotState]) {
        if chunk == self.current {
            self.current = NIL;
        }
        if self.chunks[chunk as usize].live == 0 {
            return self.retire(chunk);
        }
        // Freeing the last entry retires the chunk.
        let mut offset = 0;
        while self.chunks[chunk as usize].live > 0 {
            let header = EntryHeader::decode(&self.chunks[chunk as usize].data[offset..]);
            let (window, index) = (&mut states[header.slot as usize].window, header.index);
            if window.contains(index) && window.reference(&self.spills, index) == reference_to(chunk, offset)
            {
                while let Some(evicted) = window.pop_before(&mut self.spills, index + 1) {
                    self.free(evicted);
                    self.evictions += 1;
                }
            }
            offset += entry_bytes(header.len as usize);
        }
    }

    /// The chunk of the entry at `index`, from that entry's header on.
    #[inline(always)]
    fn bytes_from(&self, window: &CacheWindow, index: u64) -> Option<&[u8]> {
        let reference = window.contains(index).then(|| window.reference(&self.spills, index))?;
        let offset = (reference & ((1 << OFFSET_BITS) - 1)) as usize * HEADER_BYTES;
        Some(&self.chunks[(reference >> OFFSET_BITS) as usize].data[offset..])
    }

    #[inline(always)]
    fn free(&mut self, reference: u32) {
        let chunk = reference >> OFFSET_BITS;
        let home = &mut self.chunks[chunk as usize];
        home.live -= 1;
        if home.live == 0 {
            if chunk == self.current {
                // Nothing refers to it: it is filled again from its start.
                home.data.clear();
            } else {
                self.retire(chunk);
            }
        }
    }

    /// A chunk with room for `len` more bytes.
    #[inline(always)]
    fn chunk_for(&mut self, len: usize) -> u32 {
        if self.current != NIL {
            let current = &self.chunks[self.current as usize];
            if current.data.len() + len <= CHUNK_BYTES {
                return self.current;
            }
        }
        self.current = self.open_chunk(None);
        self.current
    }

    /// What a chunk in use counts for. In a very large cache that can be more than its size, to keep within [`CHUNKS_MAX`].
    fn counted_bytes(&self, chunk: u32) -> u64 {
        let bytes = self.chunks[chunk as usize].large.as_ref().map_or(CHUNK_BYTES, SharedPayload::capacity);
        (bytes as u64).max(self.bytes_max.div_ceil(CHUNKS_MAX))
    }

    /// Takes an empty chunk into use as the newest, for small entries or for a large one.
    #[cold]
    fn open_chunk(&mut self, large: Option<SharedPayload>) -> u32 {
        let reused = if large.is_none() { self.chunks_free.pop() } else { None };
        let chunk = reused.or_else(|| self.chunks_bare.pop()).unwrap_or_else(|| {
            self.chunks.push(Chunk { data: Vec::new(), large: None, live: 0, older: NIL, newer: NIL });
            (self.chunks.len() - 1) as u32
        });
        let opened = &mut self.chunks[chunk as usize];
        opened.data.reserve_exact(if large.is_none() { CHUNK_BYTES } else { HEADER_BYTES });
        opened.large = large;
        self.bytes += self.counted_bytes(chunk);
        // The chunk being filled must not age behind large entries. Evicting its recent entries would take all earlier ones along.
        if self.current != NIL {
            self.unlink(self.current);
            self.link_as_newest(self.current);
        }
        self.link_as_newest(chunk);
        chunk
    }

    fn link_as_newest(&mut self, chunk: u32) {
        let linked = &mut self.chunks[chunk as usize];
        (linked.older, linked.newer) = (self.newest, NIL);
        match self.newest {
            NIL => self.oldest = chunk,
            newest => self.chunks[newest as usize].newer = chunk,
        }
        self.newest = chunk;
    }

    fn unlink(&mut self, chunk: u32) {
        let Chunk { older, newer, .. } = self.chunks[chunk as usize];
        match older {
            NIL => self.oldest = newer,
            older => self.chunks[older as usize].newer = newer,
        }
        match newer {
            NIL => self.newest = older,
            newer => self.chunks[newer as usize].older = older,
        }
    }

    /// Takes an empty chunk out of use.
    #[cold]
    fn retire(&mut self, chunk: u32) {
        self.unlink(chunk);
        self.bytes -= self.counted_bytes(chunk);
        let retired = &mut self.chunks[chunk as usize];
        retired.data.clear();
        if let Some(large) = retired.large.take() {
            self.spares.put(large);
            self.chunks_bare.push(chunk);
        } else if self.chunks_free.len() < CHUNKS_KEPT {
            self.chunks_free.push(chunk);
        } else {
            retired.data = Vec::new();
            self.chunks_bare.push(chunk);
        }
    }
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
