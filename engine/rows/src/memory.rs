//! A store in memory, for tests.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive_api::DiskResult;

use crate::store::{Commit, RowIter, Store};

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
        let (rows, mut from) = (Arc::clone(&self.lock().now.rows), Bound::Included(keys.start));
        Ok(Box::new(std::iter::from_fn(move || {
            let (key, value) = rows.range((from.clone(), Bound::Unbounded)).next()?;
            from = Bound::Excluded(key.clone());
            (*key < keys.end).then(|| Ok((key.clone(), value.clone())))
        })))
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
