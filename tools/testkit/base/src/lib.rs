//! The part of the test kit that needs no other crate, so that the tests of `shard` and `wal` can use it too.
//!
//! The clusters are in `logdrive-testkit` and `logdrive-testkit-processes`.

pub mod child;
mod exhaustive;
pub mod heap;
pub mod mount;
pub mod ports;
pub mod seccomp;
pub mod sweep;
pub mod wait;
