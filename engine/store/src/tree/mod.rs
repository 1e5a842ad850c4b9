//! One LSM tree for all groups. A tree per group would need a memtable and files for each.
//!
//! The files are a fjall database, but the store drives fjall's tree itself. fjall's own threads would compact without regard to the
//! free space, and never write again after one failure.
//!
//! | file | job |
//! |---|---|
//! | `open`, `journal` | starting, and surviving a crash |
//! | `memtables`, `reading` | the rows in memory, and reading them together with the tables |
//! | `views` | what the reads of each thread hold of the tables |
//! | `verify`, `replay` | the read-only checks before a start |
//! | `files`, `inventory` | fjall's metadata, and what it lacks to recognise a table |
//! | `watch` | files that are deleted or replaced while the store is open |
//! | `background` | flushes and compactions |
//! | `pacing` | slowing writes while compaction is behind |
//! | `first_level` | bounding the flushed tables while no compaction can take them |
//! | `rewrite` | replacing one table at a time by a part of its rows |
//! | `reclaim`, `damage` | which tables to rewrite: those with dead rows, and those that cannot be read |
//! | `written` | counting the bytes written |
//!
//! Locks are taken in the order of the fields of [`Shared`].

mod background;
mod damage;
mod files;
mod first_level;
mod inventory;
mod journal;
mod memtables;
mod open;
mod pacing;
mod reading;
mod reclaim;
mod replay;
mod rewrite;
mod verify;
mod views;
mod watch;
mod written;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use lsm_tree::{AbstractTree, SeqNo, SequenceNumberCounter};

use self::background::Background;
use self::damage::{Findings, Scrub};
use self::journal::{FORMAT_KEY, Journal, LINK_KEY};
use self::memtables::{Memtables, divide};
use self::open::Opened;
use self::pacing::Pacer;
use self::reading::Tables;
use self::reclaim::Cycle;
use self::verify::Verified;
use self::views::Views;
use self::watch::Watched;
use self::written::Written;
use crate::error::{OPEN, READ, failed};
use crate::lock::lock;
use crate::runs::Run;
use crate::space::Space;
use crate::{Options, StoreError};

pub(crate) use self::damage::Hole;

/// The database is a subdirectory, so that the store's own directory can be a link or a mount point.
const DATABASE: &str = "tree";
/// Beside it: damaged files that are kept, and tables that are being rewritten.
const DAMAGED: &str = "damaged";
const REWRITTEN: &str = "rewritten";

