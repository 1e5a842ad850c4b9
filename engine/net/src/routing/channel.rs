//! Sends and receives the messages of a connection for forwarded requests.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::time::Duration;

use super::call::Outcome;
use crate::api::{Busy, Completions, Error};
use crate::connection::Connection;
use crate::executor::notify::{Notify, yield_once};
use crate::executor::yield_to_input;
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
/// A write ends with the answer that reaches this size. Its bytes are still in the processor's cache from their checksums, and other
/// connections get their turn before the next.
const WRITE_BYTES: usize = 256 << 10;
/// A shorter reply is cheaper to copy than to send as a slice of its own.
const SLICE_BYTES_MIN: usize = 640;
const _: () = assert!(2 * WRITE_BYTES.div_ceil(SLICE_BYTES_MIN) < libc::UIO_MAXIOV as usize);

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
    /// Whether [`Duplex::write_vectored`] saves a copy.
    fn is_write_vectored(&self) -> bool {
        false
    }
    /// Writes a prefix of the slices, and returns its length. It is called only if the connection `is_write_vectored`.
    fn write_vectored<'a>(&'a self, _slices: &'a [IoSlice<'a>]) -> IoFuture<'a, usize> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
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

    fn is_write_vectored(&self) -> bool {
        self.is_plain()
    }

    fn write_vectored<'a>(&'a self, slices: &'a [IoSlice<'a>]) -> IoFuture<'a, usize> {
        Box::pin(poll_fn(|context| self.socket.poll_send_vectored(context, slices)))
    }
}

/// Unsent messages. All that are queued before the writer runs share one write.
pub struct Outbox<Trace = ()> {
    bytes: RefCell<Vec<u8>>,
    /// They follow `bytes`, and are encoded right before their write.
    answers: RefCell<Completions>,
    queued: Notify,
    /// The size of the write in progress.
    writing_bytes: Cell<usize>,
    /// Those of the answers that are not written yet, in order.
    pub traces: RefCell<Vec<Trace>>,
}

impl<Trace> Default for Outbox<Trace> {
    fn default() -> Outbox<Trace> {
        let (bytes, answers, queued, writing_bytes, traces) = Default::default();
        Outbox { bytes, answers, queued, writing_bytes, traces }
    }
}

impl<Trace> Outbox<Trace> {
    pub fn push(&self, message: &Message, data: &[u8]) {
        message.encode(data, &mut self.bytes.borrow_mut());
        self.queued.notify();
    }

    pub fn push_answer(&self, id: u64, outcome: Outcome<'_>) {
        let (message, data) = message_of(id, outcome);
        self.push(&message, data);
    }

    /// Takes answers whose tokens are their ids, and leaves `answers` empty.
    pub fn push_answers(&self, answers: &mut Completions) {
        self.answers.borrow_mut().append(answers);
        self.queued.notify();
    }

    pub fn is_full(&self) -> bool {
        self.queued_bytes() >= UNSENT_BYTES_MAX
    }

    pub fn held_bytes(&self) -> usize {
        self.queued_bytes() + self.writing_bytes.get()
    }

    pub fn clear(&self) {
        self.bytes.take();
        self.answers.take();
    }

    pub async fn write_to(&self, connection: &dyn Duplex, on_written: impl Fn(Trace)) -> Ended {
        let (mut bytes, mut answers, mut usual_bytes) = (Vec::new(), Completions::default(), 0);
        loop {
            self.queued.notified().await;
            usual_bytes = self.queued_bytes().max(usual_bytes / 8 * 7).min(KEPT_BYTES_MAX);
            std::mem::swap(&mut bytes, &mut *self.bytes.borrow_mut());
            std::mem::swap(&mut answers, &mut *self.answers.borrow_mut());
            let (traced, mut written) = (self.traces.borrow().len(), 0);
            while !bytes.is_empty() || written < answers.len() {
                self.writing_bytes.set(bytes.len() + answers.bytes());
                if written > 0 {
                    yield_to_input().await;
                }
                let count = write_some(connection, &mut bytes, &answers, written).await?;
                bytes.clear();
                answers.release(written..written + count);
                written += count;
            }
            answers.clear();
            answers.trim(8 * usual_bytes);
            if bytes.capacity() > (4 * usual_bytes).min(2 * KEPT_BYTES_MAX) {
                bytes = Vec::with_capacity(usual_bytes);
            }
            self.traces.borrow_mut().drain(..traced).for_each(&on_written);
            self.writing_bytes.set(0);
        }
    }

    fn queued_bytes(&self) -> usize {
        self.bytes.borrow().len() + self.answers.borrow().bytes()
    }
}

fn message_of(id: u64, outcome: Outcome<'_>) -> (Message, &[u8]) {
    let error = match outcome {
        Ok((_, reply)) if reply.len() > REPLY_BYTES_MAX => {
            Error::ReplyTooLarge { bytes: reply.len() as u64, limit: REPLY_BYTES_MAX as u64 }
        }
        Ok((index, reply)) => return (Message::Answer { id, index }, reply),
        Err(error) => error,
    };
    (Message::Failure { id, error }, &[])
}

/// Writes `bytes`, and then answers from the `first` on. Returns their number.
async fn write_some(
    connection: &dyn Duplex,
    bytes: &mut Vec<u8>,
    answers: &Completions,
    first: usize,
) -> io::Result<usize> {
    // The replies that stay where they are, each with its place in `bytes`.
    let (mut lent, mut lent_bytes, mut count) = (Vec::new(), 0, 0);
    let is_vectored = connection.is_write_vectored();
    for (answer, reply) in answers.iter_from(first) {
        let (message, data) = message_of(answer.token, answer.result.map(|index| (index, reply)));
        // Without slices, a huge reply comes last and is copied in pieces.
        if data.len() >= if is_vectored { SLICE_BYTES_MIN } else { WRITE_BYTES } {
            message.encode_head(data, bytes);
            lent.push((bytes.len(), data));
            lent_bytes += data.len();
        } else {
            message.encode(data, bytes);
        }
        count += 1;
        if bytes.len() + lent_bytes >= WRITE_BYTES {
            break;
        }
    }
    if is_vectored && !lent.is_empty() {
        return write_interleaved(connection, bytes, &lent).await.map(|()| count);
    }
    connection.write_from(bytes).await?;
    for piece in lent.iter().flat_map(|(_, reply)| reply.chunks(WRITE_BYTES)) {
        piece.clone_into(bytes);
        connection.write_from(bytes).await?;
    }
    Ok(count)
}

async fn write_interleaved(connection: &dyn Duplex, bytes: &[u8], lent: &[(usize, &[u8])]) -> io::Result<()> {
    let (mut slices, mut start) = (Vec::with_capacity(2 * lent.len() + 1), 0);
    for &(end, reply) in lent {
        slices.extend([&bytes[start..end], reply].map(IoSlice::new));
        start = end;
    }
    slices.push(IoSlice::new(&bytes[start..]));
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match connection.write_vectored(rest).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => IoSlice::advance_slices(&mut rest, count),
        }
    }
    Ok(())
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
