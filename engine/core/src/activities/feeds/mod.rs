//! Serving change feeds.

mod carry;
mod changes;
pub(crate) mod handler;
pub(crate) mod moves;
pub(crate) mod reach;
