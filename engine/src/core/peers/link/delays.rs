//! How late a link's pulses and echoes are. The worst case sets automatic timeouts, and the mean shows a lossy link.

use std::time::Duration;

use super::{Link, LinkLimits};
use crate::core::base::mean::Mean;
use crate::core::peers::timing::Measured;
use crate::wire::Vitals;

/// A connection is new for this many of the peer's periodic pulses.
const SETTLING_PULSES: u64 = 10;

/// One connection's measurements.
#[derive(Debug, Default)]
pub(super) struct Delays {
    /// What the peer last reported; `None` from an older build.
    vitals: Option<Vitals>,
    reports: u64,
    /// The longest interval that the peer has reported since its last pulse was noticed.
    gap_allowed: Duration,
    /// Since the last round of pulses.
    longest_overdue: Duration,
    longest_round_trip: Duration,
    /// Since the last review: round trips that had no queue of this core's own making, and the time for which pulses were overdue.
    round_trips: Mean,
    overdue: Duration,
}

impl Delays {
    pub(super) fn on_vitals(&mut self, vitals: Vitals) {
        self.reports += 1;
        (self.vitals, self.gap_allowed) = (Some(vitals), self.gap_allowed.max(vitals.interval));
    }

    /// A pulse was noticed, `gap` after the previous one. `None` if the peer need not have been punctual.
    pub(super) fn on_pulse(&mut self, gap: Option<Duration>) {
        let Some(vitals) = &self.vitals else { return };
        let allowed = std::mem::replace(&mut self.gap_allowed, vitals.interval);
        let overdue = gap.unwrap_or_default().saturating_sub(allowed);
        self.longest_overdue = self.longest_overdue.max(overdue);
        self.overdue += overdue;
    }

    pub(super) fn on_round_trip(&mut self, took: Duration, was_queued: bool) {
        self.longest_round_trip = self.longest_round_trip.max(took);
        if !was_queued {
            self.round_trips.add(took);
        }
    }
}

impl Link {
    pub(crate) fn peer_vitals(&self) -> Option<&Vitals> {
        self.delays.vitals.as_ref()
    }

    /// What was measured since the last call. Delays do not count while the connection is new, since a peer that has just started
    /// has long turns, or while the peer wants no leaders.
    pub(crate) fn take_measured(&mut self) -> Measured {
        let overdue = std::mem::take(&mut self.delays.longest_overdue);
        let longest = std::mem::take(&mut self.delays.longest_round_trip);
        let Some(round_trip) = self.round_trips.shortest() else { return Measured::default() };
        let delay = overdue.max(longest.saturating_sub(round_trip));
        let counts = self.delays.reports >= SETTLING_PULSES && !self.peer_drained;
        Measured { round_trip, delay: if counts { delay } else { Duration::ZERO } }
    }

    /// What loss and pauses have added to a round trip, on average, in the `period` since the last call.
    pub(crate) fn take_mean_delay(&mut self, period: Duration) -> Option<Duration> {
        let (mean, overdue) = (self.delays.round_trips.take(), std::mem::take(&mut self.delays.overdue));
        let pulses = (period.as_micros() / self.peer_vitals()?.interval.as_micros().max(1)).max(1);
        let longer = mean.unwrap_or_default().saturating_sub(self.round_trips.shortest()?);
        Some(longer + overdue / u32::try_from(pulses).unwrap_or(u32::MAX))
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.limits.timeout
    }

    /// Changes the timeout, and shortens or lengthens the promise. A pulse announces the new length for what it has echoed before, too.
    pub(crate) fn set_timing(&mut self, timeout: Duration, promise: Duration) {
        if self.limits.promise.is_zero() {
            self.limits.timeout = timeout;
        } else {
            let is_longer = promise > self.limits.promise;
            self.limits = LinkLimits { timeout, promise, ..self.limits };
            if is_longer && self.seen > 0 {
                self.extend_promise();
            }
        }
        self.window.set_timeout(timeout);
    }
}
