//! Sends and receives the messages of a connection for forwarded requests.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use super::call::Outcome;
use crate::api::{Busy, Error};
use crate::connection::Connection;
use crate::executor::notify::{Notify, yield_once};
use crate::handshake::HandshakeFailed;
use crate::wire::requests::{Message, REPLY_BYTES_MAX};

/// How often the acceptor sends a pulse.
pub const PULSE_INTERVAL: Duration = Duration::from_millis(100);
pub const QUEUE_FULL: Error = Error::Busy { why: Busy::Queue, retry_after: Duration::from_millis(1) };

/// With this many unsent bytes, a connection takes no more requests.
const UNSENT_BYTES_MAX: usize = 4 << 20;
/// The size of the receive buffer at first.
const READ_BYTES: usize = 64 << 10;
/// A busy connection keeps buffers of up to this size.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The result of a loop that runs until its connection ends.
pub type Ended = Result<Infallible, HandshakeFailed>;

/// A read or write of a [`Duplex`].
pub type IoFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + 'a>>;

/// A connection on which one read and one write can wait at the same time.
pub trait Duplex {
    /// Reads into a buffer that is not empty. Returns 0 at the end.
    fn read<'a>(&'a self, buffer: &'a mut [u8]) -> IoFuture<'a, usize>;
    /// Writes all bytes.
    fn write_all(&self, bytes: Vec<u8>) -> IoFuture<'_, ()>;
    /// Writes all bytes. It may leave an allocation in `bytes` for the next write, with any content.
    fn write_from<'a>(&'a self, bytes: &'a mut Vec<u8>) -> IoFuture<'a, ()> {
        self.write_all(std::mem::take(bytes))
    }
}

impl Duplex for Connection {
    fn read<'a>(&'a self, buffer: &'a mut [u8]) -> IoFuture<'a, usize> {
        Box::pin(Connection::read(self, buffer))
    }

    fn write_all(&self, bytes: Vec<u8>) -> IoFuture<'_, ()> {
        Box::pin(Connection::write_all(self, bytes))
    }

    fn write_from<'a>(&'a self, bytes: &'a mut Vec<u8>) -> IoFuture<'a, ()> {
        Box::pin(Connection::write_from(self, bytes))
    }
}

/// Unsent messages. All that are queued before the writer runs share one write.
pub struct Outbox<Trace = ()> {
    bytes: RefCell<Vec<u8>>,
    queued: Notify,
    /// The size of the write in progress.
    writing_bytes: Cell<usize>,
    /// Those of the answers that are not written yet, in order.
    pub traces: RefCell<Vec<Trace>>,
}

impl<Trace> Default for Outbox<Trace> {
    fn default() -> Outbox<Trace> {
        let (bytes, queued, writing_bytes, traces) = Default::default();
        Outbox { bytes, queued, writing_bytes, traces }
    }
}

impl<Trace> Outbox<Trace> {
    pub fn push(&self, message: &Message, data: &[u8]) {
        message.encode(data, &mut self.bytes.borrow_mut());
        self.queued.notify();
    }

    pub fn push_answer(&self, id: u64, outcome: Outcome<'_>) {
        let error = match outcome {
            Ok((_, reply)) if reply.len() > REPLY_BYTES_MAX => {
                Error::ReplyTooLarge { bytes: reply.len() as u64, limit: REPLY_BYTES_MAX as u64 }
            }
            Ok((index, reply)) => return self.push(&Message::Answer { id, index }, reply),
            Err(error) => error,
        };
        self.push(&Message::Failure { id, error }, &[]);
    }

    pub fn is_full(&self) -> bool {
        self.bytes.borrow().len() >= UNSENT_BYTES_MAX
    }

    pub fn held_bytes(&self) -> usize {
        self.bytes.borrow().len() + self.writing_bytes.get()
    }

    pub fn clear(&self) {
        self.bytes.take();
    }

    pub async fn write_to(&self, connection: &dyn Duplex, on_written: impl Fn(Trace)) -> Ended {
        let (mut bytes, mut usual_bytes) = (Vec::new(), 0);
        loop {
            self.queued.notified().await;
            std::mem::swap(&mut bytes, &mut *self.bytes.borrow_mut());
            usual_bytes = bytes.len().max(usual_bytes / 8 * 7).min(KEPT_BYTES_MAX);
            self.writing_bytes.set(bytes.len());
            let traced = self.traces.borrow().len();
            connection.write_from(&mut bytes).await?;
            bytes.clear();
            if bytes.capacity() > (4 * usual_bytes).min(2 * KEPT_BYTES_MAX) {
                bytes = Vec::with_capacity(usual_bytes);
            }
            self.traces.borrow_mut().drain(..traced).for_each(&on_written);
            self.writing_bytes.set(0);
        }
    }
}

/// Passes each received message and its data to `handle`. After each read, `on_unread` gets the size of the incomplete message.
pub async fn read_from(
    connection: &dyn Duplex,
    on_unread: impl Fn(usize) -> Result<(), HandshakeFailed>,
    mut handle: impl AsyncFnMut(Message, &[u8]) -> Result<(), HandshakeFailed>,
) -> Ended {
    let (mut buffer, mut end) = (vec![0; READ_BYTES], 0);
    loop {
        match connection.read(&mut buffer[end..]).await? {
            0 => return Err(HandshakeFailed::Io(io::ErrorKind::UnexpectedEof.into())),
            count => end += count,
        }
        let (mut taken, was_full) = (0, end == buffer.len());
        while let Some(len) = Message::complete_len(&buffer[taken..end])? {
            let (message, data) = Message::decode(&buffer[taken..][..len])?;
            handle(message, data).await?;
            taken += len;
        }
        if taken > 0 {
            buffer.copy_within(taken..end, 0);
            end -= taken;
        }
        on_unread(end)?;
        if was_full && (taken == 0 || buffer.len() < KEPT_BYTES_MAX) {
            // It grows with the bytes that have arrived, whatever length a header announces.
            buffer.resize(buffer.len() + buffer.len().min(KEPT_BYTES_MAX), 0);
        } else if taken > 0 && end < KEPT_BYTES_MAX {
            buffer.truncate(KEPT_BYTES_MAX);
            buffer.shrink_to_fit();
        }
        // A fast sender must not keep the turn from running.
        yield_once().await;
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::LogIndex;

    use super::*;

    #[test]
    fn slow_peer_loses_no_finished_reply() {
        let (outbox, index) = (<Outbox>::default(), LogIndex(7));
        let reply = vec![0; 16 << 20];
        (0..4).for_each(|id| outbox.push_answer(id, Ok((index, &reply))));
        let bytes = outbox.bytes.take();
        let mut rest = &bytes[..];
        for id in 0..4 {
            let message = rest.split_off(..Message::complete_len(rest).unwrap().unwrap()).unwrap();
            let expected = Message::Answer { id, index };
            assert_eq!(Message::decode(message).unwrap().0, expected);
        }
    }
}

#[cfg(test)]
#[path = "channel_tests.rs"]
mod buffer_tests;
