//! All integration tests, in one binary to save link time.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod benchmarks;
mod common;
mod database;
mod frontend;
mod hosts;
mod library;
mod load;
mod run;
mod studies;
mod tune;
mod versus;
mod workloads;
mod ycsb;
