//! Admitting reads, confirming them, and answering them from memory or from a store.

pub(crate) mod admit;
mod concurrent;
pub(crate) mod handler;
mod in_memory;
mod local;
pub(crate) mod on_disk;
pub(crate) mod timeout;
