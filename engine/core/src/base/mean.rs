//! The mean of some durations.

use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mean {
    sum: Duration,
    count: u32,
}

impl Mean {
    pub(crate) fn add(&mut self, sample: Duration) {
        (self.sum, self.count) = (self.sum.saturating_add(sample), self.count.saturating_add(1));
    }

    /// The mean of the samples since the last call, if there were any.
    pub(crate) fn take(&mut self) -> Option<Duration> {
        let Mean { sum, count } = std::mem::take(self);
        sum.checked_div(count)
    }
}
