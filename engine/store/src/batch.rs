//! The latest version of each row of several commits.
//!
//! Keys and values lie in a few *chunks*, which never move, and which merged batches can share.
//! A batch is filled in the write buffer, and then becomes a part of the memtable as it is. It
//! is sorted when that is first needed.

mod chunks;

use std::ops::Range;
use std::sync::{Arc, LazyLock, OnceLock};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use self::chunks::{Chunks, HEADER_BYTES};
pub(crate) use self::chunks::{PoolShare, Row};

/// The approximate memory of a row, apart from its bytes: its bucket, and its place in the order.
const ROW_OVERHEAD_BYTES: usize = 28;
/// A sorted merge copies shorter rows, which a flush then reads in sequence.
const SHARED_ROW_BYTES_MIN: usize = 256;
/// Keys that agree for longer than this are compared whole.
const SORTED_PREFIX_BYTES_MAX: usize = 96;

static HASHER: LazyLock<ahash::RandomState> = LazyLock::new(ahash::RandomState::default);

/// A key with its hash, which all batches share.
#[derive(Clone, Copy)]
pub(crate) struct HashedKey<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) hash: u64,
}

impl HashedKey<'_> {
    pub(crate) fn new(bytes: &[u8]) -> HashedKey<'_> {
        HashedKey { bytes, hash: widened(HASHER.hash_one(bytes) as u32) }
    }
}

