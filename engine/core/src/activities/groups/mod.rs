//! Work on the tables of several groups at once.

pub(crate) mod prefetch;
