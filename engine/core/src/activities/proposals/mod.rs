//! Admitting proposals, and appending them on the leader.
//!
//! A write passes through `propose` and `append` on the leader, `peers::receive` on the followers, `log::durable` on
//! all of them, `receive` on the leader again, and `apply`.

pub(crate) mod append;
pub(crate) mod clock_steps;
pub(crate) mod handler;
pub(crate) mod membership_change;
mod overload;
mod propose;
pub(crate) mod time;
