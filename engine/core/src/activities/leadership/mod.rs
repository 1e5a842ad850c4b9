//! Moving leaders, and telling a program about its leadership.

pub(crate) mod handler;
mod leader_placement;
pub(crate) mod leader_transfer;
pub(crate) mod pledges;
pub(crate) mod slowness;
