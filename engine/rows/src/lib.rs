//! **To build a database, start with the crate `logdrive-db`**, which re-exports all that this page lists. This crate is part of the
//! lower level.
//!
//! It is a state machine over ordered rows. You implement [`Machine`], and test it with a [`Harness`]. `docs/build/rows.md` is the manual.
//!
//! `RowMachine` makes a [`DiskMachine`](logdrive_api::DiskMachine) of it, on any `Store`. `logdrive-store` has the store on disk, and
//! documents the formats.
//!
//! | module | job |
//! |---|---|
//! | `machine`, `rows`, `error`, `request_id` | what a user's code sees |
//! | `wire` | entries, queries and replies, for both sides |
//! | `store`, `memory` | the ordered map below all ranges of a node |
//! | `layout` | which rows of that map belong to a range |
//! | `view`, `frozen` | reading a range with its staged changes, or as it was |
//! | `summary`, `numbers`, `sizes` | what a range knows without reading its rows |
//! | `range` | one range's handle: splits, and background work |
//! | `bounds`, `parts`, `clear` | spans of keys: reading them in parts, and deleting them |
//! | `plain` | gets and scans, which run none of the user's code |
//! | `trial` | finding a new command that was sent without its version |
//! | `execute`, `snapshot` | its entries and queries, and its state as bytes |
//! | `row_machine` | the engine's contract, and all that concerns two ranges |
//!
//! Deliberately absent: I/O, randomness, and any clock but the CPU time that limits a leader's trials. Nothing is atomic across partitions.

mod bounds;
mod clear;
mod error;
mod execute;
mod frozen;
mod harness;
#[doc(hidden)]
pub mod layout;
mod machine;
mod memory;
mod numbers;
mod parts;
mod plain;
mod range;
mod request_id;
mod row_machine;
mod rows;
mod sizes;
mod snapshot;
mod store;
mod summary;
mod trial;
mod view;
#[doc(hidden)]
pub mod wire;

pub use error::{Error, ErrorKind};
pub use harness::Harness;
pub use machine::Machine;
#[doc(hidden)]
pub use machine::declaration;
#[doc(hidden)]
pub use memory::MemoryStore;
#[doc(hidden)]
pub use range::RangeHandle;
pub use request_id::RequestId;
#[doc(hidden)]
pub use row_machine::RowMachine;
pub use rows::{Rows, RowsMut};
#[doc(hidden)]
pub use store::{Commit, Cursor, Frozen, RowIter, Store};
#[doc(hidden)]
pub use summary::stored_bytes;
