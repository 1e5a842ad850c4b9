//! The buffers of finished jobs, for the next ones. Large ones would otherwise go back to the kernel, which zeroes them again.

use crate::api::Replies;

/// Small buffers are kept apart, so that many small jobs do not take the large ones.
const SMALL_BYTES: usize = 8 << 10;
/// The most memory in buffers of either size.
const BYTES_MAX: usize = 4 << 20;
/// What a buffer counts for beyond its capacity.
const OVERHEAD_BYTES: usize = 2 << 10;

pub(crate) trait Reusable: Default {
    fn capacity_bytes(&self) -> usize;
    /// Empties it, and keeps its capacity.
    fn clear(&mut self);
}

impl Reusable for Replies {
    fn capacity_bytes(&self) -> usize {
        Replies::capacity_bytes(self)
    }

    fn clear(&mut self) {
        Replies::clear(self);
    }
}

/// The small and the large buffers, each with their memory.
#[derive(Default)]
pub(crate) struct Spares<T>([(Vec<T>, usize); 2]);

impl<T: Reusable> Spares<T> {
    /// An empty buffer, for about this many bytes.
    pub(crate) fn take(&mut self, bytes: u64) -> T {
        // One that has grown for them may be twice as large.
        let (kept, total) = &mut self.0[usize::from(bytes > SMALL_BYTES as u64 / 2)];
        let buffer = kept.pop().inspect(|buffer| *total -= buffer.capacity_bytes() + OVERHEAD_BYTES);
        buffer.unwrap_or_default()
    }

    pub(crate) fn put(&mut self, mut buffer: T) {
        buffer.clear();
        let bytes = buffer.capacity_bytes();
        let (kept, total) = &mut self.0[usize::from(bytes >= SMALL_BYTES)];
        if *total + bytes <= BYTES_MAX {
            *total += bytes + OVERHEAD_BYTES;
            kept.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_go_to_large_jobs_within_a_bound() {
        let mut spares = Spares::default();
        for _ in 0..9 {
            let mut buffer = Replies::default();
            buffer.push(&vec![0; 1_000_000]);
            spares.put(buffer);
        }
        assert_eq!(spares.take(100).capacity_bytes(), 0);
        let taken = (0..9).map(|_| spares.take(100_000));
        assert_eq!(taken.filter(|it| it.is_empty() && it.capacity_bytes() > 0).count(), 4);
    }
}
