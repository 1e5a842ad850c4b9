//! One fjall keyspace for all groups. A keyspace per group would need a memtable and files for each.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use logdrive::kv::stored::RowIter;
use lsm_tree::table::filter::standard_bloom::Builder as Bloom;
use lsm_tree::{Guard, SeqNo, Slice};

use crate::buffer::lock;
use crate::memtable_filter::MemtableFilters;
use crate::{Options, StoreError};

/// The database is a subdirectory, so that the store's own directory can be a link or a mount point.
const DATABASE: &str = "tree";
const FORMAT_KEY: &[u8] = &[0];
const FORMAT: u8 = 1;

/// Writes wait while this many memtables are being flushed, or this many runs wait for compaction. Both are below fjall's own limits,
/// where a write would wait for ever if the background work failed.
const SEALED_MEMTABLES_MAX: usize = 2;
const FIRST_LEVEL_RUNS_MAX: usize = 16;
const STALL_POLL: Duration = Duration::from_millis(2);
/// fjall's default is one thread per processor. Its first thread passes compactions on to the others, and spins while they are all
/// busy. With two, that wastes a processor during every compaction.
const BACKGROUND_THREADS: usize = 4;

/// The LSM tree under a [`KvStore`](crate::KvStore). It is public so that benchmarks can measure the store alone.
pub struct Tree {
    rows: Keyspace,
    database: Database,
    dir: PathBuf,
    memtable_bytes: u64,
    filters: MemtableFilters,
    /// Held during a write, so that its keys enter a memtable that their filter covers.
    writing: Mutex<()>,
}

impl Tree {
    /// Opens or creates a tree.
    pub fn open(options: &Options) -> Result<Tree, StoreError> {
        let dir = options.dir.clone();
        create_if_missing(options).map_err(failed("create", &dir))?;
        let (database, rows) = open_keyspace(&dir.join(DATABASE), options).map_err(failed("open", &dir))?;
        let (memtable_bytes, recovered) = (options.memtable_bytes(), rows.tree.active_memtable());
        let hashes = recovered.iter().map(|row| Bloom::get_hash(&row.key.user_key));
        let filters =
            MemtableFilters::new(memtable_bytes, (rows.tree.sealed_memtable_count() == 0).then_some(hashes));
        let tree = Tree { rows, database, dir, memtable_bytes, filters, writing: Mutex::default() };
        match tree.get(FORMAT_KEY)?.and_then(|row| row.first().copied()).unwrap_or(0) {
            FORMAT => Ok(tree),
            found => Err(StoreError::Format { dir: tree.dir, found, known: FORMAT }),
        }
    }

