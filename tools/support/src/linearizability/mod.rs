//! Whether the operations on one key are linearizable, for the simulator and the process test.
//!
//! The tests compare it with `todc-utils`, whose memory is quadratic in the history.

mod model;
mod reduce;
mod search;
#[cfg(test)]
mod tests;

pub use model::{ABSENT, Action, INVALID, NEVER, Operation, is_valid_order};
pub use reduce::reduce;
pub use search::{Verdict, decide};
