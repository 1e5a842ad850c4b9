//! The key-value state machine. Programs use this crate as `logdrive::kv`.
//!
//! - [`Command`], [`Query`] and [`Reply`] are the writes, reads and results, with their encodings. A client
//!   such as the Redis frontend encodes a command, proposes it to the key's group and decodes the reply.
//!   [`Operation`] covers hashes, sets, lists, sorted sets and streams. [`Tokens`] reads the nested replies of streams.
//! - [`KvMachine`] is the [`StateMachine`](logdrive_api::StateMachine) that holds the keys of all groups on one
//!   core. [`KvView`] is a frozen group, and [`KvLoading`] is one being loaded from a snapshot.
//! - [`slots`] has the hash slots by which groups split.
//! - `logdrive-store` runs the same commands on disk, through the internal module `stored`.
//! - [`DigestMachine`] keeps only a count and a digest, for benchmarks and simulations.
//!
//! # Time
//!
//! Each group's state includes a [clock](logdrive_api::GroupClock), which the timestamps in its entries advance. Once that
//! clock reaches a key's expiry, the key is invisible to commands, digests and snapshots on every replica.
//! Each replica frees the memory at its own pace. This module reads no other clock;
//! [`StateMachine::time_at`](logdrive_api::StateMachine::time_at) explains where timestamps come from.
//!
//! Deliberately absent: routing keys to groups, and the client protocol. Both belong to the frontend.

mod answer;
mod aside;
mod basic;
mod codec;
mod compression;
mod cost;
mod decimal;
mod digest;
mod draft;
mod effort;
mod encoding;
mod entry;
mod execute;
mod expiry;
mod expiry_schedule;
mod garbage;
mod glob;
mod growth;
mod keys;
mod keyspace;
mod load;
mod machine;
mod merge;
mod moved;
mod nested;
mod object;
mod operations;
mod order;
mod pack;
mod prefetch;
mod query;
mod read_context;
mod record;
mod reply;
mod reply_limit;
mod saved;
mod size_limit;
pub mod slots;
#[doc(hidden)]
pub mod stored;
mod stream;
mod stream_calls;
mod table;
mod undo;
mod view;
mod watches;
mod written;

#[doc(hidden)]
pub use answer::substring;
pub use basic::{Command, Condition, Query};
#[doc(hidden)]
pub use basic::{CommandView, QueryView};
pub use codec::{AnyCommand, limit_collections, limit_entry};
#[doc(hidden)]
pub use codec::{AnyCommandView, limit_entry_at};
#[doc(hidden)]
pub use compression::compress_entry;
pub use cost::ENTRY_MEMORY_BYTES_MAX;
pub use digest::DigestMachine;
#[doc(hidden)]
pub use draft::Draft;
pub use encoding::Malformed;
#[doc(hidden)]
pub use encoding::{Pairs, Strings};
pub use expiry::{ExpireIf, Expiry};
pub use glob::PATTERN_BYTES_MAX;
#[doc(hidden)]
pub use glob::matches as glob_matches;
#[doc(hidden)]
pub use growth::Growth;
pub use load::KvLoading;
pub use machine::KvMachine;
pub use nested::{Token, Tokens};
#[doc(hidden)]
pub use operations::streams::shared::DELIVERY_BYTES_MAX;
pub use operations::{OBJECT_BYTES_MAX, Operation};
#[doc(hidden)]
pub use pack::with_load_limit;
pub use query::AnyQuery;
#[doc(hidden)]
pub use query::AnyQueryView;
pub use record::KEY_BYTES_MAX;
pub use reply::{Failure, Reply, Scanned, Values};
#[doc(hidden)]
pub use reply_limit::{Oversized, with_reply_limit};
#[doc(hidden)]
pub use size_limit::{COLLECTION_LIMITS, NearlyFull, nearly_full};
pub use view::KvView;
#[doc(hidden)]
pub use watches::limit_marks;
#[doc(hidden)]
pub use written::Written;

#[cfg(test)]
mod cost_tests;
#[cfg(test)]
mod large_tests;
#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod snapshot_tests;
#[cfg(test)]
mod time_tests;

#[cfg(test)]
use logdrive_testkit_base::sweep;

/// The digest is the same in memory and on stored rows. Its version must change if an equal state ever gets another.
#[doc(hidden)]
pub const DIGEST_SCHEME: logdrive_api::DigestScheme =
    logdrive_api::DigestScheme::SnapshotTrailer { version: 1 };
