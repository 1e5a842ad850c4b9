//! What the programs `logdrive` and `logdrive-bench` share. It is not an API for other programs, and may change in any release.

#[cfg(feature = "allocator")]
#[doc(hidden)]
pub mod allocator;
#[doc(hidden)]
pub mod commit;
