//! `redis.log`. Any account that may read can call it in a loop, so the lines of all scripts together are limited.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::time::{ClockId, clock_gettime};

const LINES_PER_SECOND_MAX: u64 = 10;
/// Longer messages are truncated.
pub(super) const LINE_BYTES_MAX: usize = 1 << 10;

/// Logs a script's message, or counts it for the next one that is logged.
pub(super) fn write(text: &[u8]) {
    static QUOTA: Quota = Quota::new();
    if let Some(suppressed) = QUOTA.admit(clock_gettime(ClockId::Monotonic).tv_sec as u64) {
        let text = String::from_utf8_lossy(&text[..text.len().min(LINE_BYTES_MAX)]);
        // Subscribers quote and escape a string, which they would not do for a `Display`.
        tracing::info!(text = &*text, suppressed, "message from a script");
    }
}

/// Numbers the lines so that each second has its own range of numbers.
struct Quota {
    next: AtomicU64,
    suppressed: AtomicU64,
}

impl Quota {
    const fn new() -> Quota {
        Quota { next: AtomicU64::new(0), suppressed: AtomicU64::new(0) }
    }

    /// If a line may be written in this second, returns how many were suppressed since the last one.
    fn admit(&self, second: u64) -> Option<u64> {
        let first = second * LINES_PER_SECOND_MAX;
        let advance = |next: u64| (next < first + LINES_PER_SECOND_MAX).then(|| next.max(first) + 1);
        if self.next.fetch_update(Relaxed, Relaxed, advance).is_ok() {
            return Some(self.suppressed.swap(0, Relaxed));
        }
        self.suppressed.fetch_add(1, Relaxed);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_lines_a_second_are_admitted_and_the_rest_are_counted() {
        let quota = Quota::new();
        let flood = |second| (0..25).filter_map(|_| quota.admit(second)).collect::<Vec<_>>();
        assert_eq!(flood(5), [0; 10]);
        assert_eq!(flood(60), [15, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}
