//! Types that several parts of the core share. Nothing here depends on the rest of the core.

pub(crate) mod board;
pub(crate) mod buggify;
pub(crate) mod catch_up_memory;
pub(crate) mod context;
pub(crate) mod counters;
pub(crate) mod digest;
pub(crate) mod erased_machine;
pub(crate) mod errors;
pub(crate) mod flow;
pub(crate) mod generation;
pub(crate) mod mean;
pub(crate) mod options;
pub(crate) mod passage;
pub mod queries;
pub(crate) mod registry;
pub(crate) mod replica;
pub(crate) mod room;
pub(crate) mod slot;
pub mod stages;
pub(crate) mod tokens;
pub(crate) mod whereabouts;
pub(crate) mod window;
