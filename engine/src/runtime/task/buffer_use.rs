//! Deciding when a core frees the buffers of its mesh and ports.

use std::cell::Cell;
use std::time::Duration;

use logdrive_shard::Moment;

/// The time between two checks.
const PERIOD: Duration = Duration::from_secs(1);
/// The buffers are freed when the largest contents of a period are this much smaller than earlier ones.
const EXCESS_FACTOR: usize = 4;
/// Smaller contents count as this, so that a light load does not allocate.
const SMALL_BYTES: usize = 4 << 10;

/// How full a core's buffers have been.
#[derive(Default)]
pub(crate) struct BufferUse {
    /// The largest contents in this period.
    peak_bytes: Cell<usize>,
    /// The same for the earlier periods since the buffers were freed.
    earlier_bytes: Cell<usize>,
    check_at: Cell<Moment>,
}

impl BufferUse {
    #[inline]
    pub(crate) fn note(&self, bytes: usize) {
        self.peak_bytes.set(self.peak_bytes.get().max(bytes));
    }

    #[inline]
    pub(crate) fn is_due(&self, now: Moment) -> bool {
        now >= self.check_at.get() && self.peak_bytes.get().max(self.earlier_bytes.get()) > 0
    }

    /// Whether to free the buffers now. They grow again to what the load needs.
    #[inline]
    pub(crate) fn poll_free(&self, now: Moment) -> bool {
        if !self.is_due(now) {
            return false;
        }
        self.check_at.set(now.after(PERIOD));
        let (peak, earlier) = (self.peak_bytes.take(), self.earlier_bytes.get());
        let is_excess = peak == 0 || earlier > peak.max(SMALL_BYTES) * EXCESS_FACTOR;
        self.earlier_bytes.set(if is_excess { peak } else { earlier.max(peak) });
        is_excess
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_freed_once_when_the_load_falls_or_ends() {
        let (buffers, mut now) = (BufferUse::default(), Moment(0));
        let freed = [0, 1 << 20, 1 << 19, 100, 10, 8_000, 0, 0].map(|bytes| {
            now = now.after(PERIOD);
            buffers.note(bytes);
            buffers.poll_free(now)
        });
        assert_eq!(freed, [false, false, false, true, false, false, true, false]);
    }
}
