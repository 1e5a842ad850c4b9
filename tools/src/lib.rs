//! The components of the `logdrive` binary that other programs can run in process.

#[doc(inline)]
pub use logdrive_redis as redis;
pub use logdrive_redis::{disk_space, memory, security, shortage};
#[cfg(feature = "sim")]
pub use logdrive_sim as sim;
