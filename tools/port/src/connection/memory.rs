//! The memory that all clients of a node share for their requests and replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Clients may take the node's memory limit divided by this, on top of it.
const LIMIT_DIVISOR: u64 = 10;
const BYTES_MIN: u64 = 32 << 20;
/// A charge is up to twice this much ahead of its use, so that few requests write to the count that all cores share.
const STEP_BYTES: u64 = 32 << 10;

#[derive(Debug)]
pub(crate) struct Memory {
    free: AtomicU64,
}

/// Bytes of a [`Memory`], which return to it when this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    memory: Arc<Memory>,
    bytes: u64,
}

impl Memory {
    /// For a node with this limit; 0 means none.
    pub(crate) fn new(limit: u64) -> Arc<Memory> {
        let bytes = if limit == 0 { u64::MAX } else { (limit / LIMIT_DIVISOR).max(BYTES_MIN) };
        Arc::new(Memory { free: bytes.into() })
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// A charge of no bytes.
    pub(crate) fn charge(self: &Arc<Memory>) -> Charge {
        Charge { memory: self.clone(), bytes: 0 }
    }
}

impl Charge {
    /// Makes it cover `bytes`. Returns false, and leaves it as it is, if too few are free.
    pub(crate) fn set(&mut self, bytes: u64) -> bool {
        if bytes == 0 {
            return self.exchange(0);
        }
        let ahead = bytes.saturating_add(STEP_BYTES);
        ahead.abs_diff(self.bytes) <= STEP_BYTES || self.exchange(ahead) || self.exchange(bytes)
    }

    fn exchange(&mut self, bytes: u64) -> bool {
        let (free, held) = (&self.memory.free, self.bytes);
        let exchange = |free: u64| (free + held).checked_sub(bytes);
        let fits = bytes == held || free.fetch_update(Ordering::Relaxed, Ordering::Relaxed, exchange).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charges_share_the_memory_and_return_it() {
        let memory = Memory::new(1);
        let (mut first, mut second) = (memory.charge(), memory.charge());
        assert!(first.set(BYTES_MIN - 10) && second.set(10) && !second.set(11));
        drop(first);
        assert!(second.set(BYTES_MIN) && second.set(1));
        assert_eq!(memory.free_bytes(), BYTES_MIN - 1 - STEP_BYTES);
    }

    #[test]
    fn small_changes_leave_the_shared_count_alone() {
        let memory = Memory::new(1);
        let mut charge = memory.charge();
        let free = [4, 3, 5, 6, 0].map(|steps| charge.set(steps * STEP_BYTES).then(|| memory.free_bytes()));
        assert_eq!(free, [5, 5, 5, 7, 0].map(|steps| Some(BYTES_MIN - steps * STEP_BYTES)));
    }
}
