//! What reads hold of the tables. Taking a lock or cloning an `Arc` writes to it, so the threads read through views of their own.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, Weak};

use super::Shared;
use super::layers::Tables;
use crate::shards;

static NEXT_THREAD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD: usize = NEXT_THREAD.fetch_add(1, Relaxed);
}

/// As many views as there are shards, which all show the same tables. Their locks are taken in order.
pub(super) struct Views(Box<[View]>);

#[repr(align(128))]
pub(super) struct View {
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

impl Views {
    pub(super) fn new(tables: Tables) -> Views {
        let tables = Arc::new(tables);
        let view = |_| View {
            tables: RwLock::new(Arc::new(HeldTables(Arc::clone(&tables)))),
            origin: OnceLock::new(),
        };
        Views(shards::all().map(view).collect())
    }

    /// The calling thread's view.
    pub(super) fn own(&self) -> &View {
        &self.0[THREAD.with(|thread| *thread) % self.0.len()]
    }

    /// The caller holds the older tables, so that no file is deleted under these locks.
    pub(super) fn publish(&self, tables: Tables) {
        let tables = Arc::new(tables);
        let mut all = Vec::from_iter(
            self.0.iter().map(|view| view.tables.write().unwrap_or_else(PoisonError::into_inner)),
        );
        all.iter_mut().for_each(|held| **held = Arc::new(HeldTables(Arc::clone(&tables))));
    }
}

impl View {
    pub(super) fn tables(&self) -> Arc<HeldTables> {
        Arc::clone(&self.tables.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn origin(&self, shared: &Arc<Shared>) -> Arc<Origin> {
        let new = || Arc::new(Origin { shared: Arc::downgrade(shared), dir: shared.dir.clone() });
        Arc::clone(self.origin.get_or_init(new))
    }
}
