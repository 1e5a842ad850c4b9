//! Keeping a machine on disk: its syncs, exports, restores and faults. `apply` makes its jobs.

pub(crate) mod backpressure;
pub(crate) mod damage;
mod export;
pub(crate) mod faults;
pub(crate) mod handler;
mod holdings;
pub(crate) mod loans;
mod open;
pub(crate) mod restore;
mod stuck;
pub(crate) mod sync;
