//! The life of a replica: how it starts, is announced, changes members and retires.

pub(in crate::core) mod announce;
pub(in crate::core) mod hosting;
pub(in crate::core) mod membership_change;
pub(in crate::core) mod numbers;
pub(in crate::core) mod replicas;
pub(in crate::core) mod retire;
pub(in crate::core) mod start;
