//! What is asked of a client's socket beside reading.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::task::Poll;
use std::time::Duration;

use glommio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{SendFlags, sockopt};
use rustix::process::{Resource, getrlimit};

use crate::redis::frontend::Presence;

/// A client that says nothing for so long is asked whether it is there, and that so often in these intervals. As Redis does.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(100);
const KEEPALIVE_PROBES: u32 = 3;

/// Open files that are left when nobody is let in any more, whoever has the others.
const FILES_LEFT_MIN: u64 = 32;

/// Runs `ask` with the socket's descriptor.
fn with<T>(stream: &TcpStream, ask: impl FnOnce(BorrowedFd<'_>) -> T) -> T {
    // SAFETY: the descriptor belongs to `stream`, which outlives this borrow of it.
    ask(unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) })
}

/// Sets up a new connection. What fails here is no reason to refuse a client.
pub(crate) fn prepare(stream: &TcpStream) {
    // Without it answers wait for the client's delayed acknowledgements.
    let _ = stream.set_nodelay(true);
    // Machines that vanish close nothing: their connections would stay for ever.
    let _ = with(stream, |fd| {
        sockopt::set_socket_keepalive(fd, true)?;
        sockopt::set_tcp_keepidle(fd, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(fd, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(fd, KEEPALIVE_PROBES)
    });
}

/// Whether a new connection beside so many others leaves fewer than `reserved` open files for everything else, or hardly any at all. (A new
/// descriptor is the lowest that is free, so its number says how many are in use at least.)
pub(crate) fn takes_reserved_file(stream: &TcpStream, others: u64, reserved: u32) -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    others + u64::from(reserved) >= limit || stream.as_raw_fd() as u64 + FILES_LEFT_MIN >= limit
}

/// Sends what fits into the socket's buffer. `Pending` if that is full; no waker is registered.
pub(crate) fn send_now(stream: &TcpStream, bytes: &[u8]) -> Poll<io::Result<usize>> {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    match with(stream, |fd| retry_on_intr(|| rustix::net::send(fd, bytes, flags))) {
        Err(Errno::AGAIN) => Poll::Pending,
        result => Poll::Ready(result.map_err(io::Error::from)),
    }
}

/// Whether the client is there. That it has closed more than its input is known only after something was sent to it.
pub(crate) fn presence(stream: &TcpStream) -> Presence {
    let state = look(stream, PollFlags::RDHUP);
    if state.intersects(PollFlags::HUP | PollFlags::ERR) {
        Presence::Gone
    } else if state.contains(PollFlags::RDHUP) {
        Presence::HungUp
    } else {
        Presence::Connected
    }
}

/// Whether there is something to read.
pub(crate) fn has_input(stream: &TcpStream) -> bool {
    look(stream, PollFlags::IN).contains(PollFlags::IN)
}

/// What of `flags`, errors and the end of the connection holds now.
fn look(stream: &TcpStream, flags: PollFlags) -> PollFlags {
    with(stream, |fd| {
        let mut asked = [PollFd::new(&fd, flags)];
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        // It cannot fail but for want of memory, and then nothing is known.
        let _ = poll(&mut asked, Some(&at_once));
        asked[0].revents()
    })
}
