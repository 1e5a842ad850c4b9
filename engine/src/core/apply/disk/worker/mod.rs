//! The side of a machine on disk that runs off the core. It knows nothing of [`Core`](crate::core::Core).

pub(in crate::core) mod batch;
pub(in crate::core) mod failure;
pub(in crate::core) mod job;
mod outcome_journal;
pub(in crate::core) mod record;
mod rehome;
pub(in crate::core) mod replica;
mod session_journal;
pub(in crate::core) mod store;
