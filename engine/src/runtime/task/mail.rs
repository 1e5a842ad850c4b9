//! A core's messages between services: those that wait to be sent, and the handlers of those that arrive.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::NodeId;

use crate::api::{Busy, Error};
use crate::levels;
use crate::runtime::executor::notify::Notify;
use crate::runtime::shared::node::{Node, count};
use crate::runtime::shared::peer::Peer;
use crate::wire::requests::{Message, REPLY_BYTES_MAX};

/// How much may wait for one peer. The cores share this evenly.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The least that a core gets of it.
const QUEUED_BYTES_PER_CORE_MIN: usize = 4 << 20;

type Handler = dyn Fn(NodeId, &[u8]);

/// A service's handler for the messages of a topic; see [`CoreClient::on_message`](crate::runtime::CoreClient::on_message).
#[must_use = "the handler is removed when this is dropped"]
#[non_exhaustive]
pub struct MessageListener {
    _handler: Rc<Handler>,
}

impl std::fmt::Debug for MessageListener {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("MessageListener").finish_non_exhaustive()
    }
}

/// The encoded messages that wait for one peer.
pub(crate) struct Mailbag {
    pub(crate) peer: Arc<Peer>,
    bytes: RefCell<Vec<u8>>,
    messages: Cell<u64>,
    pub(crate) filled: Notify,
}

impl Mailbag {
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.get() == 0
    }

    /// Takes all messages, and returns them with their number.
    pub(crate) fn take(&self) -> (Vec<u8>, u64) {
        (self.bytes.take(), self.messages.take())
    }
}

#[derive(Default)]
pub(crate) struct Mail {
    bags: RefCell<BTreeMap<NodeId, Rc<Mailbag>>>,
    /// The bags that no task carries yet.
    new_bags: RefCell<Vec<Rc<Mailbag>>>,
    bag_added: Notify,
    /// Weak, because a handler may hold the core.
    handlers: RefCell<BTreeMap<u32, std::rc::Weak<Handler>>>,
}

impl Mail {
    pub(crate) fn send(&self, node: &Node, to: NodeId, topic: u32, payload: &[u8]) -> Result<(), Error> {
        if node.level.load(Ordering::Acquire) < levels::MAIL {
            return Err(Error::NeedsLevel { level: levels::MAIL });
        }
        if payload.len() > REPLY_BYTES_MAX {
            return Err(Error::PayloadTooLarge {
                bytes: payload.len() as u64,
                limit: REPLY_BYTES_MAX as u64,
            });
        }
        let bag = self.bag_for(node, to).ok_or(Error::NoSuchNode { node: to })?;
        let bytes_max = (QUEUED_BYTES_MAX / usize::from(node.settings.cores)).max(QUEUED_BYTES_PER_CORE_MIN);
        let mut bytes = bag.bytes.borrow_mut();
        if bytes.len() >= bytes_max {
            count(&node.counters.messages_dropped);
            return Err(Error::Busy { why: Busy::Queue, retry_after: Duration::from_millis(1) });
        }
        Message::Service { topic }.encode(payload, &mut bytes);
        bag.messages.update(|messages| messages + 1);
        bag.filled.notify();
        Ok(())
    }

    fn bag_for(&self, node: &Node, to: NodeId) -> Option<Rc<Mailbag>> {
        let mut bags = self.bags.borrow_mut();
        if let Some(bag) = bags.get(&to) {
            return Some(bag.clone());
        }
        let peer = node.peer(to).filter(|_| !node.known_nodes.is_removed(to))?;
        let bag = Rc::new(Mailbag {
            peer,
            bytes: RefCell::default(),
            messages: Cell::new(0),
            filled: Notify::default(),
        });
        bags.insert(to, bag.clone());
        self.new_bags.borrow_mut().push(bag.clone());
        self.bag_added.notify();
        Some(bag)
    }

    /// Waits for bags that no task carries yet.
    pub(crate) async fn new_bags(&self) -> Vec<Rc<Mailbag>> {
        self.bag_added.notified().await;
        self.new_bags.take()
    }

    /// A bag's task has ended. The next message gets a new bag.
    pub(crate) fn forget(&self, bag: &Mailbag) {
        self.bags.borrow_mut().remove(&bag.peer.node);
    }

    pub(crate) fn listen(&self, topic: u32, handler: Rc<Handler>) -> MessageListener {
        let mut handlers = self.handlers.borrow_mut();
        handlers.retain(|_, handler| handler.strong_count() > 0);
        handlers.insert(topic, Rc::downgrade(&handler));
        MessageListener { _handler: handler }
    }

    /// Passes a message to its topic's handler, if there is one.
    pub(crate) fn deliver(&self, from: NodeId, topic: u32, payload: &[u8]) {
        let handler = self.handlers.borrow().get(&topic).and_then(std::rc::Weak::upgrade);
        if let Some(handler) = handler {
            handler(from, payload);
        }
    }
}
