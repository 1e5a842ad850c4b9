//! The latest version of each row of several commits.
//!
//! All keys and values share one allocation. A batch is filled in the write buffer, and then becomes a part of the memtable as it is. It
//! is sorted when that is first needed.

use std::ops::Range;
use std::sync::{LazyLock, OnceLock};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

/// The lengths of a row's key and value, which follow.
const HEADER_BYTES: usize = 8;
/// The length of a deleted value.
const DELETED: u32 = u32::MAX;
/// The approximate memory of a row, apart from its bytes: its bucket, and its place in the order.
const ROW_OVERHEAD_BYTES: usize = 24;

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

#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// Where each row begins.
    rows: HashTable<usize>,
    order: OnceLock<Box<[usize]>>,
}

impl Batch {
    pub(crate) fn with_capacity(rows: usize, bytes: usize) -> Batch {
        Batch {
            bytes: Vec::with_capacity(bytes),
            rows: HashTable::with_capacity(rows),
            order: OnceLock::new(),
        }
    }

    /// Takes the rows, and leaves room for a little more than as many, up to `bytes_max`.
    pub(crate) fn take(&mut self, bytes_max: usize) -> Batch {
        let bytes = (self.bytes.len() + self.bytes.len() / 8).min(bytes_max);
        let rows = (self.len() + self.len() / 8).min(bytes_max / ROW_OVERHEAD_BYTES);
        let mut taken = std::mem::replace(self, Batch::with_capacity(rows, bytes));
        if taken.bytes.len() < taken.bytes.capacity() / 2 {
            taken.bytes.shrink_to_fit();
        }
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

    /// The size of the rows, including values that were replaced by longer ones.
    pub(crate) fn row_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The approximate memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.len() * ROW_OVERHEAD_BYTES
    }

    /// `Some(None)` if the batch deletes the row.
    pub(crate) fn get(&self, key: HashedKey<'_>) -> Option<Option<&[u8]>> {
        self.rows.find(key.hash, |at| key_at(&self.bytes, *at) == key.bytes).map(|at| self.row(*at).1)
    }

    /// Writes a row, or deletes it.
    pub(crate) fn put(&mut self, key: &[u8], value: Option<&[u8]>) {
        let (key_len, value_len) = (length_of(key), value.map_or(DELETED, length_of));
        let (value, bytes) = (value.unwrap_or_default(), &mut self.bytes);
        self.order.take();
        let rehash = |at: &usize| HashedKey::new(key_at(bytes, *at)).hash;
        let entry = self.rows.entry(HashedKey::new(key).hash, |at| key_at(bytes, *at) == key, rehash);
        if let Entry::Occupied(row) = &entry
            && value.len() <= lengths_at(bytes, *row.get()).1.unwrap_or(0)
        {
            let row = &mut bytes[*row.get()..];
            row[4..HEADER_BYTES].copy_from_slice(&value_len.to_le_bytes());
            row[HEADER_BYTES + key.len()..][..value.len()].copy_from_slice(value);
            return;
        }
        entry.insert(bytes.len());
        bytes.extend_from_slice([key_len, value_len].map(u32::to_le_bytes).as_flattened());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
    }

    /// Call it if the keys were put in ascending order, each once. That saves the sorting.
    pub(crate) fn assume_sorted(&mut self) {
        let end_of = |at| at + HEADER_BYTES + self.row(at).0.len() + self.row(at).1.map_or(0, <[u8]>::len);
        let mut next = 0;
        let order = (0..self.len()).map(|_| {
            let end = end_of(next);
            std::mem::replace(&mut next, end)
        });
        self.order = order.collect::<Box<[_]>>().into();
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

    /// Where the key of this rank is in [`Batch::bytes`].
    pub(crate) fn key_place(&self, rank: usize) -> Option<Range<usize>> {
        let at = *self.order().get(rank)?;
        Some(at + HEADER_BYTES..at + HEADER_BYTES + lengths_at(&self.bytes, at).0)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The row whose key is at this place.
    pub(crate) fn row_at(&self, key_place: &Range<usize>) -> Row<'_> {
        self.row(key_place.start - HEADER_BYTES)
    }

    fn row(&self, at: usize) -> Row<'_> {
        let (key_len, value_len) = lengths_at(&self.bytes, at);
        let (key, rest) = self.bytes[at + HEADER_BYTES..].split_at(key_len);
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

fn lengths_at(bytes: &[u8], at: usize) -> (usize, Option<usize>) {
    let header = u64::from_le_bytes(*bytes[at..].first_chunk().expect("a row begins here"));
    let value_len = (header >> 32) as u32;
    (header as u32 as usize, (value_len != DELETED).then_some(value_len as usize))
}

fn key_at(bytes: &[u8], at: usize) -> &[u8] {
    &bytes[at + HEADER_BYTES..][..lengths_at(bytes, at).0]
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
    fn same_length_overwrite_uses_no_extra_memory() {
        let mut batch = Batch::default();
        batch.put(b"summary", Some(b"first"));
        let before = batch.memory_bytes();
        batch.put(b"summary", Some(b"later"));
        assert_eq!(batch.memory_bytes(), before);
    }
}
