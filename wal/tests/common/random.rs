//! The draws of the log's tests. Their pinned seeds and expected counts rely on this sequence.

/// A linear congruential generator with Knuth's constants, and its seed.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    /// The next state. Its low bits have short periods.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.0
    }

    /// A number in `0..bound`, of at most 31 bits; 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        (self.next_u64() >> 33) % bound.max(1)
    }

    /// The same for lengths and positions.
    pub(crate) fn index(&mut self, bound: usize) -> usize {
        self.below(bound as u64) as usize
    }

    /// True once in `count` calls.
    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// One of the items.
    pub(crate) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())].clone()
    }
}
