//! The replies to a core's recent gets.
//!
//! Entries lie in a ring, where new ones overwrite the oldest. One that is read shortly before that is appended again. So the memory is
//! fixed, nothing is allocated or rehashed, and keys that collide only evict each other.

use std::ops::Range;

use logdrive_api::views::hash_key;
use logdrive_shard::LogIndex;

use crate::prefetch::{prefetch, prefetch_bytes};

/// The generation (8), `awaits` (8), and the lengths of the key (4) and the reply (4).
const HEAD_BYTES: usize = 24;
const WAYS: usize = 4;
/// The index has a bucket of 64 bytes for this much memory.
const BYTES_PER_BUCKET: usize = 1 << 10;
/// The value of `awaits` in an entry that has its reply.
const FILLED: u64 = u64::MAX;
/// The hardware prefetches the rest of a longer entry.
const PREFETCHED_BYTES_MAX: usize = 1_280;

/// A generation and a row's key. A group drops all its entries by taking a new generation.
pub(super) type Key<'a> = (u64, &'a [u8]);

type Located<'a> = (RowPlace, &'a [u8]);

/// A key's place in the index.
#[derive(Clone, Copy)]
pub(crate) struct RowPlace {
    generation: u64,
    hash: u64,
    bucket: usize,
}

pub(super) struct RowCache {
    ring: Vec<u8>,
    /// The position of the next entry. It begins one lap ahead, so that position 0 is never valid.
    head: u64,
    /// The position at which the present lap began.
    lap: u64,
    /// The size of the last entry that was served, as a guess for the next.
    usual_bytes: usize,
    /// Hashes, and then their positions.
    index: Vec<[u64; 2 * WAYS]>,
}

struct Entry {
    position: u64,
    /// The row is being read, and has not changed since this index.
    awaits: u64,
    reply: Range<usize>,
}

impl RowCache {
    /// Pages take memory only once they are used.
    pub(super) fn new(bytes: usize) -> RowCache {
        let index = vec![[0; 2 * WAYS]; (bytes / BYTES_PER_BUCKET).max(1)];
        let ring = vec![0; index.len() * (BYTES_PER_BUCKET - size_of_val(&index[0]))];
        let lap = 2 * ring.len() as u64;
        RowCache { head: lap, lap, usual_bytes: HEAD_BYTES, ring, index }
    }

