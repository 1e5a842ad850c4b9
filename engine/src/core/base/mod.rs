//! Types that several parts of the core share. Nothing here depends on the rest of the core.

pub(super) mod board;
pub(super) mod buggify;
pub(super) mod catch_up_memory;
pub(super) mod counters;
pub(super) mod digest;
pub(super) mod erased_machine;
pub(super) mod errors;
pub(super) mod flow;
pub(super) mod generation;
pub(super) mod mean;
pub(super) mod options;
pub(super) mod registry;
pub(super) mod replica;
pub(super) mod room;
pub(super) mod slot;
pub(super) mod window;
