//! The state of a core, in parts that each keep their own invariants. No owner calls an activity.

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod comparisons;
pub(crate) mod dynamic;
pub(crate) mod feeds;
pub(crate) mod groups;
pub(crate) mod leadership;
pub(crate) mod lifecycle;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod peers;
pub(crate) mod recovery;
pub(crate) mod rehoming;
pub(crate) mod requests;
pub(crate) mod snapshots;
