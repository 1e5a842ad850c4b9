//! Machines on disk. A node's store is the journal of the calls that changed it. A crash cuts the journal, and the next start repeats
//! the rest to a new machine. So any [`DiskMachine`] can lose its unsynced commits.
//!
//! `journal` does that, and keeps each group's counter as `machine.rs` does in memory. `jobs` stands in for the worker threads, and
//! `ranges` is the machine of `--on-disk`.

#[path = "../cluster/stores.rs"]
pub(crate) mod jobs;
#[path = "../machine/journal.rs"]
mod journal;
#[path = "../machine/range_store.rs"]
pub(crate) mod ranges;

use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive::api::DiskMachine;
use logdrive::core::DiskStore;

use self::journal::Journaled;
pub(crate) use self::journal::{Call, Journal};

/// Makes a store that holds what a journal says.
pub(crate) type StoreFactory = Rc<dyn Fn(&Arc<Mutex<Journal>>) -> Result<DiskStore, String>>;

pub(crate) fn store_factory<D: DiskMachine>(machine: impl Fn() -> D + 'static) -> StoreFactory {
    Rc::new(move |journal| {
        Journaled::recover(machine(), journal).map(DiskStore::new).map_err(|error| error.to_string())
    })
}

/// The simulator has one thread. The locks exist because a machine on disk must be `Sync`.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
