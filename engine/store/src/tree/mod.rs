//! One LSM tree for all groups. A tree per group would need a memtable and files for each.
//!
//! The files are a fjall database, but the store drives fjall's tree itself. fjall's own threads would compact without regard to the
//! free space, and never write again after one failure.
//!
//! | file | job |
//! |---|---|
//! | `open`, `journal` | starting, and surviving a crash |
//! | `verify`, `replay` | the read-only checks before a start |
//! | `files`, `inventory` | fjall's metadata, and what it lacks to recognise a table |
//! | `watch` | files that are deleted or replaced while the store is open |
//! | `background` | flushes and compactions |
//! | `first_level` | bounding the flushed tables while no compaction can take them |
//! | `rewrite` | replacing one table at a time by a part of its rows |
//! | `reclaim`, `damage` | which tables to rewrite: those with dead rows, and those that cannot be read |
//!
//! Locks are taken in the order of the fields of [`Shared`].

mod background;
mod damage;
mod files;
mod first_level;
mod inventory;
mod journal;
mod open;
mod reclaim;
mod replay;
mod rewrite;
mod verify;
mod watch;

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use logdrive::kv::stored::RowIter;
use lsm_tree::table::filter::standard_bloom::Builder as Bloom;
use lsm_tree::{AbstractTree, InternalValue, SeqNo, SequenceNumberCounter, Slice, ValueType};

use self::background::Background;
use self::damage::{Findings, Scrub};
use self::journal::{FORMAT, FORMAT_KEY, Journal};
use self::open::Opened;
use self::reclaim::Cycle;
use self::verify::Verified;
use self::watch::Watched;
use crate::error::{OPEN, READ, failed};
use crate::lock::lock;
use crate::memtable_filter::MemtableFilters;
use crate::space::Space;
use crate::{Options, StoreError};

pub(crate) use self::damage::Hole;

/// The database is a subdirectory, so that the store's own directory can be a link or a mount point.
const DATABASE: &str = "tree";
/// Beside it: damaged files that are kept, and tables that are being rewritten.
const DAMAGED: &str = "damaged";
const REWRITTEN: &str = "rewritten";

/// Writes wait while this many memtables are being flushed.
const SEALED_MEMTABLES_MAX: usize = 2;
const STALL_POLL: Duration = Duration::from_millis(2);
/// Below the floor of free space, each memtable waits this many polls for space to be reclaimed.
const FLOOR_POLLS_MAX: u32 = 250;

/// The LSM tree under a [`KvStore`](crate::KvStore). It is public so that benchmarks can measure the store alone.
pub struct Tree {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    dir: PathBuf,
    memtable_bytes: u64,
    filters: MemtableFilters,
    space: Space,
    seqno: SequenceNumberCounter,
    /// The batches with lower sequence numbers are whole in the memtables.
    visible: AtomicU64,
    /// The journals before this one belong to sealed memtables.
    active_journal: AtomicU64,
    is_repairing: AtomicBool,
    /// How many attempts in a row could not write lost files again.
    failed_mends: AtomicU64,
    /// Each iterator holds a clone.
    iterators: Arc<()>,
    scrub: Mutex<Scrub>,
    /// Held while tables are examined or rewritten.
    rewriting: Mutex<Cycle>,
    /// Shared by compactions that may run together.
    compacting: RwLock<()>,
    /// Held during a write, so that its keys enter a memtable that their filter and their journal cover.
    journal: Mutex<Journal>,
    flushing: Mutex<()>,
    /// Held while files are checked, written again or swapped.
    watched: Mutex<Watched>,
    /// Replaced after tables were rewritten.
    lsm: RwLock<lsm_tree::Tree>,
    findings: Mutex<Findings>,
    background: Background,
    /// The database's directory.
    home: Mutex<File>,
}

