//! What the core keeps for the state machine: client sessions, the time of day, and a guard against its panics and crashes.

pub(super) mod clocks;
pub(super) mod crash_marker;
pub(super) mod merge;
pub(crate) mod outcomes;
mod own_clock;
pub(super) mod panic_guard;
pub(super) mod procedures;
pub(super) mod sessions;
pub(super) mod split;
pub(super) mod stops;
pub(super) mod suspects;
