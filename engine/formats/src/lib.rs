//! The code of `logdrive-formats`, which re-exports all of it. Depend on that crate instead.
//!
//! Without the feature `node`, it has only what `logdrive-client` needs.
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
