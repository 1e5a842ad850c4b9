//! TCP's retransmission timeout on connections between nodes.
//!
//! Linux waits at least 200 ms before retransmitting a lost segment. That exceeds the `lan` preset's election
//! timeout, so a few lost packets would cost every group its leader. Since Linux 6.15, a socket can set a
//! lower minimum; TCP still adds the measured round-trip time. Older kernels refuse these options, but a
//! route can set the same minimum (`ip route change ... rto_min 10ms`).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// From `linux/tcp.h`.
const TCP_RTO_MIN_US: libc::c_int = 45;
const TCP_DELACK_MAX_US: libc::c_int = 46;

/// How many transmissions of a segment should fit in one election timeout.
const ATTEMPTS: u32 = 20;
/// The kernel's own minimum, and the most that it accepts.
const RTO_MIN_DEFAULT: Duration = Duration::from_millis(200);

/// Makes a connection recover from packet loss well within an election timeout, where the kernel allows it.
pub(crate) fn shorten_timeout(socket: BorrowedFd<'_>, election_base: Duration) {
    set_timeouts(election_base, |option, time| set_micros(socket, option, time));
}

/// Finds a timeout that the kernel accepts. `set` sets one socket option.
fn set_timeouts(election_base: Duration, mut set: impl FnMut(libc::c_int, Duration) -> io::Result<()>) {
    let mut timeout = (election_base / ATTEMPTS).max(Duration::from_millis(1));
    while timeout < RTO_MIN_DEFAULT {
        match set(TCP_RTO_MIN_US, timeout) {
            // The kernel refuses values below two ticks of its clock.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => timeout *= 2,
            Err(_) => return,
            Ok(()) => {
                // A delayed acknowledgement must not look like a loss.
                let _ = set(TCP_DELACK_MAX_US, timeout);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The options tried, in milliseconds, on a kernel that fails with `errno` below `min_ms`.
    fn attempts(election_ms: u64, min_ms: u128, errno: i32) -> Vec<(libc::c_int, u128)> {
        let mut attempts = Vec::new();
        set_timeouts(Duration::from_millis(election_ms), |option, time| {
            attempts.push((option, time.as_millis()));
            if time.as_millis() < min_ms { Err(io::Error::from_raw_os_error(errno)) } else { Ok(()) }
        });
        attempts
    }

    #[test]
    fn timeouts_are_a_twentieth_of_election_timeout_with_1_ms_floor() {
        assert_eq!(attempts(200, 0, libc::EINVAL), [(TCP_RTO_MIN_US, 10), (TCP_DELACK_MAX_US, 10)]);
        assert_eq!(attempts(0, 0, libc::EINVAL), [(TCP_RTO_MIN_US, 1), (TCP_DELACK_MAX_US, 1)]);
    }

    #[test]
    fn a_timeout_below_the_kernels_resolution_doubles_until_accepted() {
        assert_eq!(
            attempts(100, 20, libc::EINVAL),
            [(TCP_RTO_MIN_US, 5), (TCP_RTO_MIN_US, 10), (TCP_RTO_MIN_US, 20), (TCP_DELACK_MAX_US, 20)]
        );
    }

    #[test]
    fn only_timeouts_below_the_kernels_default_are_tried() {
        assert!(attempts(4_000, 0, libc::EINVAL).is_empty());
        assert_eq!(attempts(1_000, u128::MAX, libc::EINVAL), [(TCP_RTO_MIN_US, 50), (TCP_RTO_MIN_US, 100)]);
    }

    #[test]
    fn unsupported_socket_option_is_tried_once() {
        assert_eq!(attempts(200, u128::MAX, libc::ENOPROTOOPT), [(TCP_RTO_MIN_US, 10)]);
    }
}
