//! Admitting proposals and reads.
//!
//! A write passes through `propose` and `append` on the leader, `peers::procedures::receive` on the followers, `log::procedures::durable` on
//! all of them, `receive` on the leader again, and `apply`.

pub(in crate::core) mod append;
pub(in crate::core) mod overload;
pub(in crate::core) mod propose;
pub(in crate::core) mod read;
pub(in crate::core) mod read_timeout;
pub(in crate::core) mod refusals;
