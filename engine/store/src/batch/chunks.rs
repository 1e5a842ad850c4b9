//! The memory of a batch's rows.
//!
//! A flush frees a whole memtable at once. An allocator would return that to the kernel, which would zero it again for the next rows. So
//! most chunks have one size, and come from a pool.

use std::sync::{Arc, Mutex};

use crate::lock::lock;

/// The lengths of a row's key and value, which follow.
pub(super) const HEADER_BYTES: usize = 8;
/// The length of a deleted value.
const DELETED: u32 = u32::MAX;
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// A small batch has smaller chunks, up to this size. No chunk is closed with more room than this.
const SMALL_BYTES: usize = CHUNK_BYTES / 4;

/// A key and its value, or `None` for a deletion.
pub(crate) type Row<'a> = (&'a [u8], Option<&'a [u8]>);

static POOL: Mutex<Pool> = Mutex::new(Pool { free: Vec::new(), free_max: 0 });

struct Pool {
    free: Vec<Vec<u8>>,
    free_max: usize,
}

/// Lets the pool keep more chunks, until it is dropped.
pub(crate) struct PoolShare(usize);

impl PoolShare {
    pub(crate) fn new(bytes: usize) -> PoolShare {
        lock(&POOL).free_max += bytes / CHUNK_BYTES;
        PoolShare(bytes / CHUNK_BYTES)
    }
}

impl Drop for PoolShare {
    fn drop(&mut self) {
        let pool = &mut *lock(&POOL);
        pool.free_max -= self.0;
        pool.free.truncate(pool.free_max);
    }
}

struct Memory(Vec<u8>);

impl Memory {
    fn with_capacity(bytes: usize) -> Memory {
        let pooled = if bytes == CHUNK_BYTES { lock(&POOL).free.pop() } else { None };
        Memory(pooled.unwrap_or_else(|| Vec::with_capacity(bytes)))
    }

    fn room(&self) -> usize {
        self.0.capacity() - self.0.len()
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if self.0.capacity() == CHUNK_BYTES {
            let pool = &mut *lock(&POOL);
            self.0.clear();
            pool.free.extend((pool.free.len() < pool.free_max).then(|| std::mem::take(&mut self.0)));
        }
    }
}

#[derive(Clone)]
pub(super) struct Chunk {
    memory: Arc<Memory>,
    /// What replaced rows take of it.
    dead_bytes: usize,
}

impl Chunk {
    pub(super) fn live_bytes(&self) -> usize {
        self.memory.0.len() - self.dead_bytes
    }

    /// Otherwise a merge copies its rows.
    pub(super) fn is_worth_sharing(&self) -> bool {
        let capacity = self.memory.0.capacity();
        capacity > SMALL_BYTES && 3 * self.live_bytes() >= 2 * capacity
    }
}

/// A *place* has the number of its chunk in the upper half, and its offset in the lower.
#[derive(Default)]
pub(super) struct Chunks {
    pub(super) all: Vec<Chunk>,
    /// The chunk that takes the next rows. It is not shared.
    open: Option<usize>,
    pub(super) len: usize,
    /// How much more is likely to be pushed.
    expected_len: usize,
}

impl Chunks {
    pub(super) fn expect(&mut self, bytes: usize) {
        self.expected_len += bytes;
    }

    /// From a place to the end of its chunk.
    #[inline]
    pub(super) fn at(&self, place: usize) -> &[u8] {
        &self.all[place >> 32].memory.0[place as u32 as usize..]
    }

    #[inline]
    pub(super) fn key(&self, place: usize) -> &[u8] {
        let row = self.at(place);
        &row[HEADER_BYTES..][..lengths(row).0]
    }

