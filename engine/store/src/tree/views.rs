//! What reads hold of the tables. Taking a lock or cloning an `Arc` writes to it, so the threads read through views of their own.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use super::Shared;
use super::reading::Tables;
use crate::shards;

static NEXT_THREAD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD: usize = NEXT_THREAD.fetch_add(1, Relaxed);
}

/// As many views as there are shards, which all show the same tables. Their locks are taken in order, and all of `swapping` first.
pub(super) struct Views(Box<[View]>);

#[repr(align(128))]
pub(super) struct View {
    /// Held during the read of one row, which keeps the files from being swapped.
    swapping: RwLock<()>,
    /// Never held during a read: a flush needs it, and must not wait for a slow one.
    tables: RwLock<Arc<HeldTables>>,
    /// Each iterator holds a clone.
    origin: OnceLock<Arc<Origin>>,
}

/// The tables, behind a count that belongs to one view.
#[repr(align(128))]
pub(super) struct HeldTables(pub(super) Arc<Tables>);

/// What an iterator needs of its tree.
#[repr(align(128))]
pub(super) struct Origin {
    pub(super) shared: Weak<Shared>,
    pub(super) dir: PathBuf,
}

/// All views, while no read can begin.
pub(super) struct Locked<'a> {
    views: &'a Views,
    tables: Vec<RwLockWriteGuard<'a, Arc<HeldTables>>>,
}

impl Views {
    pub(super) fn new(tables: Tables) -> Views {
        let tables = Arc::new(tables);
        let view = |_| View {
            swapping: RwLock::default(),
            tables: RwLock::new(Arc::new(HeldTables(Arc::clone(&tables)))),
            origin: OnceLock::new(),
        };
        Views(shards::all().map(view).collect())
    }

    /// The calling thread's view.
    pub(super) fn own(&self) -> &View {
        &self.0[THREAD.with(|thread| *thread) % self.0.len()]
    }

    /// Waits for the reads of single rows, and keeps new ones out.
    pub(super) fn exclude_reads(&self) -> Vec<RwLockWriteGuard<'_, ()>> {
        self.0.iter().map(|view| view.swapping.write().unwrap_or_else(PoisonError::into_inner)).collect()
    }

    pub(super) fn lock(&self) -> Locked<'_> {
        let tables = self.0.iter().map(|view| view.tables.write().unwrap_or_else(PoisonError::into_inner));
        Locked { views: self, tables: tables.collect() }
    }
}

impl View {
    pub(super) fn tables(&self) -> RwLockReadGuard<'_, Arc<HeldTables>> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn with_files<T>(&self, read: impl FnOnce(&Tables) -> T) -> T {
        let _no_swap = self.swapping.read();
        let tables = Arc::clone(&self.tables());
        read(&tables.0)
    }

    /// What an iterator holds.
    pub(super) fn for_iterator(&self, shared: &Arc<Shared>) -> (Arc<HeldTables>, Arc<Origin>) {
        let new = || Arc::new(Origin { shared: Arc::downgrade(shared), dir: shared.dir.clone() });
        let tables = self.tables();
        (Arc::clone(&tables), Arc::clone(self.origin.get_or_init(new)))
    }
}

impl Locked<'_> {
    pub(super) fn tables(&self) -> &Tables {
        &self.tables[0].0
    }

    pub(super) fn has_iterators(&self) -> bool {
        self.views.0.iter().filter_map(|view| view.origin.get()).any(|origin| Arc::strong_count(origin) > 1)
    }

    pub(super) fn publish(mut self, tables: &Arc<Tables>) {
        let older = Arc::clone(&self.tables[0].0);
        self.tables.iter_mut().for_each(|held| **held = Arc::new(HeldTables(Arc::clone(tables))));
        // Dropping the older ones may delete files.
        drop(self);
        drop(older);
    }
}