/// A table uses both ends of a hash.
fn widened(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// Where a row begins. With its hash, a table grows or is merged without reading the keys.
#[derive(Clone, Copy)]
struct Slot {
    hash: u32,
    chunk: u32,
    offset: u32,
}

impl Slot {
    fn new(hash: u64, place: usize) -> Slot {
        Slot { hash: hash as u32, chunk: (place >> 32) as u32, offset: place as u32 }
    }

    fn hash(&self) -> u64 {
        widened(self.hash)
    }

    fn place(&self) -> usize {
        (self.chunk as usize) << 32 | self.offset as usize
    }

    fn has_key(&self, bytes: &Chunks, key: HashedKey<'_>) -> bool {
        self.hash == key.hash as u32 && bytes.key(self.place()) == key.bytes
    }
}

#[derive(Default)]
pub(crate) struct Batch {
    bytes: Chunks,
    rows: HashTable<Slot>,
    order: OnceLock<Box<[usize]>>,
}

impl Batch {
    pub(crate) fn with_capacity(rows: usize, bytes: usize) -> Batch {
        let mut batch = Batch { rows: HashTable::with_capacity(rows), ..Batch::default() };
        batch.bytes.expect(bytes);
        batch
    }

    /// Takes the rows, and leaves room for a little more than as many, up to `bytes_max`.
    pub(crate) fn take(&mut self, bytes_max: usize) -> Batch {
        let bytes = (self.bytes.len + self.bytes.len / 8).min(bytes_max);
        let rows = (self.len() + self.len() / 8).min(bytes_max / ROW_OVERHEAD_BYTES);
        std::mem::replace(self, Batch::with_capacity(rows, bytes))
    }

    /// Frees its spare room.
    pub(crate) fn trimmed(mut self) -> Batch {
        self.bytes.trim();
        if self.len() < self.rows.capacity() / 4 {
            self.rows.shrink_to_fit(Slot::hash);
        }
        self
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The size of the rows, including replaced ones that still take room.
    pub(crate) fn row_bytes(&self) -> usize {
        self.bytes.len
    }

    /// The approximate memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len + self.len() * ROW_OVERHEAD_BYTES
    }

    /// `Some(None)` if the batch deletes the row.
    pub(crate) fn get(&self, key: HashedKey<'_>) -> Option<Option<&[u8]>> {
        self.rows
            .find(key.hash, |slot| slot.has_key(&self.bytes, key))
            .map(|slot| self.bytes.row(slot.place()).1)
    }

    /// Writes a row, or deletes it.
    pub(crate) fn put(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.put_hashed(HashedKey::new(key), value);
    }

    pub(crate) fn put_hashed(&mut self, key: HashedKey<'_>, value: Option<&[u8]>) {
        self.order.take();
        let entry = self.rows.entry(key.hash, |slot| slot.has_key(&self.bytes, key), Slot::hash);
        let place = match &entry {
            Entry::Occupied(old) => self.bytes.replace(old.get().place(), (key.bytes, value)),
            Entry::Vacant(_) => self.bytes.push((key.bytes, value)),
        };
        entry.insert(Slot::new(key.hash, place));
    }

    /// The newest rows of `sources`, which are given oldest first. It shares the chunks that are mostly alive, and is sorted only if
    /// the oldest source is.
    pub(crate) fn merge(sources: &[Arc<Batch>]) -> Batch {
        let (mut batch, mut bytes) = (Batch::union(sources), Chunks::default());
        let is_sorted = sources.first().is_some_and(|oldest| oldest.order.get().is_some());
        let shares = !is_sorted || batch.bytes.len >= batch.len() * SHARED_ROW_BYTES_MIN;
        let numbers = Vec::from_iter(batch.bytes.all.iter().map(|chunk| {
            let number = (shares && chunk.is_worth_sharing()).then(|| bytes.share(chunk));
            bytes.expect(if number.is_none() { chunk.live_bytes() } else { 0 });
            number
        }));
        let mut moved = |slot: Slot| match numbers[slot.chunk as usize] {
            Some(number) => Slot { chunk: number as u32, ..slot },
            None => Slot::new(slot.hash(), bytes.push(batch.bytes.row(slot.place()))),
        };
        if is_sorted {
            let slots = batch.sorted_slots().map(moved);
            batch.rows.clear();
            let places =
                slots.map(|slot| batch.rows.insert_unique(slot.hash(), slot, Slot::hash).get().place());
            batch.order = Box::from_iter(places).into();
        } else {
            batch.rows.iter_mut().for_each(|slot| *slot = moved(*slot));
        }
        Batch { bytes, ..batch }.trimmed()
    }

    /// The same rows, with all chunks of the sources.
    fn union(sources: &[Arc<Batch>]) -> Batch {
        let mut batch = Batch::with_capacity(sources.iter().map(|source| source.len()).sum(), 0);
        let Batch { bytes, rows, .. } = &mut batch;
        for source in sources.iter().rev() {
            let shift = bytes.all.len() as u32;
            source.bytes.all.iter().for_each(|chunk| _ = bytes.share(chunk));
            for slot in source.rows.iter().map(|slot| Slot { chunk: slot.chunk + shift, ..*slot }) {
                let is_same =
                    |it: &Slot| it.hash == slot.hash && bytes.key(it.place()) == bytes.key(slot.place());
                match rows.entry(slot.hash(), is_same, Slot::hash) {
                    Entry::Occupied(_) => bytes.mark_dead(slot.place()),
                    Entry::Vacant(entry) => _ = entry.insert(slot),
                }
            }
        }
        batch
    }

    /// The rows in any order.
    pub(crate) fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.rows.iter().map(|slot| self.bytes.row(slot.place()))
    }

    /// The rows in the order of their keys.
    pub(crate) fn sorted(&self) -> impl Iterator<Item = Row<'_>> {
        self.order().iter().map(|at| self.bytes.row(*at))
    }

    /// How many keys are lower than this one.
    pub(crate) fn rank_of(&self, key: &[u8]) -> usize {
        self.order().partition_point(|at| self.bytes.key(*at) < key)
    }

    /// Where the key of this rank is.
    pub(crate) fn key_place(&self, rank: usize) -> Option<Range<usize>> {
        let at = *self.order().get(rank)?;
        Some(at + HEADER_BYTES..at + HEADER_BYTES + self.bytes.key(at).len())
    }

    pub(crate) fn key(&self, place: &Range<usize>) -> &[u8] {
        &self.bytes.at(place.start)[..place.len()]
    }

    /// The row whose key is at this place.
    pub(crate) fn row_at(&self, key_place: &Range<usize>) -> Row<'_> {
        self.bytes.row(key_place.start - HEADER_BYTES)
    }

    fn order(&self) -> &[usize] {
        self.order.get_or_init(|| self.sorted_slots().map(|slot| slot.place()).collect())
    }

    fn sorted_slots(&self) -> impl Iterator<Item = Slot> + use<> {
        let mut rows = Vec::from_iter(self.rows.iter().map(|slot| (0, *slot)));
        sort(&self.bytes, &mut rows, 0);
        rows.into_iter().map(|(_, slot)| slot)
    }
}

