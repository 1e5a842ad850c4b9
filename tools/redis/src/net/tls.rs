//! TLS between a client's socket and the frontend.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncWrite};
use logdrive::runtime::AsyncSocket;
use logdrive_port::net::tls::Encryption;
use logdrive_port::security::admission::{self, Transport};
use logdrive_shard::Moment;

use super::{Server, ServerState, Stopping, set_waker};

impl ServerState {
    /// Decrypts the first `count` bytes of the input buffer for the frontend. Returns false if the connection is broken.
    pub(super) fn on_records(&mut self, now: Moment, key: u32, count: usize) -> bool {
        let Some(tls) = self.sockets[key as usize].as_mut().and_then(|socket| socket.tls.as_mut()) else {
            return false;
        };
        if self.frontend.is_pending(key) && !tls.charge_pending(count) {
            self.frontend.reject(now, key, admission::SENT_TOO_MUCH);
            return false;
        }
        self.decrypted.clear();
        let is_valid = tls.decrypt(&self.input[..count], &mut self.decrypted).is_ok();
        if is_valid {
            self.frontend.on_input(now, key, &self.decrypted);
        }
        is_valid
    }
}

impl Server {
    /// Runs the handshake that began with `received`. Returns whether the connection stays open.
    pub(super) async fn handshake(&self, key: u32, received: Vec<u8>) -> bool {
        let given_up = poll_fn(|context| {
            let ServerState { sockets, frontend, stopping, .. } = &mut *self.state.borrow_mut();
            match &mut sockets[key as usize] {
                Some(socket) if *stopping == Stopping::No && !frontend.is_finished(key) => {
                    set_waker(&mut socket.waker, context);
                    Poll::Pending
                }
                _ => Poll::Ready(None),
            }
        });
        let handshake =
            async { Some(self.security.accept(&mut SharedSocket { server: self, key }, received).await) };
        let Some(result) = futures_lite::future::or(given_up, handshake).await else { return false };
        let (now, mut state) = (self.now(), self.state.borrow_mut());
        let session = match result {
            Ok(session) => session,
            Err(error) => {
                state.frontend.reject(now, key, &error.to_string());
                return false;
            }
        };
        let Some(socket) = &mut state.sockets[key as usize] else { return false };
        socket.tls = Some(Box::new(Encryption::new(session)));
        // The first requests often arrive with the end of the handshake.
        let continues =
            state.frontend.on_transport(now, key, Transport::Tls) && state.on_records(now, key, 0);
        state.flush(now);
        continues
    }
}

/// A socket that stays in the server's table and is borrowed for each call.
struct SharedSocket<'a> {
    server: &'a Server,
    key: u32,
}

impl SharedSocket<'_> {
    fn with<T>(&self, call: impl FnOnce(&AsyncSocket) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match &self.server.state.borrow().sockets[self.key as usize] {
            Some(socket) => call(&socket.stream),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncRead for SharedSocket<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_recv(context, buffer))
    }
}

impl AsyncWrite for SharedSocket<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_send(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| Poll::Ready(Ok(rustix::net::shutdown(stream, rustix::net::Shutdown::Write)?)))
    }
}
