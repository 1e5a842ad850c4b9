//! Backpressure from a full log.
//!
//! Clients can write faster than snapshots free the log. Such a shortage passes by itself, so requests wait it out instead of failing. A
//! log that has accepted no write for a whole `park_ms` needs an operator: from then on requests fail at once, and hold up no reads.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::api::Error;
use logdrive_shard::{GroupId, Moment};

/// What one core's frontend knows about a shortage of log space.
#[derive(Debug, Default)]
pub(crate) struct FullLog {
    /// The first refusal after the last successful write.
    since: Option<Moment>,
    /// The first and the latest refusal of each group. One group's core or quorum can stay full while others accept writes.
    groups: BTreeMap<GroupId, (Moment, Moment)>,
    used: u64,
    budget: u64,
}

impl FullLog {
    /// Records a refusal. Returns whether the request should wait for space.
    pub(crate) fn on_refusal(
        &mut self,
        now: Moment,
        group: GroupId,
        limit: Duration,
        space: (u64, u64),
    ) -> bool {
        (self.used, self.budget) = space;
        let (first, latest) = self.groups.entry(group).or_insert((now, now));
        if now > latest.after(limit) {
            // That shortage may have ended unseen.
            *first = now;
        }
        *latest = now;
        now < (*first).min(*self.since.get_or_insert(now)).after(limit)
    }

    pub(crate) fn on_write(&mut self, group: GroupId) {
        self.since = None;
        self.groups.remove(&group);
    }

    /// The latest refusal.
    pub(crate) fn error(&self) -> Error {
        Error::OutOfSpace { used: self.used, budget: self.budget }
    }
}
