//! The clusters that logdrive's tests run on. Take the first one that can show the behaviour.
//!
//! | cluster | its nodes | disks, network and time |
//! |---|---|---|
//! | [`simulated::Cluster`] | cores in the test's thread | simulated: the same calls give the same run |
//! | [`threads::Cluster`] | engines in the test's process | real |
//! | `logdrive_testkit_processes::Cluster` | `logdrive serve` processes | real |
//!
//! `logdrive-testkit-base` has what needs no engine: sweeps, waits, ports, child processes and a counting allocator.
//! The kit enables no feature of the engine; each crate's own dev-dependencies enable `mutants`.
#![allow(missing_docs, clippy::unwrap_used, reason = "test helpers, in which a panic fails the test")]

pub mod simulated;
pub mod threads;

/// A directory on the disk of the build, removed when dropped. The system's temporary directory may be in memory.
pub fn temp_dir() -> tempfile::TempDir {
    // Cargo gives `CARGO_TARGET_TMPDIR` only to test programs. They are in `target/PROFILE/deps`.
    let parent = std::env::current_exe().unwrap().ancestors().nth(3).unwrap().join("tmp");
    std::fs::create_dir_all(&parent).unwrap();
    tempfile::tempdir_in(parent).unwrap()
}
