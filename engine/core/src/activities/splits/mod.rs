//! Giving the child of a split its state.

pub(crate) mod fork;
pub(crate) mod handler;
pub(crate) mod seeds;
