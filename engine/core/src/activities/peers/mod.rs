//! Handling links and their frames.

pub(crate) mod handler;
pub(crate) mod links;
mod receive;
