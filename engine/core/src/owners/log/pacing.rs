//! Pauses between large entries, in which small writes have the log to themselves.
//!
//! Time with a large entry in the log is a debt, and time without one repays it. Entries of other leaders count too, so that all cores
//! which share them pause at the same time.

use std::time::Duration;

use logdrive_shard::Moment;

/// The longest pause. Proposals that wait for a second are refused.
const PAUSE_MAX: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Pacing {
    /// The part of the time that large entries may take; 1 to 100.
    percent: u64,
    /// The pause that is still owed.
    owed_nanos: u64,
    /// Whether a large entry has been waiting for the disk since the last update, and the time of that update.
    has_large: bool,
    since: Moment,
}

impl Pacing {
    pub(super) fn new(percent: u8) -> Pacing {
        Pacing { percent: percent.clamp(1, 100).into(), owed_nanos: 0, has_large: false, since: Moment(0) }
    }

    pub(super) fn is_on(&self) -> bool {
        self.percent < 100
    }

    /// `has_large`: a large entry waits for the disk from now on. `is_mixed`: small writes meet large ones.
    pub(super) fn update(&mut self, now: Moment, has_large: bool, is_mixed: bool) {
        let passed = now.0.saturating_sub(self.since.0).min(PAUSE_MAX.as_nanos() as u64);
        self.owed_nanos = match (is_mixed, self.has_large) {
            (false, _) => 0,
            (true, true) => self.owed_nanos + passed * (100 - self.percent) / self.percent,
            (true, false) => self.owed_nanos.saturating_sub(passed),
        }
        .min(PAUSE_MAX.as_nanos() as u64);
        (self.has_large, self.since) = (has_large, now);
    }

    #[inline]
    pub(super) fn owes_pause(&self) -> bool {
        self.owed_nanos > 0
    }

    /// When the current pause ends; `None` outside a pause.
    #[inline]
    pub(super) fn pause_end(&self) -> Option<Moment> {
        (self.owes_pause() && !self.has_large).then(|| Moment(self.since.0 + self.owed_nanos))
    }
}
