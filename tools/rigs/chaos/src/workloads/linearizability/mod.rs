//! Whether the operations on one key are linearizable.
//!
//! The simulator's checker needs the engine's types and has no conditional writes, and `todc-utils` needs memory that is quadratic
//! in the history. The tests compare this one with the latter.

mod model;
mod reduce;
mod search;
#[cfg(test)]
mod tests;

pub(super) use model::{ABSENT, Action, NEVER, Operation, UNIQUE_STEP};
pub(super) use reduce::reduce;
pub(super) use search::{Verdict, decide};
