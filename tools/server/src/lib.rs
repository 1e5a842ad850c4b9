//! **To build a database, start with the crate `logdrive-db`.** This crate is part of the lower level, for machines that are not rows.
//!
//! It is a production node for any state machine: `node.toml`, `init`, `serve` and `restore`, TLS and accounts, metrics, probes and
//! the status page. The stock `logdrive` commands operate its cluster.
//!
//! ```no_run
//! # use logdrive::kv::KvMachine as MyMachine;
//! fn main() -> std::process::ExitCode {
//!     logdrive_server::Server::with_machine(|_core| MyMachine::new()).plain_groups(16).run()
//! }
//! ```
//!
//! [`Server`] describes the program. [`Server::run`] is its `main`, and [`Server::start`] returns a [`Node`] to a program that has
//! its own. `docs/build/server.md` is the manual.
//!
//! Deliberately absent: an allocator, and any knowledge of the machine's commands. The hidden modules are shared with the Redis
//! frontend and the `logdrive` binary, and may change in any release.

// From the bottom up:
//
// - `base`: exit codes, output, logging and signals. `memory`, `disk_space`, `written`: facts about the whole process.
// - `limits`, `counters`, `security`, `resp`, `net`, `observer`: what every listener for clients is made of.
// - `config` reads `node.toml`. `diagnosis` interprets the nodes' reports.
// - `admin`: the LOGDRIVE commands, whose replies are in `admin_json`.
// - `connection`, `port`: the `clients` address of a node that is not the Redis server. It hands logdrive's own frames to `requests`.
// - `node`: creates, checks, starts, monitors and stops a node. `server` is the builder.
//
// Small functions that the Redis frontend calls for each request are `#[inline]`.

#[doc(hidden)]
pub mod admin;
#[doc(hidden)]
pub mod admin_json;
#[doc(hidden)]
pub mod base;
#[doc(hidden)]
pub mod config;
mod connection;
#[doc(hidden)]
pub mod counters;
#[doc(hidden)]
pub mod diagnosis;
#[doc(hidden)]
pub mod disk_space;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod memory;
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod observer;
mod port;
mod requests;
#[doc(hidden)]
pub mod resp;
#[doc(hidden)]
pub mod security;
mod server;
#[doc(hidden)]
pub mod written;

#[doc(inline)]
pub use base::failure::Error;
#[doc(inline)]
pub use node::{running::Node, store::StoreHooks};
pub use server::Server;
