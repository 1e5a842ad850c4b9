//! Dividing the time for snapshot files among the activities that read and write them.

pub(crate) mod handler;
mod hang;
pub(crate) mod poll;
pub(crate) mod slices;
