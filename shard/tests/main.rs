//! All integration tests in one binary, because each extra binary would link everything again.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod allocation;
mod arbitrary;
mod clients;
mod common;
mod compatibility;
mod explore;
mod explorer;
mod known_bugs;
mod known_bugs_members;
mod lease;
mod linear;
mod lost;
mod members;
mod random;
mod scripts;
mod smoke;
mod snapshots;
mod steady;
mod stories;
mod table;
mod timed;
