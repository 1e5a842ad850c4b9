//! The part of the test kit that needs no other crate of logdrive, so that the tests of `shard` and `wal` can use it too.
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

/// A directory on the disk of the build, removed when dropped. The system's temporary directory may be in memory.
pub fn temp_dir() -> tempfile::TempDir {
    // Cargo gives `CARGO_TARGET_TMPDIR` only to test programs. They are in `target/PROFILE/deps`.
    let program = std::env::current_exe().expect("a running program has a path");
    let parent =
        program.ancestors().nth(3).expect("a test program is below the target directory").join("tmp");
    let created = std::fs::create_dir_all(&parent).and_then(|()| tempfile::tempdir_in(&parent));
    created.unwrap_or_else(|error| panic!("cannot create a directory in {}: {error}", parent.display()))
}
