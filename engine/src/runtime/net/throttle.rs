//! A rate limit for log lines that unauthenticated callers can trigger.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use logdrive_shard::Moment;

/// Admits one log line a second, from any number of threads. Use one for each message, or a flood of one hides the others.
#[derive(Debug, Default)]
pub struct LogThrottle {
    next: AtomicU64,
    suppressed: AtomicU64,
}

impl LogThrottle {
    /// If a line may be written now, returns how many were suppressed since the last one.
    pub fn admit(&self, now: Moment) -> Option<u64> {
        let advance = |next| (now.0 >= next).then_some(now.after(Duration::from_secs(1)).0);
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
    fn one_line_a_second_is_admitted_and_the_rest_are_counted() {
        let throttle = LogThrottle::default();
        let admitted = [0, 1, 999, 1_000, 1_500, 9_000].map(|ms| throttle.admit(Moment(ms * 1_000_000)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
