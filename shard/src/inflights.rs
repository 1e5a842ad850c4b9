//! One peer's window: the last index and size of each append in flight.
//!
//! The usual one or two messages are tracked inline. The newest always ends at `next - 1`, so only the older
//! one needs storing. With three or more, all but the oldest go into a reusable [`Ring`] in the cold state.

use crate::progress::{Progress, Ring};
use crate::{Config, LogIndex};

/// Maximum entries in one append. A window has at most 65,535 messages, so all indexes in flight are within
/// 2^31 of each other and their low 32 bits identify them.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 32_768;

impl Progress {
    /// Whether another append may be sent.
    #[inline]
    pub(crate) fn window_is_open(&self, config: &Config) -> bool {
        self.inflight_count == 0
            || (self.inflight_count < config.inflight_messages_max
                && self.inflight_bytes < config.inflight_bytes_max)
    }

    /// Records an append of `count` entries starting at `next`, and advances `next`.
    #[inline]
    pub(crate) fn sent(&mut self, ring: &mut Ring, count: u64, bytes: u32) {
        let newest = low(self.next.0 - 1);
        let last = self.next.0 + count - 1;
        match self.inflight_count {
            0 => {}
            1 => (self.oldest_last, self.oldest_bytes) = (newest, self.inflight_bytes),
            _ => self.spill(ring, newest, (low(last), bytes)),
        }
        self.inflight_count += 1;
        self.inflight_bytes = self.inflight_bytes.saturating_add(bytes);
        self.next = LogIndex(last + 1);
    }

    /// Removes the messages that end at or before the acknowledged `index`.
    #[inline]
    pub(crate) fn arrived(&mut self, ring: &mut Ring, index: LogIndex) {
        while self.inflight_count > 0 && self.oldest_inflight() <= index {
            self.inflight_count -= 1;
            if self.inflight_count == 0 {
                self.inflight_bytes = 0;
                return;
            }
            self.inflight_bytes = self.inflight_bytes.saturating_sub(self.oldest_bytes);
            if self.inflight_count >= 2 {
                self.refill(ring);
            }
        }
    }

    /// Records a third or later message. Not inlined, like [`Progress::refill`]: the compiler would load the ring's address
    /// before it is needed, which is a cache miss for every message.
    #[inline(never)]
    fn spill(&self, ring: &mut Ring, newest: u32, message: (u32, u32)) {
        if self.inflight_count == 2 {
            ring.push_back((newest, self.inflight_bytes.saturating_sub(self.oldest_bytes)));
        }
        ring.push_back(message);
    }

    /// Takes the oldest message from the ring.
    #[inline(never)]
    fn refill(&mut self, ring: &mut Ring) {
        (self.oldest_last, self.oldest_bytes) =
            ring.pop_front().expect("three were in flight, two in the ring");
        if self.inflight_count == 2 {
            // The newest is known from `next` again.
            ring.clear();
        }
    }

    /// Empties the window.
    pub(crate) fn forget_inflights(&mut self, ring: &mut Ring) {
        self.inflight_count = 0;
        self.inflight_bytes = 0;
        ring.clear();
    }

    /// The last index of the oldest message in flight. The window must not be empty.
    #[inline]
    fn oldest_inflight(&self) -> LogIndex {
        let newest = self.next.0 - 1;
        if self.inflight_count == 1 {
            return LogIndex(newest);
        }
        LogIndex(newest - u64::from(low(newest).wrapping_sub(self.oldest_last)))
    }
}

/// The lower half of an index.
fn low(index: u64) -> u32 {
    index as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Compares a random mix of sends and acknowledgements with a plain list.
    #[test]
    fn the_window_agrees_with_a_plain_list() {
        let mut random = crate::Random::new(7);
        for start in [1u64, u64::from(u32::MAX) - 5] {
            let mut progress = Progress::probe(LogIndex(start));
            let mut ring = Ring::new();
            let mut model: VecDeque<(u64, u32)> = VecDeque::new();
            for _ in 0..20_000 {
                if random.below(2) == 0 && model.len() < 9 {
                    let (count, bytes) = (1 + random.below(3), random.below(100) as u32);
                    progress.sent(&mut ring, count, bytes);
                    model.push_back((progress.next.0 - 1, bytes));
                } else if let Some(&(last, _)) = model.get(random.below(4) as usize) {
                    let index = last - random.below(2);
                    progress.arrived(&mut ring, LogIndex(index));
                    model.retain(|&(last, _)| last > index);
                }
                assert_eq!(usize::from(progress.inflight_count), model.len());
                assert_eq!(progress.inflight_bytes, model.iter().map(|m| m.1).sum::<u32>());
                assert!(ring.len() <= 9);
            }
        }
    }

    #[test]
    fn the_window_closes_by_messages_and_by_bytes() {
        let config = Config { inflight_messages_max: 3, inflight_bytes_max: 100, ..Config::default() };
        let mut ring = Ring::new();
        let mut progress = Progress::probe(LogIndex(1));
        for _ in 0..3 {
            assert!(progress.window_is_open(&config));
            progress.sent(&mut ring, 1, 10);
        }
        assert!(!progress.window_is_open(&config));
        progress.arrived(&mut ring, LogIndex(1));
        assert!(progress.window_is_open(&config));
        progress.sent(&mut ring, 1, 90);
        progress.arrived(&mut ring, LogIndex(2));
        assert!(!progress.window_is_open(&config));
        progress.arrived(&mut ring, LogIndex(4));
        assert!(progress.window_is_open(&config));
    }
}
