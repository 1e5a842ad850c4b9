//! The threads that flush memtables, compact tables and watch the free space.
//!
//! A flush or compaction that fails has changed nothing. It is repeated later, into new files.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::compaction::{Progress, RUNNING_MAX};
use super::{Shared, Tree, now};
use crate::StoreError;
use crate::lock::lock;
use crate::options::processors;

/// Half of the processors compact, and at least this many threads.
const COMPACTION_THREADS_MIN: usize = 2;
const TIDY_INTERVAL: Duration = Duration::from_secs(1);
/// How soon work is tried again after it has failed or found no room.
const RETRY: Duration = Duration::from_millis(500);
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
/// After a search for dead rows that found none, the next one waits this many times as long.
const FUTILE_PAUSE_FACTOR: u32 = 3;

/// What the threads share.
#[derive(Default)]
pub(super) struct Background {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Counts the changes of the tree that may make work.
    changes: u64,
    /// Why the last flush failed.
    flush_failure: Option<StoreError>,
    compaction_has_failed: bool,
    is_closed: bool,
}

/// When a thread looks for work again.
enum Next {
    AfterChange,
    After(Duration),
}

impl Background {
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

    pub(super) fn note_flush(&self, flushed: &Result<(), StoreError>) {
        let before = std::mem::replace(&mut lock(&self.state).flush_failure, flushed.clone().err());
        if let (Err(error), None) = (flushed, before) {
            tracing::error!(%error, "a flush failed; will keep retrying");
        }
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
        self.spawn("store-tidy", Shared::tidy_step)?;
        (0..(processors() / 2).clamp(COMPACTION_THREADS_MIN, RUNNING_MAX))
            .try_for_each(|_| self.spawn("store-compact", Shared::compaction_step))
    }

    fn spawn(&mut self, name: &str, step: fn(&Arc<Shared>) -> Next) -> std::io::Result<()> {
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
        self.shared.expire_all_views();
        self.shared.save_inventory();
    }
}

impl Shared {
    fn flush_step(self: &Arc<Shared>) -> Next {
        if self.flush().is_ok() { Next::AfterChange } else { Next::After(RETRY) }
    }

    fn space_step(self: &Arc<Shared>) -> Next {
        self.expire_views(now());
        self.space.measure();
        let began = now();
        match self.space.is_pressed() && self.reclaim_under_pressure() {
            true => Next::After(Duration::ZERO),
            false => Next::After(MEASURE_INTERVAL.max(began.elapsed() * FUTILE_PAUSE_FACTOR)),
        }
    }

    fn tidy_step(self: &Arc<Shared>) -> Next {
        if let Err(error) = self.drop_spans(self.space.is_pressed()).and(self.purge(now())) {
            tracing::debug!(%error, "cannot remove dead rows now");
        }
        self.plan_for_reads();
        Next::After(TIDY_INTERVAL)
    }

    fn compaction_step(self: &Arc<Shared>) -> Next {
        match self.compact() {
            Ok(Progress::Stepped) => {
                lock(&self.background.state).compaction_has_failed = false;
                Next::After(Duration::ZERO)
            }
            Ok(Progress::Idle) => Next::AfterChange,
            Ok(Progress::Hindered) => Next::After(RETRY),
            Err(error) => {
                if !std::mem::replace(&mut lock(&self.background.state).compaction_has_failed, true) {
                    tracing::error!(%error, "a compaction failed; will keep retrying");
                }
                Next::After(RETRY)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use logdrive_testkit_base::wait::wait_for;

    use crate::lock::lock;
    use crate::{Options, Tree};

    #[test]
    fn endless_compaction_slows_writes_but_stops_neither_them_nor_syncs() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            Options { memory_bytes: 0, reserve_bytes: Some(0), ..Options::new(dir.path().join("store")) };
        let (tree, value) = (Tree::open(&options).unwrap(), vec![7; 500_000]);
        let compacting = tree.shared.alone();
        assert_eq!(tree.shared.pacer.nanos_per_byte(), 0);
        for key in 0..28 {
            if key == 11 {
                wait_for("a compaction", || lock(&tree.shared.compactions).first().map(|_| ()));
            }
            tree.write(&[(&[1, key], Some(&value))]).and_then(|()| tree.sync()).unwrap();
            tree.shared.flush().unwrap();
        }
        assert!(tree.shared.tables().layers.len() > 20 && tree.shared.pacer.nanos_per_byte() > 0);
        assert!(tree.written_bytes() > 40 * 500_000, "each row is in a journal and in a table");
        drop(compacting);
        wait_for("the end of the backlog", || (tree.shared.pacer.nanos_per_byte() == 0).then_some(()));
    }
}
