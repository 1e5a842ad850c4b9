//! The simulated state machines, in memory and on disk, and their injected bugs.

pub(crate) mod blocking;
pub(crate) mod bug;
pub(crate) mod commands;
pub(crate) mod effects;
mod empty;
mod filler;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod replayed;
pub(crate) mod room;
pub(crate) mod rows;
mod rows_in_memory;
pub(crate) mod simulated;
pub(crate) mod stored;
pub(crate) mod tasks;

pub use self::bug::{Bug, Program};
pub use self::commands::{Applied, AppliedLog, next_digest};
pub use self::simulated::{Loading, Machine, View};
