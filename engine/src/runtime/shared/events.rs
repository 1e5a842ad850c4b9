//! Delivers the events of all cores to subscribers on any thread.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use futures_lite::Stream;

use crate::api::GroupEvent;

/// The most events that wait for one subscriber.
const QUEUED_MAX: usize = 1 << 16;

/// A subscription to a node's [`GroupEvent`]s. It works under any async runtime, and ends when the engine stops.
#[derive(Debug)]
pub struct GroupEvents {
    queue: Arc<Mutex<Queue>>,
}

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<GroupEvent>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl GroupEvents {
    /// Waits for the next event. Returns `None` once the engine has stopped.
    pub async fn recv(&mut self) -> Option<GroupEvent> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// The next event, if one is waiting.
    pub fn try_recv(&mut self) -> Option<GroupEvent> {
        lock(&self.queue).events.pop_front()
    }
}

impl Stream for GroupEvents {
    type Item = GroupEvent;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<GroupEvent>> {
        let mut queue = lock(&self.queue);
        if queue.events.is_empty() && !queue.is_closed {
            queue.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(queue.events.pop_front())
    }
}

/// A node's subscribers; `None` once it has stopped.
pub(crate) struct Subscribers(Mutex<Option<Vec<Weak<Mutex<Queue>>>>>);

impl Subscribers {
    pub(crate) fn new() -> Subscribers {
        Subscribers(Mutex::new(Some(Vec::new())))
    }

    pub(crate) fn subscribe(&self) -> GroupEvents {
        let mut all = lock(&self.0);
        let queue = Arc::new(Mutex::new(Queue { is_closed: all.is_none(), ..Queue::default() }));
        if let Some(all) = &mut *all {
            all.retain(|queue| queue.strong_count() > 0);
            all.push(Arc::downgrade(&queue));
        }
        GroupEvents { queue }
    }

    /// Never waits for a slow subscriber: its backlog is replaced by [`GroupEvent::Lagged`].
    pub(crate) fn publish(&self, events: &[GroupEvent]) {
        let all = lock(&self.0).clone();
        update(all, |queue| {
            for event in events {
                if queue.events.len() >= QUEUED_MAX {
                    queue.events = [GroupEvent::Lagged].into();
                }
                queue.events.push_back(event.clone());
            }
        });
    }

    pub(crate) fn close(&self) {
        let all = lock(&self.0).take();
        update(all, |queue| queue.is_closed = true);
    }
}

fn update(all: Option<Vec<Weak<Mutex<Queue>>>>, change: impl Fn(&mut Queue)) {
    for queue in all.iter().flatten().filter_map(Weak::upgrade) {
        let waker = {
            let mut queue = lock(&queue);
            change(&mut queue);
            queue.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use futures_lite::stream::block_on;
    use logdrive_shard::GroupId;

    use super::*;

    #[test]
    fn slow_subscriber_sees_gap_then_newest_events() {
        let subscribers = Subscribers::new();
        let slow = subscribers.subscribe();
        let events: Vec<_> =
            (0..=QUEUED_MAX as u64).map(|id| GroupEvent::Added { group: GroupId(id) }).collect();
        subscribers.publish(&events);
        subscribers.close();
        assert_eq!(block_on(slow).collect::<Vec<_>>(), [GroupEvent::Lagged, events[QUEUED_MAX].clone()]);
        assert_eq!(block_on(subscribers.subscribe()).next(), None);
    }
}
