//! The threads that flush memtables, compact tables and watch the free space.
//!
//! A flush or compaction that fails has changed nothing. It is repeated later, into new files.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, PullDown};
use lsm_tree::{AbstractTree, InternalValue, SeqNo, Table, TableId, ValueType};

use super::pacing::tables_to_compact;
use super::{DATABASE, Shared, Tree, journal};
use crate::StoreError;
use crate::error::failed;
use crate::lock::lock;
use crate::options::processors;
use crate::runs::Merged;

/// Half of the processors compact, within these bounds. Two compactions rarely find work in the same levels.
const COMPACTION_THREADS_MIN: usize = 2;
const COMPACTION_THREADS_MAX: usize = 6;
/// How soon work is tried again after it has failed or found no room.
const RETRY: Duration = Duration::from_millis(500);
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
/// After a search for dead rows that found none, the next one waits this many times as long.
const FUTILE_PAUSE_FACTOR: u32 = 3;

/// What the threads share.
pub(super) struct Background {
    pub(super) compaction_threads: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Counts the changes of the tree that may make work.
    changes: u64,
    compactions: isize,
    /// Why the last flush failed.
    flush_failure: Option<StoreError>,
    compaction_has_failed: bool,
    /// Work that failed may have left files of tables from this id on.
    leftovers_from: Option<TableId>,
    is_closed: bool,
}

/// When a thread looks for work again.
enum Next {
    AfterChange,
    After(Duration),
}

impl Background {
    pub(super) fn new() -> Background {
        let compaction_threads = (processors() / 2).clamp(COMPACTION_THREADS_MIN, COMPACTION_THREADS_MAX);
        Background { compaction_threads, state: Mutex::default(), changed: Condvar::new() }
    }

    pub(super) fn notify(&self) {
        lock(&self.state).changes += 1;
        self.changed.notify_all();
    }

