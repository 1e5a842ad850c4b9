//! Taking snapshots, and cutting the log after them.
//!
//! `triggers` or `reclaim` puts a group into the `queue`, `writing` makes its file durable, and `compaction` cuts its log.

pub(crate) mod backlog;
pub(crate) mod cancel;
pub(crate) mod claims;
pub(crate) mod compaction;
pub(crate) mod disk_space;
pub(crate) mod handler;
pub(crate) mod lost_files;
pub(crate) mod overdraft;
pub(crate) mod queries;
pub(crate) mod queue;
pub(crate) mod reclaim;
pub(crate) mod retention;
mod shrinkage;
pub(crate) mod triggers;
pub(crate) mod writing;
