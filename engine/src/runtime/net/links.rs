//! A core's established connections, and the sending of each turn's frames.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;

use logdrive_shard::NodeId;
use rustix::io::Errno;

use super::connection::Connection;
use super::send_buffer::SendBuffer;
use crate::core::ErasedCore;
use crate::ids::{CoreId, LinkId};
use crate::runtime::executor::notify::Notify;
use crate::runtime::executor::send_slices;

/// One link: a connection after its handshake.
pub(crate) struct Link {
    pub(crate) id: LinkId,
    pub(crate) connection: Connection,
    /// The other end.
    pub(crate) peer: (NodeId, CoreId),
    pub(crate) version: u16,
    /// Whether the peer understands gossip between frames.
    pub(crate) accepts_gossip: bool,
    /// The latest unsent gossip. It is sent before any further frames.
    gossip: RefCell<Option<Rc<[u8]>>>,
    out: RefCell<SendBuffer>,
    /// The socket is full. The writer task is waiting, and messages accumulate in the core.
    pub(crate) blocked: Cell<bool>,
    pub(crate) closed: Cell<bool>,
    /// Whether a read is pending on the socket. False while the core pauses the link.
    pub(crate) is_listening: Cell<bool>,
    pub(crate) write_wanted: Notify,
}

impl Link {
    pub(crate) fn new(
        id: LinkId,
        connection: Connection,
        peer: (NodeId, CoreId),
        version: u16,
        accepts_gossip: bool,
    ) -> Link {
        Link {
            id,
            connection,
            peer,
            version,
            accepts_gossip,
            gossip: RefCell::default(),
            out: RefCell::default(),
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

    /// Sends encoded gossip, replacing any that is still unsent.
    pub(crate) fn send_gossip(&self, gossip: Rc<[u8]>) {
        *self.gossip.borrow_mut() = Some(gossip);
        if !self.blocked.get() && !self.closed.get() {
            self.queue_gossip();
            self.send_now();
        }
    }

    fn queue_gossip(&self) {
        if let Some(gossip) = self.gossip.take() {
            self.out.borrow_mut().bytes.extend_from_slice(&gossip);
        }
    }

    /// Sends what `out` holds without waiting. The link is not blocked, so all of it is new plaintext.
    fn send_now(&self) {
        if self.connection.encrypt(&mut self.out.borrow_mut().bytes).is_err() {
            return self.close();
        }
        match self.drain() {
            Ok(()) => {}
            Err(Errno::AGAIN) => {
                self.blocked.set(true);
                self.write_wanted.notify();
            }
            Err(_) => {
                // The reader finds the same error and ends the link.
                self.close();
                self.out.borrow_mut().clear();
            }
        }
    }

    /// Waits until `out` is fully sent. Called by the writer task.
    pub(crate) async fn send_rest(&self) -> io::Result<()> {
        poll_fn(|context| self.connection.socket.poll_write_with(context, || self.drain())).await
    }

    fn drain(&self) -> Result<(), Errno> {
        self.out.borrow_mut().drain(|slices| send_slices(self.connection.fd(), slices))
    }

    /// Moves the core's pending frames into `out`. Encryption needs them in one piece.
    fn take_frames(&self, core: &mut ErasedCore) {
        let out = &mut *self.out.borrow_mut();
        if self.connection.is_plain() {
            while core.take_spliced_frames(self.id, &mut out.bytes, &mut out.splices) {}
        } else {
            while core.take_frames(self.id, &mut out.bytes) {}
        }
    }
}

/// A core's links, indexed by [`LinkId`].
#[derive(Default)]
pub(crate) struct Links {
    links: RefCell<Vec<Option<Rc<Link>>>>,
}

impl Links {
    pub(crate) fn get(&self, id: LinkId) -> Option<Rc<Link>> {
        self.links.borrow().get(usize::from(id.0)).cloned().flatten()
    }

    /// Stores a link under its id and returns the one it replaces.
    pub(crate) fn put(&self, link: Rc<Link>) -> Option<Rc<Link>> {
        let mut links = self.links.borrow_mut();
        let index = usize::from(link.id.0);
        if index >= links.len() {
            links.resize_with(index + 1, || None);
        }
        links[index].replace(link)
    }

    /// Removes a link, unless it has already been replaced.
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

    /// Frees the room in the links' buffers.
    pub(crate) fn shrink(&self) {
        for link in self.links.borrow().iter().flatten() {
            link.out.borrow_mut().bytes.shrink_to_fit();
            link.connection.shrink();
        }
    }

    /// Sends the core's pending frames for a link. Returns true if the socket filled up.
    pub(crate) fn flush(&self, id: LinkId, core: &mut ErasedCore) -> bool {
        let links = self.links.borrow();
        let Some(Some(link)) = links.get(usize::from(id.0)) else { return false };
        if link.blocked.get() || link.closed.get() {
            return false;
        }
        link.queue_gossip();
        link.take_frames(core);
        link.send_now();
        link.blocked.get()
    }
}
