//! The work of a core, with one folder for each activity.
//!
//! An activity's `handler.rs` lists the owners that it may touch. Its procedures are methods of that handler. Those that
//! need only two or three owners may take them as parameters instead, so that a caller need not have the others.
//!
//! An activity calls only lower ones. `tools/rigs/xtask/src/rules.rs` has their order.

pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod compare;
pub(crate) mod dynamic;
pub(crate) mod feeds;
pub(crate) mod files;
pub(crate) mod install;
pub(crate) mod leadership;
pub(crate) mod lend;
pub(crate) mod lifecycle;
pub(crate) mod log;
pub(crate) mod merges;
pub(crate) mod peers;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod receiving;
pub(crate) mod rehome;
pub(crate) mod sending;
pub(crate) mod snapshots;
pub(crate) mod splits;
pub(crate) mod store;
