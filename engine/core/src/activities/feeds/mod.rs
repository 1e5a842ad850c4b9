//! Serving change feeds.

mod changes;
pub(crate) mod handler;
