//! The tests of `logdrive-db`, in one program.
#![allow(clippy::unwrap_used, reason = "tests")]

mod cluster;
mod comparisons;
#[cfg(not(feature = "mimalloc"))]
mod costs;
mod deadly;
mod dev;
mod long_keys;
mod overload;
mod paths;
mod programs;
mod reads;
mod remote;
mod requests;
mod restarts;
mod slow;
mod spans;
mod tutorial;

#[allow(dead_code, reason = "its `main` is the example's")]
#[path = "../examples/shelf.rs"]
mod shelf;
