//! The connections to peer cores: writing what a turn produced, reading frames in place.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use logdrive_shard::NodeId;
use logdrive_wal::Disk;
use rustix::io::Errno;
use rustix::net::{SendFlags, send};

use crate::api::StateMachine;
use crate::core::{Core, CoreId, Event, LinkId};
use crate::wire::news::News;
use crate::wire::{FRAME_BYTES_MAX, FrameError, HEADER_LEN, HandshakeError, frame_len};

use super::cell::CoreCell;
use super::connect::Connector;
use super::connection::Connection;
use super::identity::LearnError;
use super::news;
use super::notify::{Notify, yield_once};

/// One link: a connection after its handshake.
pub(crate) struct Link {
    pub(crate) id: LinkId,
    pub(crate) connection: Connection,
    /// The other end.
    pub(crate) peer: (NodeId, CoreId),
    pub(crate) version: u16,
    /// The peer takes [`News`] between frames.
    pub(crate) hears_news: bool,
    /// The newest that the peer was not told: it goes before further frames.
    news: RefCell<Option<Rc<[u8]>>>,
    out: RefCell<Vec<u8>>,
    sent: Cell<usize>,
    /// The socket is full: the writer task waits, the core's builder collects.
    blocked: Cell<bool>,
    closed: Cell<bool>,
    /// Whatever the peer sends is taken at once. Not so while the core has too much to do.
    is_listening: Cell<bool>,
    write_wanted: Notify,
}

/// A write buffer that grew beyond this gives the memory back.
pub(super) const OUT_KEEP_BYTES: usize = 4 << 20;

impl Link {
    pub(crate) fn new(
        id: LinkId,
        connection: Connection,
        peer: (NodeId, CoreId),
        version: u16,
        hears_news: bool,
    ) -> Link {
        Link {
            id,
            connection,
            peer,
            version,
            hears_news,
            news: RefCell::default(),
            out: RefCell::default(),
            sent: Cell::new(0),
            blocked: Cell::new(false),
            closed: Cell::new(false),
            is_listening: Cell::new(false),
            write_wanted: Notify::default(),
        }
    }

    pub(crate) fn close(&self) {
        if !self.closed.replace(true) {
            self.connection.shut();
        }
    }

    /// Sends an encoded [`News`], in the place of one that could not be sent yet.
    pub(crate) fn tell(&self, news: Rc<[u8]>) {
        *self.news.borrow_mut() = Some(news);
        if !self.blocked.get() && !self.closed.get() {
            self.take_news();
            self.send_now();
        }
    }

    fn take_news(&self) {
        if let Some(news) = self.news.take() {
            self.out.borrow_mut().extend_from_slice(&news);
        }
    }

    /// Sends what `out` holds without waiting. The link is not blocked, so all of it is new plaintext.
    fn send_now(&self) {
        let mut out = self.out.borrow_mut();
        if self.connection.encrypt(&mut out).is_err() {
            return self.close();
        }
        while self.sent.get() < out.len() {
            let rest = &out[self.sent.get()..];
            match send(&self.connection.socket, rest, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Ok(sent) => self.sent.set(self.sent.get() + sent),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.blocked.set(true);
                    self.write_wanted.notify();
                    return;
                }
                Err(_) => {
                    // The reader finds the same error and ends the link.
                    self.close();
                    break;
                }
            }
        }
        self.sent.set(0);
        out.clear();
        if out.capacity() > OUT_KEEP_BYTES {
            out.shrink_to(OUT_KEEP_BYTES);
        }
    }

    /// Waits until what `out` holds is sent. For the writer task.
    async fn send_rest(&self) -> io::Result<()> {
        poll_fn(|context| {
            let mut out = self.out.borrow_mut();
            while self.sent.get() < out.len() {
                match self.connection.poll_write(context, &out[self.sent.get()..]) {
                    Poll::Ready(Ok(sent)) => self.sent.set(self.sent.get() + sent),
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => return Poll::Pending,
                }
            }
            self.sent.set(0);
            out.clear();
            Poll::Ready(Ok(()))
        })
        .await
    }
}

/// The links of a core, by their dense numbers.
#[derive(Default)]
pub(crate) struct Links {
    links: RefCell<Vec<Option<Rc<Link>>>>,
}

impl Links {
    pub(crate) fn get(&self, id: LinkId) -> Option<Rc<Link>> {
        self.links.borrow().get(usize::from(id.0)).cloned().flatten()
    }

    /// Puts a link in its place and returns the one that was there.
    pub(crate) fn put(&self, link: Rc<Link>) -> Option<Rc<Link>> {
        let mut links = self.links.borrow_mut();
        let index = usize::from(link.id.0);
        if index >= links.len() {
            links.resize_with(index + 1, || None);
        }
        links[index].replace(link)
    }

    /// Removes a link if it is the one in its place.
    pub(crate) fn remove(&self, link: &Rc<Link>) -> bool {
        let mut links = self.links.borrow_mut();
        match links.get_mut(usize::from(link.id.0)) {
            Some(place) if place.as_ref().is_some_and(|there| Rc::ptr_eq(there, link)) => {
                *place = None;
                true
            }
            _ => false,
        }
    }

