//! Merges commits before they reach the tree.
//!
//! With many groups, a commit has about one entry for each. It would write three rows per entry: the key, the group's summary and the
//! engine's record. Merging leaves one version of each row. A batch consists of whole,
//! consecutive commits, so a crash still loses only the latest ones.
//!
//! A batch takes tens of milliseconds to write, so a thread does that. A commit that did it would hold up its groups, and soon the
//! clients of all others.
//!
//! Reads and commits lock only the shards of their groups. Locks are taken in the order of the fields of [`Shared`].

mod shard;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread::JoinHandle;

use logdrive::api::{DiskResult, RecordWrite};
use logdrive::kv::stored::{FrozenRows, Outline, RowIter, Rows};
use logdrive_shard::GroupId;
use ring::digest::{SHA256, digest};

use self::shard::Shard;
use crate::batch::{HashedKey, PoolShare};
use crate::error::failed;
use crate::keys::{DATA, RECORDS, SPACES};
use crate::lock::lock;
use crate::lost::Groups;
use crate::options::{ORDERED_FORMAT, processors};
use crate::outlines::Outlines;
use crate::runs;
use crate::shards::{self, Shards};
use crate::stamps::Stamps;
use crate::tree::FrozenTree;
use crate::{Options, StoreError, Tree};

/// Below the floor of free space, a commit with more bytes of values must add no data.
const SMALL_COMMIT_BYTES: usize = 64 << 10;
/// It also needs room in a journal and in a table, and leaves as much for reclaiming.
const FREE_BYTES_PER_BYTE: u64 = 4;
/// A shard of ordered rows has a stripe for every two processors, up to this many.
const STRIPES_MAX: usize = 16;
/// A commit lets the readers of a shard in after this many rows.
const LOCKED_ROWS_MAX: usize = 64;

/// A tree with a write buffer in front.
pub(crate) struct BufferedTree {
    pub(crate) groups: Groups,
    pub(crate) outlines: Outlines,
    /// Whether groups own their rows through extents.
    pub(crate) has_extents: bool,
    /// Whether a journal may have a split or a merge.
    has_handover: AtomicBool,
    /// A group was deleted even so, because the tables had no room.
    owes_save: AtomicBool,
    saving: Mutex<()>,
    /// Held by a large commit below the floor.
    large_commit: Mutex<()>,
    recovering: Mutex<()>,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    _pool: PoolShare,
}

/// Rows that are written together.
#[derive(Clone, Copy)]
pub(crate) struct Commit<'a> {
    pub(crate) rows: &'a [RecordWrite],
    /// Their keys lack the tag.
    pub(crate) records: &'a [RecordWrite],
    /// Groups among which rows change their owner. The commit fails if one is lost.
    pub(crate) handover: &'a [GroupId],
    /// The keys and values of the rows that come from a load.
    pub(crate) loaded_bytes: usize,
}

impl Commit<'_> {
    fn of(rows: &[RecordWrite]) -> Commit<'_> {
        Commit { rows, records: &[], handover: &[], loaded_bytes: 0 }
    }
}

struct Shared {
    tree: Tree,
    /// The thread writes a batch of this size. Commits wait at twice as much.
    batch_bytes: usize,
    stripes: usize,
    state: Mutex<State>,
    /// Signals that a batch became full, was sealed, was written or failed, or that the tree is closed.
    changed: Condvar,
    commits: Commits,
    shards: Shards<Shard>,
    /// Only for ordered rows.
    stamps: Option<Stamps>,
    /// Whether the state has a failure.
    has_failed: AtomicBool,
}

/// What every commit writes. It is aligned, so that this does not disturb the fields that every read uses.
#[derive(Default)]
#[repr(align(128))]
struct Commits {
    /// Commits share it. A batch is sealed without any of them, so it has all of a commit or nothing.
    running: RwLock<()>,
    /// What commits have added since the last batch was sealed. It is 0 only if there were none.
    open_bytes: AtomicUsize,
    /// The part of that which comes from loads and snapshots.
    loaded_bytes: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// Whether a batch is being written, or has failed. Reads still find its rows in the shards, and the next batch waits for it.
    is_sealed: bool,
    is_writing: bool,
    batches_written: u64,
    /// No write may follow one that failed, until the tree has recovered.
    failure: Option<StoreError>,
    is_closed: bool,
}

