//! The procedures that answer a backup's coordinator.

pub(crate) mod cut;
pub(crate) mod entries;
pub(crate) mod questions;
mod survey;
