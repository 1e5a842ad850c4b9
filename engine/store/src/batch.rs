//! The latest version of each row of several commits.
//!
//! Keys and values lie in a few *chunks*, which never move, and which merged batches can share.
//! A batch is filled in the write buffer, and then becomes a part of the memtable as it is. It
//! is sorted when that is first needed.

use std::ops::Range;
use std::sync::{Arc, LazyLock, OnceLock};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

/// The lengths of a row's key and value, which follow.
const HEADER_BYTES: usize = 8;
/// The length of a deleted value.
const DELETED: u32 = u32::MAX;
/// The approximate memory of a row, apart from its bytes: its bucket, and its place in the order.
const ROW_OVERHEAD_BYTES: usize = 24;
/// The largest chunk, unless a row is larger. An allocator reuses blocks of this size, where it would return larger ones to the kernel.
const CHUNK_BYTES: usize = 128 << 10;
/// A merge copies shorter rows, which a flush then reads in sequence.
const SHARED_ROW_BYTES_MIN: usize = 256;

static HASHER: LazyLock<ahash::RandomState> = LazyLock::new(ahash::RandomState::default);

/// A key and its value, or `None` for a deletion.
pub(crate) type Row<'a> = (&'a [u8], Option<&'a [u8]>);

/// A key with its hash, which all batches share.
#[derive(Clone, Copy)]
pub(crate) struct HashedKey<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) hash: u64,
}

impl HashedKey<'_> {
    pub(crate) fn new(bytes: &[u8]) -> HashedKey<'_> {
        HashedKey { bytes, hash: HASHER.hash_one(bytes) }
    }
}

/// The bytes of a batch. A *place* has the number of its chunk in the upper half, and its offset in the lower.
#[derive(Default)]
struct Chunks {
    all: Vec<Arc<Vec<u8>>>,
    len: usize,
    expected_len: usize,
}

impl Chunks {
    /// From a place to the end of its chunk.
    #[inline]
    fn at(&self, place: usize) -> &[u8] {
        &self.all[place >> 32][place as u32 as usize..]
    }

    /// `None` if the chunk is shared.
    fn at_mut(&mut self, place: usize) -> Option<&mut [u8]> {
        Some(&mut Arc::get_mut(&mut self.all[place >> 32])?[place as u32 as usize..])
    }

    /// Appends a row, and returns its place.
    fn push(&mut self, (key, value): Row<'_>) -> usize {
        let header = [length_of(key), value.map_or(DELETED, length_of)].map(u32::to_le_bytes);
        let value = value.unwrap_or_default();
        let (len, count) = (HEADER_BYTES + key.len() + value.len(), self.all.len());
        let append = |chunk: &mut Vec<u8>| {
            chunk.extend_from_slice(header.as_flattened());
            chunk.extend_from_slice(key);
            chunk.extend_from_slice(value);
            chunk.len() - len
        };
        self.len += len;
        if let Some(last) = self.all.last_mut().and_then(Arc::get_mut)
            && last.capacity() - last.len() >= len
        {
            return (count - 1) << 32 | append(last);
        }
        self.trim();
        let mut chunk = Vec::with_capacity(self.len.max(self.expected_len).min(CHUNK_BYTES).max(len));
        append(&mut chunk);
        self.all.push(Arc::new(chunk));
        count << 32
    }

    /// Frees the rest of the last chunk, if that is much.
    fn trim(&mut self) {
        if let Some(last) = self.all.last_mut().and_then(Arc::get_mut)
            && last.len() < last.capacity() / 4 * 3
        {
            *last = last.to_vec();
        }
    }
}

#[derive(Default)]
pub(crate) struct Batch {
    bytes: Chunks,
    /// Where each row begins.
    rows: HashTable<usize>,
    order: OnceLock<Box<[usize]>>,
}

impl Batch {
    pub(crate) fn with_capacity(rows: usize, bytes: usize) -> Batch {
        Batch {
            bytes: Chunks { expected_len: bytes, ..Chunks::default() },
            rows: HashTable::with_capacity(rows),
            order: OnceLock::new(),
        }
    }

    /// Takes the rows, and leaves room for a little more than as many, up to `bytes_max`.
    pub(crate) fn take(&mut self, bytes_max: usize) -> Batch {
        let bytes = (self.bytes.len + self.bytes.len / 8).min(bytes_max);
        let rows = (self.len() + self.len() / 8).min(bytes_max / ROW_OVERHEAD_BYTES);
        let mut taken = std::mem::replace(self, Batch::with_capacity(rows, bytes));
        taken.bytes.trim();
        if taken.len() < taken.rows.capacity() / 4 {
            taken.rows.shrink_to_fit(|at| HashedKey::new(key_at(&taken.bytes, *at)).hash);
        }
        taken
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
        self.rows.find(key.hash, |at| key_at(&self.bytes, *at) == key.bytes).map(|at| self.row(*at).1)
    }

