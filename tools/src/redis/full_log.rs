//! Backpressure from a full log.
//!
//! Clients can write faster than snapshots free the log. Such a shortage passes by itself, so requests wait it out instead of failing. A
//! log that has accepted no write for a whole `park_ms` needs an operator: from then on requests fail at once, and hold up no reads.

use std::time::Duration;

use logdrive::api::Error;
use logdrive_shard::Moment;

/// What one core's frontend knows about a shortage of log space.
#[derive(Debug, Default)]
pub(crate) struct FullLog {
    /// The first refusal after the last successful write.
    since: Option<Moment>,
    used: u64,
    budget: u64,
}

impl FullLog {
    /// Records a refusal. Returns whether the request should wait for space.
    pub(crate) fn on_refusal(&mut self, now: Moment, limit: Duration, used: u64, budget: u64) -> bool {
        (self.used, self.budget) = (used, budget);
        now < self.since.get_or_insert(now).after(limit)
    }

    pub(crate) fn on_write(&mut self) {
        self.since = None;
    }

    /// The latest refusal.
    pub(crate) fn error(&self) -> Error {
        Error::OutOfSpace { used: self.used, budget: self.budget }
    }
}