/// fjall divides a flush into tables of this size. A table must not exceed a unit of space, so only where units are as large may a
/// memtable take more than one.
const FLUSHED_TABLE_BYTES: u64 = 64 << 20;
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
    format: u8,
    /// The size of a memtable if there is room to spare.
    memtable_bytes_max: u64,
    batch_bytes: usize,
    memtables: Memtables,
    pacer: Pacer,
    space: Space,
    written: Written,
    seqno: SequenceNumberCounter,
    /// The batches with lower sequence numbers are whole in the memtables.
    visible: AtomicU64,
    /// The journals before this one belong to sealed memtables.
    active_journal: AtomicU64,
    is_repairing: AtomicBool,
    /// How many attempts in a row could not write lost files again.
    failed_mends: AtomicU64,
    scrub: Mutex<Scrub>,
    /// Held while tables are examined or rewritten.
    rewriting: Mutex<Cycle>,
    /// Shared by compactions that may run together.
    compacting: RwLock<()>,
    /// Held during a write, so that its keys enter the memtable that their journal covers.
    journal: Mutex<Journal>,
    flushing: Mutex<()>,
    /// Held while files are checked, written again or swapped.
    watched: Mutex<Watched>,
    /// Replaced after tables were rewritten.
    lsm: RwLock<lsm_tree::Tree>,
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
        let dir = options.dir.clone();
        if !open::exists(&dir, false)? {
            open::create(options).map_err(failed("create", &dir))?;
        }
        let Verified { replay, constants, format } = open::check(options)?;
        let Opened { lsm, seqno, journal, lock: locked, was_damaged } =
            open::open(options, &replay).map_err(failed(OPEN, &dir))?;
        let space = Space::new(options).map_err(failed(OPEN, &dir))?;
        let home = File::open(dir.join(DATABASE)).map_err(failed(OPEN, &dir))?;
        let batch_bytes = options.buffer_bytes().min(space.unit_bytes as usize / 2);
        // A batch that was cut short by a sync is usually not worth a copy either.
        let memtables = Memtables::new(batch_bytes as u64 / 2);
        open::take_replayed(&lsm, &memtables);
        let shared = Arc::new(Shared {
            dir,
            format: options.format,
            memtable_bytes_max: options.memtable_bytes().min(if space.unit_bytes < FLUSHED_TABLE_BYTES {
                space.unit_bytes
            } else {
                u64::MAX
            }),
            batch_bytes,
            memtables,
            pacer: Pacer::default(),
            views: Views::new(Tables::of(&lsm)),
            space,
            written: Written::new(&lsm),
            visible: AtomicU64::new(seqno.get()),
            seqno,
            active_journal: AtomicU64::new(journal.number()),
            is_repairing: AtomicBool::new(false),
            failed_mends: AtomicU64::new(0),
            scrub: Mutex::default(),
            rewriting: Mutex::default(),
            compacting: RwLock::default(),
            journal: Mutex::new(journal),
            flushing: Mutex::default(),
            watched: Mutex::new(Watched { lock: locked, constants, stamps: BTreeMap::new() }),
            lsm: RwLock::new(lsm),
            findings: Mutex::new(Findings::new(was_damaged)),
            background: Background::new(),
            home: Mutex::new(home),
        });
        let mut tree = Tree { shared, threads: Vec::new() };
        if format.is_none() {
            // Damage has cost even the first batch.
            tree.write(&[(FORMAT_KEY, Some(&[options.format]))])?;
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
        if open::exists(&options.dir, has_run)? { open::check(options).map(drop) } else { Ok(()) }
    }

    /// Writes and deletes rows atomically, without a sync. Keys must be distinct, and have 1 to 65,535 bytes. The keys `[0]` and `[0, 0]`
    /// are the tree's own.
    pub fn write(&self, rows: &[(&[u8], Option<&[u8]>)]) -> Result<(), StoreError> {
        self.pace(rows.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len)).sum());
        self.write_parts(divide(rows.iter().copied()))
    }

    /// Waits while compaction is behind, for a time that follows the `bytes` that are to be written. The caller holds no lock.
    pub(crate) fn pace(&self, bytes: usize) {
        self.shared.pacer.admit(bytes);
    }

    /// The size at which a batch is worth writing.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.shared.batch_bytes
    }

    /// Writes a batch that has at most one run for each shard.
    pub(crate) fn write_parts(&self, mut parts: Vec<(usize, Run)>) -> Result<(), StoreError> {
        if parts.is_empty() {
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
            shared.wait_for_flushes()?;
            shared.seal(&mut journal).map_err(failed("write to", &shared.dir))?;
        }
        let seqno = shared.seqno.next();
        let link = journal.link(seqno);
        let bytes = journal.append(seqno, &parts).map_err(failed("write to", &shared.dir))?;
        parts.extend(divide([(LINK_KEY, Some(&link[..]))]));
        shared.insert(seqno, &parts);
        shared.space.on_written(bytes);
        shared.written.add(bytes);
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

    /// Whether some rows are only in a journal.
    pub(crate) fn has_unflushed(&self) -> bool {
        self.shared.sealed_count() > 0 || self.shared.memtables.active_bytes() > 0
    }

    /// Moves all earlier writes into tables, where no damage to a journal can take them back.
    pub(crate) fn empty_journals(&self) -> Result<(), StoreError> {
        let shared = &*self.shared;
        let mut journal = lock(&shared.journal);
        shared.wait_for_flushes()?;
        shared.seal(&mut journal).map_err(failed("write to", &shared.dir))?;
        drop(journal);
        shared.flush()
    }

    /// The bytes written to journals and tables since the tree was opened.
    pub fn written_bytes(&self) -> u64 {
        self.shared.written.bytes()
    }

    /// Makes the tree writable after a write or a sync has failed. The memtables have all that was written since the last good sync, so
    /// they go to new files, and the journal is deleted without being synced again.
    pub(crate) fn recover(&self) -> Result<(), StoreError> {
        let shared = &*self.shared;
        if shared.space.measure() < shared.memtable_bytes() || shared.space.is_exhausted() {
            return Err(self.out_of_space());
        }
        shared.check_room_for_memtable()?;
        let flushed = shared.mend().and_then(|()| shared.flush_all(&mut lock(&shared.journal)));
        flushed.inspect_err(|_| shared.delete_leftovers())
    }

    /// The size of the tables and the active memtable, which leaves out the journal.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.tables().bytes + self.shared.memtables.active_bytes()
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

    /// Whether any compactions that may run together fit above the reserve.
    fn is_roomy(&self) -> bool {
        self.space.is_roomy(self.tables().bytes, self.background.compaction_threads as u64)
    }

    fn memtable_bytes(&self) -> u64 {
        self.memtable_bytes_max.min(if self.is_roomy() { u64::MAX } else { self.space.unit_bytes })
    }

    fn is_memtable_full(&self) -> bool {
        self.memtables.active_bytes() >= self.memtable_bytes()
    }

    /// Includes those that fjall has replayed.
    fn sealed_count(&self) -> usize {
        self.memtables.sealed_count() + self.lsm().sealed_memtable_count()
    }

    /// The journal must be locked.
    fn insert(&self, seqno: SeqNo, parts: &[(usize, Run)]) {
        self.memtables.insert(seqno, parts);
        self.visible.store(seqno + 1, Ordering::Release);
    }

    fn wait_for_flushes(&self) -> Result<(), StoreError> {
        while self.sealed_count() >= SEALED_MEMTABLES_MAX {
            self.background.check_flushes()?;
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
        if self.memtables.active_bytes() > 0 {
            self.memtables.seal(self.renew_format_row());
        }
    }

    /// A start skips the batches up to the highest number in the tables. No compaction drops this row, so that never goes back. The
    /// journal must be locked.
    fn renew_format_row(&self) -> SeqNo {
        let seqno = self.seqno.next();
        self.insert(seqno, &divide([(FORMAT_KEY, Some(&[self.format][..]))]));
        seqno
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
