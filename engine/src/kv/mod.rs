//! The in-memory key-value state machine.
//!
//! - [`Command`], [`Query`] and [`Reply`]: what is proposed, what is asked and what is answered, with their encoding. A
//!   program (the Redis front door is one) encodes a command, proposes it to the key's group, and decodes the reply. [`Operation`] has those on hashes,
//!   sets, lists and sorted sets.
//! - [`KvMachine`]: the [`StateMachine`](crate::api::StateMachine) that holds the keys of all groups of one core.
//!   [`KvView`] is a group of it as it was at one moment, [`KvLoading`] one that is being read from a snapshot.
//! - [`DigestMachine`]: the least a state machine can do, for benchmarks and simulations: a count and a digest.
//!
//! # Time
//!
//! Each group has a clock of its own, which is part of its state: the latest time that a leader wrote into an entry. A key whose end has come on it
//! is not there any more, for commands, digests and snapshots, on all members alike; each frees the memory when it has time. Nothing here reads another clock:
//! see [`StateMachine::time_at`](crate::api::StateMachine::time_at) for where the time comes from.
//!
//! Deliberately absent: routing of keys to groups, and the texts of the protocol (the front door's).

mod answer;
mod basic;
mod codec;
mod decimal;
mod digest;
mod draft;
mod encoding;
mod execute;
mod expiry;
mod expiry_schedule;
mod garbage;
mod glob;
mod load;
mod machine;
mod object;
mod operations;
mod pack;
mod query;
mod read_context;
mod record;
mod reply;
mod saved;
mod table;
mod transaction;
mod view;

pub use basic::{Command, CommandView, Query, QueryView};
pub use codec::{AnyCommand, AnyCommandView, Condition};
pub use digest::DigestMachine;
pub use draft::Draft;
pub use encoding::{Malformed, Pairs, Strings};
pub use execute::KEY_BYTES_MAX;
pub use expiry::{ExpireIf, Expiry};
pub use glob::PATTERN_BYTES_MAX;
pub use load::KvLoading;
pub use machine::KvMachine;
pub use operations::{OBJECT_BYTES_MAX, Operation};
pub use query::{AnyQuery, AnyQueryView};
pub use reply::{Failure, Reply, Scanned, Values};
pub use view::KvView;

#[cfg(test)]
mod snapshot_tests;
#[cfg(test)]
mod time_tests;
