//! Limits how many look-ups a client has in flight.
//!
//! A new client's first thousand calls would otherwise ask the catalog at once. Some would time out, and all calls would then pass
//! from range to range for seconds. A call that has waited usually finds its range in the cache.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::lock::{Mutex, MutexGuard};

const IN_FLIGHT_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct LookUps {
    queues: [Mutex<()>; IN_FLIGHT_MAX],
    waits: AtomicUsize,
}

impl LookUps {
    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        if let Some(turn) = self.queues.iter().find_map(Mutex::try_lock) {
            return turn;
        }
        self.queues[self.waits.fetch_add(1, Ordering::Relaxed) % IN_FLIGHT_MAX].lock().await
    }
}
