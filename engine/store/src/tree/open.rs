//! Creating and opening the files. fjall does both, and then hands over its tree.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Arc;

use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use lsm_tree::{AnyTree, Config, DescriptorTable, Memtable, SeqNo, SequenceNumberCounter};

use super::files::{LOCK, TEMPORARY, at};
use super::journal::{FORMAT_KEY, ITEM_HEADER_BYTES, Journal, LINK_KEY};
use super::memtables::{Divided, Memtables};
use super::replay::Replay;
use super::verify::{Verified, verify};
use super::{DAMAGED, DATABASE, REWRITTEN};
use crate::error::{Absent, OPEN, failed};
use crate::{Options, StoreError};

/// After damage, this many sequence numbers are skipped. A batch that was cut off can then never pass for a later one.
const SEQNOS_SKIPPED: SeqNo = 1 << 32;

/// An open tree, with the journals replayed.
pub(super) struct Opened {
    pub(super) lsm: lsm_tree::Tree,
    pub(super) seqno: SequenceNumberCounter,
    pub(super) journal: Journal,
    pub(super) lock: File,
    pub(super) was_damaged: bool,
}

/// Whether the database exists. Fails if it does not, and creating one could hide a drive that is not mounted.
pub(super) fn exists(store: &Path, has_run: bool) -> Result<bool, StoreError> {
    let dir = store.join(DATABASE);
    if dir.try_exists().map_err(failed(OPEN, store))? {
        return Ok(true);
    }
    let absent = match [store, &dir].into_iter().find(|path| path.is_symlink() && !path.exists()) {
        Some(link) => Absent::Target(link.to_owned()),
        None if has_run && store.exists() && !dir.with_added_extension("new").is_dir() => {
            Absent::Database(dir.clone())
        }
        None => return Ok(false),
    };
    Err(StoreError::Access { doing: OPEN, dir: store.to_owned(), cause: Arc::new(absent) })
}

/// Verifies a database that exists, and changes nothing.
pub(super) fn check(options: &Options) -> Result<Verified, StoreError> {
    let (store, known) = (&options.dir, options.format);
    let dir = store.join(DATABASE);
    let lock = File::options().write(true).open(dir.join(LOCK)).ok();
    lock.iter().try_for_each(try_lock).map_err(failed(OPEN, store))?;
    let verified = verify(&dir, known);
    let verified = lock.iter().try_for_each(File::unlock).and(verified).map_err(failed(OPEN, store))?;
    match verified.format.filter(|found| *found != known) {
        None => Ok(verified),
        Some(found) => Err(StoreError::Format { dir: store.to_owned(), found, known }),
    }
}

/// The file is empty, so a missing one is simply created.
pub(super) fn lock_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(LOCK);
    File::options().write(true).create(true).truncate(false).open(&path).map_err(at(&path))
}

pub(super) fn open(options: &Options, replay: &Replay) -> fjall::Result<Opened> {
    let (dir, keep_in) = (options.dir.join(DATABASE), options.dir.join(DAMAGED));
    let lock = lock_file(&dir)?;
    try_lock(&lock)?;
    let damage = replay.cut(&dir, &keep_in)?;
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
    let _ = std::fs::remove_file(dir.join(TEMPORARY));
    lock.unlock()?;
    let (database, rows) = open_keyspace(&dir, options)?;
    let (lsm, seqno, keyspace) = (standard(rows.tree.clone())?, database.supervisor.seqno.clone(), rows.id());
    drop((rows, database));
    try_lock(&lock)?;
    let skipped = if damage.is_some() { SEQNOS_SKIPPED } else { 0 };
    seqno.fetch_max(lsm.get_highest_seqno().unwrap_or(0) + 1 + skipped);
    // Any other row may be compacted away, and its sequence number with it.
    let lasting = [FORMAT_KEY, LINK_KEY].map(|key| lsm.get_internal_entry(key, SeqNo::MAX).ok().flatten());
    let previous = lasting.iter().flatten().map(|row| row.key.seqno).max().unwrap_or(0);
    let journal = Journal::open(&dir, keyspace, previous)?;
    Ok(Opened { lsm, seqno, journal, lock, was_damaged: damage.is_some() })
}

/// Moves the rows of the last journal out of fjall's memtable, which stays empty from then on.
pub(super) fn take_replayed(lsm: &lsm_tree::Tree, memtables: &Memtables) {
    let replayed = lsm.active_memtable();
    let Some(seqno) = replayed.get_highest_seqno() else { return };
    let (mut batches, mut bytes) = (Divided::default(), 0);
    // The versions of a key come newest first.
    for row in replayed.iter().rev() {
        batches.put((&row.key.user_key, (!row.is_tombstone()).then_some(&row.value)));
        bytes += (ITEM_HEADER_BYTES + row.key.user_key.len() + row.value.len()) as u64;
    }
    memtables.insert(seqno, &batches.into_parts());
    // Without the replaced rows, a journal could grow with each start.
    memtables.count_at_least(bytes);
    let mut versions = lsm.get_version_history_lock();
    let mut version = versions.latest_version();
    version.active_memtable = Arc::new(Memtable::new(lsm.memtable_id_counter.next()));
    versions.replace_latest_version(version);
}

/// Opens the tables of `lsm` anew. It must have no sealed memtable.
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
    standard(config.open()?)
}

/// Builds a new store under a temporary name, because fjall cannot recover from a crash during its creation.
pub(super) fn create(options: &Options) -> fjall::Result<()> {
    let dir = std::path::absolute(options.dir.join(DATABASE))?;
    let temporary = dir.with_added_extension("new");
    // The directory itself stays, because it permits the creation.
    for entry in temporary.read_dir().into_iter().flatten() {
        let path = entry?.path();
        if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }?;
    }
    let (database, rows) = open_keyspace(&temporary, options)?;
    rows.insert(FORMAT_KEY, [options.format])?;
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