    pub(crate) fn all(&self) -> Vec<Rc<Link>> {
        self.links.borrow().iter().flatten().cloned().collect()
    }

    pub(crate) fn close_all(&self) {
        for link in self.links.borrow().iter().flatten() {
            link.close();
        }
    }

    /// Sends what the core has for a link. True if the socket was full.
    pub(crate) fn flush<D: Disk, M: StateMachine>(&self, id: LinkId, core: &mut Core<D, M>) -> bool {
        let links = self.links.borrow();
        let Some(Some(link)) = links.get(usize::from(id.0)) else { return false };
        if link.blocked.get() || link.closed.get() {
            return false;
        }
        link.take_news();
        while core.take_frames(id, &mut link.out.borrow_mut()) {}
        link.send_now();
        link.blocked.get()
    }
}

/// Runs a link until its connection ends.
pub(crate) async fn run_link<M: StateMachine>(
    cell: &CoreCell<M>,
    connector: &Connector,
    link: &Link,
) -> LinkEnd {
    let run = futures_lite::future::or(read_link(cell, connector, link), write_link(cell, link));
    let election_base = cell.base.node.settings.core.shard.election_base;
    super::retransmit::shorten_timeout(std::os::fd::AsFd::as_fd(&link.connection.socket), election_base);
    let silence = election_base.max(SILENCE_MIN);
    futures_lite::future::or(run, watch_silence(link, silence)).await
}

/// A silence counts when so many looks in a row found one. A process that stood still itself has looked once.
const LOOKS: u32 = 4;
/// The shortest silence that ends a connection.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// Ends a connection on which nothing came for an election timeout, although the peer sends pulses all the time. After an interruption TCP
/// waits as long again as it took, up to minutes, before it tries the connection; a new one is there at once.
async fn watch_silence(link: &Link, silence: Duration) -> LinkEnd {
    let (mut before, mut silent) = (0, 0);
    while silent < LOOKS {
        glommio::timer::sleep(silence / LOOKS).await;
        // Bytes, not pulses: a large frame takes its time on a slow way.
        let received = link.connection.received_bytes();
        silent = if received == before && link.is_listening.get() { silent + 1 } else { 0 };
        before = received;
    }
    LinkEnd::Silent { silence }
}

/// Finishes writes that did not fit into the socket at once.
async fn write_link<M: StateMachine>(cell: &CoreCell<M>, link: &Link) -> LinkEnd {
    loop {
        link.write_wanted.notified().await;
        if !link.blocked.get() {
            continue;
        }
        if let Err(error) = link.send_rest().await {
            return LinkEnd::Io(error);
        }
        link.blocked.set(false);
        // What the core's builder collected meanwhile goes out with a turn.
        cell.base.turn.notify();
    }
}

