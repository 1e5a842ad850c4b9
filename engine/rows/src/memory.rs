//! A store in memory, for tests.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive_api::DiskResult;

use crate::layout::PREFIX_BYTES;
use crate::sizes::row_bytes;
use crate::store::{Commit, Cursor, Frozen, RowIter, Store, lent};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A [`Store`] in memory. Its clones share their rows.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    now: Contents,
    synced: Contents,
    spaces: u64,
}

/// Each map is copied when it is written while it is shared.
#[derive(Clone, Debug, Default)]
struct Contents {
    rows: Arc<Map>,
    records: Arc<Map>,
}

impl MemoryStore {
    /// Loses all that was written since the last sync.
    pub fn crash(&self) {
        let state = &mut *self.lock();
        state.now = state.synced.clone();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for MemoryStore {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        Ok(self.lock().now.rows.get(key).cloned())
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        Ok(read(Arc::clone(&self.lock().now.rows), keys, false))
    }

    fn cursor(&self, keys: Range<Vec<u8>>, is_descending: bool) -> DiskResult<Box<dyn Cursor>> {
        Ok(self.lock().now.cursor(keys, is_descending))
    }

    fn freeze(&self, _keys: Range<Vec<u8>>) -> DiskResult<Arc<dyn Frozen>> {
        Ok(Arc::new(Contents { rows: Arc::clone(&self.lock().now.rows), ..Contents::default() }))
    }

    fn span_bytes(&self, keys: &Range<Vec<u8>>) -> Option<u64> {
        Some(self.lock().now.rows.range(keys.clone()).map(size).sum())
    }

    fn span_middle(&self, keys: &Range<Vec<u8>>) -> Option<Vec<u8>> {
        let (half, mut passed) = (self.span_bytes(keys)? / 2, 0);
        self.lock().now.rows.range(keys.clone()).find_map(|row| {
            passed += size(row);
            (passed > half).then(|| row.0.clone())
        })
    }

    fn write(&self, commit: Commit<'_>) -> DiskResult<()> {
        let Contents { rows, records } = &mut self.lock().now;
        for (map, writes) in [(rows, commit.rows), (records, commit.records)] {
            for (key, value) in writes {
                match value {
                    Some(value) => Arc::make_mut(map).insert(key.clone(), value.clone()),
                    None => Arc::make_mut(map).remove(key),
                };
            }
        }
        Ok(())
    }

    fn new_space(&self) -> DiskResult<u64> {
        let mut state = self.lock();
        state.spaces += 1;
        Ok(state.spaces)
    }

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let state = self.lock();
        let found = state.now.records.range(prefix.to_vec()..).take_while(|(key, _)| key.starts_with(prefix));
        Ok(found.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn sync(&self) -> DiskResult<()> {
        let state = &mut *self.lock();
        state.synced = state.now.clone();
        Ok(())
    }
}

impl Frozen for Contents {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        Ok(self.rows.get(key).cloned())
    }

    fn cursor(&self, keys: Range<Vec<u8>>, is_descending: bool) -> Box<dyn Cursor> {
        lent(read(Arc::clone(&self.rows), keys, is_descending))
    }
}

fn read(rows: Arc<Map>, mut keys: Range<Vec<u8>>, is_descending: bool) -> RowIter {
    Box::new(std::iter::from_fn(move || {
        let mut rest = (!keys.is_empty()).then(|| rows.range::<Vec<u8>, _>(&keys.start..&keys.end))?;
        let (key, value) = if is_descending { rest.next_back() } else { rest.next() }?;
        match is_descending {
            true => keys.end.clone_from(key),
            false => keys.start = [key, &[0][..]].concat(),
        }
        Some(Ok((key.clone(), value.clone())))
    }))
}

fn size((key, value): (&Vec<u8>, &Vec<u8>)) -> u64 {
    row_bytes(key, value) - PREFIX_BYTES as u64
}
