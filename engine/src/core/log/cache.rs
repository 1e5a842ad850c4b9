//! The entry cache: payloads of recent entries of all groups, in chunks that are filled in order of arrival.
//!
//! An entry is released as soon as nothing is expected to need it, and a chunk without live entries is reused first. So in the
//! steady state a few chunks circulate and stay in the processor's caches. Over the size limit, the oldest chunk is evicted with
//! all its entries; they can be read back from the log.
//!
//! A group's cached entries are one contiguous run that ends at its last entry, see [`CacheWindow`].

use crate::core::base::slot::SlotState;
use crate::core::base::window::{CacheWindow, NIL, Spills};
use crate::wire::EntryKind;

/// Bytes of a chunk.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
/// A larger payload gets a chunk of its own.
const SHARED_PAYLOAD_BYTES_MAX: usize = CHUNK_BYTES / 4;
/// The most entries in one chunk, so that entries without payload fill it too.
const CHUNK_MEMBERS_MAX: usize = 4096;
/// Empty chunks whose memory is kept.
const CHUNKS_KEPT: usize = 64;

/// The location of an entry's payload.
#[derive(Clone, Copy, Debug)]
struct CachedEntry {
    index: u64,
    slot: u32,
    /// `NIL` if this record is free.
    chunk: u32,
    offset: u32,
    len: u32,
    kind: EntryKind,
}

#[derive(Debug)]
struct Chunk {
    data: Vec<u8>,
    /// Entries in it that are in a window.
    live: u32,
    /// The entries that were added to it. Some of the references may have been released and reused since.
    members: Vec<u32>,
    /// Neighbours in order of age.
    older: u32,
    newer: u32,
}

/// The payloads of the recent entries of all groups.
#[derive(Debug)]
pub(super) struct EntryCache {
    heads: Vec<CachedEntry>,
    heads_free: Vec<u32>,
    chunks: Vec<Chunk>,
    /// Unused chunks that have kept their memory.
    chunks_free: Vec<u32>,
    /// Chunks without memory.
    chunks_bare: Vec<u32>,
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
            heads: Vec::new(),
            heads_free: Vec::new(),
            chunks: Vec::new(),
            chunks_free: Vec::new(),
            chunks_bare: Vec::new(),
            oldest: NIL,
            newest: NIL,
            current: NIL,
            spills: Spills::default(),
            bytes: 0,
            bytes_max: bytes_max.max(4 * CHUNK_BYTES as u64),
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

    /// Whether [`EntryCache::evict`] is due.
    pub(super) fn is_over(&self) -> bool {
        self.bytes > self.bytes_max
    }

    /// Adds a group's next entry.
    pub(super) fn push(
        &mut self,
        window: &mut CacheWindow,
        slot: u32,
        index: u64,
        kind: EntryKind,
        payload: &[u8],
    ) {
        let chunk = self.chunk_for(payload.len());
        let into = &mut self.chunks[chunk as usize];
        let head = CachedEntry {
            index,
            slot,
            chunk,
            offset: into.data.len() as u32,
            len: payload.len() as u32,
            kind,
        };
        into.data.extend_from_slice(payload);
        into.live += 1;
        let reference = match self.heads_free.pop() {
            Some(free) => {
                self.heads[free as usize] = head;
                free
            }
            None => {
                self.heads.push(head);
                (self.heads.len() - 1) as u32
            }
        };
        self.chunks[chunk as usize].members.push(reference);
        window.push(&mut self.spills, slot, index, reference);
    }

    /// The entry at `index`, if it is cached.
    #[inline(always)]
    pub(super) fn get(&self, window: &CacheWindow, index: u64) -> Option<(EntryKind, &[u8])> {
        let head = self.head(window, index)?;
        let start = head.offset as usize;
        Some((head.kind, &self.chunks[head.chunk as usize].data[start..start + head.len as usize]))
    }

    /// Payload bytes of the entry at `index`, if it is cached.
    #[inline(always)]
    pub(super) fn len_of(&self, window: &CacheWindow, index: u64) -> Option<u32> {
        self.head(window, index).map(|head| head.len)
    }