    /// Writes a row, or deletes it.
    pub(crate) fn put(&mut self, key: &[u8], value: Option<&[u8]>) {
        let bytes = &mut self.bytes;
        self.order.take();
        let rehash = |at: &usize| HashedKey::new(key_at(bytes, *at)).hash;
        let entry = self.rows.entry(HashedKey::new(key).hash, |at| key_at(bytes, *at) == key, rehash);
        let new = value.unwrap_or_default();
        if let Entry::Occupied(row) = &entry
            && new.len() <= lengths(bytes.at(*row.get())).1.unwrap_or(0)
            && let Some(row) = bytes.at_mut(*row.get())
        {
            row[4..HEADER_BYTES].copy_from_slice(&value.map_or(DELETED, length_of).to_le_bytes());
            row[HEADER_BYTES + key.len()..][..new.len()].copy_from_slice(new);
            return;
        }
        entry.insert(bytes.push((key, value)));
    }

    /// One batch of rows from `sources`, each given as its source and the place of its key. The keys must ascend. Sources of many long
    /// rows share their chunks with it.
    pub(crate) fn gather(sources: &[Arc<Batch>], rows: impl Iterator<Item = (usize, Range<usize>)>) -> Batch {
        let count = sources.iter().map(|source| source.len()).sum();
        let (mut batch, mut order) = (Batch::with_capacity(count, 0), Vec::with_capacity(count));
        let bytes = &mut batch.bytes;
        let shifts = Vec::from_iter(sources.iter().map(|source| {
            if source.bytes.len < (source.len() * SHARED_ROW_BYTES_MIN).max(CHUNK_BYTES / 2) {
                bytes.expected_len += source.bytes.len;
                return None;
            }
            let shift = bytes.all.len() << 32;
            bytes.all.extend_from_slice(&source.bytes.all);
            bytes.len += source.bytes.len;
            Some(shift)
        }));
        for (source, key_place) in rows {
            let row = sources[source].row_at(&key_place);
            let at = shifts[source]
                .map_or_else(|| bytes.push(row), |shift| shift + key_place.start - HEADER_BYTES);
            let rehash = |at: &usize| HashedKey::new(key_at(bytes, *at)).hash;
            batch.rows.insert_unique(HashedKey::new(row.0).hash, at, rehash);
            order.push(at);
        }
        batch.order = order.into_boxed_slice().into();
        batch.take(0)
    }

    /// The rows in any order.
    pub(crate) fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.rows.iter().map(|at| self.row(*at))
    }

    /// The rows in the order of their keys.
    pub(crate) fn sorted(&self) -> impl Iterator<Item = Row<'_>> {
        self.order().iter().map(|at| self.row(*at))
    }

    /// How many keys are lower than this one.
    pub(crate) fn rank_of(&self, key: &[u8]) -> usize {
        self.order().partition_point(|at| key_at(&self.bytes, *at) < key)
    }

    /// Where the key of this rank is.
    pub(crate) fn key_place(&self, rank: usize) -> Option<Range<usize>> {
        let at = *self.order().get(rank)?;
        Some(at + HEADER_BYTES..at + HEADER_BYTES + lengths(self.bytes.at(at)).0)
    }

    pub(crate) fn key(&self, place: &Range<usize>) -> &[u8] {
        &self.bytes.at(place.start)[..place.len()]
    }

    /// The row whose key is at this place.
    pub(crate) fn row_at(&self, key_place: &Range<usize>) -> Row<'_> {
        self.row(key_place.start - HEADER_BYTES)
    }

    fn row(&self, at: usize) -> Row<'_> {
        let row = self.bytes.at(at);
        let (key_len, value_len) = lengths(row);
        let (key, rest) = row[HEADER_BYTES..].split_at(key_len);
        (key, value_len.map(|len| &rest[..len]))
    }

    fn order(&self) -> &[usize] {
        self.order.get_or_init(|| {
            let mut keys: Vec<_> = self.rows.iter().map(|at| (key_at(&self.bytes, *at), *at)).collect();
            keys.sort_unstable_by_key(|(key, _)| *key);
            keys.iter().map(|(_, at)| *at).collect()
        })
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

fn key_at(bytes: &Chunks, at: usize) -> &[u8] {
    let row = bytes.at(at);
    &row[HEADER_BYTES..][..lengths(row).0]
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
        let runs = [(0..900_u16, 1000), (300..400, 9), (350..500, 700), (7..9, 2 * CHUNK_BYTES)].map(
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
        let places = model.keys().map(|key| {
            let source = runs.iter().rposition(|run| run.get(HashedKey::new(key)).is_some()).unwrap();
            (source, runs[source].key_place(runs[source].rank_of(key)).unwrap())
        });
        let merged = Batch::gather(&runs, places);
        drop(runs);
        assert_eq!(address(&merged), first);
        assert!(merged.sorted().eq(model.iter().map(|(key, value)| (&key[..], value.as_deref()))));
        assert!(model.iter().all(|(key, value)| merged.get(HashedKey::new(key)) == Some(value.as_deref())));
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
