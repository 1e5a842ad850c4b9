//! Admitting proposals and reads.
//!
//! A write passes through `propose` and `append` on the leader, `peers::receive` on the followers, `log::durable` on
//! all of them, `receive` on the leader again, and `apply`.

pub(crate) mod append;
pub(crate) mod overload;
pub(crate) mod propose;
pub(crate) mod read;
pub(crate) mod read_timeout;
pub(crate) mod refusals;
