//! TCP's retransmission timeout on connections between nodes.
//!
//! Linux waits at least 200 ms before it sends a lost segment again. That is longer than an election timeout of the `lan` preset, so a few
//! lost packets would cost every group its leader. From Linux 6.15 on a socket can have a lower minimum. TCP still adds the round-trip time
//! that it measures. Older kernels refuse the options; there a route can set the same (`ip route change ... rto_min 10ms`).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// From `linux/tcp.h`.
const TCP_RTO_MIN_US: libc::c_int = 45;
const TCP_DELACK_MAX_US: libc::c_int = 46;

/// A segment can be sent this often within an election timeout.
const ATTEMPTS: u32 = 20;
/// The kernel's own minimum, and the most that it accepts.
const RTO_MIN_DEFAULT: Duration = Duration::from_millis(200);

/// Makes a connection recover from packet loss well within an election timeout, where the kernel allows it.
pub(super) fn shorten_timeout(socket: BorrowedFd<'_>, election_base: Duration) {
    let mut timeout = (election_base / ATTEMPTS).max(Duration::from_millis(1));
    while timeout < RTO_MIN_DEFAULT {
        match set_micros(socket, TCP_RTO_MIN_US, timeout) {
            // Less than two ticks of the kernel's clock.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => timeout *= 2,
            Err(_) => return,
            Ok(()) => {
                // A delayed acknowledgement must not look like a loss.
                let _ = set_micros(socket, TCP_DELACK_MAX_US, timeout);
                return;
            }
        }
    }
}

fn set_micros(socket: BorrowedFd<'_>, option: libc::c_int, time: Duration) -> io::Result<()> {
    let micros = libc::c_int::try_from(time.as_micros()).unwrap_or(libc::c_int::MAX);
    let (value, len) = ((&raw const micros).cast(), size_of_val(&micros) as libc::socklen_t);
    // SAFETY: the descriptor is open, and the pointer is valid for `len` bytes during the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, option, value, len) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