    /// Also prefetches the key's bucket.
    pub(super) fn locate<'a>(&self, (generation, key): Key<'a>) -> Located<'a> {
        let hash = hash_key(generation, key);
        let bucket = hash as usize % self.index.len();
        prefetch(&self.index[bucket]);
        (RowPlace { generation, hash, bucket }, key)
    }

    pub(super) fn prefetch(&self, place: RowPlace) {
        if let Some((_, at)) = self.position_of(place) {
            prefetch_bytes(&self.ring[at..self.ring.len().min(at + self.usual_bytes)]);
        }
    }

    /// The reply for a row of a group that has applied this index. After a miss, [`RowCache::fill`] can add it.
    pub(super) fn get(&mut self, key: Located<'_>, applied: LogIndex) -> Option<&[u8]> {
        let Some(mut entry) = self.find(key) else {
            self.append(key, applied.0, &[]);
            return None;
        };
        if entry.awaits != FILLED {
            return None;
        }
        if self.head - entry.position > self.ring.len() as u64 / 4 * 3 {
            let old = entry.reply.start - key.1.len() - HEAD_BYTES..entry.reply.end;
            let new = self.allocate(key, old.len())?;
            self.ring.copy_within(old, new.start);
            entry.reply = new.end - entry.reply.len()..new.end;
        }
        self.usual_bytes = PREFETCHED_BYTES_MAX.min(HEAD_BYTES + key.1.len() + entry.reply.len());
        Some(&self.ring[entry.reply])
    }

    /// Adds the reply from a view at `index`, unless the row may have changed since.
    pub(super) fn fill(&mut self, key: Key<'_>, index: LogIndex, reply: &[u8]) {
        let key = self.locate(key);
        if self.find(key).is_some_and(|entry| entry.awaits <= index.0) {
            self.append(key, FILLED, reply);
        }
    }

    /// Follows a write, if the row is cached or being read. An empty reply stands for one that is too large.
    pub(super) fn update(&mut self, key: Key<'_>, reply: &[u8]) {
        let key = self.locate(key);
        match self.find(key) {
            None => {}
            Some(_) if reply.is_empty() => self.point(key, 0),
            Some(entry) if entry.reply.len() == reply.len() => self.ring[entry.reply].copy_from_slice(reply),
            Some(_) => self.append(key, FILLED, reply),
        }
    }

    /// The position of the entry with this hash, and its offset in the ring.
    fn position_of(&self, place: RowPlace) -> Option<(u64, usize)> {
        let (bucket, size) = (&self.index[place.bucket], self.ring.len() as u64);
        let position = bucket[WAYS + bucket[..WAYS].iter().position(|known| *known == place.hash)?];
        let in_this_lap = if position < self.lap { position + size } else { position };
        (position + size >= self.head).then(|| (position, (in_this_lap - self.lap) as usize))
    }

    fn find(&self, (place, key): Located<'_>) -> Option<Entry> {
        let (position, at) = self.position_of(place)?;
        let words = self.ring[at..].as_chunks().0.first_chunk::<3>()?;
        let [owner, awaits, lengths] = words.map(u64::from_le_bytes);
        let start = at + HEAD_BYTES + lengths as u32 as usize;
        let reply = start..start + (lengths >> 32) as usize;
        (owner == place.generation && self.ring[at + HEAD_BYTES..start] == *key).then_some(Entry {
            position,
            awaits,
            reply,
        })
    }

    fn append(&mut self, key: Located<'_>, awaits: u64, reply: &[u8]) {
        let Some(mut place) = self.allocate(key, HEAD_BYTES + key.1.len() + reply.len()) else { return };
        let head =
            [key.0.generation, awaits, key.1.len() as u64 | (reply.len() as u64) << 32].map(u64::to_le_bytes);
        for piece in [head.as_flattened(), key.1, reply] {
            self.ring[place.start..][..piece.len()].copy_from_slice(piece);
            place.start += piece.len();
        }
    }

    /// Drops a key's entry, and makes room for its next unless that is too large.
    fn allocate(&mut self, key: Located<'_>, bytes: usize) -> Option<Range<usize>> {
        let size = self.ring.len();
        if bytes > size / 4 {
            self.point(key, 0);
            return None;
        }
        if (self.head - self.lap) as usize + bytes > size {
            self.lap += size as u64;
            self.head = self.lap;
        }
        let at = (self.head - self.lap) as usize;
        self.point(key, self.head);
        self.head += bytes as u64;
        Some(at..at + bytes)
    }

    /// A bucket has each hash once, so no older entry of a key can reappear.
    fn point(&mut self, (RowPlace { hash, bucket, .. }, _): Located<'_>, position: u64) {
        let bucket = &mut self.index[bucket];
        let oldest = || (0..WAYS).min_by_key(|way| bucket[WAYS + way]).unwrap_or(0);
        let way = bucket[..WAYS].iter().position(|known| *known == hash).unwrap_or_else(oldest);
        (bucket[way], bucket[WAYS + way]) = (hash, position);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_fills_and_evictions_never_serve_an_old_value() {
        let (mut cache, mut rows, mut reading) = (RowCache::new(8 << 10), vec![vec![1]; 40], Vec::new());
        let mut hits = 0;
        for step in 1..50_000 {
            let [choice, row, size, other, ..] = hash_key(step, &[]).to_le_bytes().map(usize::from);
            let (row, applied) = (row % rows.len(), LogIndex(step));
            let key = [row as u8];
            if choice < 60 {
                rows[row] = step.to_le_bytes().repeat(if size < 8 { 300 } else { 1 + size % 3 * 30 });
                cache.update((7, &key), if other < 30 { &[] } else { &rows[row] });
            } else if choice < 160 && reading.len() > 20 {
                let (key, index, reply): ([u8; 1], _, Vec<u8>) = reading.swap_remove(other % reading.len());
                cache.fill((7, &key), index, &reply);
            } else if let Some(reply) = cache.get(cache.locate((7, &key)), applied) {
                assert_eq!(reply, rows[row], "step {step}");
                hits += 1;
            } else {
                reading.push((key, applied, rows[row].clone()));
            }
        }
        assert!(hits > 5_000, "{hits}");
    }

    #[test]
    fn hot_row_outlasts_cold_ones_but_not_its_generation() {
        let (mut cache, at) = (RowCache::new(64 << 10), LogIndex(1));
        let mut is_hit = |key: Key<'_>| {
            let is_hit = cache.get(cache.locate(key), at).is_some();
            cache.fill(key, at, &[5; 4_000]);
            is_hit
        };
        let hits = (0..=255).filter(|cold| !is_hit((1, &[*cold])) && is_hit((1, b"hot"))).count();
        assert_eq!(hits, 255);
        assert!(!is_hit((2, b"hot")));
    }
}
