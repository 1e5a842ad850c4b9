//! Nonblocking TCP sockets on a core's executor.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::{AsyncRead, AsyncWrite, FutureExt};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, SocketFlags};
use socket2::{Domain, SockRef, Socket, Type};

use super::event_loop::{Executor, current};
use super::poller::{Direction, Readiness};

/// A listening or connected TCP socket that a core's executor watches; see `CoreClient::socket`.
///
/// One task at a time may wait to accept or receive, and one to send. Options and addresses are available through [`AsFd`].
pub struct AsyncSocket {
    /// `None` only in [`AsyncSocket::into_fd`].
    fd: Option<OwnedFd>,
    executor: Rc<Executor>,
}

impl AsyncSocket {
    #[doc(hidden)]
    pub fn new(executor: Rc<Executor>, fd: OwnedFd) -> AsyncSocket {
        // If this fails, so does every other call.
        let _ = rustix::io::ioctl_fionbio(&fd, true);
        AsyncSocket { fd: Some(fd), executor }
    }

    /// Accepts a connection.
    pub fn poll_accept(&self, context: &Context<'_>) -> Poll<io::Result<AsyncSocket>> {
        let accept = || rustix::net::accept_with(self, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC);
        self.poll_io(context, Direction::Read, accept)
            .map_ok(|fd| AsyncSocket { fd: Some(fd), executor: self.executor.clone() })
    }

    /// Receives into a buffer that is not empty. Returns 0 at the end of the input.
    pub fn poll_recv(&self, context: &Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.with_readiness(|socket| socket.is_drained) {
            return self.wait(context, Direction::Read);
        }
        let recv = || Ok(rustix::net::recv(self, &mut *buffer, RecvFlags::DONTWAIT)?.0);
        let read = self.poll_io(context, Direction::Read, recv);
        // A short read has emptied a TCP socket, which saves the call that would say so.
        let is_drained = match read {
            Poll::Ready(Ok(count)) => count > 0 && count < buffer.len(),
            Poll::Ready(Err(_)) => false,
            Poll::Pending => true,
        };
        self.with_readiness(|socket| socket.is_drained = is_drained && !socket.reads_short);
        read
    }

    /// Waits until the peer has closed its sending side or reset the connection, even if there is unread input. This counts as
    /// waiting to receive.
    pub fn poll_hang_up(&self, context: &Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(context, Direction::Read, || {
            let events = poll(&mut [PollFd::new(self, PollFlags::RDHUP)], Some(&Timespec::default()))?;
            if events > 0 { Ok(()) } else { Err(Errno::AGAIN) }
        })
    }

    /// Sends a prefix of `bytes` and returns its length.
    pub fn poll_send(&self, context: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send_vectored(context, &[IoSlice::new(bytes)])
    }

    /// The same for up to 1,024 slices.
    #[doc(hidden)]
    pub fn poll_send_vectored(
        &self,
        context: &Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, || send_slices(self.as_fd(), slices))
    }

    /// Calls `write`, and waits for room in the socket if it fails with `EAGAIN`.
    #[doc(hidden)]
    pub fn poll_write_with<T>(
        &self,
        context: &Context<'_>,
        write: impl FnMut() -> Result<T, Errno>,
    ) -> Poll<io::Result<T>> {
        self.poll_io(context, Direction::Write, write)
    }

    /// Takes the socket off this core. It stays nonblocking.
    pub fn into_fd(mut self) -> OwnedFd {
        self.executor.poller.forget(self.as_fd());
        self.fd.take().expect("only this function takes it")
    }

    /// For an eventfd: waits for a signal since the last call. Each signal is an edge, so the counter is never read.
    #[doc(hidden)]
    pub async fn signalled(&self) -> io::Result<()> {
        poll_fn(|context| {
            if self.with_readiness(|event| std::mem::replace(&mut event.is_drained, true)) {
                return self.wait(context, Direction::Read);
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    fn poll_io<T>(
        &self,
        context: &Context<'_>,
        direction: Direction,
        call: impl FnMut() -> Result<T, Errno>,
    ) -> Poll<io::Result<T>> {
        match retry_on_intr(call) {
            Err(Errno::AGAIN) => self.wait(context, direction),
            result => Poll::Ready(result.map_err(io::Error::from)),
        }
    }

    /// Has the socket's next event wake the current task.
    fn wait<T>(&self, context: &Context<'_>, direction: Direction) -> Poll<io::Result<T>> {
        self.executor.poller.wait(self.as_fd(), direction, context.waker())?;
        Poll::Pending
    }

    fn with_readiness<T>(&self, call: impl FnOnce(&mut Readiness) -> T) -> T {
        self.executor.poller.with_readiness(self.as_fd(), call)
    }
}

/// Sends a prefix of `slices` without waiting, and returns its length.
pub fn send_slices(socket: BorrowedFd<'_>, slices: &[IoSlice<'_>]) -> Result<usize, Errno> {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    retry_on_intr(|| match slices {
        [bytes] => rustix::net::send(socket, bytes, flags),
        _ => rustix::net::sendmsg(socket, slices, &mut SendAncillaryBuffer::default(), flags),
    })
}

/// Opens a TCP connection.
pub async fn connect(address: SocketAddr, timeout: Duration) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    let socket = AsyncSocket::new(current(), socket.into());
    match rustix::net::connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    let connected = poll_fn(|context| {
        let state = SockRef::from(&socket);
        match state.take_error()? {
            Some(error) => Poll::Ready(Err(error)),
            None if state.peer_addr().is_ok() => Poll::Ready(Ok(())),
            None => socket.wait(context, Direction::Write),
        }
    });
    let too_long = async {
        super::sleep(timeout).await;
        Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))
    };
    connected.or(too_long).await?;
    Ok(socket.into_fd())
}

impl AsFd for AsyncSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_ref().expect("only `into_fd` takes it").as_fd()
    }
}

impl AsyncRead for AsyncSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if buffer.is_empty() { Poll::Ready(Ok(0)) } else { self.poll_recv(context, buffer) }
    }
}

impl AsyncWrite for AsyncSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(rustix::net::shutdown(&*self, Shutdown::Write)?))
    }
}

impl std::fmt::Debug for AsyncSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AsyncSocket").field(&self.as_fd()).finish()
    }
}

impl Drop for AsyncSocket {
    fn drop(&mut self) {
        if let Some(fd) = &self.fd {
            self.executor.poller.forget(fd.as_fd());
        }
    }
}
