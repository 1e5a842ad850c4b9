//! Merges commits before they reach the tree.
//!
//! With many groups, a commit has about one entry for each. It would write three rows per entry: the key, the group's summary and the
//! engine's record. Merging leaves one version of each row, and lets the tree insert them in order. A batch consists of whole,
//! consecutive commits, so a crash still loses only the latest ones.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive::api::{DiskResult, RecordWrite};
use logdrive::kv::stored::{RowIter, Rows};
use ring::digest::{SHA256, digest};

use crate::{Options, StoreError, Tree};

/// The approximate memory of a buffered row, apart from its key and value.
const ROW_OVERHEAD_BYTES: usize = 96;

type Batch = hashbrown::HashMap<Vec<u8>, Option<Vec<u8>>, ahash::RandomState>;

/// A tree with a write buffer in front.
pub(crate) struct BufferedTree {
    pub(crate) tree: Tree,
    bytes_max: usize,
    state: Mutex<State>,
    /// Held while a batch is written, which keeps batches in order.
    writer: Mutex<()>,
}

#[derive(Default)]
struct State {
    open: Batch,
    open_bytes: usize,
    /// The batch that is being written, or that failed. Reads still find its rows here.
    sealed: Option<Arc<Batch>>,
    /// No write may follow one that failed.
    failure: Option<StoreError>,
}

impl BufferedTree {
    pub(crate) fn open(options: &Options) -> Result<BufferedTree, StoreError> {
        Ok(BufferedTree {
            tree: Tree::open(options)?,
            bytes_max: options.buffer_bytes(),
            state: Mutex::default(),
            writer: Mutex::default(),
        })
    }

    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.flush(1)?;
        self.tree.sync().inspect_err(|error| lock(&self.state).failure = Some(error.clone()))
    }

    /// Waits for the sealed batch, then writes the open one if it has at least `bytes_min`.
    fn flush(&self, bytes_min: usize) -> Result<(), StoreError> {
        let _writer = lock(&self.writer);
        let mut state = self.writable()?;
        assert!(state.sealed.is_none(), "an earlier write to the store panicked");
        if state.open_bytes < bytes_min {
            return Ok(());
        }
        let next = Batch::with_capacity_and_hasher(state.open.len(), ahash::RandomState::new());
        let batch = Arc::new(std::mem::replace(&mut state.open, next));
        (state.sealed, state.open_bytes) = (Some(Arc::clone(&batch)), 0);
        drop(state);
        let mut rows: Vec<_> = batch.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
        rows.sort_unstable_by_key(|row| row.0);
        self.tree.write(&rows).inspect_err(|error| lock(&self.state).failure = Some(error.clone()))?;
        lock(&self.state).sealed = None;
        Ok(())
    }

    fn writable(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = lock(&self.state);
        state.failure.clone().map_or(Ok(state), Err)
    }
}

impl Rows for BufferedTree {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        let state = lock(&self.state);
        if let Some(value) = state.open.get(key).or_else(|| state.sealed.as_ref()?.get(key)) {
            return Ok(value.clone());
        }
        drop(state);
        Ok(self.tree.get(key)?)
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        self.flush(1)?;
        Ok(self.tree.range(keys))
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        // Make room first, so that a commit that fails has had no effect.
        if lock(&self.state).open_bytes >= self.bytes_max {
            self.flush(self.bytes_max)?;
        }
        let mut state = self.writable()?;
        for (key, value) in rows {
            let fixed = key.len() + ROW_OVERHEAD_BYTES;
            let bytes = |value: &Option<Vec<u8>>| fixed + value.as_ref().map_or(0, Vec::len);
            state.open_bytes += bytes(&value);
            state.open_bytes -= state.open.insert(key, value).as_ref().map_or(0, bytes);
        }
        Ok(())
    }

    fn hash(&self, key: &[u8]) -> [u8; 32] {
        digest(&SHA256, key).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

/// Ignores poisoning: the engine discards a group whose write panicked, and the other locks guard nothing that a panic leaves half done.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
