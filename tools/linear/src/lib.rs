//! Whether the operations on one key are linearizable, for the simulator and the process test.
//!
//! The tests compare it with `todc-utils`, whose memory is quadratic in the history.
//!
//! This crate is internal to logdrive, and may change in any release, so its items are hidden.
#![allow(missing_docs, reason = "all items are hidden")]

mod model;
mod reduce;
mod search;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use model::{ABSENT, Action, INVALID, NEVER, Operation, is_valid_order};
#[doc(hidden)]
pub use reduce::reduce;
#[doc(hidden)]
pub use search::{Verdict, decide};
