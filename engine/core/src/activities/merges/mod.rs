//! Merging two groups. Start reading at `steps`.

mod errands;
mod gather;
pub(crate) mod handler;
pub(crate) mod in_place;
pub(crate) mod steps;
pub(crate) mod watches;