impl BufferedTree {
    pub(crate) fn open(options: &Options) -> Result<BufferedTree, StoreError> {
        BufferedTree::with_stripes(options, (processors() / 2).clamp(1, STRIPES_MAX))
    }

    fn with_stripes(options: &Options, stripes: usize) -> Result<BufferedTree, StoreError> {
        let tree = Tree::open(options)?;
        let groups = Groups::read(&tree);
        let outlines = Outlines::new(options.outline_bytes()).map_err(failed("open", &options.dir))?;
        let has_extents = options.format == ORDERED_FORMAT;
        let shared = Arc::new(Shared {
            batch_bytes: tree.batch_bytes(),
            stripes: if has_extents { stripes } else { 1 },
            tree,
            state: Mutex::default(),
            changed: Condvar::new(),
            commits: Commits::default(),
            shards: Shards::default(),
            stamps: has_extents.then(Stamps::new),
            has_failed: AtomicBool::new(false),
        });
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(move || for_thread.write_full_batches())
            .map_err(failed("open", &options.dir))?;
        Ok(BufferedTree {
            groups,
            outlines,
            has_extents,
            has_handover: AtomicBool::new(shared.tree.has_unflushed()),
            owes_save: AtomicBool::new(false),
            saving: Mutex::default(),
            large_commit: Mutex::default(),
            recovering: Mutex::default(),
            shared,
            thread: Some(thread),
            _pool: PoolShare::new(options.memtable_bytes() as usize + 2 * options.buffer_bytes()),
        })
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

    /// Call it once rows have gone from one group to another.
    pub(crate) fn note_handover(&self) {
        self.has_handover.store(true, Relaxed);
    }

    /// Call it before a group's state is deleted. Once the group has returned to this node, no log could replay
    /// its earlier splits, so no repair of a journal may undo them. A failure must not hinder the deletion.
    pub(crate) fn save_handovers(&self) {
        let _alone = lock(&self.saving);
        let save = || self.sync().and_then(|()| self.tree().empty_journals());
        let has_failed = self.has_handover.swap(false, Relaxed)
            && (self.tree().space().headroom() == 0 || save().is_err());
        self.has_handover.fetch_or(has_failed, Relaxed);
        self.owes_save.store(has_failed, Relaxed);
    }

    /// Adds a commit to the open batch if there is room on the disk, at the pace that compaction allows.
    pub(crate) fn admit(&self, commit: Commit<'_>, is_loading: bool) -> Result<(), StoreError> {
        let (tree, all) = (self.tree(), || commit.rows.iter().chain(commit.records));
        let value_bytes = all().flat_map(|(_, value)| value).map(Vec::len).sum::<usize>();
        if is_loading && !tree.space().has_room_to_load() {
            return Err(tree.out_of_space());
        }
        let is_below_floor = !is_loading && tree.space().headroom() == 0;
        let _turn = is_below_floor.then(|| self.find_room(commit.rows, value_bytes)).transpose()?;
        if is_loading && self.owes_save.load(Relaxed) {
            self.save_handovers();
        }
        let bytes = value_bytes + all().map(|(key, _)| key.len()).sum::<usize>();
        tree.pace(bytes);
        let loaded_bytes = if is_loading { bytes } else { commit.loaded_bytes };
        self.commit_without(commit, 2 * loaded_bytes > bytes, |key| self.groups.is_lost(key))
    }

    /// Admits a commit below the floor of free space. Large ones take turns, so that each sees what the others have left.
    ///
    /// No delete could pass a commit that waits. So only those wait that add data, or that the disk cannot hold.
    fn find_room(
        &self,
        rows: &[RecordWrite],
        bytes: usize,
    ) -> Result<Option<MutexGuard<'_, ()>>, StoreError> {
        if bytes <= SMALL_COMMIT_BYTES {
            return Ok(None);
        }
        // Summaries and extents only describe the data, as the engine's records do.
        let tag = if self.has_extents { SPACES } else { DATA };
        let data = || rows.iter().filter(|(key, _)| key.first() == Some(&tag));
        let new: usize = data().flat_map(|(_, value)| value).map(Vec::len).sum();
        let (mut keys, mut old) = (data().map(|(key, _)| key), 0);
        while new > SMALL_COMMIT_BYTES.max(old) {
            let key = keys.next().ok_or_else(|| self.tree().out_of_space())?;
            old += self.get_unchecked(key).ok().flatten().map_or(0, |value| value.len());
        }
        let turn = lock(&self.large_commit);
        self.flush()?;
        self.tree().check_free(bytes as u64 * FREE_BYTES_PER_BYTE).map(|()| Some(turn))
    }

