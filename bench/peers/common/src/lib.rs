//! What the rivals have in common: options, load, state machine, measurement and result.
//!
//! A program parses a [`Load`], starts its nodes and waits for their leaders. It then opens a [`Window`], runs each node's
//! [`Clients`] while [`Window::watch`] times the CPU, and ends with [`finish`]. With a map for a [`State`], [`run_tasks`]
//! runs the clients instead.
//!
//! Failover and restarts are deliberately absent: node `g % 3` leads group `g` for the whole run.

mod clients;
mod digest;
mod load;
#[cfg(feature = "log")]
pub mod log;
mod outcome;
mod state;
mod tasks;

pub use clients::Clients;
pub use digest::{Digest, await_agreement};
pub use load::{Load, NODES, Window, leader_of};
pub use outcome::{Outcome, exit_on_error, finish};
pub use state::{State, StateOptions, save_snapshot};
pub use tasks::{Caller, run_tasks};

/// The allocator of logdrive.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
