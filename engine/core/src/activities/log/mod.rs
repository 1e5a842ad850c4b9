//! What follows from the log's completions, damage and lack of space.

pub(crate) mod blocked;
mod catch_up;
pub(crate) mod durable;
pub(crate) mod log_space;
pub(crate) mod repair;
