//! The key-value state machine on disk, on [fjall](https://docs.rs/fjall).
//!
//! [`KvStore`] is a [`DiskMachine`](logdrive::api::DiskMachine) with the commands, replies, digests and snapshots of
//! [`KvMachine`](logdrive::kv::KvMachine), so the two can replicate the same groups. Pass it to `Engine::start_on_disk`.
//!
//! | module | job |
//! |---|---|
//! | `machine` | the engine's contract, in terms of `logdrive::kv::stored` |
//! | `cache` | one memory limit for the decoded collections of all groups |
//! | `buffer`, `batch` | merge many small commits into one batch, which a thread writes |
//! | `tree` | everything that knows fjall: the journal, compaction, reclaiming space and finding damage |
//! | `space` | the reserve, and what may use it |
//! | `lost`, `repair` | groups that damage has cost rows, and discarding that damage |
//! | `memtable_filter` | lets most reads skip the memtables |
//!
//! `FORMAT.md` describes the rows. Deliberately absent: a sync per write, because the Raft log is the durable copy.

mod batch;
mod buffer;
mod cache;
mod error;
mod lock;
mod lost;
mod machine;
mod memtable_filter;
mod options;
mod repair;
mod space;
mod tree;

pub use cache::KvGroup;
pub use error::StoreError;
pub use machine::KvStore;
pub use options::Options;
pub use tree::Tree;
