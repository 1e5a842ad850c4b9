//! The components of the `logdrive` binary, as a library so that tests can run them in process.

pub mod disk_space;
pub mod memory;
pub mod redis;
pub mod security;

pub use logdrive_sim as sim;
pub mod shortage;