    /// Adds a commit to the open batch, whatever the free space and the damage.
    pub(crate) fn commit(&self, rows: Vec<RecordWrite>) -> Result<(), StoreError> {
        self.commit_without(Commit::of(&rows), false, |_| false)
    }

    /// Runs `work` while no commit does. It may read, but not write or flush.
    pub(crate) fn between_commits<T>(&self, work: impl FnOnce() -> T) -> T {
        let _alone = self.shared.commits.running.write();
        work()
    }

    /// The value of a row, even if its group is lost.
    #[inline]
    pub(crate) fn get_unchecked(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let hashed = HashedKey::new(key);
        let may_be_buffered = self.shared.stamps.as_ref().is_none_or(|stamps| stamps.may_be_buffered(hashed));
        let buffered =
            may_be_buffered.then(|| self.shared.shards.read(shards::of_key(key)).get(hashed)).flatten();
        buffered.map_or_else(|| self.tree().get_hashed(hashed), Ok)
    }

    fn commit_without(
        &self,
        commit: Commit<'_>,
        is_load: bool,
        is_lost: impl Fn(&[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let shared = &*self.shared;
        // Wait for room first, so that a commit that fails has had no effect.
        let is_full = || shared.commits.open_bytes.load(Relaxed) >= 2 * shared.batch_bytes;
        if is_full() || shared.has_failed.load(Relaxed) {
            drop(shared.wait_while(|_| is_full())?);
        }
        let committing = shared.commits.running.read();
        if commit.handover.iter().any(|group| self.groups.has_lost(*group)) {
            return Err(self.tree().lost());
        }
        let added = usize::from(!commit.rows.is_empty() || !commit.records.is_empty())
            + self.put_all(&[], commit.rows, is_load, &is_lost)
            + self.put_all(&[RECORDS], commit.records, false, &is_lost);
        if is_load {
            shared.commits.loaded_bytes.fetch_add(added, Relaxed);
        }
        let before = shared.commits.open_bytes.fetch_add(added, Relaxed);
        drop(committing);
        if !commit.handover.is_empty() {
            self.note_handover();
        }
        if before < shared.batch_bytes && before + added >= shared.batch_bytes {
            // The thread may have looked already, and not be waiting yet.
            drop(lock(&shared.state));
            shared.changed.notify_all();
        }
        Ok(())
    }

    /// Adds rows under a prefix, and returns the memory that they take. Neighbours take their lock once.
    fn put_all(
        &self,
        prefix: &[u8],
        mut rows: &[RecordWrite],
        is_load: bool,
        is_lost: impl Fn(&[u8]) -> bool,
    ) -> usize {
        let (shared, mut added, mut scratch) = (&*self.shared, 0, Vec::new());
        while let Some((first, _)) = rows.first() {
            let first = prefixed(prefix, first, &mut scratch);
            let number = shards::of_key(first);
            let shard = shared.shards.read(number);
            let place = shard.stripe_of(first);
            let mut stripe = shard.lock(place);
            for (key, value) in rows.iter().take(LOCKED_ROWS_MAX) {
                let (key, value) = (prefixed(prefix, key, &mut scratch), value.as_deref());
                if (shards::of_key(key), shard.stripe_of(key)) != (number, place) {
                    break;
                }
                rows = &rows[1..];
                if !is_lost(key) {
                    self.outlines.update(key, value);
                    let key = HashedKey::new(key);
                    shared.stamps.iter().for_each(|stamps| stamps.on_put(key));
                    added += stripe.put(key, value, is_load);
                }
            }
        }
        added
    }

    /// The rows of a group are those of one moment, because none of its commits overlaps this call.
    pub(crate) fn frozen_tree(&self, keys: &Range<Vec<u8>>) -> DiskResult<FrozenTree> {
        // Rows move from here to the tree, so this order misses none.
        let mut buffered = Vec::new();
        shards::of_range(keys).for_each(|shard| self.shared.shards.read(shard).collect(keys, &mut buffered));
        let rows = self.tree().freeze(keys, buffered);
        if self.groups.is_lost(&keys.start) { Err(self.tree().lost().into()) } else { Ok(rows) }
    }

    /// Succeeds once commits are accepted again. None that was accepted is lost.
    pub(crate) fn recover(&self) -> Result<(), StoreError> {
        let _alone = lock(&self.recovering);
        let (tree, state) = (self.tree(), lock(&self.shared.state));
        let (has_failed, is_writing, is_sealed) =
            (state.failure.is_some(), state.is_writing, state.is_sealed);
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
        if is_sealed {
            self.shared.write_sealed(0)?;
        }
        let mut state = lock(&self.shared.state);
        state.batches_written += u64::from(std::mem::take(&mut state.is_sealed));
        state.failure = None;
        self.shared.has_failed.store(false, Relaxed);
        self.shared.changed.notify_all();
        Ok(())
    }
}

fn prefixed<'a>(prefix: &[u8], key: &'a [u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    if prefix.is_empty() {
        return key;
    }
    scratch.clear();
    scratch.extend_from_slice(prefix);
    scratch.extend_from_slice(key);
    scratch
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
            self.commits.open_bytes.load(Relaxed) >= self.batch_bytes
                && !state.is_sealed
                && state.failure.is_none()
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
            state.batches_written
                + u64::from(state.is_sealed)
                + u64::from(self.commits.open_bytes.load(Relaxed) > 0)
        };
        let state = self.wait_while(|state| state.batches_written < wanted && state.is_sealed)?;
        if state.batches_written < wanted { self.write_open_batch(state) } else { Ok(()) }
    }

