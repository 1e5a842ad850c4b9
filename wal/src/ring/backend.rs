//! Chooses between io_uring and threads.

use std::fmt;
use std::io;
use std::sync::Once;

use io_uring::{IoUring, Probe, opcode};

use super::RingDisk;
use super::setup::{RingError, setup_error};

/// What performs the operations of a [`RingDisk`]. The files and the guarantees are the same, so a directory may change between them.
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

impl RingDisk {
    /// Checks that this process may use io_uring, without touching a directory.
    pub fn check_available() -> Result<(), RingError> {
        let ring = match IoUring::new(1) {
            Ok(ring) => ring,
            // This says nothing about io_uring, and is reported when a file cannot be opened.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => {
                return Ok(());
            }
            Err(error) => return Err(setup_error(error)),
        };
        check_ring(&ring)
    }
}

/// A filter may allow only the first of io_uring's three calls, and an old kernel has rings without all our operations.
pub(super) fn check_ring(ring: &IoUring) -> Result<(), RingError> {
    let mut probe = Probe::new();
    match ring.submitter().register_probe(&mut probe) {
        Err(error) if error.raw_os_error() != Some(libc::EINVAL) => return Err(setup_error(error)),
        // This is the newest operation that we use.
        _ if !probe.is_supported(opcode::UnlinkAt::CODE) => {
            return Err(RingError::Missing { source: io::Error::from_raw_os_error(libc::EOPNOTSUPP) });
        }
        _ => {}
    }
    // SAFETY: nothing is submitted, and no memory is passed.
    unsafe { ring.submitter().enter::<libc::sigset_t>(0, 0, 0, None) }.map(drop).map_err(setup_error)
}