impl Tree {
    /// Opens or creates a tree.
    pub fn open(options: &Options) -> Result<Tree, StoreError> {
        let dir = options.dir.clone();
        if !open::exists(&dir, false)? {
            open::create(options).map_err(failed("create", &dir))?;
        }
        let Verified { replay, constants, format } = open::check(&dir)?;
        let Opened { lsm, seqno, journal, lock: locked, was_damaged } =
            open::open(options, &replay).map_err(failed(OPEN, &dir))?;
        let space = Space::new(options).map_err(failed(OPEN, &dir))?;
        let home = File::open(dir.join(DATABASE)).map_err(failed(OPEN, &dir))?;
        let (memtable_bytes, recovered) =
            (options.memtable_bytes().min(space.unit_bytes), lsm.active_memtable());
        let hashes = recovered.iter().map(|row| Bloom::get_hash(&row.key.user_key));
        let shared = Arc::new(Shared {
            dir,
            memtable_bytes,
            filters: MemtableFilters::new(
                memtable_bytes,
                (lsm.sealed_memtable_count() == 0).then_some(hashes),
            ),
            space,
            visible: AtomicU64::new(seqno.get()),
            seqno,
            active_journal: AtomicU64::new(journal.number()),
            is_repairing: AtomicBool::new(false),
            failed_mends: AtomicU64::new(0),
            iterators: Arc::default(),
            scrub: Mutex::default(),
            rewriting: Mutex::default(),
            compacting: RwLock::default(),
            journal: Mutex::new(journal),
            flushing: Mutex::default(),
            watched: Mutex::new(Watched { lock: locked, constants, stamps: BTreeMap::new() }),
            lsm: RwLock::new(lsm),
            findings: Mutex::new(Findings::new(was_damaged)),
            background: Background::default(),
            home: Mutex::new(home),
        });
        let mut tree = Tree { shared, threads: Vec::new() };
        if format.is_none() {
            // Damage has cost even the first batch.
            tree.write(&[(FORMAT_KEY, Some(&[FORMAT]))])?;
        }
        let shared = &*tree.shared;
        if replay.has_unlinked() && !shared.space.is_pressed() {
            // In a table, checksums cover their sequence numbers.
            shared.seal(&mut lock(&shared.journal)).map_err(failed(OPEN, &options.dir))?;
        }
        shared.mend_tables().map_err(failed(OPEN, &options.dir))?;
        lock(&shared.journal).mend_mark();
        shared.save_inventory();
        tree.spawn_threads().map_err(failed(OPEN, &options.dir))?;
        Ok(tree)
    }

    /// Makes the checks of [`Tree::open`] without changing anything. A store that `has_run` must not be an empty directory.
    pub(crate) fn verify(options: &Options, has_run: bool) -> Result<(), StoreError> {
        if open::exists(&options.dir, has_run)? { open::check(&options.dir).map(drop) } else { Ok(()) }
    }

    /// The value of a row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let (shared, hash) = (&*self.shared, Bloom::get_hash(key));
        let lsm = shared.lsm();
        let value = match shared.filters.may_contain(hash) {
            true => lsm.get(key, SeqNo::MAX),
            false => get_flushed(&lsm, key, hash),
        };
        drop(lsm);
        Ok(value.map_err(|error| shared.read_failed(error, key, key))?.map(|value| value.to_vec()))
    }

    /// Writes and deletes rows atomically, without a sync. Keys must be distinct, and have 1 to 65,535 bytes. The keys `[0]` and `[0, 0]`
    /// are the tree's own.
    pub fn write(&self, rows: &[(&[u8], Option<&[u8]>)]) -> Result<(), StoreError> {
        if rows.is_empty() {
            return Ok(());
        }
        let shared = &*self.shared;
        if shared.space.headroom() == 0 && shared.is_memtable_full() {
            // Deletions take room before they free any. Reclaiming needs the journal's lock, so this comes first.
            (0..FLOOR_POLLS_MAX)
                .take_while(|_| shared.space.headroom() == 0)
                .for_each(|_| std::thread::sleep(STALL_POLL));
            if shared.space.is_exhausted() && shared.is_memtable_full() {
                return Err(self.out_of_space());
            }
        }
        let mut journal = lock(&shared.journal);
        if shared.is_memtable_full() {
            shared.wait_for_background()?;
            shared.seal(&mut journal).map_err(failed("write to", &shared.dir))?;
        }
        let seqno = shared.seqno.next();
        let item = |&(key, value): &(&[u8], Option<&[u8]>)| match value {
            Some(value) => InternalValue::from_components(key, value, seqno, ValueType::Value),
            None => InternalValue::new_tombstone(key, seqno),
        };
        let mut items = Vec::with_capacity(rows.len() + 1);
        items.extend(rows.iter().map(item));
        let bytes = journal.append(seqno, &mut items).map_err(failed("write to", &shared.dir))?;
        shared.insert(seqno, items);
        shared.space.on_written(bytes);
        Ok(())
    }

    /// Makes all earlier writes durable.
    pub fn sync(&self) -> Result<(), StoreError> {
        let shared = &*self.shared;
        if shared.failed_mends.load(Ordering::Acquire) > 0 || lock(&shared.journal).check().is_err() {
            shared.mend()?;
        }
        lock(&shared.journal).sync().map_err(failed("sync", &shared.dir))
    }

    /// Makes the tree writable after a write or a sync has failed. The memtables have all that was written since the last good sync, so
    /// they go to new files, and the journal is deleted without being synced again.
    pub(crate) fn recover(&self) -> Result<(), StoreError> {
        let shared = &*self.shared;
        if shared.space.measure() < shared.memtable_bytes || shared.space.is_exhausted() {
            return Err(self.out_of_space());
        }
        shared.check_room_for_memtable()?;
        let flushed = shared.mend().and_then(|()| shared.flush_all(&mut lock(&shared.journal)));
        flushed.inspect_err(|_| shared.delete_leftovers())
    }

    /// The rows in a range as they are now.
    pub(crate) fn range(&self, keys: Range<Vec<u8>>) -> RowIter {
        self.freeze()(keys)
    }

    /// Reads any range as it is now.
    pub(crate) fn freeze(&self) -> impl Fn(Range<Vec<u8>>) -> RowIter + Send + use<> {
        let lsm = self.shared.lsm();
        // The version comes first: its tables then hold nothing that is not visible. It keeps its files, so compactions need not
        // keep old rows for it.
        let version = lsm.get_version_history_lock().latest_version();
        let visible = self.shared.visible.load(Ordering::Acquire);
        let (token, shared, dir) =
            (Arc::clone(&self.shared.iterators), Arc::downgrade(&self.shared), self.shared.dir.clone());
        move |keys| {
            let rows = lsm_tree::Tree::create_internal_range(version.clone(), &keys, visible, None);
            let (token, shared, dir) = (Arc::clone(&token), shared.clone(), dir.clone());
            let mut last: Option<Slice> = None;
            let rows = rows.map(move |row| match (row, &token) {
                (Ok(row), _) => Ok((last.insert(row.key.user_key).to_vec(), row.value.to_vec())),
                (Err(error), _) => Err(match shared.upgrade() {
                    Some(shared) => {
                        shared.read_failed(error, last.as_deref().unwrap_or(&keys.start), &keys.end)
                    }
                    None => failed(READ, &dir)(error),
                }
                .into()),
            });
            Box::new(rows)
        }
    }

    /// The size of the tables and the active memtable, which leaves out the journal.
    pub(crate) fn bytes(&self) -> u64 {
        let lsm = self.shared.lsm();
        lsm.disk_space() + lsm.active_memtable().size()
    }

    pub(crate) fn space(&self) -> &Space {
        &self.shared.space
    }

    /// The error for a write that panicked.
    pub(crate) fn poisoned(&self) -> StoreError {
        failed("write to", &self.shared.dir)(fjall::Error::Poisoned)
    }

    /// The error for a write that would leave no room to delete.
    pub(crate) fn out_of_space(&self) -> StoreError {
        failed("write to", &self.shared.dir)(std::io::Error::from(std::io::ErrorKind::StorageFull))
    }

    /// The error for a read of rows that are lost.
    pub(crate) fn lost(&self) -> StoreError {
        failed(READ, &self.shared.dir)(fjall::Error::Unrecoverable)
    }
}

