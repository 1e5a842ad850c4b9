//! Async client logic, a user's or the built-in one, and what it has asked of the cluster.
//!
//! A program only leaves calls and timers in a mailbox. `world::programs` polls it, and carries those out.

pub(crate) mod builtin;
pub(crate) mod client;
pub(crate) mod local;
pub(crate) mod state;
pub(crate) mod task;
