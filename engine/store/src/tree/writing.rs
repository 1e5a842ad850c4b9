//! How a batch becomes durable: through the journal, or by a flush.
//!
//! A batch of loaded rows enters the memtable like any other, but its journal entry is **deferred**. A crash must leave a prefix of the
//! batches, so the following ones are deferred too. If much was loaded by the next sync, a flush makes them all durable, and they are
//! written only once. Otherwise they go to the journal after all.
//!
//! Any large batch of ordered rows is deferred in the same way, in case its memtable fills before the next sync.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lsm_tree::SeqNo;

use super::journal::{FORMAT_KEY, Journal, LINK_KEY};
use super::memtables::divide;
use super::spans::has_drop_row;
use super::{Shared, Tree, now};
use crate::StoreError;
use crate::error::failed;
use crate::lock::lock;
use crate::options::ORDERED_FORMAT;
use crate::runs::Run;

/// Writes wait while this many memtables are being flushed.
const SEALED_MEMTABLES_MAX: usize = 2;
const STALL_POLL: Duration = Duration::from_millis(2);
/// Below the floor of free space, each memtable waits this many polls for space to be reclaimed.
const FLOOR_POLLS_MAX: u32 = 250;
/// A sync flushes if the loaded rows would fill this many of the smallest tables.
const LOADED_TABLES_MIN: u64 = 2;

impl Tree {
    /// Writes and deletes rows atomically, without a sync. Keys must be distinct, and have 1 to 65,535 bytes. The keys `[0]` and `[0, 0]`
    /// are the tree's own.
    pub fn write(&self, rows: &[(&[u8], Option<&[u8]>)]) -> Result<(), StoreError> {
        self.pace(rows.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len)).sum());
        self.write_parts(divide(rows.iter().copied()))
    }

    /// Writes a batch that has at most one run for each shard.
    pub(crate) fn write_parts(&self, parts: Vec<(usize, Run)>) -> Result<(), StoreError> {
        self.write_loaded(parts, 0)
    }

    /// The same for a batch in which `loaded_bytes` come from loads or snapshots.
    pub(crate) fn write_loaded(
        &self,
        parts: Vec<(usize, Run)>,
        loaded_bytes: usize,
    ) -> Result<(), StoreError> {
        self.shared.write(parts, loaded_bytes)
    }

    /// Makes all earlier writes durable.
    pub fn sync(&self) -> Result<(), StoreError> {
        let shared = &*self.shared;
        if shared.failed_mends.load(Ordering::Acquire) > 0 || lock(&shared.journal).check().is_err() {
            shared.mend()?;
        }
        let skipped = lock(&shared.journal).skipped();
        if !shared.is_flushed(skipped) {
            shared.flush()?;
        }
        let mut journal = lock(&shared.journal);
        // Otherwise a memtable with all earlier writes was sealed meanwhile.
        if journal.skipped() == skipped {
            if journal.loaded_bytes() < LOADED_TABLES_MIN * shared.table_bytes_min()
                && journal.deferred_bytes() < shared.memtable_bytes_max / 2
            {
                let synced = shared.write_deferred(&mut journal).and_then(|()| journal.sync());
                return synced.map_err(failed("sync", &shared.dir));
            }
            shared.seal(&mut journal)?;
        }
        drop(journal);
        shared.flush()
    }

    /// Whether some rows are not in tables.
    pub(crate) fn has_unflushed(&self) -> bool {
        self.shared.memtables.sealed_count() > 0 || self.shared.memtables.active_bytes() > 0
    }

    /// Moves all earlier writes into tables, where no damage to a journal can take them back.
    pub(crate) fn empty_journals(&self) -> Result<(), StoreError> {
        self.shared.empty_journals()
    }

    /// Makes the tree writable after a write or a sync has failed. The memtables have all that was written since the last good sync, so
    /// they go to new files, and the journal is deleted without being synced again.
    pub(crate) fn recover(&self) -> Result<(), StoreError> {
        let shared = &*self.shared;
        if shared.space.measure() < shared.memtable_bytes() || shared.space.is_exhausted() {
            return Err(self.out_of_space());
        }
        shared.check_room_for_memtable()?;
        shared.mend().and_then(|()| shared.flush_all(&mut lock(&shared.journal)))
    }
}

