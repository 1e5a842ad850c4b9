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
mod stages;
mod studies;
mod tune;
mod versus;
mod workloads;
mod ycsb;

#[allow(dead_code, reason = "only `slow_disk` uses it")]
#[path = "../src/clock.rs"]
mod clock;
#[allow(unused_imports, reason = "its macro is for other modules of the benchmark")]
#[path = "../src/slow_disk.rs"]
mod slow_disk;
