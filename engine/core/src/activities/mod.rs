//! The work of a core: functions that coordinate several owners. Each folder is named after the owner that it mostly changes.

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod dynamic;
pub(crate) mod groups;
pub(crate) mod leadership;
pub(crate) mod lifecycle;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod peers;
pub(crate) mod requests;
pub(crate) mod snapshots;
pub(crate) mod store;
