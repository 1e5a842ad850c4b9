//! The calls that wait for a client's thread.

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use crate::api::Error;
use crate::executor::reply::ReplySender;
use crate::routing::call::{Call, CallResult};
use crate::routing::channel::QUEUE_FULL;

type Calls = Vec<(Call, ReplySender<CallResult>)>;

/// All calls that are added before the thread next looks share one wake-up.
pub(super) struct Inbox {
    queue: Mutex<Queue>,
    calls_max: usize,
    bytes_max: u64,
}

#[derive(Default)]
struct Queue {
    calls: Calls,
    bytes: u64,
    is_closed: bool,
    waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn new(calls_max: u32, bytes_max: u64) -> Inbox {
        Inbox { queue: Mutex::default(), calls_max: calls_max as usize, bytes_max }
    }

    /// A call of any size is admitted when it is the only one.
    #[inline]
    pub(super) fn put(&self, call: Call, reply: ReplySender<CallResult>) -> Result<(), Error> {
        let mut queue = self.queue();
        let bytes = queue.bytes + call.bytes();
        if !queue.calls.is_empty() && (queue.calls.len() >= self.calls_max || bytes > self.bytes_max) {
            return Err(QUEUE_FULL);
        }
        queue.bytes = bytes;
        queue.calls.push((call, reply));
        wake(queue);
        Ok(())
    }

    /// Waits for calls, and moves them all into `calls`, which must be empty. Returns false once the inbox is closed.
    pub(super) async fn take(&self, calls: &mut Calls) -> bool {
        poll_fn(|context| {
            let mut queue = self.queue();
            if queue.calls.is_empty() && !queue.is_closed {
                queue.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            queue.bytes = 0;
            std::mem::swap(&mut queue.calls, calls);
            Poll::Ready(!queue.is_closed)
        })
        .await
    }

    pub(super) fn close(&self) {
        let mut queue = self.queue();
        queue.is_closed = true;
        wake(queue);
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn wake(mut queue: MutexGuard<'_, Queue>) {
    if let Some(waker) = queue.waker.take() {
        drop(queue);
        waker.wake();
    }
}
