//! Limits how many look-ups a client has in flight, and backs off while the catalog is silent.
//!
//! A new client's first thousand calls would otherwise ask the catalog at once. Some would time out, and all calls would then pass
//! from range to range for seconds. A call that has waited usually finds its range in the cache.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::lock::{Mutex, MutexGuard};

use crate::lock;

const IN_FLIGHT_MAX: usize = 8;
/// How long the catalog is left alone after each failure in a row. One says little: its caller may have had no time.
const PAUSES_MS: [u64; 4] = [0, 250, 1_000, 5_000];

#[derive(Debug, Default)]
pub(super) struct LookUps {
    queues: [Mutex<()>; IN_FLIGHT_MAX],
    waits: AtomicUsize,
    backoff: std::sync::Mutex<Backoff>,
}

#[derive(Debug, Default)]
struct Backoff {
    failures: usize,
    paused_until: Option<Instant>,
}

impl LookUps {
    /// The failures in a row so far, or `None` during a pause.
    pub(super) fn begin(&self, now: Instant) -> Option<usize> {
        let backoff = lock(&self.backoff);
        backoff.paused_until.is_none_or(|until| now >= until).then_some(backoff.failures)
    }

    /// Takes the number that the look-up began with, so that concurrent ones count once.
    pub(super) fn on_failure(&self, before: usize, after: impl FnOnce(Duration) -> Instant) {
        let paused_until = Some(after(Duration::from_millis(PAUSES_MS[before])));
        *lock(&self.backoff) = Backoff { failures: (before + 1).min(PAUSES_MS.len() - 1), paused_until };
    }

    pub(super) fn on_answer(&self) {
        lock(&self.backoff).failures = 0;
    }

    pub(super) fn resume(&self) {
        *lock(&self.backoff) = Backoff::default();
    }

    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        if let Some(turn) = self.queues.iter().find_map(Mutex::try_lock) {
            return turn;
        }
        self.queues[self.waits.fetch_add(1, Ordering::Relaxed) % IN_FLIGHT_MAX].lock().await
    }
}
