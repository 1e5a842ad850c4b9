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
use logdrive::kv::stored::{FrozenRows, RowIter, Rows};
use ring::digest::{SHA256, digest};

use crate::batch::Batch;
use crate::error::failed;
use crate::lock::lock;
use crate::lost::Groups;
use crate::{Options, StoreError, Tree};

/// Below the floor of free space, a commit with more bytes of values is refused. Deletes write only a few small rows.
const SMALL_COMMIT_BYTES: usize = 64 << 10;

/// A tree with a write buffer in front.
pub(crate) struct BufferedTree {
    pub(crate) groups: Groups,
    recovering: Mutex<()>,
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
    is_writing: bool,
    batches_written: u64,
    /// No write may follow one that failed, until the tree has recovered.
    failure: Option<StoreError>,
    is_closed: bool,
}

impl BufferedTree {
    pub(crate) fn open(options: &Options) -> Result<BufferedTree, StoreError> {
        let tree = Tree::open(options)?;
        let groups = Groups::read(&tree);
        let shared = Arc::new(Shared {
            batch_bytes: options.buffer_bytes().min(tree.space().unit_bytes as usize / 2),
            tree,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(move || for_thread.write_full_batches())
            .map_err(failed("open", &options.dir))?;
        Ok(BufferedTree { groups, recovering: Mutex::default(), shared, thread: Some(thread) })
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.shared.tree
    }

    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.flush()?;
        self.tree().sync().inspect_err(|error| self.shared.fail(error))
    }

    /// Returns once all earlier commits are in the tree.
    pub(crate) fn flush(&self) -> Result<(), StoreError> {
        self.shared.flush()
    }

    /// Adds a commit to the open batch, whatever the free space and the damage.
    pub(crate) fn commit(&self, rows: Vec<RecordWrite>) -> Result<(), StoreError> {
        self.commit_without(rows, |_| false)
    }

    fn commit_without(
        &self,
        rows: Vec<RecordWrite>,
        is_lost: impl Fn(&[u8]) -> bool,
    ) -> Result<(), StoreError> {
        // Wait for room first, so that a commit that fails has had no effect.
        let batch_bytes = self.shared.batch_bytes;
        let mut state = self.shared.wait_while(|state| state.open.memory_bytes() >= 2 * batch_bytes)?;
        let was_full = state.open.memory_bytes() >= batch_bytes;
        // A group counts as lost before its mark is committed, so under this lock none of its rows can follow the mark. Failing the
        // commit would fail the other groups in it.
        rows.iter()
            .filter(|(key, _)| !is_lost(key))
            .for_each(|(key, value)| state.open.put(key, value.as_deref()));
        if !was_full && state.open.memory_bytes() >= batch_bytes {
            self.shared.changed.notify_all();
        }
        Ok(())
    }

    /// Succeeds once commits are accepted again. None that was accepted is lost.
    pub(crate) fn recover(&self) -> Result<(), StoreError> {
        let _alone = lock(&self.recovering);
        let (tree, state) = (self.tree(), lock(&self.shared.state));
        let (has_failed, is_writing, sealed) =
            (state.failure.is_some(), state.is_writing, state.sealed.clone());
        drop(state);
        if !has_failed {
            tree.space().measure();
            return if tree.space().headroom() > tree.space().unit_bytes {
                Ok(())
            } else {
                Err(tree.out_of_space())
            };
        }
        if is_writing {
            return Err(tree.poisoned());
        }
        tree.recover()?;
        sealed.iter().try_for_each(|batch| self.shared.write(batch))?;
        let mut state = lock(&self.shared.state);
        state.batches_written += u64::from(state.sealed.take().is_some());
        state.failure = None;
        self.shared.changed.notify_all();
        Ok(())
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
    /// Runs until the tree is closed.
    fn write_full_batches(&self) {
        let is_due = |state: &State| {
            state.open.memory_bytes() >= self.batch_bytes && state.sealed.is_none() && state.failure.is_none()
        };
        loop {
            let state =
                self.changed.wait_while(lock(&self.state), |state| !is_due(state) && !state.is_closed);
            let state = state.unwrap_or_else(PoisonError::into_inner);
            if state.is_closed {
                return;
            }
            // The next commit or sync reports a failure.
            let _ = self.write_open_batch(state);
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
        (state.sealed, state.is_writing) = (Some(Arc::clone(&batch)), true);
        drop(state);
        self.changed.notify_all();
        let written = self.write(&batch);
        let mut state = lock(&self.state);
        match &written {
            Ok(()) => (state.sealed, state.batches_written) = (None, state.batches_written + 1),
            Err(error) => _ = state.failure.get_or_insert_with(|| error.clone()),
        }
        state.is_writing = false;
        drop(state);
        self.changed.notify_all();
        written
    }

    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        catch_unwind(AssertUnwindSafe(|| self.tree.write(&batch.sorted())))
            .unwrap_or_else(|_| Err(self.tree.poisoned()))
    }

    fn fail(&self, error: &StoreError) {
        lock(&self.state).failure.get_or_insert_with(|| error.clone());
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
        let buffered = state.open.get(key).or_else(|| state.sealed.as_ref()?.get(key));
        let buffered = buffered.map(|value| value.map(<[u8]>::to_vec));
        drop(state);
        let value = buffered.map_or_else(|| self.tree().get(key), Ok)?;
        if self.groups.is_lost(key) { Err(self.tree().lost().into()) } else { Ok(value) }
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        Ok(self.freeze(keys.clone())?(keys))
    }

    fn freeze(&self, keys: Range<Vec<u8>>) -> DiskResult<FrozenRows> {
        self.flush()?;
        let rows = self.tree().freeze();
        if self.groups.is_lost(&keys.start) { Err(self.tree().lost().into()) } else { Ok(Box::new(rows)) }
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        let value_bytes = || rows.iter().flat_map(|(_, value)| value).map(Vec::len).sum::<usize>();
        if self.tree().space().headroom() == 0 && value_bytes() > SMALL_COMMIT_BYTES {
            return Err(self.tree().out_of_space().into());
        }
        Ok(self.commit_without(rows, |key| self.groups.is_lost(key))?)
    }

    fn write_loaded(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        if !self.tree().space().has_room_to_load() {
            return Err(self.tree().out_of_space().into());
        }
        Ok(self.commit_without(rows, |key| self.groups.is_lost(key))?)
    }

    fn hash(&self, key: &[u8]) -> [u8; 32] {
        digest(&SHA256, key).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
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
    fn background_write_panic_fails_later_writes_but_not_reads() {
        let dir = tempfile::tempdir().unwrap();
        let rows = open(&dir);
        // The tree panics over an empty key.
        rows.write(vec![(Vec::new(), None)]).unwrap();
        fill(&rows, 1).unwrap();
        let error = (2..=9).find_map(|key| fill(&rows, key).err()).unwrap();
        assert!(error.to_string().contains("an earlier write failed"), "{error}");
        assert!(rows.sync().is_err());
        assert_eq!(rows.get(&[1, 1]).unwrap().unwrap()[0], 1);
    }
}