impl Shared {
    pub(super) fn write(&self, mut parts: Vec<(usize, Run)>, loaded_bytes: usize) -> Result<(), StoreError> {
        if parts.is_empty() {
            return Ok(());
        }
        if self.space.headroom() == 0 && self.is_memtable_full() {
            // Deletions take room before they free any. Reclaiming needs the journal's lock, so this comes first.
            (0..FLOOR_POLLS_MAX)
                .take_while(|_| self.space.headroom() == 0)
                .for_each(|_| std::thread::sleep(STALL_POLL));
            if self.space.is_exhausted() && self.is_memtable_full() {
                return Err(self.out_of_space());
            }
        }
        // Near the reserve, rows must take their room at once, or too many would be admitted.
        let is_load =
            2 * loaded_bytes > parts.iter().map(|(_, run)| run.row_bytes()).sum() && !self.space.is_pressed();
        // Only an ordered store reserves the keys of drop rows, and no user can write to its tree.
        let has_drops = self.format == ORDERED_FORMAT && parts.iter().any(|(_, run)| has_drop_row(run));
        let bytes: usize = parts.iter().map(|(_, run)| run.memory_bytes()).sum();
        self.pacer.add_credit(bytes as u64, now());
        let mut journal = lock(&self.journal);
        if self.is_memtable_full() {
            self.seal(&mut journal)?;
        }
        let seqno = self.seqno.fetch_add(1, Ordering::Relaxed);
        let link = journal.link(seqno);
        let is_busy = self.format == ORDERED_FORMAT
            && (bytes >= self.batch_bytes / 2 || journal.has_deferred())
            && self.is_roomy();
        if is_load || is_busy || journal.loaded_bytes() > 0 || !self.is_flushed(journal.skipped()) {
            journal.defer(seqno, parts.clone(), if is_load { loaded_bytes as u64 } else { 0 });
        } else {
            let appended = self.write_deferred(&mut journal).and_then(|()| journal.append(seqno, &parts));
            self.on_appended(appended.map_err(failed("write to", &self.dir))?);
        }
        if is_load {
            self.last_load.store(seqno, Ordering::Relaxed);
        }
        parts.extend(divide([(LINK_KEY, Some(&link[..]))]));
        self.memtables.insert(seqno, &parts);
        self.visible.store(seqno, Ordering::Release);
        self.has_new_drops.fetch_or(has_drops, Ordering::SeqCst);
        Ok(())
    }

    /// The skipped batches must be flushed.
    fn write_deferred(&self, journal: &mut Journal) -> io::Result<()> {
        journal.append_deferred().map(|bytes| self.on_appended(bytes))
    }

    fn on_appended(&self, bytes: u64) {
        if bytes > 0 {
            self.space.on_written(bytes);
            self.written.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(super) fn is_flushed(&self, seqno: SeqNo) -> bool {
        seqno <= self.flushed.load(Ordering::Acquire)
    }

    fn memtable_bytes(&self) -> u64 {
        self.memtable_bytes_max.min(if self.is_roomy() { u64::MAX } else { self.space.unit_bytes })
    }

    fn is_memtable_full(&self) -> bool {
        self.memtables.active_bytes() >= self.memtable_bytes()
    }

    /// Writes go on meanwhile.
    pub(super) fn empty_journals(&self) -> Result<(), StoreError> {
        self.seal(&mut lock(&self.journal))?;
        self.flush()
    }

    /// Hands the active memtable and its journal to the background, once that has room for another.
    fn seal(&self, journal: &mut Journal) -> Result<(), StoreError> {
        while self.memtables.sealed_count() >= SEALED_MEMTABLES_MAX {
            self.background.check_flushes()?;
            std::thread::sleep(STALL_POLL);
        }
        self.check_room_for_memtable()?;
        self.seal_at_once(journal).map_err(failed("write to", &self.dir))
    }

    pub(super) fn seal_at_once(&self, journal: &mut Journal) -> io::Result<()> {
        journal.sync()?;
        journal.rotate()?;
        self.seal_memtable(journal);
        self.active_journal.store(journal.number(), Ordering::Release);
        self.background.notify();
        Ok(())
    }

    fn seal_memtable(&self, journal: &mut Journal) {
        if self.memtables.active_bytes() > 0 {
            self.memtables.seal(self.renew_format_row());
            journal.skip_deferred();
        }
    }

    /// A start skips the batches up to the highest number in the tables. No compaction drops this row, so that never goes back. The
    /// journal must be locked.
    pub(super) fn renew_format_row(&self) -> SeqNo {
        let seqno = self.seqno.fetch_add(1, Ordering::Relaxed);
        self.memtables.insert(seqno, &divide([(FORMAT_KEY, Some(&[self.format][..]))]));
        seqno
    }

    /// Writes all memtables to tables, and begins an empty journal. It does not rely on the present one.
    pub(super) fn flush_all(&self, journal: &mut Journal) -> Result<(), StoreError> {
        self.seal_memtable(journal);
        self.flush()?;
        journal.replace().map_err(failed("write to", &self.dir))?;
        self.active_journal.store(journal.number(), Ordering::Release);
        self.flush()
    }
}