impl Shared {
    fn lsm(&self) -> RwLockReadGuard<'_, lsm_tree::Tree> {
        self.lsm.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_memtable_full(&self) -> bool {
        self.lsm().active_memtable().size() >= self.memtable_bytes
    }

    /// The journal must be locked.
    fn insert(&self, seqno: SeqNo, items: Vec<InternalValue>) {
        let lsm = self.lsm();
        self.filters.retain(lsm.sealed_memtable_count());
        self.filters.insert(items.iter().map(|item| Bloom::get_hash(&item.key.user_key)));
        let memtable = lsm.active_memtable();
        items.into_iter().for_each(|item| _ = memtable.insert(item));
        self.visible.store(seqno + 1, Ordering::Release);
    }

    fn wait_for_background(&self) -> Result<(), StoreError> {
        while self.lsm().sealed_memtable_count() >= SEALED_MEMTABLES_MAX {
            self.background.check_flushes()?;
            std::thread::sleep(STALL_POLL);
        }
        while self.is_compaction_behind() {
            std::thread::sleep(STALL_POLL);
        }
        self.check_room_for_memtable()
    }

    /// Hands the active memtable and its journal to the background.
    fn seal(&self, journal: &mut Journal) -> std::io::Result<()> {
        journal.sync()?;
        journal.rotate()?;
        self.seal_memtable();
        self.active_journal.store(journal.number(), Ordering::Release);
        self.background.notify();
        Ok(())
    }

    /// The journal must be locked.
    fn seal_memtable(&self) {
        if self.lsm().active_memtable().is_empty() {
            return;
        }
        self.renew_format_row();
        self.lsm().rotate_memtable();
        self.filters.on_sealed();
    }

    /// A start skips the batches up to the highest number in the tables. No compaction drops this row, so that never goes back. The
    /// journal must be locked.
    fn renew_format_row(&self) {
        let seqno = self.seqno.next();
        self.insert(
            seqno,
            vec![InternalValue::from_components(FORMAT_KEY, [FORMAT], seqno, ValueType::Value)],
        );
    }

    /// Writes all memtables to tables, and begins an empty journal. It does not rely on the present one.
    fn flush_all(&self, journal: &mut Journal) -> Result<(), StoreError> {
        self.seal_memtable();
        self.flush()?;
        journal.rotate().map_err(failed("write to", &self.dir))?;
        self.active_journal.store(journal.number(), Ordering::Release);
        self.flush()
    }
}

/// The second half of the tree's own `get`: the tables, newest first.
fn get_flushed(lsm: &lsm_tree::Tree, key: &[u8], hash: u64) -> lsm_tree::Result<Option<Slice>> {
    let version = lsm.current_version();
    for table in version.iter_levels().flat_map(|level| level.iter()).filter_map(|run| run.get_for_key(key)) {
        if let Some(row) = table.get(key, SeqNo::MAX, hash)? {
            return Ok((!row.is_tombstone()).then_some(row.value));
        }
    }
    Ok(None)
}
