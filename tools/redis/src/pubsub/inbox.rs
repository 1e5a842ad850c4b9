//! What one core has to do for its subscribers, in order. Any core may add to it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use super::publication::Publication;

/// From this size on, the node's own publishers wait.
const CROWDED_BYTES: usize = 4 << 20;
/// From this size on, messages are dropped. Those of other nodes cannot wait.
const BYTES_MAX: usize = 32 << 20;
/// What a message takes beyond its bytes.
const MESSAGE_BYTES: usize = 64;
/// The capacity that an empty inbox keeps.
const ITEMS_KEPT: usize = 1_024;

/// A connection of the core. It may be gone, and its key reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionRef {
    pub(crate) client: u64,
    pub(crate) key: u32,
}

#[derive(Debug)]
pub(crate) enum Item {
    Message(Publication),
    /// A connection's subscriptions are to change. It has one such item at most.
    Change(ConnectionRef),
    /// Shard channels may have left the node. There is one such item at most.
    Review,
}

#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Inbox {
    queue: Mutex<Queue>,
    is_crowded: AtomicBool,
}

#[derive(Debug, Default)]
struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    /// The core has work, here or elsewhere.
    is_signalled: bool,
    waker: Option<Waker>,
}

impl Inbox {
    /// Returns false if the item is a message, and was dropped.
    pub(crate) fn push(&self, item: Item) -> bool {
        let mut queue = self.lock();
        if let Item::Message(publication) = &item {
            if queue.bytes >= BYTES_MAX {
                return false;
            }
            queue.bytes += publication.bytes() + MESSAGE_BYTES;
            self.note_size(queue.bytes);
        }
        queue.items.push_back(item);
        signal(queue);
        true
    }

    pub(crate) fn pop(&self) -> Option<Item> {
        let mut queue = self.lock();
        let item = queue.items.pop_front();
        match &item {
            Some(Item::Message(publication)) => {
                queue.bytes -= publication.bytes() + MESSAGE_BYTES;
                self.note_size(queue.bytes);
            }
            Some(_) => {}
            None => queue.items.shrink_to(ITEMS_KEPT),
        }
        item
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().items.is_empty()
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed)
    }

    /// Has the core run a slice.
    pub(crate) fn signal(&self) {
        signal(self.lock());
    }

    /// Ready once for any number of signals and items.
    pub(crate) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let mut queue = self.lock();
        if std::mem::take(&mut queue.is_signalled) {
            return Poll::Ready(());
        }
        queue.waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn note_size(&self, bytes: usize) {
        self.is_crowded.store(bytes >= CROWDED_BYTES, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn signal(mut queue: MutexGuard<'_, Queue>) {
    queue.is_signalled = true;
    let waker = queue.waker.take();
    drop(queue);
    if let Some(waker) = waker {
        waker.wake();
    }
}
