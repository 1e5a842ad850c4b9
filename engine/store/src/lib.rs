//! **To build a database, start with the crate `logdrive-db`.** This crate is part of the lower level.
//!
//! It has state machines on disk, on [fjall](https://docs.rs/fjall).
//!
//! [`KvStore`] is a [`DiskMachine`](logdrive::api::DiskMachine) with the commands, replies, digests and snapshots of
//! [`KvMachine`](logdrive::kv::KvMachine), so the two can replicate the same groups. Pass it to `Engine::start_on_disk_with_options`.
//!
//! [`OrderedStore`] runs your own [`Machine`](logdrive_rows::Machine) on the same tree.
//!
//! | module | job |
//! |---|---|
//! | `machine` | the engine's contract, in terms of `logdrive::kv::stored` |
//! | `ordered` | the tree as the store of `logdrive-rows` |
//! | `backend` | what the two share: opening the tree, the engine's records, and reclaiming space |
//! | `cache` | one memory limit for the decoded collections of all groups |
//! | `outlines` | lets a write replace a string without reading it |
//! | `buffer` | merges many small commits into one batch, which a thread writes |
//! | `batch`, `runs`, `shards` | rows in memory, for the buffer and the memtables |
//! | `tree` | everything that knows fjall: the journal, compaction, reclaiming space and finding damage |
//! | `space` | the reserve, and what may use it |
//! | `lost`, `repair` | groups that damage has cost rows, and discarding that damage |
//!
//! `FORMAT.md` describes the rows. Deliberately absent: a sync per write, because the Raft log is the durable copy.

mod backend;
mod batch;
mod buffer;
mod cache;
mod error;
mod keys;
mod lock;
mod lost;
mod machine;
mod options;
mod ordered;
mod outlines;
mod repair;
mod runs;
mod shards;
mod space;
mod stamps;
mod tree;

#[doc(hidden)]
pub use cache::KvGroup;
pub use error::StoreError;
pub use machine::KvStore;
pub use options::Options;
pub use ordered::{OrderedStore, RowStore};
#[doc(hidden)]
pub use tree::Tree;
