//! A client's socket, with or without TLS. One task may read while another writes.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncWrite};
use logdrive::runtime::AsyncSocket;
use logdrive_tls::Session;

use crate::net::tls::Encryption;

pub(super) struct Stream {
    pub(super) socket: AsyncSocket,
    pub(super) tls: RefCell<Option<Box<Tls>>>,
}

pub(super) struct Tls {
    encryption: Encryption,
    /// Plaintext, of which `taken` bytes were read.
    plain: Vec<u8>,
    taken: usize,
}

impl Stream {
    pub(super) fn new(socket: AsyncSocket) -> Stream {
        Stream { socket, tls: RefCell::new(None) }
    }

    pub(super) fn start_tls(&self, session: Session) -> io::Result<()> {
        let mut tls = Box::new(Tls { encryption: Encryption::new(session), plain: Vec::new(), taken: 0 });
        // The first requests often arrive with the end of the handshake.
        tls.encryption.decrypt(&[], &mut tls.plain)?;
        self.tls.replace(Some(tls));
        Ok(())
    }

    /// Reads from the socket at most once. Fails with `QuotaExceeded` if a client that `is_pending` has sent too many records.
    pub(super) fn poll_read(
        &self,
        context: &Context<'_>,
        buffer: &mut [u8],
        is_pending: bool,
    ) -> Poll<io::Result<usize>> {
        let mut tls = self.tls.borrow_mut();
        let Some(Tls { encryption, plain, taken }) = tls.as_deref_mut() else {
            return self.socket.poll_recv(context, buffer);
        };
        if plain.is_empty() && !encryption.is_closed() {
            let count = ready!(self.socket.poll_recv(context, buffer))?;
            if is_pending && !encryption.charge_pending(count) {
                return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
            }
            encryption.decrypt(&buffer[..count], plain)?;
            if count > 0 && plain.is_empty() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        let count = buffer.len().min(plain.len() - *taken);
        buffer[..count].copy_from_slice(&plain[*taken..][..count]);
        *taken += count;
        if *taken == plain.len() {
            *taken = 0;
            plain.clear();
            plain.shrink_to(buffer.len());
        }
        Poll::Ready(Ok(count))
    }

    /// Sends a prefix of `bytes`, and returns its length.
    pub(super) async fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        poll_fn(|context| {
            let send = |bytes: &[u8]| self.socket.poll_send(context, bytes);
            match self.tls.borrow_mut().as_deref_mut() {
                Some(tls) => tls.encryption.poll_send(bytes, send),
                None => send(bytes),
            }
        })
        .await
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.tls.get_mut().iter_mut().for_each(|tls| tls.encryption.close(&self.socket));
    }
}

/// The socket itself, for the handshake.
pub(super) struct Raw<'a>(pub(super) &'a AsyncSocket);

impl AsyncRead for Raw<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(context, buffer)
    }
}

impl AsyncWrite for Raw<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.poll_send(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(rustix::net::shutdown(self.0, rustix::net::Shutdown::Write)?))
    }
}
