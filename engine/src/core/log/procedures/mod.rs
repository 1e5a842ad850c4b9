//! What follows from the log's completions, damage and lack of space.

pub(in crate::core) mod blocked;
mod catch_up;
pub(in crate::core) mod durable;
pub(in crate::core) mod log_space;
pub(in crate::core) mod repair;
