//! Large replies that travel in the buffers where they were written.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A smaller reply is cheaper to copy.
const PAGE_BYTES_MIN: usize = 8 << 10;
/// Budgets count a reply's length, so its buffer is at most this many times as large.
const SLACK_MAX: usize = 4;

/// Takes back the buffers of pages, from any thread.
#[derive(Debug, Default)]
pub struct PagePool(Arc<Mutex<Returned>>);

#[derive(Debug, Default)]
struct Returned {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
}

/// A reply that owns its buffer. Dropping it returns that to its pool.
#[derive(Debug, Default)]
pub struct Page {
    bytes: Vec<u8>,
    pool: Weak<Mutex<Returned>>,
}

impl PagePool {
    /// Buffers beyond this total are freed.
    pub const BYTES_MAX: usize = 4 << 20;

    /// Takes the buffer of a reply, unless that is better copied.
    #[inline]
    pub fn page_of(&self, reply: &mut Vec<u8>) -> Option<Page> {
        (reply.len() >= PAGE_BYTES_MIN.max(reply.capacity() / SLACK_MAX))
            .then(|| Page { bytes: std::mem::take(reply), pool: Arc::downgrade(&self.0) })
    }

    /// Appends the buffers that have come back, with their old contents.
    pub fn take_returned(&self, buffers: &mut Vec<Vec<u8>>) {
        let mut returned = lock(&self.0);
        buffers.append(&mut returned.buffers);
        returned.bytes = 0;
    }
}

impl Page {
    /// The reply.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let Some(pool) = self.pool.upgrade() else { return };
        let mut returned = lock(&pool);
        if returned.bytes + self.bytes.capacity() <= PagePool::BYTES_MAX {
            returned.bytes += self.bytes.capacity();
            returned.buffers.push(std::mem::take(&mut self.bytes));
        }
    }
}

fn lock(pool: &Mutex<Returned>) -> MutexGuard<'_, Returned> {
    pool.lock().unwrap_or_else(PoisonError::into_inner)
}
