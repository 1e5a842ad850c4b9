//! Reads that run side by side, and beside the other calls of their group.

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};

/// Where a read of a [`DiskMachine`](crate::DiskMachine) may run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadPlan {
    /// In order with the other calls of its group.
    InOrder,
    /// On a view. It runs a user's code, which may never return.
    Query,
    /// On a view, without a user's code.
    Plain,
    /// Like `Plain`, and the core may cache the reply. It depends only on the row that these bytes of the request name.
    Row(Range<usize>),
}

/// A group's state between two of its commits, which later calls leave as it is. No core drops one.
pub trait ReadView: Any + Send + Sync {
    /// See [`DiskMachine::query_moved`](crate::DiskMachine::query_moved).
    fn moved(&self, request: &[u8]) -> Option<GroupId>;
    /// Frees what the view holds. The reads that still use it fail with [`DiskFault::Full`](crate::DiskFault::Full).
    fn revoke(&self);
}

/// Takes a row's key, and the pieces of the reply that its [`ReadPlan::Row`] gets from now on.
pub type OnRowChanged<'a> = dyn FnMut(&[u8], &[&[u8]]) + 'a;

/// The hash of a key in a cache.
pub fn hash_key(seed: u64, key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(key, seed)
}

/// A read that has taken more rows than this is large. A page, or a part of a span, has about half as much.
const SMALL_READ_BYTES: usize = 2 << 20;
/// The longest wait for a turn. Also, a read that has had its turn for this long may hang, and no longer counts.
const LARGE_READ_PATIENCE: Duration = Duration::from_secs(2);

thread_local! {
    static LARGE_READS: OnceCell<Arc<LargeReads>> = const { OnceCell::new() };
    /// Of the present read.
    static READ_BYTES: Cell<usize> = const { Cell::new(0) };
    static IS_REFUSED: Cell<bool> = const { Cell::new(false) };
}

/// Limits the reads that turn out to be large. The size of a reply is known only afterwards, but it grows with the rows that were read.
#[doc(hidden)]
#[derive(Debug)]
pub struct LargeReads {
    running_max: usize,
    now: fn() -> Moment,
    /// The first ones run, each since the given time.
    queue: Mutex<VecDeque<(ThreadId, Moment)>>,
    ended: Condvar,
}

impl LargeReads {
    /// This many run at once.
    pub fn new(running_max: usize, now: fn() -> Moment) -> LargeReads {
        LargeReads { running_max, now, queue: Mutex::default(), ended: Condvar::new() }
    }

    /// Applies the limit to the calling thread from now on.
    pub fn install(self: &Arc<LargeReads>) {
        LARGE_READS.with(|all| _ = all.get_or_init(|| self.clone()));
    }

    /// Counts rows that this thread's read takes. It waits for its turn when they make it large, so hold no lock. Returns false if the
    /// read is refused, and should end.
    #[inline]
    pub fn count(bytes: usize) -> bool {
        let before = READ_BYTES.replace(READ_BYTES.get().saturating_add(bytes));
        if before <= SMALL_READ_BYTES && READ_BYTES.get() > SMALL_READ_BYTES {
            IS_REFUSED.set(LARGE_READS.with(|all| all.get().is_some_and(|all| !all.await_turn())));
        }
        !IS_REFUSED.get()
    }

    /// Ends this thread's read. Returns whether it was refused, which voids its result.
    #[inline]
    pub fn end_read() -> bool {
        if READ_BYTES.take() > SMALL_READ_BYTES {
            LARGE_READS.with(|all| all.get().into_iter().for_each(|all| all.leave()));
        }
        IS_REFUSED.take()
    }

    #[cold]
    fn await_turn(&self) -> bool {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let (me, end) = (thread::current().id(), (self.now)().after(LARGE_READ_PATIENCE));
        queue.push_back((me, Moment::NEVER));
        loop {
            let now = (self.now)();
            while queue.pop_front_if(|(_, since)| now.since(*since) >= LARGE_READ_PATIENCE).is_some() {
                self.ended.notify_all();
            }
            queue.iter_mut().take(self.running_max).for_each(|(_, since)| *since = now.min(*since));
            let Some(place) = queue.iter().position(|it| *it == (me, Moment::NEVER)) else { return true };
            if now >= end {
                queue.remove(place);
                return false;
            }
            queue = self.ended.wait_timeout(queue, end.since(now)).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    #[cold]
    fn leave(&self) {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).retain(|it| it.0 != thread::current().id());
        self.ended.notify_all();
    }
}
