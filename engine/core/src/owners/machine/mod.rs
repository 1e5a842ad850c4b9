//! What the core keeps for the state machine: client sessions, the time of day, and a guard against its panics and crashes.

pub(crate) mod carried;
pub(crate) mod clocks;
pub(crate) mod crash_marker;
pub(crate) mod merge;
pub(crate) mod outcomes;
mod own_clock;
pub(crate) mod panic_guard;
pub(crate) mod sessions;
pub(crate) mod split;
pub(crate) mod stops;
pub(crate) mod suspects;
