//! The procedures that answer a backup's coordinator.

pub(in crate::core) mod cut;
pub(in crate::core) mod entries;
pub(in crate::core) mod questions;
mod survey;
