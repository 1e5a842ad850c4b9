//! All integration tests of the crate, in one program: each program links everything once more.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod benchmarks;
mod common;
mod load;
mod run;
mod studies;
