//! Creating and opening the files. fjall does both, and then hands over its tree.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use lsm_tree::{AnyTree, Config, DescriptorTable, SequenceNumberCounter};

use super::journal::{self, Journal};
use super::{DAMAGED, DATABASE, FORMAT, FORMAT_KEY, REWRITTEN};
use crate::Options;

/// An open tree, with the journals replayed.
pub(super) struct Opened {
    pub(super) lsm: lsm_tree::Tree,
    pub(super) seqno: SequenceNumberCounter,
    pub(super) journal: Journal,
    pub(super) lock: File,
    pub(super) was_damaged: bool,
}

pub(super) fn open(options: &Options) -> fjall::Result<Opened> {
    let (dir, keep_in) = (options.dir.join(DATABASE), options.dir.join(DAMAGED));
    let lock = File::options().read(true).write(true).open(dir.join("lock"))?;
    try_lock(&lock)?;
    let damage = journal::check(&dir, &keep_in)?;
    if let Some(place) = &damage {
        tracing::error!(
            place,
            kept_in = %keep_in.display(),
            "the store's journal is damaged where it had been synced. The store starts from before that place, and its groups catch \
             up from their logs or their leaders. Check the disk"
        );
    }
    // A crash may have left files there.
    let _ = std::fs::remove_dir_all(options.dir.join(REWRITTEN));
    lock.unlock()?;
    let (database, rows) = open_keyspace(&dir, options)?;
    let (lsm, seqno, keyspace) = (standard(rows.tree.clone())?, database.supervisor.seqno.clone(), rows.id());
    drop((rows, database));
    try_lock(&lock)?;
    seqno.fetch_max(lsm.get_highest_seqno().map_or(0, |highest| highest + 1));
    Ok(Opened { lsm, seqno, journal: Journal::open(&dir, keyspace)?, lock, was_damaged: damage.is_some() })
}

/// Opens the tables of `lsm` anew. It must have no sealed memtable. The active one is copied.
pub(super) fn reopen(lsm: &lsm_tree::Tree, seqno: &SequenceNumberCounter) -> fjall::Result<lsm_tree::Tree> {
    let old = lsm.tree_config();
    let mut config = Config::new(&old.path, seqno.clone(), SequenceNumberCounter::default())
        .use_cache(Arc::clone(&old.cache))
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(Options::OPEN_FILES as usize))));
    config.data_block_compression_policy = old.data_block_compression_policy.clone();
    config.index_block_compression_policy = old.index_block_compression_policy.clone();
    config.data_block_restart_interval_policy = old.data_block_restart_interval_policy.clone();
    config.data_block_size_policy = old.data_block_size_policy.clone();
    config.data_block_hash_ratio_policy = old.data_block_hash_ratio_policy.clone();
    config.index_block_pinning_policy = old.index_block_pinning_policy.clone();
    config.filter_block_pinning_policy = old.filter_block_pinning_policy.clone();
    config.index_block_partitioning_policy = old.index_block_partitioning_policy.clone();
    config.filter_block_partitioning_policy = old.filter_block_partitioning_policy.clone();
    config.filter_policy = old.filter_policy.clone();
    let reopened = standard(config.open()?)?;
    let memtable = reopened.active_memtable();
    lsm.active_memtable().iter().for_each(|row| _ = memtable.insert(row));
    Ok(reopened)
}

/// Builds a new store under a temporary name, because fjall cannot recover from a crash during its creation.
pub(super) fn create_if_missing(options: &Options) -> fjall::Result<()> {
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

fn try_lock(file: &File) -> fjall::Result<()> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => fjall::Error::Locked,
        TryLockError::Error(error) => error.into(),
    })
}

fn standard(tree: AnyTree) -> fjall::Result<lsm_tree::Tree> {
    if let AnyTree::Standard(tree) = tree { Ok(tree) } else { Err(fjall::Error::Unrecoverable) }
}

fn open_keyspace(dir: &Path, options: &Options) -> fjall::Result<(Database, Keyspace)> {
    let database = Database::builder(dir)
        .worker_threads_unchecked(0)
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
