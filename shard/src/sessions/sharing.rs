//! Which sessions may continue after a merge.
//!
//! A split copies every session. One copy may then end, and its table forgets the commands that it ran. If another copy came to serve the
//! same keys through a merge, a retry would execute again. So a table notes how far each such session had come when it ended, and a merge
//! ends a copy that does not know all of that.
//!
//! The notes are bounded. Those of the sessions that were copied first are dropped first, and the table remembers up to where. That ends only
//! sessions which were copied earlier still, however long the history is. Each group has its own clock for that, and one that is behind
//! makes its sessions look older. It then costs a session, but never runs a command twice.

use std::collections::BTreeMap;

/// The most notes that a table keeps.
pub(super) const ENDED_MAX: usize = 1024;

/// Whether other tables may have a session too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sharing {
    /// No other table has ever had it.
    Private,
    /// A split has copied it.
    Shared {
        /// The table's time at the first such split. It is the same in all copies.
        since_millis: u64,
        /// It has run a command since, which the other copies may not know.
        has_run: bool,
    },
    /// It was opened before feature level 6, so no table notes its end.
    Untracked,
}

/// [`Sharing::Shared::since_millis`], and the session.
pub(super) type SharedId = (u64, u64);

/// The shared sessions that have ended in a table, or in one that it comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ended {
    /// The highest sequence number that each may have run.
    pub(super) highest: BTreeMap<SharedId, u64>,
    /// Nothing is known about the sessions up to this one.
    pub(super) dropped: SharedId,
}

impl Ended {
    pub(super) fn note(&mut self, id: SharedId, highest: u64) {
        if id > self.dropped {
            let known = self.highest.entry(id).or_default();
            *known = highest.max(*known);
        }
        if self.highest.len() > ENDED_MAX {
            self.dropped = self.highest.pop_first().map_or(self.dropped, |(oldest, _)| oldest);
        }
    }

    /// The highest sequence number that the table may have run and forgotten, or 0. `None` if it cannot tell.
    pub(super) fn highest(&self, id: SharedId) -> Option<u64> {
        (id > self.dropped).then(|| self.highest.get(&id).copied().unwrap_or(0))
    }

    pub(super) fn join(&mut self, other: Ended) {
        self.dropped = self.dropped.max(other.dropped);
        for (id, highest) in std::mem::take(&mut self.highest).into_iter().chain(other.highest) {
            self.note(id, highest);
        }
    }
}

impl Sharing {
    /// Notes a split at this time of the table.
    pub(super) fn share(&mut self, now_millis: u64) {
        if *self == Sharing::Private {
            *self = Sharing::Shared { since_millis: now_millis, has_run: false };
        }
    }

    pub(super) fn on_command(&mut self) {
        if let Sharing::Shared { has_run, .. } = self {
            *has_run = true;
        }
    }
}
