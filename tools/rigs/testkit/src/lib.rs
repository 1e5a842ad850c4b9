//! The clusters that logdrive's tests run on. Take the first one that can show the behaviour.
//!
//! | cluster | its nodes | disks, network and time |
//! |---|---|---|
//! | [`simulated::Cluster`] | cores in the test's thread | simulated: the same calls give the same run |
//! | [`threads::Cluster`] | engines in the test's process | real |
//! | `logdrive_testkit_processes::Cluster` | `logdrive serve` processes | real |
//! | [`launcher::Cluster`] | copies of an example that measures | real |
//!
//! `logdrive-testkit-base` has what needs no engine: sweeps, waits, ports, child processes and a counting allocator.
//! The kit enables no feature of the engine; each crate's own dev-dependencies enable `mutants`.
#![allow(missing_docs, clippy::unwrap_used, reason = "test helpers, in which a panic fails the test")]

pub mod launcher;
pub mod simulated;
pub mod threads;

pub use logdrive_testkit_base::temp_dir;
