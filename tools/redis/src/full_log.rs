//! Backpressure from a full log, or from a store that is too full to go on with a group.
//!
//! Clients can write faster than snapshots free the log. Such a shortage passes by itself, so requests wait it out instead of failing. A
//! log that has accepted no write for a whole `park_ms` needs an operator: from then on requests fail at once, and hold up no reads.
//! A group that has stopped for lack of space gets the same time to resume, or to find a leader with more room. So does one whose own
//! log is at its limit, to finish its snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::api::{Busy, DiskFault, Error};
use logdrive_shard::{GroupId, Moment};

use crate::pipeline::RetryReason;

/// What one core's frontend knows about a shortage of space.
#[derive(Debug, Default)]
pub(crate) struct FullLog {
    /// The log's first refusal after the last successful write.
    since: Option<Moment>,
    /// The first and the latest refusal of each group. One group's core or quorum can stay full while others accept writes.
    groups: BTreeMap<GroupId, (Moment, Moment)>,
    latest: Option<(Moment, Error)>,
}

impl FullLog {
    /// Records an error if it reports a lack of space. Returns whether the request should wait.
    pub(crate) fn on_refusal(&mut self, now: Moment, group: GroupId, limit: Duration, error: Error) -> bool {
        let since = match error {
            Error::OutOfSpace { .. } => *self.since.get_or_insert(now),
            Error::ApplyFailed(failure) if failure.disk_fault() == Some(DiskFault::Full) => now,
            Error::Busy { why: Busy::GroupLog, .. } => now,
            _ => return false,
        };
        self.latest = Some((now, error));
        let (first, latest) = self.groups.entry(group).or_insert((now, now));
        if now > latest.after(limit) {
            // That shortage may have ended unseen.
            *first = now;
        }
        *latest = now;
        now < (*first).min(since).after(limit)
    }

    /// Why a write finds no leader. Leaders leave a core that is short of space, so that is the cause if it refused one within `limit`, and
    /// has accepted none since.
    pub(crate) fn reason_for_no_leader(&self, now: Moment, limit: Duration) -> RetryReason {
        match self.latest {
            Some((at, _)) if self.since.is_some() && now < at.after(limit) => RetryReason::LogFull,
            _ => RetryReason::NoLeader,
        }
    }

    pub(crate) fn on_write(&mut self, group: GroupId) {
        self.since = None;
        self.groups.remove(&group);
    }

    /// The latest refusal.
    pub(crate) fn error(&self) -> Error {
        self.latest.map_or(Error::OutOfSpace { used: 0, budget: 0 }, |(_, error)| error)
    }
}