    /// The value of a row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let hash = Bloom::get_hash(key);
        let value =
            if self.filters.may_contain(hash) { self.rows.get(key) } else { self.get_flushed(key, hash) };
        Ok(value.map_err(failed("read", &self.dir))?.map(|value| value.to_vec()))
    }

    /// Writes and deletes rows atomically, without a sync. Keys must be distinct, and have 1 to 65,535 bytes.
    pub fn write(&self, rows: &[(&[u8], Option<&[u8]>)]) -> Result<(), StoreError> {
        self.try_write(rows).map_err(failed("write to", &self.dir))
    }

    /// Makes all earlier writes durable.
    pub fn sync(&self) -> Result<(), StoreError> {
        self.database.persist(PersistMode::SyncData).map_err(failed("sync", &self.dir))
    }

    /// The rows in a range as they are now.
    pub(crate) fn range(&self, keys: Range<Vec<u8>>) -> RowIter {
        // A fjall snapshot keeps every later memtable in memory for as long as it lives. The tree's own iterator keeps only those that
        // it reads, so the snapshot ends here.
        let (snapshot, dir) = (self.database.snapshot(), self.dir.clone());
        Box::new(self.rows.tree.range(keys, snapshot.seqno(), None).map(move |row| {
            let (key, value) = row.into_inner().map_err(|error| failed("read", &dir)(error.into()))?;
            Ok((key.to_vec(), value.to_vec()))
        }))
    }

    /// The size of the tables and the active memtable, which leaves out the journal.
    pub(crate) fn bytes(&self) -> u64 {
        self.rows.disk_space() + self.rows.tree.active_memtable().size()
    }

    /// Rewrites all tables without the rows that were deleted or replaced.
    pub(crate) fn compact(&self) -> Result<(), StoreError> {
        // The first flush gets the tombstones into tables. The second makes fjall delete the old files.
        let compacted = self.flush_memtable().and_then(|()| self.rows.major_compact());
        compacted.and_then(|()| self.flush_memtable()).map_err(failed("compact", &self.dir))
    }

    /// The error for a write that panicked.
    pub(crate) fn poisoned(&self) -> StoreError {
        failed("write to", &self.dir)(fjall::Error::Poisoned)
    }

    /// The second half of fjall's own `get`: the tables, newest first.
    fn get_flushed(&self, key: &[u8], hash: u64) -> fjall::Result<Option<Slice>> {
        let version = self.rows.tree.current_version();
        for table in
            version.iter_levels().flat_map(|level| level.iter()).filter_map(|run| run.get_for_key(key))
        {
            if let Some(row) = table.get(key, SeqNo::MAX, hash)? {
                return Ok((!row.is_tombstone()).then_some(row.value));
            }
        }
        Ok(None)
    }

    fn flush_memtable(&self) -> fjall::Result<()> {
        // fjall skips an empty memtable, and its cleanup lags one write behind.
        (0..2).try_for_each(|_| self.rows.insert(FORMAT_KEY, [FORMAT]))?;
        self.rows.rotate_memtable()?;
        self.wait_while(|| self.rows.tree.sealed_memtable_count() > 0)
    }

    fn wait_while(&self, is_busy: impl Fn() -> bool) -> fjall::Result<()> {
        while is_busy() {
            // This fails if the background work has.
            self.database.persist(PersistMode::Buffer)?;
            std::thread::sleep(STALL_POLL);
        }
        Ok(())
    }

    fn try_write(&self, rows: &[(&[u8], Option<&[u8]>)]) -> fjall::Result<()> {
        let (_writing, tree) = (lock(&self.writing), &self.rows.tree);
        // fjall fixes its own limit when a keyspace is created, but the memory may be configured anew.
        if tree.active_memtable().size() >= self.memtable_bytes {
            self.wait_while(|| {
                tree.sealed_memtable_count() >= SEALED_MEMTABLES_MAX || self.is_compaction_behind()
            })?;
            self.rows.rotate_memtable()?;
            self.filters.on_sealed();
        }
        self.filters.retain(tree.sealed_memtable_count());
        self.filters.insert(rows.iter().map(|(key, _)| Bloom::get_hash(key)));
        let mut batch = self.database.batch();
        for &(key, value) in rows {
            match value {
                Some(value) => batch.insert(&self.rows, key, value),
                None => batch.remove(&self.rows, key),
            }
        }
        batch.commit()
    }

    /// Only a flush starts a compaction, so there is nothing to wait for unless one is running.
    fn is_compaction_behind(&self) -> bool {
        self.rows.tree.l0_run_count() >= FIRST_LEVEL_RUNS_MAX && self.database.active_compactions() > 0
    }
}

pub(crate) fn failed(doing: &'static str, dir: &Path) -> impl FnOnce(fjall::Error) -> StoreError {
    move |cause| StoreError::Access { doing, dir: dir.to_owned(), cause: Arc::new(cause) }
}

/// Builds a new store under a temporary name, because fjall cannot recover from a crash during its creation.
fn create_if_missing(options: &Options) -> fjall::Result<()> {
    let dir = std::path::absolute(options.dir.join(DATABASE))?;
    if dir.try_exists()? {
        return Ok(());
    }
    let temporary = dir.with_added_extension("new");
    if temporary.try_exists()? {
        std::fs::remove_dir_all(&temporary)?;
    }
    let (database, rows) = open_keyspace(&temporary, options)?;
    rows.insert(FORMAT_KEY, [FORMAT])?;
    database.persist(PersistMode::SyncAll)?;
    drop((rows, database));
    std::fs::rename(&temporary, &dir)?;
    Ok(dir.ancestors().skip(1).take(2).try_for_each(|parent| File::open(parent)?.sync_all())?)
}

fn open_keyspace(dir: &Path, options: &Options) -> fjall::Result<(Database, Keyspace)> {
    let database = Database::builder(dir)
        .worker_threads(BACKGROUND_THREADS)
        .cache_size(options.block_cache_bytes())
        .max_cached_files(Some(Options::OPEN_FILES as usize))
        .open()?;
    // Below the first level, filters and indexes go through the block cache in small pieces, so memory does not grow with the data.
    let rows = database.keyspace("rows", || {
        KeyspaceCreateOptions::default()
            .max_memtable_size(u64::MAX)
            .filter_block_pinning_policy(PinningPolicy::new([true, false]))
            .index_block_pinning_policy(PinningPolicy::new([true, false]))
            .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
            .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
    })?;
    Ok((database, rows))
}