    #[inline]
    pub(super) fn row(&self, place: usize) -> Row<'_> {
        let row = self.at(place);
        let (key_len, value_len) = lengths(row);
        let (key, rest) = row[HEADER_BYTES..].split_at(key_len);
        (key, value_len.map(|len| &rest[..len]))
    }

    /// Adds a chunk of another batch, and returns its number here.
    pub(super) fn share(&mut self, chunk: &Chunk) -> usize {
        self.len += chunk.memory.0.len();
        self.all.push(chunk.clone());
        self.all.len() - 1
    }

    /// Appends a row, and returns its place.
    pub(super) fn push(&mut self, (key, value): Row<'_>) -> usize {
        let header = [length_of(key), value.map_or(DELETED, length_of)].map(u32::to_le_bytes);
        let value = value.unwrap_or_default();
        let len = HEADER_BYTES + key.len() + value.len();
        let number = self.chunk_for(len);
        let chunk = &mut Arc::get_mut(&mut self.all[number].memory).expect("a run takes no more rows").0;
        chunk.extend_from_slice(header.as_flattened());
        chunk.extend_from_slice(key);
        chunk.extend_from_slice(value);
        (self.len, self.expected_len) = (self.len + len, self.expected_len.saturating_sub(len));
        number << 32 | (chunk.len() - len)
    }

    /// Replaces a row, in its place if it fits. Returns where it is now.
    pub(super) fn replace(&mut self, place: usize, (key, value): Row<'_>) -> usize {
        let (old_len, new) = (lengths(self.at(place)).1.unwrap_or(0), value.unwrap_or_default());
        let chunk = &mut self.all[place >> 32];
        let Some(memory) = Arc::get_mut(&mut chunk.memory).filter(|_| new.len() <= old_len) else {
            self.mark_dead(place);
            return self.push((key, value));
        };
        let row = &mut memory.0[place as u32 as usize..];
        row[4..HEADER_BYTES].copy_from_slice(&value.map_or(DELETED, length_of).to_le_bytes());
        row[HEADER_BYTES + key.len()..][..new.len()].copy_from_slice(new);
        chunk.dead_bytes += old_len - new.len();
        place
    }

    pub(super) fn mark_dead(&mut self, place: usize) {
        let (key_len, value_len) = lengths(self.at(place));
        self.all[place >> 32].dead_bytes += HEADER_BYTES + key_len + value_len.unwrap_or(0);
    }

    /// Frees the rest of the open chunk, if that is much for this batch.
    pub(super) fn trim(&mut self) {
        if let Some(Chunk { memory, .. }) = self.open.take().map(|open| &mut self.all[open])
            && memory.room() > self.len / 4
        {
            *memory = Arc::new(Memory(memory.0.clone()));
        }
    }

    fn chunk_for(&mut self, len: usize) -> usize {
        let room = self.open.map_or(0, |open| self.all[open].memory.room());
        if let Some(open) = self.open.filter(|_| len <= room) {
            return open;
        }
        let mut capacity = len;
        if room <= SMALL_BYTES && len <= CHUNK_BYTES {
            let wanted = self.len.max(self.expected_len).max(len);
            capacity = if wanted > SMALL_BYTES { CHUNK_BYTES } else { wanted };
            self.open = Some(self.all.len());
        }
        self.all.push(Chunk { memory: Arc::new(Memory::with_capacity(capacity)), dead_bytes: 0 });
        self.all.len() - 1
    }
}

fn length_of(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).ok().filter(|len| *len < DELETED).expect("a row is smaller than 4 GiB")
}

fn lengths(row: &[u8]) -> (usize, Option<usize>) {
    let header = u64::from_le_bytes(*row.first_chunk().expect("a row begins here"));
    let value_len = (header >> 32) as u32;
    (header as u32 as usize, (value_len != DELETED).then_some(value_len as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_return_to_the_pool_and_are_taken_from_it() {
        let (_share, free) = (PoolShare::new(1 << 30), || lock(&POOL).free.len());
        let fill = || {
            let mut chunks = Chunks::default();
            (0..5).for_each(|_| _ = chunks.push((b"key", Some(&[0; CHUNK_BYTES - 100]))));
            chunks
        };
        // Other tests use the pool too.
        assert!((0..1_000).any(|_| {
            drop(fill());
            let (before, _chunks) = (free(), fill());
            before == free() + 5
        }));
    }
}
