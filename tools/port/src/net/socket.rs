//! Socket options and readiness checks for client connections.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::task::Poll;
use std::time::Duration;

use logdrive::runtime::AsyncSocket;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{SendFlags, SocketAddrAny, getpeername, getsockname, sockopt};
use rustix::process::{Resource, getrlimit};

/// TCP keepalive as in Redis: the idle time before the first probe, and the interval and number of probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(100);
const KEEPALIVE_PROBES: u32 = 3;

/// Clients are always refused when only this many file descriptors remain.
const FILES_LEFT_MIN: u64 = 32;

/// Whether a client is still connected, as seen by polling its socket without reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// There is no sign of a disconnect.
    Connected,
    /// It has closed its sending side, possibly with input still unread. It may be waiting for replies, or it may be gone.
    HungUp,
    /// It has closed the connection.
    Gone,
}

/// Configures a new connection. A failure here is no reason to refuse the client.
pub fn prepare(stream: &AsyncSocket) {
    // Without this, replies wait for the client's delayed ACKs.
    let _ = sockopt::set_tcp_nodelay(stream, true);
    // A machine that disappears never closes its connections.
    let _ = sockopt::set_socket_keepalive(stream, true)
        .and_then(|()| sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE))
        .and_then(|()| sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES));
}

/// The remote and the local address, as text. One that is unknown is empty.
pub fn addresses(stream: &AsyncSocket) -> (String, String) {
    let text = |address: Option<SocketAddrAny>| {
        let address = address.and_then(|address| SocketAddr::try_from(address).ok());
        address.map_or_else(String::new, |address| address.to_string())
    };
    (text(getpeername(stream).ok().flatten()), text(getsockname(stream).ok()))
}

/// Whether a new connection, in addition to `others`, leaves fewer than `reserved` file descriptors for everything else, or
/// almost none at all. The kernel assigns the lowest free descriptor, so its number is a lower bound on those in use.
pub fn takes_reserved_file(stream: &AsyncSocket, others: u64, reserved: u32) -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    others + u64::from(reserved) >= limit || stream.as_fd().as_raw_fd() as u64 + FILES_LEFT_MIN >= limit
}

/// Whether a spare connection may keep its descriptor. They get half of those that other clients always leave.
pub fn is_spare_file(stream: &AsyncSocket) -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    stream.as_fd().as_raw_fd() as u64 + FILES_LEFT_MIN / 2 < limit
}

/// Sends what fits into the socket's buffer. `Pending` if that is full; no waker is registered.
#[inline]
pub fn send_now(stream: &AsyncSocket, bytes: &[u8]) -> Poll<io::Result<usize>> {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    match retry_on_intr(|| rustix::net::send(stream, bytes, flags)) {
        Err(Errno::AGAIN) => Poll::Pending,
        result => Poll::Ready(result.map_err(io::Error::from)),
    }
}

/// Whether the client is connected. A full close can be told from a half-close only after sending something.
pub fn presence(stream: &AsyncSocket) -> Presence {
    let state = poll_now(stream, PollFlags::RDHUP);
    if state.intersects(PollFlags::HUP | PollFlags::ERR) {
        Presence::Gone
    } else if state.contains(PollFlags::RDHUP) {
        Presence::HungUp
    } else {
        Presence::Connected
    }
}

/// Whether there is something to read.
pub fn has_input(stream: &AsyncSocket) -> bool {
    poll_now(stream, PollFlags::IN).contains(PollFlags::IN)
}

/// Polls for `flags`, errors and hang-up without blocking.
fn poll_now(stream: &AsyncSocket, flags: PollFlags) -> PollFlags {
    let mut asked = [PollFd::new(stream, flags)];
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    // This fails only when out of memory, and then reports no events.
    let _ = poll(&mut asked, Some(&at_once));
    asked[0].revents()
}