/// Sorts distinct keys that agree in their first `depth` bytes. It compares the next bytes as a number, which it keeps beside each.
fn sort(bytes: &Chunks, rows: &mut [(u128, Slot)], depth: usize) {
    if rows.len() < 4 || depth >= SORTED_PREFIX_BYTES_MAX {
        return rows.sort_unstable_by_key(|(_, slot)| bytes.key(slot.place()));
    }
    for (word, slot) in &mut *rows {
        let rest = bytes.key(slot.place()).get(depth..).unwrap_or_default();
        *word = u128::from_be_bytes(rest.first_chunk().copied().unwrap_or_else(|| {
            let mut padded = [0; size_of::<u128>()];
            padded[..rest.len()].copy_from_slice(rest);
            padded
        }));
    }
    rows.sort_unstable_by_key(|(word, _)| *word);
    let ties = rows.chunk_by_mut(|a, b| a.0 == b.0).filter(|tie| tie.len() > 1);
    ties.for_each(|tie| sort(bytes, tie, depth + size_of::<u128>()));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn latest_write_wins_regardless_of_length_or_deletion() {
        let (mut batch, mut model) = (Batch::default(), BTreeMap::new());
        for step in 0..2_000_usize {
            let key = vec![(step * 7 % 13) as u8; 1 + step % 2];
            let value = (step * step % 11).checked_sub(1).map(|len| vec![step as u8; len - len.min(2)]);
            batch.put(&key, value.as_deref());
            assert_eq!(batch.get(HashedKey::new(&key)), Some(value.as_deref()));
            model.insert(key, value);
            assert!(batch.sorted().eq(model.iter().map(|(key, value)| (&key[..], value.as_deref()))));
        }
        assert_eq!(batch.get(HashedKey::new(b"absent")), None);
    }

    #[test]
    fn long_rows_are_not_copied_when_their_batch_grows_or_is_merged() {
        let address = |batch: &Batch| batch.get(HashedKey::new(&[1, 0])).flatten().map(<[u8]>::as_ptr);
        let (mut model, mut first) = (BTreeMap::new(), None);
        let runs = [(0..900_u16, 1000), (300..400, 9), (350..500, 700), (7..9, 2 * chunks::CHUNK_BYTES)].map(
            |(keys, len)| {
                let mut batch = Batch::default();
                for key in keys {
                    let value = (key % 10 > 0).then(|| vec![key as u8; len]);
                    batch.put(&key.to_be_bytes(), value.as_deref());
                    model.insert(key.to_be_bytes(), value);
                    first = first.or(address(&batch));
                }
                Arc::new(batch.take(0))
            },
        );
        let merged = Batch::merge(&runs);
        drop(runs);
        assert_eq!(address(&merged), first);
        assert!(merged.sorted().eq(model.iter().map(|(key, value)| (&key[..], value.as_deref()))));
        assert!(model.iter().all(|(key, value)| merged.get(HashedKey::new(key)) == Some(value.as_deref())));
    }

    #[test]
    fn merges_free_replaced_rows_and_sort_nothing() {
        let mut merged = Arc::default();
        for step in 0..20_u8 {
            let mut batch = Batch::default();
            (0..100_u8)
                .for_each(|n| batch.put(&[n, if n % 20 == 0 { step } else { 0 }], Some(&[step; 1000])));
            merged = Arc::new(Batch::merge(&[merged, Arc::new(batch)]));
        }
        assert_eq!(merged.get(HashedKey::new(&[1, 0])), Some(Some(&[19; 1000][..])));
        assert_eq!((merged.len(), merged.order.get()), (195, None));
        assert!(merged.row_bytes() < 195 * 1500, "{}", merged.row_bytes());
    }

    #[test]
    fn keys_sort_through_long_prefixes_and_trailing_zeros() {
        let mut batch = Batch::default();
        for len in 0..2 * SORTED_PREFIX_BYTES_MAX {
            [0, 1, 255].into_iter().for_each(|last| batch.put(&[vec![0; len], vec![last]].concat(), None));
        }
        assert_eq!(batch.sorted().count(), batch.len());
        assert!(batch.sorted().is_sorted_by(|a, b| a.0 < b.0));
    }

    #[test]
    fn same_length_overwrite_uses_no_extra_memory() {
        let mut batch = Batch::default();
        batch.put(b"summary", Some(b"first"));
        let before = batch.memory_bytes();
        batch.put(b"summary", Some(b"later"));
        assert_eq!(batch.memory_bytes(), before);
    }
}
