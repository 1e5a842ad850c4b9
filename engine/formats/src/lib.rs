//! What the layers of logdrive's engine exchange and store. Programs use it through the crate `logdrive`.
//!
//! - [`api`]: requests, results and settings.
//! - [`wire`]: the protocol between nodes.
//! - [`snapshot`]: snapshot files, and the store that writes them.
//!
//! Hidden items serve the engine's other crates, and may change in any release.
//!
//! # Deliberately absent
//!
//! Groups, threads, sockets and clocks.

#![cfg_attr(not(feature = "node"), allow(dead_code, reason = "a client uses only a part"))]

pub mod api;
#[doc(hidden)]
pub mod bounded;
#[doc(hidden)]
pub mod ids;
#[doc(hidden)]
pub mod mutant;
#[doc(hidden)]
pub mod placement;
#[cfg(feature = "node")]
pub mod snapshot;
pub mod wire;

#[doc(hidden)]
pub use logdrive_api::panics;

use logdrive_api::levels;
#[cfg(test)]
use logdrive_testkit_base::sweep;
