//! The simulated state machines, in memory and on disk, and their injected bugs.

pub(crate) mod bug;
pub(crate) mod effects;
mod empty;
mod filler;
pub(crate) mod journal;
pub(crate) mod range;
pub(crate) mod range_store;
pub(crate) mod replayed;
pub(crate) mod room;
pub(crate) mod rows;
pub(crate) mod simulated;
pub(crate) mod stored;
pub(crate) mod tasks;

pub use self::bug::{Bug, Program};
pub use self::simulated::{Applied, AppliedLog, Loading, Machine, View, next_digest};
