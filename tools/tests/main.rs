//! All integration tests of the crate. They share one binary, because each binary links everything again.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod compatibility;
mod doc_links;
mod process;
mod redis_answers;
mod redis_blocking;
mod redis_cluster;
mod redis_common;
mod redis_differential;
mod redis_expiry;
mod redis_held;
mod redis_server;
mod redis_tools;