    /// Releases the entries before `index`.
    pub(super) fn release(&mut self, window: &mut CacheWindow, index: u64) {
        while let Some(reference) = window.pop_before(&mut self.spills, index) {
            self.free(reference);
        }
    }

    /// Removes the entries from `index` on: they were replaced.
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
        let mut members = std::mem::take(&mut self.chunks[chunk as usize].members);
        for reference in members.drain(..) {
            let CachedEntry { index, slot, chunk: home, .. } = self.heads[reference as usize];
            if home != chunk {
                continue;
            }
            let window = &mut states[slot as usize].window;
            while let Some(evicted) = window.pop_before(&mut self.spills, index + 1) {
                self.free(evicted);
                self.evictions += 1;
            }
        }
        // Freeing the last entry has retired the chunk.
        let emptied = &mut self.chunks[chunk as usize];
        assert_eq!(emptied.live, 0, "every live entry of a chunk is in a window");
        emptied.members = members;
    }

    #[inline(always)]
    fn head(&self, window: &CacheWindow, index: u64) -> Option<&CachedEntry> {
        window.contains(index).then(|| {
            let head = &self.heads[window.reference(&self.spills, index) as usize];
            debug_assert_eq!(head.index, index);
            head
        })
    }

    #[inline(always)]
    fn free(&mut self, reference: u32) {
        let head = &mut self.heads[reference as usize];
        let chunk = head.chunk;
        head.chunk = NIL;
        self.heads_free.push(reference);
        let home = &mut self.chunks[chunk as usize];
        home.live -= 1;
        if home.live == 0 {
            if chunk == self.current {
                // Nothing refers to it: it is filled again from its start.
                home.data.clear();
                home.members.clear();
            } else {
                self.retire(chunk);
            }
        }
    }

    /// A chunk with room for `len` more bytes.
    #[inline(always)]
    fn chunk_for(&mut self, len: usize) -> u32 {
        if len > SHARED_PAYLOAD_BYTES_MAX {
            return self.open_chunk(len);
        }
        if self.current != NIL {
            let current = &self.chunks[self.current as usize];
            if current.data.len() + len <= CHUNK_BYTES && current.members.len() < CHUNK_MEMBERS_MAX {
                return self.current;
            }
        }
        self.current = self.open_chunk(CHUNK_BYTES);
        self.current
    }

    /// Takes an empty chunk into use, as the newest.
    #[cold]
    fn open_chunk(&mut self, capacity: usize) -> u32 {
        let reused = if capacity == CHUNK_BYTES { self.chunks_free.pop() } else { None };
        let chunk = reused.or_else(|| self.chunks_bare.pop()).unwrap_or_else(|| {
            let (data, members) = (Vec::new(), Vec::new());
            self.chunks.push(Chunk { data, live: 0, members, older: NIL, newer: NIL });
            (self.chunks.len() - 1) as u32
        });
        let opened = &mut self.chunks[chunk as usize];
        opened.data.reserve_exact(capacity);
        opened.older = self.newest;
        opened.newer = NIL;
        self.bytes += opened.data.capacity() as u64;
        match self.newest {
            NIL => self.oldest = chunk,
            newest => self.chunks[newest as usize].newer = chunk,
        }
        self.newest = chunk;
        chunk
    }

    /// Takes an empty chunk out of use.
    #[cold]
    fn retire(&mut self, chunk: u32) {
        let Chunk { older, newer, .. } = self.chunks[chunk as usize];
        match older {
            NIL => self.oldest = newer,
            older => self.chunks[older as usize].newer = newer,
        }
        match newer {
            NIL => self.newest = older,
            newer => self.chunks[newer as usize].older = older,
        }
        let retired = &mut self.chunks[chunk as usize];
        self.bytes -= retired.data.capacity() as u64;
        retired.members.clear();
        if retired.data.capacity() == CHUNK_BYTES && self.chunks_free.len() < CHUNKS_KEPT {
            retired.data.clear();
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
