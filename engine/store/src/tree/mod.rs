//! One LSM tree for all groups. A tree per group would need a memtable and files for each.
//!
//! The files are a fjall database, but the store uses only its format and its tables. fjall's own threads would compact without regard
//! to the free space, and never write again after one failure.
//!
//! | file | job |
//! |---|---|
//! | `open`, `verify`, `replay` | starting, and the read-only checks before it |
//! | `writing`, `journal`, `memtables` | batches, until they are in tables |
//! | `lsm`, `output` | reading and writing table files |
//! | `layers`, `changes` | the tables as a stack of layers, and changing it |
//! | `reading`, `views`, `estimates` | reading memory and tables together |
//! | `files`, `list`, `inventory` | fjall's metadata, and what it lacks to recognise a table |
//! | `watch` | files that are deleted or replaced while the store is open |
//! | `background` | the threads |
//! | `flush`, `compaction`, `policy` | adding a layer, and making one of several |
//! | `pacing` | slowing writes while compaction is behind, and compaction while it is ahead |
//! | `rewrite` | replacing a table by a part of its rows |
//! | `join` | replacing small neighbours by one table |
//! | `reclaim`, `purge`, `spans`, `damage` | which tables to rewrite: for space, for reads, for dropped spans and for repairs |
//!
//! Locks are taken in the order of the fields of [`Shared`].

mod background;
mod changes;
mod compaction;
mod damage;
mod estimates;
mod files;
mod flush;
mod inventory;
mod join;
mod journal;
mod layers;
mod list;
mod lsm;
mod memtables;
mod open;
mod output;
mod pacing;
mod policy;
mod purge;
mod reading;
mod reclaim;
mod replay;
mod rewrite;
mod spans;
mod verify;
mod views;
mod watch;
mod writing;

use std::collections::BTreeMap;
use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread::JoinHandle;
use std::time::Instant;

use self::background::Background;
use self::changes::Changes;
use self::compaction::Compaction;
use self::damage::{Findings, Scrub};
use self::flush::Samples;
use self::journal::{FORMAT_KEY, Journal};
use self::lsm::Folder;
use self::memtables::Memtables;
use self::open::Opened;
use self::pacing::Pacer;
use self::purge::Debt;
use self::reclaim::Cycle;
use self::verify::Verified;
use self::views::Views;
use self::watch::Watched;
use crate::error::{OPEN, READ, failed};
use crate::lock::lock;
use crate::options::ORDERED_FORMAT;
use crate::space::Space;
use crate::{Options, StoreError};

pub(crate) use self::damage::Hole;
pub(crate) use self::reading::{FrozenTree, RangeRows};

/// The database is a subdirectory, so that the store's own directory can be a link or a mount point.
const DATABASE: &str = "tree";
/// Beside it: damaged files that are kept.
const DAMAGED: &str = "damaged";

/// Where units of space are smaller than this, a memtable is at most one of them.
const LARGE_UNIT_BYTES: u64 = 64 << 20;
/// Listing a table takes about as long as a compaction of this many bytes.
const LISTED_COST_BYTES: u64 = 128;

