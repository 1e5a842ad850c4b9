//! Streams and their consumer groups.
//!
//! A write first builds its reply from the unchanged stream, and changes it only once nothing can fail.

pub(crate) mod claims;
pub(crate) mod entries;
pub(crate) mod groups;
pub(crate) mod info;
pub(crate) mod pinned;
mod progress;
pub(crate) mod reading;
pub(crate) mod shared;
mod trimming;

#[cfg(test)]
mod tests;
