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
//! Deliberately absent: an allocator, and any knowledge of the machine's commands. The hidden modules are
//! shared with the `logdrive` binary, and may change in any release.

// From the bottom up:
//
// - `base`: exit codes, output, logging and signals.
// - `config` reads `node.toml`. `diagnosis` interprets the nodes' reports.
// - `node`: creates, checks, starts, monitors and stops a node. `dev` runs several as child processes.
// - `server` is the builder.
//
// This crate is built without optimisation. What a core runs for each request or for each group belongs in
// `logdrive-port`. Code that names the machine's type must stay generic, so that the program compiles it.

#[doc(hidden)]
pub mod base;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod dev;
#[doc(hidden)]
pub mod diagnosis;
#[doc(hidden)]
pub mod node;
mod server;

#[doc(hidden)]
pub use logdrive_port::{
    admin, admin_json, counters, disk_space, limits, memory, net, observer, resp, security, written,
};

#[doc(inline)]
pub use base::failure::Error;
#[doc(inline)]
pub use node::{running::Node, store::StoreHooks};
pub use server::Server;
