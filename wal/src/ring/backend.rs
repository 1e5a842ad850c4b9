//! Chooses between io_uring and threads.

use std::fmt;
use std::sync::Once;

/// What performs the operations of a [`RingDisk`](crate::RingDisk). The files and the guarantees are the same, so a directory may change between them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiskBackend {
    /// io_uring, or threads if the kernel, a seccomp filter or the limit on locked memory refuses it.
    #[default]
    Auto,
    /// io_uring, or an error.
    IoUring,
    /// Threads that call `pwritev2` and `fdatasync`. They make no io_uring call, so a filter that kills for those does no harm.
    Threads,
}

impl DiskBackend {
    /// What to do now that io_uring was refused for `reason`: use threads, or fail with that reason. The first fallback of a process is logged.
    #[doc(hidden)]
    pub fn fall_back<E: fmt::Display>(self, reason: E) -> Result<DiskBackend, E> {
        static LOGGED: Once = Once::new();
        if self == DiskBackend::IoUring {
            return Err(reason);
        }
        LOGGED.call_once(|| {
            tracing::warn!(
                %reason,
                "running without io_uring: threads do the disk I/O, which is as safe but costs more CPU"
            );
        });
        Ok(DiskBackend::Threads)
    }
}

/// `auto`, `io_uring` or `threads`.
impl fmt::Display for DiskBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskBackend::Auto => "auto",
            DiskBackend::IoUring => "io_uring",
            DiskBackend::Threads => "threads",
        })
    }
}
