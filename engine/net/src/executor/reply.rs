//! A one-shot channel from a core to a future on any thread and any async runtime.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use logdrive_api::prefetch::prefetch;
use logdrive_shard::Moment;

use super::clock;

struct State<T> {
    value: Option<T>,
    closed: bool,
    waker: Option<Waker>,
    /// A buffer on its way back to the thread that has allocated it.
    spent: Vec<u8>,
}

struct Shared<T> {
    state: Mutex<State<T>>,
}

impl<T> Shared<T> {
    fn with<R>(&self, f: impl FnOnce(&mut State<T>) -> R) -> R {
        // The closures below cannot panic midway, so a poisoned state is still consistent.
        f(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The sending half. If it is dropped without sending, the receiver gets `None`.
pub struct ReplySender<T> {
    shared: Arc<Shared<T>>,
    is_closed: bool,
}

/// Waits for the value; `None` if the core went away. May be dropped at any time.
pub struct ReplyReceiver<T> {
    shared: Arc<Shared<T>>,
}

/// A new channel.
pub fn reply<T>() -> (ReplySender<T>, ReplyReceiver<T>) {
    let state = State { value: None, closed: false, waker: None, spent: Vec::new() };
    let shared = Arc::new(Shared { state: Mutex::new(state) });
    (ReplySender { shared: shared.clone(), is_closed: false }, ReplyReceiver { shared })
}

impl<T> ReplySender<T> {
    /// Whether the receiver still exists.
    pub fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    /// Delivers the value.
    pub fn send(mut self, value: T) {
        self.close(Some(value), Vec::new()).into_iter().for_each(Waker::wake);
    }

    /// Begins to fetch the channel from the cache of the receiver's processor.
    pub fn prefetch(&self) {
        prefetch(&*self.shared);
    }

    #[inline]
    fn close(&mut self, value: Option<T>, spent: Vec<u8>) -> Option<Waker> {
        self.is_closed = true;
        self.shared.with(|state| {
            (state.value, state.closed, state.spent) = (value, true, spent);
            state.waker.take()
        })
    }
}

impl<T> Drop for ReplySender<T> {
    fn drop(&mut self) {
        if !self.is_closed {
            self.close(None, Vec::new()).into_iter().for_each(Waker::wake);
        }
    }
}

/// Values that are delivered together. Their cache misses overlap, and a thread that wakes finds them all.
pub(crate) struct ReplyBatch<T> {
    values: Vec<(ReplySender<T>, T, Vec<u8>)>,
    wakers: Vec<Waker>,
}

impl<T> Default for ReplyBatch<T> {
    fn default() -> ReplyBatch<T> {
        ReplyBatch { values: Vec::new(), wakers: Vec::new() }
    }
}

impl<T> ReplyBatch<T> {
    /// The receiver frees `spent`. Returns the size of the batch.
    pub(crate) fn push(&mut self, sender: ReplySender<T>, value: T, spent: Vec<u8>) -> usize {
        self.values.push((sender, value, spent));
        self.values.len()
    }

    pub(crate) fn deliver(&mut self) {
        for (mut sender, value, spent) in self.values.drain(..) {
            self.wakers.extend(sender.close(Some(value), spent));
        }
        self.wakers.dedup_by(|next, last| next.will_wake(last));
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

impl<T> ReplyReceiver<T> {
    /// Blocks until the value arrives. Do not call it on an executor's thread.
    pub fn wait(self) -> Option<T> {
        futures_lite::future::block_on(self)
    }

    /// Like `wait`, but gives up at `until`.
    pub fn wait_until(mut self, until: Moment) -> Option<T> {
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let mut context = Context::from_waker(&waker);
        loop {
            if let Poll::Ready(value) = Pin::new(&mut self).poll(&mut context) {
                return value;
            }
            let left = until.since(clock::now());
            if left.is_zero() {
                return None;
            }
            std::thread::park_timeout(left);
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> Future for ReplyReceiver<T> {
    type Output = Option<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.shared.with(|state| {
            if state.closed {
                return Poll::Ready(state.value.take());
            }
            match &mut state.waker {
                Some(waker) => waker.clone_from(context.waker()),
                none => *none = Some(context.waker().clone()),
            }
            Poll::Pending
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// At each wake-up, it notes how many of its values have arrived.
    #[derive(Default)]
    struct Task(Mutex<(Vec<ReplyReceiver<u32>>, Vec<usize>)>);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            let (receivers, seen) = &mut *self.0.lock().unwrap();
            seen.push(receivers.iter().filter(|it| it.shared.with(|state| state.value.is_some())).count());
        }
    }

    #[test]
    fn batch_wakes_a_task_once_after_all_its_values() {
        let (task, mut batch) = (Arc::new(Task::default()), ReplyBatch::default());
        let waker = Waker::from(task.clone());
        for value in 0..10 {
            let (sender, mut waiting) = reply();
            assert!(Pin::new(&mut waiting).poll(&mut Context::from_waker(&waker)).is_pending());
            task.0.lock().unwrap().0.push(waiting);
            batch.push(sender, value, Vec::new());
        }
        batch.deliver();
        assert_eq!(task.0.lock().unwrap().1, [10]);
    }

    #[test]
    fn a_value_crosses_threads_and_a_dropped_reply_ends_the_wait() {
        let (sender, waiting) = reply();
        let thread = std::thread::spawn(move || sender.send(7));
        assert_eq!(waiting.wait(), Some(7));
        thread.join().unwrap();

        let (sender, waiting) = reply::<u32>();
        let thread = std::thread::spawn(move || drop(sender));
        assert_eq!(waiting.wait(), None);
        thread.join().unwrap();

        let (sender, waiting) = reply();
        let thread = std::thread::spawn(move || sender.send(7));
        assert_eq!(waiting.wait_until(clock::now().after(Duration::from_secs(60))), Some(7));
        thread.join().unwrap();

        let (sender, waiting) = reply::<u32>();
        assert_eq!(
            waiting.wait_until(clock::now().after(Duration::from_millis(1))),
            None,
            "it is not waited for"
        );
        drop(sender);

        let (sender, waiting) = reply();
        drop(waiting);
        sender.send(7);
    }
}
