//! Work on the tables of several groups at once.

pub(in crate::core) mod prefetch;
