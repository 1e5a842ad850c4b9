//! The life of a replica: how it starts, is announced, changes members and retires.

pub(crate) mod announce;
pub(crate) mod hosting;
pub(crate) mod membership_change;
pub(crate) mod numbers;
pub(crate) mod replicas;
pub(crate) mod retire;
pub(crate) mod start;
