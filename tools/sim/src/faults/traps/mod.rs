//! The scripts of traps. `steps` runs them, and `blocks` holds what they share.

pub(super) mod blocks;
mod broken_transfer;
mod delayed_repair;
mod leases;
mod log;
mod lost_vote;
mod missed_removal;
pub(super) mod steps;
mod unheard_leader;