    /// No batch may be sealed.
    fn write_open_batch(&self, mut state: MutexGuard<'_, State>) -> Result<(), StoreError> {
        let alone = self.commits.running.write();
        shards::all().for_each(|shard| self.shards.lock(shard).seal(self.batch_bytes, self.stripes));
        let loaded_bytes = self.commits.loaded_bytes.swap(0, Relaxed);
        self.commits.open_bytes.store(0, Relaxed);
        self.stamps.iter().for_each(Stamps::on_sealed);
        (state.is_sealed, state.is_writing) = (true, true);
        drop((alone, state));
        self.changed.notify_all();
        let written = self.write_sealed(loaded_bytes);
        let mut state = lock(&self.state);
        match &written {
            Ok(()) => (state.is_sealed, state.batches_written) = (false, state.batches_written + 1),
            Err(error) => self.note_failure(&mut state, error),
        }
        state.is_writing = false;
        drop(state);
        self.changed.notify_all();
        written
    }

    /// Moves the sealed batch to the tree.
    fn write_sealed(&self, loaded_bytes: usize) -> Result<(), StoreError> {
        let part = |shard| {
            let sealed = self.shards.read(shard).sealed.clone();
            Some((shard, runs::merge(&sealed)?))
        };
        catch_unwind(AssertUnwindSafe(|| {
            self.tree.write_loaded(shards::all().filter_map(part).collect(), loaded_bytes)
        }))
        .unwrap_or_else(|_| Err(self.tree.poisoned()))?;
        self.stamps.iter().for_each(Stamps::on_written);
        shards::all().for_each(|shard| self.shards.lock(shard).sealed.clear());
        Ok(())
    }

    fn fail(&self, error: &StoreError) {
        self.note_failure(&mut lock(&self.state), error);
        self.changed.notify_all();
    }

    fn note_failure(&self, state: &mut State, error: &StoreError) {
        state.failure.get_or_insert_with(|| error.clone());
        self.has_failed.store(true, Relaxed);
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
        let value = self.get_unchecked(key)?;
        if self.groups.is_lost(key) { Err(self.tree().lost().into()) } else { Ok(value) }
    }

    fn outline(&self, key: &[u8]) -> Option<Outline> {
        self.outlines.get(key).filter(|_| !self.groups.is_lost(key))
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        Ok(self.frozen_tree(&keys)?.range(keys))
    }

    fn freeze(&self, keys: Range<Vec<u8>>) -> DiskResult<FrozenRows> {
        let rows = self.frozen_tree(&keys)?;
        Ok(Box::new(move |keys| rows.range(keys)))
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        Ok(self.admit(Commit::of(&rows), false)?)
    }

    fn write_loaded(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        Ok(self.admit(Commit::of(&rows), true)?)
    }

    fn hash(&self, key: &[u8]) -> [u8; 32] {
        digest(&SHA256, key).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

#[cfg(test)]
mod tests;
