//! **To build a database, start with the crate `logdrive-db`**, which has one trait, one server and one client. This crate is the
//! lower level, for other kinds of state, fences, leases and pipelines.
//!
//! It is a multi-Raft storage engine: thousands of Raft groups per node, one thread per core, and one shared
//! group-commit log per core.
//!
//! # Embedding the engine
//!
//! Implement [`api::GroupState`] or [`api::StateMachine`] (or use [`kv::KvMachine`]), fill in [`runtime::NodeSettings`], and call
//! [`runtime::Engine::start_with_options`]. Then, from any thread and under any async runtime:
//!
//! 1. [`runtime::Engine::client`] returns a client of a group. [`runtime::GroupClient::propose_by`] takes a
//!    payload to the leader and returns its index and the state machine's reply.
//!    [`runtime::GroupClient::read_by`] queries the state machine under an [`api::ReadPolicy`], and an [`api::Pipeline`] keeps
//!    many writes in order.
//! 2. [`runtime::Engine::group`] returns a handle to this node's replica. [`runtime::Group::changes`] follows
//!    its writes, and [`runtime::Group::status`] describes it.
//! 3. [`runtime::Engine::shutdown`] hands over leadership, answers pending requests and closes the logs.
//!
//! Code that keeps thousands of requests in flight should run on the cores themselves, as a
//! [`runtime::Service`]. Its [`runtime::CoreClient`] opens a [`runtime::Port`], which accepts requests tagged
//! with tokens and returns answers in batches, with no allocation or future per request.
//!
//! For state that is larger than memory, implement [`api::DiskMachine`] and call [`runtime::Engine::start_on_disk_with_options`].
//!
//! Groups can be created, moved, split and removed at run time: see [`runtime::Engine::create_group`].
//!
//! `examples/embed.rs` is a three-node cluster in one process in under a hundred lines.
//!
//! # Modules
//!
//! - [`api`]: errors, the state machine trait and core settings.
//! - [`core`]: the status and counters of the loop that drives all groups of one core.
//! - [`snapshot`]: the settings of snapshot files.
//! - [`node`]: the feature levels.
//! - [`maintenance`]: backups, restores, and recovery from a lost majority.
//! - [`runtime`]: executors, sockets, timers, startup and shutdown; the embedding API.
//! - [`kv`]: the key-value state machine, which the engine itself does not use. It needs the default feature `kv`.
//!
//! The machinery behind these is hidden, as are `wire` (the protocol between nodes) and `mesh` (requests between cores). So are
//! released calls that others have superseded, and the types of the causes inside a [`runtime::StartError`]. They all keep working.
//!
//! `logdrive-shard` implements consensus for one group and `logdrive-wal` implements the log. Neither depends
//! on the other. They are re-exported as [`shard`] and [`wal`].
//!
//! # What is deliberately absent
//!
//! Client protocols (they are services, like the Redis frontend), routing of keys to groups, and any way to
//! read or change a state machine that bypasses its log.

pub mod mesh;
pub mod node;
pub mod runtime;

#[doc(hidden)]
pub use logdrive_api::levels;
#[doc(inline)]
pub use logdrive_core as core;
#[doc(hidden)]
pub use logdrive_formats::panics;
#[doc(hidden)]
pub use logdrive_formats::wire;
#[doc(inline)]
pub use logdrive_formats::{api, snapshot};
use logdrive_formats::{bounded, ids, mutant};
#[cfg(feature = "kv")]
#[doc(inline)]
pub use logdrive_kv as kv;
#[doc(inline)]
pub use logdrive_maintenance as maintenance;
pub use logdrive_shard::{
    GroupId, Intent, LogIndex, MemberStep, Membership, MembershipChange, NodeId, Role, Term,
};
pub use {logdrive_shard as shard, logdrive_wal as wal};
