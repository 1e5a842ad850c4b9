//! Reads that run side by side, and beside the other calls of their group.

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use logdrive_shard::GroupId;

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
/// If no large read has ended for this long, the oldest may hang, and no longer counts.
const LARGE_READ_PATIENCE: Duration = Duration::from_secs(2);

thread_local! {
    static LARGE_READS: OnceCell<Arc<LargeReads>> = const { OnceCell::new() };
    /// Of the present read.
    static READ_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Limits the reads that turn out to be large. The size of a reply is known only afterwards, but it grows with the rows that were read.
#[doc(hidden)]
#[derive(Debug)]
pub struct LargeReads {
    running_max: usize,
    /// The first ones run.
    queue: Mutex<VecDeque<ThreadId>>,
    ended: Condvar,
}

impl LargeReads {
    /// This many run at once.
    pub fn new(running_max: usize) -> LargeReads {
        LargeReads { running_max, queue: Mutex::default(), ended: Condvar::new() }
    }

    /// Applies the limit to the calling thread from now on.
    pub fn install(self: &Arc<LargeReads>) {
        LARGE_READS.with(|all| _ = all.get_or_init(|| self.clone()));
    }

    /// Counts rows that this thread's read takes. It waits for its turn when they make it large, so hold no lock.
    #[inline]
    pub fn count(bytes: usize) {
        let before = READ_BYTES.replace(READ_BYTES.get().saturating_add(bytes));
        if before <= SMALL_READ_BYTES && READ_BYTES.get() > SMALL_READ_BYTES {
            LARGE_READS.with(|all| all.get().into_iter().for_each(|all| all.await_turn()));
        }
    }

    /// Ends this thread's read.
    #[inline]
    pub fn end_read() {
        if READ_BYTES.take() > SMALL_READ_BYTES {
            LARGE_READS.with(|all| all.get().into_iter().for_each(|all| all.leave()));
        }
    }

    #[cold]
    fn await_turn(&self) {
        let (me, mut queue) =
            (thread::current().id(), self.queue.lock().unwrap_or_else(PoisonError::into_inner));
        queue.push_back(me);
        while queue.iter().skip(self.running_max).any(|id| *id == me) {
            let (oldest, waited) = (queue[0], self.ended.wait_timeout(queue, LARGE_READ_PATIENCE));
            let (locked, wait) = waited.unwrap_or_else(PoisonError::into_inner);
            queue = locked;
            if wait.timed_out() && queue.pop_front_if(|id| *id == oldest).is_some() {
                self.ended.notify_all();
            }
        }
    }

    #[cold]
    fn leave(&self) {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).retain(|id| *id != thread::current().id());
        self.ended.notify_all();
    }
}