/// The LSM tree under a [`KvStore`](crate::KvStore). It is public so that benchmarks can measure the store alone.
pub struct Tree {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    dir: PathBuf,
    format: u8,
    /// The size of a memtable if there is room to spare.
    memtable_bytes_max: u64,
    batch_bytes: usize,
    memtables: Memtables,
    pacer: Pacer,
    space: Space,
    folder: Folder,
    /// The bytes of the batches in journals and of new tables.
    written: AtomicU64,
    // Sequence numbers: the next one, and the last one that is in the memtables, in the tables, or of a load.
    seqno: AtomicU64,
    visible: AtomicU64,
    flushed: AtomicU64,
    last_load: AtomicU64,
    next_layer: AtomicU64,
    has_new_drops: AtomicBool,
    /// The journals before this one belong to sealed memtables.
    active_journal: AtomicU64,
    is_repairing: AtomicBool,
    /// How many attempts in a row could not write lost files again.
    failed_mends: AtomicU64,
    scrub: Mutex<Scrub>,
    /// Since when dropped spans wait for their last rows to go.
    dropping: Mutex<Option<Instant>>,
    /// Held while tables are examined, repaired or reclaimed.
    rewriting: Mutex<Cycle>,
    /// Held while waiting for `compacting`, so that a long compaction cannot take that again at once.
    turnstile: Mutex<()>,
    /// Held while tables are replaced. The steps of compactions share it if there is room.
    compacting: RwLock<()>,
    /// Held during a write, so that its keys enter the memtable that their journal covers.
    journal: Mutex<Journal>,
    flushing: Mutex<Samples>,
    /// Held while files are checked or written again.
    watched: Mutex<Watched>,
    changes: Mutex<Changes>,
    /// Oldest first.
    compactions: Mutex<Vec<Compaction>>,
    debts: Mutex<Vec<Debt>>,
    findings: Mutex<Findings>,
    background: Background,
    /// What reads use.
    views: Views,
    /// The database's directory.
    home: Mutex<File>,
}

impl Tree {
    /// Opens or creates a tree.
    pub fn open(options: &Options) -> Result<Tree, StoreError> {
        let mut tree = Tree::without_threads(options)?;
        tree.spawn_threads().map_err(failed(OPEN, &options.dir))?;
        Ok(tree)
    }

    fn without_threads(options: &Options) -> Result<Tree, StoreError> {
        let dir = options.dir.clone();
        if !open::exists(&dir, false)? {
            open::create(options).map_err(failed("create", &dir))?;
        }
        let Verified { list, replay, constants, format } = open::check(options)?;
        let space = Space::new(options).map_err(failed(OPEN, &dir))?;
        let home = File::open(dir.join(DATABASE)).map_err(failed(OPEN, &dir))?;
        let batch_bytes = options.buffer_bytes().min(space.unit_bytes as usize / 2);
        // A batch that was cut short by a sync is usually not worth a copy either.
        let memtables = Memtables::new(batch_bytes as u64 / 2);
        let Opened { folder, tables, seqno, journal, lock: locked, was_damaged } =
            open::open(options, &list, &replay, &memtables).map_err(failed(OPEN, &dir))?;
        let shared = Arc::new(Shared {
            dir,
            format: options.format,
            memtable_bytes_max: options.memtable_bytes().min(if space.unit_bytes < LARGE_UNIT_BYTES {
                space.unit_bytes
            } else {
                u64::MAX
            }),
            batch_bytes,
            memtables,
            pacer: Pacer::default(),
            space,
            folder,
            written: AtomicU64::new(0),
            seqno: AtomicU64::new(seqno),
            visible: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            last_load: AtomicU64::new(0),
            next_layer: AtomicU64::new(list.layers.len() as u64),
            has_new_drops: AtomicBool::new(options.format == ORDERED_FORMAT),
            active_journal: AtomicU64::new(journal.number()),
            is_repairing: AtomicBool::new(false),
            failed_mends: AtomicU64::new(0),
            scrub: Mutex::default(),
            dropping: Mutex::default(),
            rewriting: Mutex::default(),
            turnstile: Mutex::default(),
            compacting: RwLock::default(),
            journal: Mutex::new(journal),
            flushing: Mutex::default(),
            watched: Mutex::new(Watched { lock: locked, constants, stamps: BTreeMap::new() }),
            changes: Mutex::default(),
            compactions: Mutex::default(),
            debts: Mutex::default(),
            findings: Mutex::new(Findings::new(was_damaged)),
            background: Background::default(),
            views: Views::new(tables),
            home: Mutex::new(home),
        });
        let tree = Tree { shared, threads: Vec::new() };
        if format.is_none() {
            // Damage has cost even the first batch.
            tree.write(&[(FORMAT_KEY, Some(&[options.format]))])?;
        }
        let shared = &*tree.shared;
        if replay.has_unlinked() && !shared.space.is_pressed() {
            // In a table, checksums cover their sequence numbers.
            shared.seal_at_once(&mut lock(&shared.journal)).map_err(failed(OPEN, &options.dir))?;
        }
        shared.mend_tables(shared.tables().iter()).map_err(failed(OPEN, &options.dir))?;
        lock(&shared.journal).mend_mark();
        shared.save_inventory();
        Ok(tree)
    }

