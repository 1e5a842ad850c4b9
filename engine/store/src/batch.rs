//! The latest version of each row of several commits.
//!
//! All keys and values share one allocation. With one per row, the thread that writes the batch would free them, and the workers that
//! allocate the next ones would miss the cache for each.

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

/// The approximate memory of a row, apart from its key and value: its bucket, and its place in the sorted list.
const ROW_OVERHEAD_BYTES: usize = 96;

#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    rows: HashTable<Row>,
    hasher: ahash::RandomState,
}

/// A key at `at`, followed by its value.
struct Row {
    hash: u64,
    at: usize,
    key_len: usize,
    /// `None` for a deletion.
    value_len: Option<usize>,
}

impl Row {
    fn key<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.at..][..self.key_len]
    }

    fn value<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        self.value_len.map(|len| &bytes[self.at + self.key_len..][..len])
    }
}

impl Batch {
    /// An empty batch with room for as much as this one holds, up to `bytes_max`.
    pub(crate) fn successor(&self, bytes_max: usize) -> Batch {
        Batch {
            bytes: Vec::with_capacity(self.bytes.len().min(bytes_max)),
            rows: HashTable::with_capacity(self.rows.len()),
            hasher: self.hasher.clone(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The approximate memory in use, including values that were replaced by longer ones.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.rows.len() * ROW_OVERHEAD_BYTES
    }

    /// `Some(None)` if the batch deletes the row.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let row = self.rows.find(self.hasher.hash_one(key), |row| row.key(&self.bytes) == key)?;
        Some(row.value(&self.bytes))
    }

    /// Writes a row, or deletes it.
    pub(crate) fn put(&mut self, key: &[u8], value: Option<&[u8]>) {
        let (hash, value_len) = (self.hasher.hash_one(key), value.map(<[u8]>::len));
        let value = value.unwrap_or_default();
        let mut entry = self.rows.entry(hash, |row| row.key(&self.bytes) == key, |row| row.hash);
        if let Entry::Occupied(row) = &mut entry
            && value_len <= row.get().value_len
        {
            let row = row.get_mut();
            self.bytes[row.at + row.key_len..][..value.len()].copy_from_slice(value);
            row.value_len = value_len;
            return;
        }
        entry.insert(Row { hash, at: self.bytes.len(), key_len: key.len(), value_len });
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    /// The rows in the order of their keys.
    pub(crate) fn sorted(&self) -> Vec<(&[u8], Option<&[u8]>)> {
        let mut rows: Vec<_> =
            self.rows.iter().map(|row| (row.key(&self.bytes), row.value(&self.bytes))).collect();
        rows.sort_unstable_by_key(|row| row.0);
        rows
    }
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
            assert_eq!(batch.get(&key), Some(value.as_deref()));
            model.insert(key, value);
            assert!(
                batch.sorted().into_iter().eq(model.iter().map(|(key, value)| (&key[..], value.as_deref())))
            );
        }
        assert_eq!(batch.get(b"absent"), None);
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
