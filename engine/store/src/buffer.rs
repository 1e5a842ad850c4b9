//! Merges commits before they reach the tree.
//!
//! With many groups, a commit has about one entry for each. It would write three rows per entry: the key, the group's summary and the
//! engine's record. Merging leaves one version of each row, and lets the tree insert them in order. A batch consists of whole,
//! consecutive commits, so a crash still loses only the latest ones.
//!
//! A batch takes tens of milliseconds to write, so a thread does that. A commit that did it would hold up its groups, and soon the
//! clients of all others.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use logdrive::api::{DiskResult, RecordWrite};
use logdrive::kv::stored::{RowIter, Rows};
use ring::digest::{SHA256, digest};

use crate::batch::Batch;
use crate::tree::failed;
use crate::{Options, StoreError, Tree};

/// A tree with a write buffer in front.
pub(crate) struct BufferedTree {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    tree: Tree,
    /// The thread writes a batch of this size. Commits wait at twice as much.
    batch_bytes: usize,
    state: Mutex<State>,
    /// Signals that a batch became full, was sealed, was written or failed, or that the tree is closed.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    open: Batch,
    /// The batch that is being written, or that failed. Reads still find its rows here, and the next batch waits for it.
    sealed: Option<Arc<Batch>>,
    batches_written: u64,
    /// No write may follow one that failed.
    failure: Option<StoreError>,
    is_closed: bool,
}

impl BufferedTree {
    pub(crate) fn open(options: &Options) -> Result<BufferedTree, StoreError> {
        let shared = Arc::new(Shared {
            tree: Tree::open(options)?,
            batch_bytes: options.buffer_bytes(),
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(move || for_thread.write_full_batches())
            .map_err(|error| failed("open", &options.dir)(error.into()))?;
        Ok(BufferedTree { shared, thread: Some(thread) })
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.shared.tree
    }

    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.shared.flush()?;
        self.tree().sync().inspect_err(|error| self.shared.fail(error))
    }
}

impl Drop for BufferedTree {
    /// Loses the open batch, as a crash would.
    fn drop(&mut self) {
        lock(&self.shared.state).is_closed = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // It catches the panics of its writes.
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// Runs until the tree is closed or has failed. The next commit or sync reports a failure.
    fn write_full_batches(&self) {
        let is_due = |state: &State| state.open.memory_bytes() >= self.batch_bytes && state.sealed.is_none();
        while let Ok(state) = self.wait_while(|state| !is_due(state) && !state.is_closed) {
            if state.is_closed || self.write_open_batch(state).is_err() {
                return;
            }
        }
    }

    /// Returns once all earlier commits are in the tree. It does not wait for later ones, so it cannot starve.
    fn flush(&self) -> Result<(), StoreError> {
        let wanted = {
            let state = lock(&self.state);
            state.batches_written + u64::from(state.sealed.is_some()) + u64::from(!state.open.is_empty())
        };
        let state = self.wait_while(|state| state.batches_written < wanted && state.sealed.is_some())?;
        if state.batches_written < wanted { self.write_open_batch(state) } else { Ok(()) }
    }

    /// No batch may be sealed.
    fn write_open_batch(&self, mut state: MutexGuard<'_, State>) -> Result<(), StoreError> {
        let next = state.open.successor(self.batch_bytes);
        let batch = Arc::new(std::mem::replace(&mut state.open, next));
        state.sealed = Some(Arc::clone(&batch));
        drop(state);
        self.changed.notify_all();
        catch_unwind(AssertUnwindSafe(|| self.tree.write(&batch.sorted())))
            .unwrap_or_else(|_| Err(self.tree.poisoned()))
            .inspect_err(|error| self.fail(error))?;
        let mut state = lock(&self.state);
        (state.sealed, state.batches_written) = (None, state.batches_written + 1);
        drop(state);
        self.changed.notify_all();
        Ok(())
    }

    fn fail(&self, error: &StoreError) {
        lock(&self.state).failure = Some(error.clone());
        self.changed.notify_all();
    }

    /// Locks the state once `must_wait` is false, unless a write has failed by then.
    fn wait_while(&self, must_wait: impl Fn(&State) -> bool) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self
            .changed
            .wait_while(lock(&self.state), |state| state.failure.is_none() && must_wait(state))
            .unwrap_or_else(PoisonError::into_inner);
        state.failure.clone().map_or(Ok(state), Err)
    }
}

impl Rows for BufferedTree {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        let state = lock(&self.shared.state);
        if let Some(value) = state.open.get(key).or_else(|| state.sealed.as_ref()?.get(key)) {
            return Ok(value.map(<[u8]>::to_vec));
        }
        drop(state);
        Ok(self.tree().get(key)?)
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        self.shared.flush()?;
        Ok(self.tree().range(keys))
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        // Wait for room first, so that a commit that fails has had no effect.
        let batch_bytes = self.shared.batch_bytes;
        let mut state = self.shared.wait_while(|state| state.open.memory_bytes() >= 2 * batch_bytes)?;
        let was_full = state.open.memory_bytes() >= batch_bytes;
        rows.iter().for_each(|(key, value)| state.open.put(key, value.as_deref()));
        if !was_full && state.open.memory_bytes() >= batch_bytes {
            self.shared.changed.notify_all();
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

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &tempfile::TempDir) -> BufferedTree {
        BufferedTree::open(&Options { memory_bytes: 0, ..Options::new(dir.path().join("store")) }).unwrap()
    }

    /// Commits a row as large as a batch.
    fn fill(rows: &BufferedTree, key: u8) -> DiskResult<()> {
        rows.write(vec![(vec![1, key], Some(vec![key; rows.shared.batch_bytes]))])
    }

    #[test]
    fn commits_wait_for_a_slow_tree_only_when_two_batches_are_full() {
        let dir = tempfile::tempdir().unwrap();
        let rows = open(&dir);
        // This stands for a slow write.
        lock(&rows.shared.state).sealed = Some(Arc::default());
        (1..=2).for_each(|key| fill(&rows, key).unwrap());
        std::thread::scope(|scope| {
            let third = scope.spawn(|| fill(&rows, 3).unwrap());
            std::thread::sleep(std::time::Duration::from_millis(50));
            assert!(!third.is_finished());
            assert_eq!(rows.get(&[1, 2]).unwrap().unwrap()[0], 2);
            lock(&rows.shared.state).sealed = None;
            rows.shared.changed.notify_all();
        });
        // No sync or scan asks for this.
        drop(rows.shared.wait_while(|state| !state.open.is_empty()).unwrap());
        drop(rows);
        let rows = open(&dir);
        assert!((1..=3).all(|key| rows.get(&[1, key]).unwrap().unwrap()[0] == key));
    }

    #[test]
    fn a_write_that_panics_in_the_background_fails_the_later_ones_and_stays_readable() {
        let dir = tempfile::tempdir().unwrap();
        let rows = open(&dir);
        // fjall panics over an empty key.
        rows.write(vec![(Vec::new(), None)]).unwrap();
        fill(&rows, 1).unwrap();
        let error = (2..=9).find_map(|key| fill(&rows, key).err()).unwrap();
        assert!(error.to_string().contains("an earlier write failed"), "{error}");
        assert!(rows.sync().is_err());
        assert_eq!(rows.get(&[1, 1]).unwrap().unwrap()[0], 1);
    }
}