    /// Makes the checks of [`Tree::open`] without changing anything. A store that `has_run` must not be an empty directory.
    pub(crate) fn verify(options: &Options, has_run: bool) -> Result<(), StoreError> {
        if open::exists(&options.dir, has_run)? { open::check(options).map(drop) } else { Ok(()) }
    }

    /// Waits while compaction is behind, for a time that follows the `bytes` that are to be written. The caller holds no lock.
    pub(crate) fn pace(&self, bytes: usize) {
        self.shared.pacer.admit(bytes);
    }

    /// The size at which a batch is worth writing.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.shared.batch_bytes
    }

    /// The bytes written to journals and tables since the tree was opened.
    pub fn written_bytes(&self) -> u64 {
        self.shared.written.load(Ordering::Relaxed)
    }

    /// The size of the tables and the active memtable, which leaves out the journal.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.tables().bytes + self.shared.memtables.active_bytes()
    }

    pub(crate) fn space(&self) -> &Space {
        &self.shared.space
    }

    /// Fails unless this much is free, at the latest between two steps of background work. The caller holds no lock of the tree.
    pub(crate) fn check_free(&self, bytes: u64) -> Result<(), StoreError> {
        let is_free = || self.space().measure() >= bytes;
        let _alone = (!is_free()).then(|| self.shared.alone());
        if is_free() { Ok(()) } else { Err(self.out_of_space()) }
    }

    /// The error for a write that panicked.
    pub(crate) fn poisoned(&self) -> StoreError {
        failed("write to", &self.shared.dir)(fjall::Error::Poisoned)
    }

    /// The error for a write that would leave no room to delete.
    pub(crate) fn out_of_space(&self) -> StoreError {
        self.shared.out_of_space()
    }

    /// The error for a read of rows that are lost.
    pub(crate) fn lost(&self) -> StoreError {
        failed(READ, &self.shared.dir)(fjall::Error::Unrecoverable)
    }
}

impl Shared {
    fn out_of_space(&self) -> StoreError {
        failed("write to", &self.dir)(std::io::Error::from(std::io::ErrorKind::StorageFull))
    }

    /// Whether any compactions that may run together fit above the reserve.
    fn is_roomy(&self) -> bool {
        self.space.is_roomy(self.tables().bytes)
    }

    /// Less than this is not worth a table of its own.
    fn table_bytes_min(&self) -> u64 {
        (self.memtable_bytes_max / 32).clamp(64 << 10, 1 << 20)
    }

    /// What any change of the tables costs, for its syncs and its list, in bytes of a compaction.
    fn fixed_cost_bytes(&self) -> u64 {
        4 * self.table_bytes_min() + self.tables().count() * LISTED_COST_BYTES
    }

    /// Keeps all others from replacing tables. Flushes still add layers.
    fn alone(&self) -> RwLockWriteGuard<'_, ()> {
        let _next = lock(&self.turnstile);
        self.compacting.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn beside_others(&self) -> RwLockReadGuard<'_, ()> {
        let _next = lock(&self.turnstile);
        self.compacting.read().unwrap_or_else(PoisonError::into_inner)
    }
}

#[allow(clippy::disallowed_methods, reason = "background work paces itself by the clock")]
fn now() -> Instant {
    Instant::now()
}

fn contain<T>(work: impl FnOnce() -> fjall::Result<T>) -> fjall::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(fjall::Error::Poisoned))
}

#[cfg(test)]
mod tests;
