//! Handling what the log reports: durable writes, cold reads, lack of space, and damage.

pub(crate) mod blocked;
mod catch_up;
mod durable;
pub(crate) mod handler;
mod log_space;
pub(crate) mod repair;