/// Why a link ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkEnd {
    #[error("the peer closed the connection")]
    Closed,
    #[error("the connection is plain, and TLS is required now")]
    TlsRequired,
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("nothing was heard for {} ms", silence.as_millis())]
    Silent { silence: Duration },
    #[error("the peer sent garbage: {0}")]
    Garbage(#[from] Garbage),
    #[error("{0}")]
    NotLearned(#[from] LearnError),
}

/// Bytes that are nothing a peer says.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Garbage {
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    News(#[from] HandshakeError),
}

/// What a peer sent.
enum Message<'a> {
    Frame(&'a [u8]),
    News(News),
}

/// Reads frames and gives them to the core, until the connection ends.
async fn read_link<M: StateMachine>(cell: &CoreCell<M>, connector: &Connector, link: &Link) -> LinkEnd {
    let mut buffer = ReadBuffer::new();
    let mut without_pause = 0;
    loop {
        cell.admitted().await;
        link.is_listening.set(true);
        let read = link.connection.read(buffer.free()).await;
        link.is_listening.set(false);
        let read = match read {
            Ok(0) => return LinkEnd::Closed,
            Ok(read) => read,
            Err(error) => return LinkEnd::Io(error),
        };
        if link.closed.get() {
            return LinkEnd::Closed;
        }
        buffer.filled(read);
        loop {
            let news = match buffer.message(link.version) {
                Ok(Some(Message::Frame(bytes))) => {
                    if let Err(error) = cell.input(Event::Frame { link: link.id, bytes }) {
                        return LinkEnd::Garbage(error.into());
                    }
                    continue;
                }
                Ok(Some(Message::News(news))) => news,
                Ok(None) => break,
                Err(error) => return LinkEnd::Garbage(error),
            };
            // What follows may need the level that was told.
            if let Err(error) = news::learn(cell, connector, link.peer.0, news).await {
                return LinkEnd::NotLearned(error);
            }
        }
        // A sender faster than this core must not keep the turn from running.
        without_pause += read;
        if without_pause >= READ_AT_ONCE {
            without_pause = 0;
            yield_once().await;
        }
    }
}

/// Bytes read from one link before others get their turn.
const READ_AT_ONCE: usize = 1 << 20;

/// Bytes of a link that are not handled yet; frames are handed out in place. Grows to the largest frame, and shrinks back
/// when large frames no longer come.
struct ReadBuffer {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
    /// Times that all was handled since a large frame came.
    calm: u32,
}

impl ReadBuffer {
    const BASE: usize = 256 << 10;
    /// Less room than this at the end is not worth a system call.
    const LOW: usize = 32 << 10;
    /// `calm` at which a grown buffer gives its memory back.
    const CALM: u32 = 1000;

    fn new() -> ReadBuffer {
        ReadBuffer { bytes: vec![0; ReadBuffer::BASE], start: 0, end: 0, calm: 0 }
    }

    /// Where to read to; never empty.
    fn free(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            self.calm += 1;
            if self.calm >= ReadBuffer::CALM {
                self.calm = 0;
                self.bytes.truncate(ReadBuffer::BASE);
                self.bytes.shrink_to_fit();
            }
        } else if self.bytes.len() - self.end < ReadBuffer::LOW {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }

    fn filled(&mut self, count: usize) {
        self.end += count;
    }

    /// The next whole message, or `None` if more bytes are needed; then there is room for them.
    fn message(&mut self, version: u16) -> Result<Option<Message<'_>>, Garbage> {
        let begun = &self.bytes[self.start..self.end];
        let (len, is_news) = match News::len(begun) {
            Some(len) => (len?, true),
            None if begun.len() < HEADER_LEN => return Ok(None),
            None => (frame_len(begun, version)?, false),
        };
        assert!(len <= FRAME_BYTES_MAX, "both kinds are bounded");
        if begun.len() < len {
            self.make_room(len);
            return Ok(None);
        }
        let message = self.start..self.start + len;
        self.start += len;
        let message = &self.bytes[message];
        Ok(Some(if is_news { Message::News(News::decode(message)?) } else { Message::Frame(message) }))
    }

    /// A frame of `len` bytes fits behind `start`, with room to read on.
    fn make_room(&mut self, len: usize) {
        if len > ReadBuffer::BASE {
            self.calm = 0;
        }
        if self.start + len > self.bytes.len() {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if len + ReadBuffer::LOW > self.bytes.len() {
                self.bytes.resize(len + ReadBuffer::LOW, 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FrameBuilder, Pulse, VERSION_MAX};

    fn frame(pulse: u64) -> Vec<u8> {
        let mut builder = FrameBuilder::new();
        builder.pulse(Pulse {
            seq: pulse,
            echo: 0,
            healthy: true,
            full: false,
            drained: false,
            support_epoch: 1,
            promise_ms: 0,
            durable_end: 0,
        });
        let mut out = Vec::new();
        builder.finish(1, VERSION_MAX, &mut out);
        out
    }

    fn news(level: u16) -> Vec<u8> {
        let mut out = Vec::new();
        News { level, ..News::default() }.encode(&mut out);
        out
    }

    fn feed(buffer: &mut ReadBuffer, mut bytes: &[u8], step: usize) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let free = buffer.free();
            let count = step.min(bytes.len()).min(free.len());
            free[..count].copy_from_slice(&bytes[..count]);
            buffer.filled(count);
            bytes = &bytes[count..];
            while let Some(message) = buffer.message(VERSION_MAX).unwrap() {
                frames.push(match message {
                    Message::Frame(frame) => frame.to_vec(),
                    Message::News(told) => news(told.level),
                });
            }
        }
        frames
    }

    #[test]
    fn frames_come_out_whole_however_the_bytes_arrive() {
        let sent: Vec<Vec<u8>> = (0..200).flat_map(|n| [frame(n), news(n as u16)]).collect();
        let bytes = sent.concat();
        for step in [1, 7, HEADER_LEN, 1000, bytes.len()] {
            assert_eq!(feed(&mut ReadBuffer::new(), &bytes, step), sent, "step {step}");
        }
    }

    #[test]
    fn the_buffer_never_runs_out_of_room_in_the_middle_of_a_frame() {
        // Frames that do not divide the buffer, many times its size.
        let sent: Vec<Vec<u8>> = (0..20_000).map(frame).collect();
        let mut buffer = ReadBuffer::new();
        assert_eq!(feed(&mut buffer, &sent.concat(), 100_000), sent);
        // A large frame makes it grow; much later it is small again.
        buffer.make_room(1 << 20);
        assert!(buffer.bytes.len() > 1 << 20);
        for _ in 0..ReadBuffer::CALM {
            buffer.free();
        }
        assert_eq!(buffer.bytes.len(), ReadBuffer::BASE);
    }

    #[test]
    fn garbage_is_an_error() {
        let mut buffer = ReadBuffer::new();
        buffer.free()[..HEADER_LEN].fill(0x55);
        buffer.filled(HEADER_LEN);
        assert!(buffer.message(VERSION_MAX).is_err());
    }
}
