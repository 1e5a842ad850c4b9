//! Replacing a group's state: from a peer's snapshot, from a seed, or after a panic.

pub(crate) mod answers;
pub(crate) mod applied;
pub(crate) mod handler;
mod jump;
pub(crate) mod load;
mod load_room;
mod panics;
mod refound;
pub(crate) mod reset;
pub(crate) mod seed;
