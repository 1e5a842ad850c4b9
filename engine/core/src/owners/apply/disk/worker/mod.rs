//! The side of a machine on disk that runs off the core. It knows nothing of [`Core`](crate::Core).

pub(crate) mod batch;
pub(crate) mod failure;
pub(crate) mod job;
mod outcome_journal;
pub(crate) mod read;
pub(crate) mod reader;
pub(crate) mod record;
pub(crate) mod rehome;
pub(crate) mod replica;
pub(crate) mod schedule;
mod session_journal;
pub(crate) mod spares;
pub(crate) mod store;
pub(crate) mod streams;