    pub(super) fn check_flushes(&self) -> Result<(), StoreError> {
        lock(&self.state).flush_failure.clone().map_or(Ok(()), Err)
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    fn note_leftovers(&self, from: TableId) {
        let known = &mut lock(&self.state).leftovers_from;
        *known = Some(known.map_or(from, |known| known.min(from)));
    }

    /// Repeats `step` until the tree is closed.
    fn run(&self, step: impl Fn() -> Next) {
        let mut state = lock(&self.state);
        while !state.is_closed {
            let seen = state.changes;
            drop(state);
            // The panic is reported, and the work is tried again as after an error.
            let next = catch_unwind(AssertUnwindSafe(&step)).unwrap_or(Next::After(RETRY));
            state = lock(&self.state);
            state = match next {
                Next::AfterChange => self
                    .changed
                    .wait_while(state, |state| !state.is_closed && state.changes == seen)
                    .unwrap_or_else(PoisonError::into_inner),
                Next::After(pause) => {
                    let waited = self.changed.wait_timeout_while(state, pause, |state| !state.is_closed);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
    }
}

impl Tree {
    pub(super) fn spawn_threads(&mut self) -> std::io::Result<()> {
        self.spawn("store-flush", Shared::flush_step)?;
        self.spawn("store-space", Shared::space_step)?;
        (0..self.shared.background.compaction_threads)
            .try_for_each(|_| self.spawn("store-compact", Shared::compaction_step))
    }

    fn spawn(&mut self, name: &str, step: fn(&Shared) -> Next) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let builder = std::thread::Builder::new().name(name.to_owned());
        self.threads.push(builder.spawn(move || shared.background.run(|| step(&shared)))?);
        Ok(())
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        lock(&self.shared.background.state).is_closed = true;
        self.shared.background.changed.notify_all();
        for thread in self.threads.drain(..) {
            // They catch their panics.
            let _ = thread.join();
        }
        self.shared.save_inventory();
    }
}

impl Shared {
    /// Writes the sealed memtables to a table, and deletes their journals.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let _flushing = lock(&self.flushing);
        let (lsm, active) = (self.lsm().clone(), self.active_journal.load(Ordering::Acquire));
        let first = lsm.next_table_id();
        let flushed = contain(|| {
            self.check_home()?;
            self.check_room_for_run()?;
            // The rows that fjall has replayed are the oldest.
            if lsm.flush(&lsm.get_flush_lock(), SeqNo::MAX)?.is_some() {
                self.on_tables_changed(&lsm);
            }
            self.flush_sealed(&lsm)?;
            Ok(journal::delete_before(&self.dir.join(DATABASE), active)?)
        });
        let flushed = flushed.map_err(failed("write to", &self.dir));
        let before =
            std::mem::replace(&mut lock(&self.background.state).flush_failure, flushed.clone().err());
        if let Err(error) = &flushed {
            self.background.note_leftovers(first);
            if before.is_none() {
                tracing::error!(%error, "a flush failed; will keep retrying");
            }
        }
        self.space.measure();
        flushed
    }

    /// All rows get the last sequence number: only its order among the tables matters.
    fn flush_sealed(&self, lsm: &lsm_tree::Tree) -> lsm_tree::Result<()> {
        let Some((seqno, runs)) = self.memtables.sealed() else { return Ok(()) };
        let mut rows = Merged::new(&runs, &[]);
        let stream = std::iter::from_fn(|| {
            let row = match rows.peek()? {
                (key, Some(value)) => InternalValue::from_components(key, value, seqno, ValueType::Value),
                (key, None) => InternalValue::new_tombstone(key, seqno),
            };
            rows.advance();
            Some(Ok(row))
        });
        if let Some((tables, _)) = lsm.flush_to_tables(stream)? {
            lsm.register_tables(&tables, None, None, &[], SeqNo::MAX)?;
        }
        self.on_tables_changed(lsm);
        self.memtables.on_flushed(seqno);
        Ok(())
    }

    fn on_tables_changed(&self, lsm: &lsm_tree::Tree) {
        self.publish_tables(lsm);
        self.written.add_new_tables(lsm);
        self.update_pace(0);
        self.background.notify();
    }

    /// Call it when the tables have changed, and with the number of compactions that have begun or ended.
    fn update_pace(&self, begun: isize) {
        let mut state = lock(&self.background.state);
        state.compactions += begun;
        let runs = if state.compactions > 0 { self.tables().first_level_runs } else { 0 };
        self.pacer.set_backlog(runs, self.is_roomy());
    }

    /// Deletes the files of work that failed. The caller holds no lock.
    pub(super) fn delete_leftovers(&self) {
        let _alone = (self.compacting.write(), lock(&self.flushing));
        let Some(first) = lock(&self.background.state).leftovers_from.take() else { return };
        let lsm = self.lsm();
        let (version, dir) = (lsm.current_version(), &lsm.tree_config().path);
        // If only the very last sync has failed, the disk may refer to the new tables. The next version or start settles that.
        if self.check_home().is_err()
            || !std::fs::read(dir.join("current"))
                .is_ok_and(|bytes| bytes.starts_with(&version.id().to_le_bytes()))
        {
            return self.background.note_leftovers(first);
        }
        for id in
            (first..lsm.next_table_id()).filter(|id| version.iter_tables().all(|table| table.id() != *id))
        {
            // Not every id has a file, and a start deletes what remains.
            let _ = std::fs::remove_file(dir.join("tables").join(id.to_string()));
        }
        self.space.measure();
    }

    fn flush_step(&self) -> Next {
        if self.flush().is_ok() {
            return Next::AfterChange;
        }
        self.delete_leftovers();
        Next::After(RETRY)
    }

    #[allow(clippy::disallowed_methods, reason = "background work paces itself by the clock")]
    fn space_step(&self) -> Next {
        self.space.measure();
        let began = Instant::now();
        match self.space.is_pressed() && self.reclaim_under_pressure() {
            true => Next::After(Duration::ZERO),
            false => Next::After(MEASURE_INTERVAL.max(began.elapsed() * FUTILE_PAUSE_FACTOR)),
        }
    }

    fn compaction_step(&self) -> Next {
        let is_roomy = self.is_roomy();
        let tables = tables_to_compact(is_roomy);
        let strategy =
            Leveled::default().with_table_target_size(self.space.unit_bytes).with_l0_threshold(tables);
        let has_failed = lock(&self.background.state).compaction_has_failed;
        let compacted = if is_roomy && !has_failed {
            let _shared = self.compacting.read();
            self.compact(strategy)
        } else {
            // Nothing else is being compacted, so the strategy's choice is known beforehand.
            let _alone = self.compacting.write();
            let inputs = self.next_inputs(&strategy);
            if self.can_compact(&inputs) {
                self.compact_known(&inputs, strategy)
            } else {
                // The result takes the place of the newest run, so no flush may add one meanwhile.
                let _flushing = lock(&self.flushing);
                let Some(tables) = self.long_first_level().filter(|tables| self.can_compact(tables)) else {
                    return Next::After(RETRY);
                };
                self.compact_known(&tables, PullDown(0, 0))
            }
        };
        let state = &self.background.state;
        let had_failed = std::mem::replace(&mut lock(state).compaction_has_failed, compacted.is_err());
        let Err(error) = compacted else { return Next::AfterChange };
        if !had_failed {
            tracing::error!(%error, "a compaction failed; will keep retrying");
        }
        self.delete_leftovers();
        Next::After(RETRY)
    }

    /// Whether these tables can be read, and a copy of them fits.
    fn can_compact(&self, tables: &[Table]) -> bool {
        bytes_of(tables) <= self.space.step_bytes_max()
            && !tables.iter().any(|table| self.is_unreadable(table))
    }

    fn compact_known(
        &self,
        inputs: &[Table],
        strategy: impl CompactionStrategy + 'static,
    ) -> Result<(), StoreError> {
        let _lent = self.space.lend(bytes_of(inputs));
        self.compact(strategy).inspect_err(|_| self.suspect(inputs.iter()))
    }

    /// The tables that the next compaction would rewrite.
    fn next_inputs(&self, strategy: &Leveled) -> Vec<Table> {
        let lsm = self.lsm();
        let version = lsm.current_version();
        // The type of the last argument has no public name.
        #[allow(clippy::default_trait_access)]
        let choice = strategy.choose(&version, lsm.tree_config(), &Default::default());
        let Choice::Merge(input) = choice else { return Vec::new() };
        version.iter_tables().filter(|table| input.table_ids.contains(&table.id())).cloned().collect()
    }

    /// Runs one compaction, if one is due. `compacting` must be locked.
    fn compact(&self, strategy: impl CompactionStrategy + 'static) -> Result<(), StoreError> {
        let lsm = self.lsm().clone();
        let (first, version) = (lsm.next_table_id(), lsm.current_version().id());
        self.update_pace(1);
        let compacted = contain(|| {
            self.mend_tables()?;
            self.written.add_new_tables(&lsm);
            Ok(lsm.compact(Arc::new(strategy), SeqNo::MAX)?)
        });
        if lsm.current_version().id() != version {
            self.on_tables_changed(&lsm);
        }
        self.update_pace(-1);
        compacted.map_err(failed("compact", &self.dir)).inspect_err(|_| self.background.note_leftovers(first))
    }
}

fn bytes_of(tables: &[Table]) -> u64 {
    tables.iter().map(|table| table.metadata.file_size).sum()
}

fn contain(work: impl FnOnce() -> fjall::Result<()>) -> fjall::Result<()> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(fjall::Error::Poisoned))
}

#[cfg(test)]
mod tests {
    use crate::{Options, Tree};

    #[test]
    fn endless_compaction_slows_writes_but_stops_neither_them_nor_syncs() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            Options { memory_bytes: 0, reserve_bytes: Some(0), ..Options::new(dir.path().join("store")) };
        let (tree, value) = (Tree::open(&options).unwrap(), vec![7; 500_000]);
        let _compacting = tree.shared.compacting.write();
        tree.shared.update_pace(1);
        assert_eq!(tree.shared.pacer.nanos_per_byte(), 0);
        for key in 0..22 {
            tree.write(&[(&[1, key], Some(&value))]).and_then(|()| tree.sync()).unwrap();
            tree.shared.flush().unwrap();
        }
        assert!(tree.shared.tables().first_level_runs > 20 && tree.shared.pacer.nanos_per_byte() > 0);
        assert!(tree.written_bytes() > 40 * 500_000, "each row is in a journal and in a table");
        tree.shared.update_pace(-1);
        assert_eq!(tree.shared.pacer.nanos_per_byte(), 0);
    }
}
